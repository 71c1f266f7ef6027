//! Warns of a service whose connections cannot leave with its outgoing address.

use std::net::IpAddr;

use mesh_types::{
    egress::EGRESS_LABEL,
    task::{InterfaceKind, TaskState},
};

use super::{
    floating::{self, CLAIM_MS},
    text::listed,
};
use crate::{
    model::{Node, Service, Task},
    store::Store,
};

const MANUAL: &str = "See /usr/share/doc/mesh/docs/outgoing.md#when-connections-fail";

/// One sentence for each problem with the service's outgoing addresses.
pub(super) fn of(store: &Store, service: &Service, now_ms: u64) -> Vec<String> {
    let Some(egress) = store.wanted_egress(service) else { return Vec::new() };
    let is_due = now_ms.abs_diff(service.meta.updated_ms) >= CLAIM_MS;

    let mut found = Vec::new();
    for &address in egress.addresses.difference(&service.floating) {
        found.extend(problem(store, address, is_due));
    }
    found.extend(egress.addresses.iter().filter_map(|address| silent_holder(store, *address)));
    found.extend(store.range_inside(&service.spec, egress, None));
    found.extend(older_tasks(store, service));
    found.extend(silent_senders(store, service));
    found
}

fn problem(store: &Store, address: IpAddr, is_due: bool) -> Option<String> {
    if let Some(why) = store.outgoing_obstacle(&store.address_pool(), address) {
        return Some(format!("its outgoing address {why}. {MANUAL}"));
    }

    match store.address_owner(address) {
        None => floating::problem(store, address, is_due),
        Some(owner) if owner.is_reporting() => None,
        Some(owner) if owner.status.has_left() => Some(departed_owner(owner, address)),
        Some(owner) => Some(format!(
            "its outgoing address {address} cannot move from node {}, whose daemon is silent; \
             start or reconnect meshd there, or choose another address. {MANUAL}",
            owner.name()
        )),
    }
}

fn departed_owner(owner: &Node, address: IpAddr) -> String {
    // A machine that joins again is a new node, without the labels of the old one.
    let is_from_label = ![owner.address.ip(), owner.vtep].contains(&address);
    let label = match owner.spec.labels.get(EGRESS_LABEL) {
        Some(all) if is_from_label => format!(" and give it the label {EGRESS_LABEL}={all}"),
        _ => String::new(),
    };

    format!(
        "its outgoing address {address} belongs to node {}, which has left the cluster; join that \
         machine again{label}, or choose another address. {MANUAL}",
        owner.name()
    )
}

/// Its kernel keeps a floating address, so no other node can take over.
fn silent_holder(store: &Store, address: IpAddr) -> Option<String> {
    let holder = store.address_holders(address).find(|node| !node.is_reporting())?;

    Some(format!(
        "its outgoing address {address} stays on node {}, whose daemon is silent, so no new task \
         can use it; start or reconnect meshd there, or switch that machine off. {MANUAL}",
        holder.name()
    ))
}

/// Counts the tasks from before the label, which leave with their node's address.
fn older_tasks(store: &Store, service: &Service) -> Option<String> {
    let is_older = |task: &&Task| {
        task.desired <= TaskState::Running
            && task.status.state == TaskState::Running
            && !task
                .leases
                .iter()
                .any(|lease| matches!(lease.kind, InterfaceKind::IngressGateway { .. }))
    };
    let count = store.tasks.of(service.id).filter(is_older).count();
    if count == 0 {
        return None;
    }

    Some(format!(
        "{count} of its tasks began before its outgoing address, and still leave with their \
         node's; let the update replace them, or roll it back. {MANUAL}"
    ))
}

/// Names the nodes whose tasks go on with the labels and the holder that they last knew.
fn silent_senders(store: &Store, service: &Service) -> Option<String> {
    let names = Vec::from_iter(store.silent_senders(service.id));
    if names.is_empty() {
        return None;
    }

    Some(format!(
        "its tasks on {} follow no change of its outgoing address while their daemon is silent, \
         and keep the source that they had; start or reconnect meshd there. {MANUAL}",
        listed(&names)
    ))
}
