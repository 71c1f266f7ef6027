//! Names the nodes whose release cannot take part in the cluster.

use super::{
    text::named_nodes,
    warning::{Kind, Warning},
};
use crate::{model::Node, store::Store};

pub(super) fn warning(store: &Store) -> Option<Warning> {
    let present = store.nodes.values().filter(|node| !node.status.has_left());
    let mut old: Vec<&Node> = present.filter(|node| store.is_too_old(&node.description)).collect();
    if old.is_empty() {
        return None;
    }
    old.sort_by_key(|node| (node.name(), node.number));

    let names: Vec<&str> = old.iter().map(|node| node.name()).collect();
    let text = store.too_old_message(&named_nodes(&names));

    let nodes = old.iter().map(|node| (node.id, node.name().to_owned())).collect();
    Some(Warning { nodes, ..Warning::new(Kind::OldNode, &text) })
}
