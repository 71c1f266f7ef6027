//! Warnings: what is wrong now, where, why, and what to do, in one line each.
//!
//! A node reports the problems that only it can see ([`NodeWarning`], part of its description). All
//! other warnings are derived from the store. Warnings are stored nowhere else, so each disappears
//! with its cause. Everything that displays warnings takes the text from this module.

mod abandoned;
mod bandwidth;
mod binds;
mod board;
pub mod conflicts;
mod copies;
pub mod discovery;
mod dns_names;
mod egress;
mod floating;
mod full_subnets;
pub mod held_ports;
pub mod holds;
pub mod hostnames;
pub mod ignored_labels;
mod lossy_paths;
mod old_nodes;
pub mod overlaps;
pub mod policy;
pub mod private_only;
mod remedy;
mod routes;
mod services;
mod shared_images;
mod text;
pub mod throttling;
mod warning;

use std::collections::{BTreeMap, BTreeSet};

use mesh_types::{NodeId, NodeNumber, ServiceId};

pub(crate) use self::text::{removal_command, shell_word};
pub use self::{
    board::Board,
    services::of_service,
    text::listed,
    warning::{Kind, NodeWarning, Warning},
};
use self::{
    private_only::PrivateOnly,
    text::{command_argument, named_nodes},
    warning::one_line,
};
use crate::{
    model::{Availability, Node, NodeState, Silent},
    store::Store,
};

impl NodeWarning {
    fn is_about_path(&self) -> bool {
        self.kind == Kind::PathSilent.name() || self.kind == Kind::PathLoss.name()
    }

    /// Whether a warning about a peer can be hidden, because the peer is still joining, is gone, or
    /// has a more informative warning of its own.
    fn is_explained(&self, store: &Store) -> bool {
        let is_away = |peer: &Node| match self.is_about_path() {
            true => peer.status.state != NodeState::Ready || has_status_problem(peer),
            false => peer.status.state != NodeState::Ready,
        };
        self.peer.is_some_and(|peer| store.nodes.get(&peer).is_none_or(is_away))
    }
}

/// The local node's current warnings, which may be newer than those in the store.
#[derive(Debug, Clone, Copy)]
pub struct Own<'a> {
    pub node: NodeId,
    /// The node's name.
    pub name: &'a str,
    pub warnings: &'a [NodeWarning],
    /// See [`crate::model::NodeDescription::advice`].
    pub advice: &'a [String],
}

impl Own<'_> {
    fn reported(&self) -> impl Iterator<Item = NodeWarning> {
        let advice = self.advice.iter().map(|text| NodeWarning::new(Kind::Host, text));
        advice.chain(self.warnings.iter().cloned())
    }

    /// Converts the local node's warnings to the form that users see. Unlike [`all`], this needs no
    /// store, so it also works on a worker.
    #[must_use]
    pub fn to_warnings(&self) -> Vec<Warning> {
        merge(self.reported().map(|warning| (warning, self.node, self.name)))
    }
}

/// All warnings of a cluster. `own` holds the local node's current warnings, which replace that
/// node's stored ones.
#[must_use]
pub fn all(store: &Store, own: Option<Own<'_>>, now_ms: u64) -> Vec<Warning> {
    let mut services: Vec<_> = store.services.values().collect();
    services.sort_by_key(|service| &service.spec.name);
    let mut all = of_nodes(store, own);
    all.extend(abandoned::all(store));
    all.extend(copies::without_service(store));
    all.extend(holds::since_upgrade(store, now_ms));
    all.extend(services.iter().filter_map(|service| shared_images::of(store, service, now_ms)));
    all.extend(services.into_iter().flat_map(|service| of_service(store, service, now_ms)));
    all
}

/// The managers that `leader` has reported as not following its log.
pub fn stalled_managers(store: &Store, leader: NodeNumber) -> impl Iterator<Item = &Node> {
    let leader = store.nodes.values().find(move |node| node.number == leader);
    let warnings = leader.into_iter().flat_map(|node| &node.description.warnings);
    warnings.filter(|it| it.kind == Kind::Store.name()).filter_map(|it| store.nodes.get(&it.peer?))
}

/// The warnings about nodes and networks.
#[must_use]
pub fn of_nodes(store: &Store, own: Option<Own<'_>>) -> Vec<Warning> {
    let mut nodes: Vec<&Node> = store.nodes.values().collect();
    nodes.sort_by_key(|node| (node.name(), node.number));
    let mut all = conflicts::all(store);
    let conflicting: BTreeSet<NodeId> =
        all.iter().flat_map(|it| &it.nodes).map(|(id, _)| *id).collect();
    all.extend(old_nodes::warning(store));
    let others = nodes.iter().filter(|node| !conflicting.contains(&node.id));
    let private_only = PrivateOnly::of(store);
    all.extend(others.filter_map(|node| node_away(store, &private_only, node)));
    all.extend(nodes.iter().flat_map(|node| floating::of_silent_node(store, node)));
    all.extend(rotation(store, &nodes));
    all.extend(nodes.iter().filter_map(|node| dns_names::of_silent_node(store, node)));
    all.extend(full_subnets::all(store));
    all.extend(policy::of_networks(store));
    all.extend(ignored_labels::of_networks(store));
    let has_encryption = store.networks.values().any(|network| network.spec.encrypted);
    let mut reports = Vec::new();
    for node in nodes {
        let (description, name) = (&node.description, node.name());
        let stored = Own {
            node: node.id,
            name,
            warnings: &description.warnings,
            advice: &description.advice,
        };
        let own = own.filter(|own| own.node == node.id);
        // Skip a node whose daemon no longer reports, because its stored warnings are stale.
        if own.is_none() && node.is_down() && !node.is_cut_off() {
            continue;
        }
        let is_relevant = |warning: &NodeWarning| {
            let is_removed = |(id, _): &(ServiceId, String)| !store.services.contains_key(id);
            let is_cut_off = warning.is_about_path() && has_status_problem(node);
            let is_symptom = warning
                .peer
                .is_some_and(|peer| conflicting.contains(&peer) || conflicting.contains(&node.id));
            !(warning.is_explained(store)
                || is_cut_off
                || is_symptom
                || warning.service.as_ref().is_some_and(is_removed))
        };
        let needs_encryption = has_encryption && !has_status_problem(node);
        let encryption_error = description.encryption_error.iter().filter(|_| needs_encryption);
        let encryption_error = encryption_error.map(|why| {
            let text = format!("tasks of encrypted networks cannot run: {why}");
            NodeWarning::new(Kind::Encryption, &text)
        });
        let derived = encryption_error.chain(overlaps::of_gateway_range(description));
        let own = own.unwrap_or(stored);
        reports.extend(
            own.reported().filter(is_relevant).chain(derived).map(|it| (it, node.id, name)),
        );
    }
    all.extend(private_only.explain(store, &mut reports));
    lossy_paths::deduplicate(&mut reports);
    all.extend(merge(reports.into_iter()));
    all
}

/// Merges equal warnings of several nodes into one line.
fn merge<'a>(reports: impl Iterator<Item = (NodeWarning, NodeId, &'a str)>) -> Vec<Warning> {
    let mut grouped: BTreeMap<NodeWarning, Vec<(NodeId, String)>> = BTreeMap::new();
    for (warning, node, name) in reports {
        grouped.entry(warning).or_default().push((node, name.to_owned()));
    }
    let line = |(warning, nodes): (NodeWarning, Vec<(NodeId, String)>)| {
        let NodeWarning { kind, service, peer, text } = warning;
        let names: Vec<&str> = nodes.iter().map(|(_, name)| name.as_str()).collect();
        let prefix = service.as_ref().map(|(_, name)| format!("service {name} on "));
        let text = format!("{}{}: {text}", prefix.unwrap_or_default(), named_nodes(&names));
        Warning { kind, nodes, service, peer, text: one_line(&text), cause: None, brief: None }
    };
    grouped.into_iter().map(line).collect()
}

/// Whether a node is down or has a status message. That includes a node that is still joining,
/// which has a message but is not down.
fn has_status_problem(node: &Node) -> bool {
    node.is_down() || !node.status.message.is_empty()
}

fn node_away(store: &Store, private_only: &PrivateOnly, node: &Node) -> Option<Warning> {
    if !has_status_problem(node) {
        return None;
    }
    let (name, status, argument) = (node.name(), &node.status, command_argument(store, node));
    let remedy = conflicts::superseded(store, node).unwrap_or_else(|| match status.silent {
        _ if status.has_left() => format!("; {} removes it", removal_command(store, node)),
        _ if status.state == NodeState::Ready => String::new(),
        Silent::Daemon if node.spec.availability == Availability::Drain => {
            "; a drain stops no task without meshd, and the node's ports still lead to the tasks \
             that it last knew: start meshd there, or send no clients to it"
                .to_owned()
        }
        Silent::Daemon => "; start meshd there, or see `meshctl status` there".to_owned(),
        Silent::DataPath => {
            format!(
                "; {}",
                private_only.why(node.id).unwrap_or("`meshctl doctor` checks each path")
            )
        }
        // A node also looks dead if a machine outside the cluster has taken its address, so the
        // advice covers that case.
        Silent::Both | Silent::Nothing => format!(
            "; check the machine, its link, and that no other machine has its address. If it is \
             gone for good: `meshctl node rm -f {argument}`"
        ),
    });
    let text = format!("node {name} is {}: {}{remedy}", status.state.name(), status.describe());
    Some(Warning { nodes: vec![(node.id, name.to_owned())], ..Warning::new(Kind::NodeAway, &text) })
}

/// The warning about a rotation of the root certificate, naming the nodes that it waits for.
fn rotation(store: &Store, nodes: &[&Node]) -> Option<Warning> {
    let next = store.cluster.as_ref()?.ca_rotation.as_ref()?;
    let late = nodes.iter().filter(|node| node.description.keys.issuer != Some(next.id));
    let nodes: Vec<_> = late.map(|node| (node.id, node.name().to_owned())).collect();
    let names: Vec<&str> = nodes.iter().map(|(_, name)| name.as_str()).collect();
    let text = match names[..] {
        [] => "the root certificate is being rotated".to_owned(),
        _ => format!(
            "the root certificate is being rotated, and waits for {}; if this persists, see \
             `meshctl status` there, or remove nodes that are permanently down",
            named_nodes(&names)
        ),
    };
    Some(Warning { nodes, ..Warning::new(Kind::RootRotation, &text) })
}

#[cfg(test)]
mod advice_tests;
#[cfg(test)]
#[path = "warnings/tests.rs"]
mod tests;
