//! Warns of a label `mesh.dns-name` for which no node answers, or one may answer wrongly.

use mesh_types::zone::NAME_LABEL;

use super::{
    floating::CLAIM_MS,
    warning::{Kind, Warning},
};
use crate::{
    model::{Node, Service},
    store::Store,
};

pub(super) fn of(store: &Store, service: &Service, now_ms: u64) -> Option<String> {
    service.spec.labels.get(NAME_LABEL)?;
    let names = store.dns_names_of(service.id);
    if names.is_empty() {
        return None;
    }
    // Both spellings of a name can be leased until a node reports the zone. The short one wins.
    let long: Vec<&String> = names.iter().filter(|name| name.contains('.')).collect();
    if !long.is_empty()
        && let Some(conflict) = store.dns_name_conflict(&long, Some(service.id))
    {
        return Some(format!("its name {conflict}"));
    }
    let is_served =
        store.nodes.values().any(|it| !it.is_down() && !it.description.zone.serving.is_empty());
    (!is_served && now_ms.abs_diff(service.meta.updated_ms) >= CLAIM_MS).then(|| {
        format!(
            "it has the label {NAME_LABEL}, but no running node serves a zone; set `dns_zone` and \
             `dns_zone_addr` on some. See /usr/share/doc/mesh/docs/zone.md"
        )
    })
}

/// A server behind a cut may see only what a lost quorum looks like, and then keeps its answers.
pub(super) fn of_silent_node(store: &Store, node: &Node) -> Option<Warning> {
    let is_server = !node.description.zone.serving.is_empty() && !node.status.has_left();
    if !is_server || node.is_reporting() || store.dns_names().next().is_none() {
        return None;
    }

    let name = node.name();
    let text = format!(
        "node {name} serves the zone but follows no changes, so if its daemon still runs, a \
         changed name may keep its former answer there; start or reconnect meshd there, or take \
         the node out of the zone's delegation"
    );
    let nodes = vec![(node.id, name.to_owned())];
    Some(Warning { nodes, ..Warning::new(Kind::DnsName, &text) })
}
