//! Warnings: what is wrong now, where, why, and what to do, in one line each.
//!
//! A node reports the problems that only it can see ([`NodeWarning`], part of its description). All
//! other warnings are derived from the store. Warnings are stored nowhere else, so each disappears
//! with its cause. Everything that displays warnings takes the text from this module.

mod abandoned;
mod board;
pub mod conflicts;
pub mod discovery;
mod dns_names;
mod floating;
mod full_subnets;
pub mod held_ports;
mod lossy_paths;
mod old_nodes;
mod old_resolvers;
pub mod overlaps;
pub mod policy;
pub mod private_only;
mod remedy;
mod routes;
mod services;
pub mod throttling;

use std::collections::{BTreeMap, BTreeSet};

use mesh_types::{Cause, NodeId, NodeNumber, ServiceId, plain_text::plain_line};
use serde::{Deserialize, Serialize};

use self::private_only::PrivateOnly;
pub use self::{board::Board, services::of_service};
use crate::{
    model::{Node, NodeState, Silent},
    store::Store,
};

macro_rules! kinds {
    ($($kind:ident $name:literal $doc:literal;)*) => {
        /// The kind of a warning. Each kind's name is used as a metric label, and is documented in
        /// the manual.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Kind {
            $(#[doc = $doc] $kind,)*
        }

        impl Kind {
            /// All kinds.
            pub const ALL: &[Self] = &[$(Self::$kind),*];

            /// The name that users see.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$kind => $name,)*
                }
            }
        }
    };
}

kinds! {
    NodeAway "node_away" "A node's daemon or data path does not answer.";
    AddressConflict "address_conflict" "Two running machines have one address, or are one node.";
    PathSilent "path_silent" "A node gets no answer from another one's data path.";
    PathLoss "path_loss" "The path between two nodes keeps losing packets.";
    NoRelay "no_relay" "No relay connects two outbound-only nodes.";
    ManagerUnreachable "manager_unreachable" "A node cannot connect to a manager.";
    NoSession "no_session" "A node has no session with a manager.";
    Store "store" "A manager's store has stopped, or does not follow the leader's.";
    Host "host" "The machine's firewall, links or programs interfere with mesh.";
    Kernel "kernel" "The kernel rejects the node's network configuration.";
    Seal "seal" "A node cannot encrypt.";
    BpfPath "bpf_path" "A node cannot use the programs that encrypt single packets.";
    SubnetOverlap "subnet_overlap" "A network hides addresses that a host has or routes.";
    SubnetFull "subnet_full" "A network has few free addresses, and cannot grow.";
    OldNode "old_node" "A node of an earlier release lacks something that the cluster uses.";
    Clock "clock" "A node's clock differs from a manager's.";
    Disk "disk" "A node's disk is nearly full.";
    TableFull "table_full" "A table of connections is nearly full.";
    Certificate "certificate" "A certificate is not being renewed, or is about to expire.";
    RootRotation "root_rotation" "The next root certificate waits for nodes.";
    DnsServer "dns_server" "A DNS server refuses, or does not answer.";
    DnsResolver "dns_resolver" "A node's resolver is not running, or cannot serve name rules.";
    DnsRate "dns_rate" "Tasks exceed the rate limit for DNS queries.";
    OldResolver "old_resolver" "An old worker's resolver supports neither host names nor stacks.";
    PortClosed "port_closed" "Nothing in a task listens on a published port.";
    PortHeld "port_held" "A host program already uses a published port.";
    FloatingAddress "floating_address" "No node holds a floating address, or its hook fails.";
    DnsName "dns_name" "No node answers for a service's name in the zone.";
    Routes "routes" "A `mesh.routes` label has no effect, or hides an address of the cluster.";
    BindingsIgnored "bindings_ignored" "A `mesh.publish-on` label from an old release is ignored.";
    PolicyIgnored "policy_ignored" "A label that looks like network policy has no effect.";
    PolicyPeer "policy_peer" "A rule names a service that does not exist.";
    PidsLimit "pids_limit" "A task has reached its process limit.";
    CpuLimit "cpu_limit" "A task keeps being throttled at its CPU limit.";
    Symptom "symptom" "A counter of a task or of a node's uplink keeps showing a problem.";
    Ejected "ejected" "A node sends no new connections to a backend that fails them.";
    TasksMissing "tasks_missing" "A problem keeps some of a service's tasks from running.";
    TasksFailing "tasks_failing" "Tasks run, but have failed lately or report an error.";
    TasksWaiting "tasks_waiting" "Tasks wait for a node whose daemon is silent.";
    TasksStopping "tasks_stopping" "Tasks of a removed deployer or service are slow to stop.";
    Update "update" "An update is paused, or was rolled back.";
    Autoscale "autoscale" "Autoscaling lacks measurements, or its label is ignored.";
    Rebalance "rebalance" "A task could not be moved to another node.";
    Discovery "discovery" "Traefik bypasses a VIP, or the label mesh.api is ignored.";
    Job "job" "Tasks of a job failed, or cannot run.";
    Templates "templates" "A service of an earlier release does not fill in its templates.";
    Shim "shim" "The process that supervises a task does not answer.";
    Damaged "damaged" "A node cannot read one of its state files.";
}

/// A problem that a node detects itself.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct NodeWarning {
    /// A [`Kind::name`]. It is a string because later versions add kinds.
    pub kind: String,
    /// The id and name of the affected service.
    pub service: Option<(ServiceId, String)>,
    /// The other node that the warning is about.
    pub peer: Option<NodeId>,
    /// The problem, its cause and its remedy. The text omits the node's name, so that equal
    /// warnings of several nodes can be merged.
    pub text: String,
}

impl NodeWarning {
    /// The maximum number of warnings that a node reports.
    pub const MAX: usize = 32;
    /// The maximum length of each string, in characters.
    pub const LENGTH_MAX: usize = 1024;

    /// A warning about the node itself. The text is reduced to one line, and truncated if
    /// necessary.
    #[must_use]
    pub fn new(kind: Kind, text: &str) -> Self {
        let text = one_line(text).chars().take(Self::LENGTH_MAX).collect();
        Self { kind: kind.name().to_owned(), service: None, peer: None, text }
    }

    /// Whether the warning is within the limits that managers accept.
    #[must_use]
    pub fn fits(&self) -> bool {
        let service = self.service.iter().map(|(_, name)| name);
        let mut texts = [&self.kind, &self.text].into_iter().chain(service);
        texts.all(|text| text.chars().count() <= Self::LENGTH_MAX)
    }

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

/// A warning as it is shown to users.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Warning {
    /// [`Kind::name`].
    pub kind: String,
    /// The ids and names of the affected nodes.
    pub nodes: Vec<(NodeId, String)>,
    /// The id and name of the affected service.
    pub service: Option<(ServiceId, String)>,
    /// The other node that the warning is about, such as a manager that `nodes` cannot reach.
    pub peer: Option<NodeId>,
    /// The complete one-line message.
    pub text: String,
    /// If the warning quotes a task's error, the cause of that error.
    pub cause: Option<Cause>,
    /// `text` without the advice to run `meshctl service why`. `None` if `text` has no such advice.
    pub brief: Option<String>,
}

impl Warning {
    /// A warning that names no node and no service. The text is reduced to one line.
    #[must_use]
    pub fn new(kind: Kind, text: &str) -> Self {
        let (kind, text) = (kind.name().to_owned(), one_line(text));
        Self { kind, nodes: Vec::new(), service: None, peer: None, text, cause: None, brief: None }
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
    let others = nodes.iter().filter(|node| !conflicting.contains(&node.id));
    let private_only = PrivateOnly::of(store);
    all.extend(others.filter_map(|node| node_away(store, &private_only, node)));
    all.extend(rotation(store, &nodes));
    all.extend(old_resolvers::warning(store));
    all.extend(old_nodes::all(store));
    all.extend(full_subnets::all(store));
    all.extend(policy::of_networks(store));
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
        let encryption_error =
            description.unsealed.iter().filter(|_| has_encryption && !has_status_problem(node));
        let encryption_error = encryption_error.map(|why| {
            NodeWarning::new(Kind::Seal, &format!("tasks of encrypted networks cannot run: {why}"))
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

/// How to refer to this node in a suggested command. That is normally its name. If two nodes share
/// the name, as after a machine has rejoined, it is the id, because the name would select whichever
/// node is running.
fn command_argument(store: &Store, node: &Node) -> String {
    let is_namesake = |other: &Node| other.id != node.id && other.name() == node.name();
    match store.nodes.values().any(is_namesake) {
        true => node.id.to_string(),
        false => node.name().to_owned(),
    }
}

fn node_away(store: &Store, private_only: &PrivateOnly, node: &Node) -> Option<Warning> {
    if !has_status_problem(node) {
        return None;
    }
    let (name, status, argument) = (node.name(), &node.status, command_argument(store, node));
    let remedy = conflicts::superseded(store, node).unwrap_or_else(|| match status.silent {
        _ if status.has_left() => format!("; `meshctl node rm {argument}` removes it"),
        _ if status.state == NodeState::Ready => String::new(),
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

/// Formats node names for a message: `node w1`, or `nodes w1, w2`.
fn named_nodes(names: &[&str]) -> String {
    format!("{} {}", if names.len() == 1 { "node" } else { "nodes" }, listed(names))
}

/// The warning for a service's label that has leased nothing.
fn ignored_label(key: &str) -> String {
    format!(
        "its label {key} is ignored, since it was set under an earlier release or could not be \
         restored; remove the label, and set it again if it should apply"
    )
}

/// Lists the first few names, and how many more there are.
#[must_use]
pub fn listed<T: AsRef<str>>(names: &[T]) -> String {
    const LISTED_MAX: usize = 8;
    let first: Vec<&str> = names.iter().take(LISTED_MAX).map(AsRef::as_ref).collect();
    match names.len().saturating_sub(LISTED_MAX) {
        0 => first.join(", "),
        more => format!("{} and {more} more", first.join(", ")),
    }
}

/// Reduces a text to one line without control characters. Warnings quote the output of tasks, which
/// could otherwise send escape sequences to the user's terminal.
fn one_line(text: &str) -> String {
    plain_line(text.trim())
}

#[cfg(test)]
#[path = "warnings/tests.rs"]
mod tests;
