//! Warnings about nodes of an earlier release that lack a feature which the cluster uses.

use super::{
    text::named_nodes,
    warning::{Kind, Warning},
};
use crate::{level::Level, model::Node, store::Store};

pub(super) fn all(store: &Store) -> Vec<Warning> {
    let mut old: Vec<&Node> = store.older_nodes(Level::has_ipv6).collect();
    // These warnings are about features that cannot be turned on until all managers run a release
    // with IPv6 support. Until then, older nodes miss nothing.
    if old.is_empty() || !store.level.has_ipv6() {
        return Vec::new();
    }
    old.sort_by_key(|node| (node.name(), node.number));
    let ipv6 = store.publishes_ipv6().then(|| {
        "so published ports do not answer on IPv6 there, and tasks there refuse IPv6 clients"
            .to_owned()
    });
    // A node that is too old for a feature in use cannot join. But a member can be downgraded, so
    // this must still be checked.
    let newest = old.iter().map(|node| node.description.level).max().unwrap_or_default();
    let unsupported = store.unsupported_feature_in_use(newest);
    let unsupported =
        unsupported.map(|feature| format!("which is too old for a cluster with {feature}"));
    let names: Vec<&str> = old.iter().map(|node| node.name()).collect();
    let warning = |effect: String| {
        let subject = named_nodes(&names);
        let text =
            format!("{subject}: meshd is from an earlier release, {effect}; upgrade meshd there");
        let nodes = old.iter().map(|node| (node.id, node.name().to_owned())).collect();
        Warning { nodes, ..Warning::new(Kind::OldNode, &text) }
    };
    unsupported.into_iter().chain(ipv6).map(warning).collect()
}
