//! The entries that levels 1 to 5 reject because some node's release lacks a feature.
//!
//! Up to level 5 a worker could have any release. A feature was refused while the cluster had such
//! a node, and such a node while the cluster used the feature. A replay must reject the same
//! entries with the same texts, since a rollback stores its rejection.

use std::collections::BTreeSet;

use mesh_types::{
    NodeId, Protocol,
    spec::{PortSpec, ServiceSpec},
};

use crate::{
    command::Rejection,
    level::Level,
    model::{Node, NodeDescription},
    store::{Store, has_multicast},
    warnings::listed,
};

const RELEASE_HOLD: &str = "release the hold on the cluster's level with `meshctl swarm update \
    --hold-level=false`, which closes the way back to the earlier release";
/// The lowest level at which these entries count the cluster as held.
const LOWEST_HELD: u8 = 4;

pub(in crate::store) const UPGRADE: &str = "See /usr/share/doc/mesh/docs/install.md#upgrade";

struct Feature {
    /// Whether a release of this feature level supports the feature.
    is_supported: fn(Level) -> bool,
    /// The feature's name in messages, where it follows "a cluster with".
    name: &'static str,
    /// The names of the objects that use the feature.
    users: fn(&Store) -> BTreeSet<&str>,
}

/// The features that every node must support. A message about an outdated node names only the first
/// feature that is in use. Network policy comes first, because an unenforced policy has no other
/// visible symptom.
const FEATURES: &[Feature] = &[
    Feature { is_supported: Level::has_policy, name: "network policy", users: Store::policy_users },
    Feature { is_supported: Level::has_nat, name: "nodes behind NAT", users: behind_nat },
    Feature { is_supported: Level::grows_networks, name: "networks that have grown", users: grown },
    Feature { is_supported: Level::has_sctp, name: "SCTP ports", users: with_sctp },
    Feature {
        is_supported: Level::has_bindings,
        name: "ports on chosen addresses",
        users: with_bindings,
    },
    Feature {
        is_supported: Level::has_floating_addresses,
        name: "floating addresses or shared ports",
        users: with_own_addresses,
    },
    Feature { is_supported: Level::has_zone, name: "names in a zone", users: dns_names },
    Feature { is_supported: Level::has_layer2, name: "routes or multicast", users: with_layer2 },
    Feature { is_supported: Level::counts_outcomes, name: "canaries", users: with_canary },
    Feature { is_supported: Level::has_routed_addresses, name: "routed addresses", users: routed },
    Feature { is_supported: Level::limits_bandwidth, name: "bandwidth limits", users: limited },
    Feature {
        is_supported: Level::has_outgoing_addresses,
        name: "outgoing addresses",
        users: outgoing,
    },
];

fn limited(store: &Store) -> BTreeSet<&str> {
    let users = store.services.values().filter(|service| !service.bandwidth.is_unlimited());
    users.map(|service| service.spec.name.as_str()).collect()
}

fn with_canary(store: &Store) -> BTreeSet<&str> {
    let users = store.services.values().filter(|service| service.canary.is_some());
    users.map(|service| service.spec.name.as_str()).collect()
}

fn behind_nat(store: &Store) -> BTreeSet<&str> {
    let is_behind = |node: &&Node| node.description.nat.is_some() && !node.status.has_left();
    store.nodes.values().filter(is_behind).map(Node::name).collect()
}

fn grown(store: &Store) -> BTreeSet<&str> {
    let networks = store.networks.values();
    let grown = networks.filter(|it| it.more_subnets.iter().any(|more| more.range.is_ipv4()));
    grown.map(|network| network.spec.name.as_str()).collect()
}

fn with_sctp(store: &Store) -> BTreeSet<&str> {
    let services = store.services.values().filter(|service| publishes_sctp(&service.spec));
    // Check tasks too. A task keeps its host ports until it has ended, even if its service no
    // longer has them.
    let live = store.tasks.values().filter(|task| !task.status.state.is_final());
    let tasks = live.filter(|task| uses_sctp(&task.spec.host_ports));
    let attached = store.attachments.values().filter(|it| uses_sctp(&it.spec.ports()));
    (services.map(|service| service.spec.name.as_str()))
        .chain(tasks.map(|task| task.service_name.as_str()))
        .chain(attached.map(|attachment| attachment.spec.name.as_str()))
        .collect()
}

fn with_bindings(store: &Store) -> BTreeSet<&str> {
    let bound = store.services.values().filter(|service| service.binds);
    let attached = store.attachments.values().filter(|it| it.spec.bindings().needs_support());
    (bound.map(|service| service.spec.name.as_str()))
        .chain(attached.map(|attachment| attachment.spec.name.as_str()))
        .collect()
}

fn with_own_addresses(store: &Store) -> BTreeSet<&str> {
    let all = store.services.values();
    let users = all.filter(|it| !it.floating.is_empty() || store.shares_a_port(it));
    users.map(|service| service.spec.name.as_str()).collect()
}

fn routed(store: &Store) -> BTreeSet<&str> {
    let pool = store.address_pool();
    let leases = store.floating_addresses().filter(|(address, _)| pool.is_routed(*address));
    leases.map(|(_, service)| service.spec.name.as_str()).collect()
}

fn outgoing(store: &Store) -> BTreeSet<&str> {
    store.outgoing_addresses().into_values().flatten().collect()
}

fn dns_names(store: &Store) -> BTreeSet<&str> {
    store.dns_names().map(|(name, _)| name.as_str()).collect()
}

fn with_layer2(store: &Store) -> BTreeSet<&str> {
    let users =
        store.networks.values().filter(|it| !it.routes.is_empty() || has_multicast(&it.spec));
    users.map(|network| network.spec.name.as_str()).collect()
}

pub(in crate::store) fn uses_sctp(ports: &[PortSpec]) -> bool {
    ports.iter().any(|port| port.protocol == Protocol::Sctp)
}

pub(in crate::store) fn publishes_sctp(spec: &ServiceSpec) -> bool {
    uses_sctp(&spec.ports) || uses_sctp(&spec.task.host_ports)
}

impl Store {
    /// The nodes whose release lacks a feature.
    fn older_nodes(&self, is_supported: fn(Level) -> bool) -> impl Iterator<Item = &Node> {
        let present = self.nodes.values().filter(|node| !node.status.has_left());
        present.filter(move |node| !is_supported(node.description.level))
    }

    /// Tells the user which nodes to upgrade before a feature can be used. Returns `None` if it can
    /// be used already. `level` is the managers' feature level, and the node `except` is ignored.
    pub(in crate::store) fn required_upgrade(
        &self,
        is_supported: fn(Level) -> bool,
        level: Level,
        except: Option<NodeId>,
    ) -> Option<String> {
        let held = self.level.max(Level::from(LOWEST_HELD));
        if self.held_level().is_some() && !is_supported(held) {
            return Some(format!("once all nodes are upgraded, {RELEASE_HOLD}"));
        }

        let old = self.older_nodes(is_supported).filter(|node| Some(node.id) != except);
        let old: Vec<&str> = old.map(Node::name).collect();
        // While the cluster is at the oldest feature level (`Level::FIRST`), the store does not
        // record each node's level. The message then cannot name the outdated nodes.
        match old[..] {
            [] if is_supported(level) => None,
            [_, ..] if self.level > Level::FIRST => Some(format!(
                "upgrade meshd on {}, or `node rm` what is gone for good",
                listed(&old)
            )),
            _ => Some("upgrade meshd on all nodes, the managers first".to_owned()),
        }
    }

    /// Refuses a feature while a node lacks it. The message names the nodes to upgrade.
    pub(in crate::store) fn check_every_node(
        &self,
        is_supported: fn(Level) -> bool,
        feature: &str,
    ) -> Result<(), Rejection> {
        let Some(upgrade) = self.required_upgrade(is_supported, self.level, None) else {
            return Ok(());
        };
        Err(Rejection::Precondition(format!(
            "{feature} needs this version on all nodes: {upgrade}. {UPGRADE}"
        )))
    }

    /// Refuses SCTP ports while any node's release could not read records that contain them. Called
    /// when a service or attachment gets its first SCTP port.
    pub(in crate::store) fn check_sctp(&self) -> Result<(), Rejection> {
        self.check_every_node(Level::has_sctp, "an SCTP port")
    }

    /// Finds a feature that the cluster uses but a node of feature level `level` lacks. Returns its
    /// name, followed by the objects that use it.
    pub(in crate::store) fn unsupported_feature_in_use(&self, level: Level) -> Option<String> {
        FEATURES.iter().filter(|feature| !(feature.is_supported)(level)).find_map(|feature| {
            let users = Vec::from_iter((feature.users)(self));
            (!users.is_empty()).then(|| format!("{} ({})", feature.name, listed(&users)))
        })
    }

    /// Refuses a joining node whose release lacks a feature that the cluster uses.
    pub(in crate::store) fn check_release(
        &self,
        joining: &NodeDescription,
    ) -> Result<(), Rejection> {
        let Some(feature) = self.unsupported_feature_in_use(joining.level) else { return Ok(()) };
        Err(Rejection::Precondition(format!(
            "the meshd of {} is too old for a cluster with {feature}: upgrade it, and join again. \
             {UPGRADE}",
            joining.hostname
        )))
    }
}

#[cfg(test)]
#[path = "every_node_tests.rs"]
mod tests;
