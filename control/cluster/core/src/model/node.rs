//! Nodes: the operator's spec, the node's own description, and the status that managers observe.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use ipnetwork::IpNetwork;
use mesh_types::{
    Epoch, Mac, NodeId, NodeNumber, TaskId,
    floating::ADDRESSES_MAX,
    generic::Generic,
    host_access::AllowedAccess,
    nat::Nat,
    record::GossipPort,
    resources::ResourceSet,
    spec::Labels,
    zone::{NodeAddresses, host_name},
};
use serde::{Deserialize, Serialize};

use super::{GatewayRange, cluster::RootId, meta::Meta};
use crate::{
    level::Level,
    warnings::{Kind, NodeWarning},
};

/// A node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    pub id: NodeId,
    pub number: NodeNumber,
    /// The node's raft voter number, if it differs from `number`: see [`Node::voter`].
    #[serde(default)]
    pub voter: Option<NodeNumber>,
    pub meta: Meta,
    pub spec: NodeSpec,
    pub description: NodeDescription,
    /// The advertised address, at which other nodes reach this node. Every node listens there on
    /// port 7946, and a manager also on 2377.
    pub address: SocketAddr,
    /// The address of the node's tunnel endpoint.
    pub vtep: IpAddr,
    /// Whether the node is alive, as the leader sees it.
    pub status: NodeStatus,
    /// When the node was lost or left the cluster, in ms since the epoch.
    pub lost_since_ms: Option<u64>,
}

impl Node {
    /// Where the node receives gossip and RPCs.
    #[must_use]
    pub fn gossip_address(&self) -> SocketAddr {
        SocketAddr::new(self.address.ip(), self.description.gossip_port.0)
    }

    /// The node's raft voter number.
    ///
    /// Each promotion to manager assigns a new number. A promoted node replays the raft log from
    /// the start. If it was a manager before and kept its number, old membership entries would make
    /// it believe that it is already a voter.
    #[must_use]
    pub fn voter(&self) -> NodeNumber {
        self.voter.unwrap_or(self.number)
    }

    /// Whether the node can only open connections, not accept them.
    #[must_use]
    pub fn is_outbound_only(&self) -> bool {
        self.description.is_outbound_only()
    }

    /// Whether the node's link is metered. As in its record, a label of the spec overrides the
    /// daemon's.
    #[must_use]
    pub fn is_metered(&self) -> bool {
        let key = mesh_types::record::NodeRecord::METERED_LABEL;
        let value = self.spec.labels.get(key).or_else(|| self.description.engine_labels.get(key));
        value.is_some_and(|value| value == "true")
    }

    /// Whether the node is unreachable or has left. The leader does not wait for reports from such
    /// a node.
    #[must_use]
    pub fn is_down(&self) -> bool {
        matches!(self.status.state, NodeState::Down | NodeState::Disconnected)
    }

    /// Whether the node's daemon is connected, but most other nodes get no answer from its data
    /// path.
    #[must_use]
    pub fn is_cut_off(&self) -> bool {
        self.is_down() && self.status.silent == Silent::DataPath
    }

    /// Whether the node's daemon is connected, so that its description is current.
    pub(crate) fn is_reporting(&self) -> bool {
        !self.is_down() || self.is_cut_off()
    }

    /// Whether the node reports that an operation hangs, as on a stalled disk. Its tasks serve on,
    /// but it may be unable to start or stop any.
    #[must_use]
    pub fn is_stalled(&self) -> bool {
        let mut warnings = self.description.warnings.iter();
        self.is_reporting() && warnings.any(|warning| warning.kind == Kind::Stalled.name())
    }

    /// Whether the node's tasks serve traffic, as far as other nodes can tell.
    #[must_use]
    pub fn serves(&self) -> bool {
        let missed = matches!(self.status.silent, Silent::DataPath | Silent::Both);
        !(self.status.lost || self.is_down() && missed)
    }

    /// The resources that the node offers to tasks.
    #[must_use]
    pub fn capacity(&self) -> ResourceSet {
        let NodeDescription { nano_cpus, memory_bytes, generic, .. } = &self.description;
        let (nano_cpus, memory_bytes) = (*nano_cpus, *memory_bytes);
        ResourceSet { nano_cpus, memory_bytes, generic: generic.counts() }
    }
}

/// A node's settings, as set by the operator.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NodeSpec {
    /// An optional name that overrides the host name.
    pub name: Option<String>,
    /// User labels.
    pub labels: Labels,
    pub role: Role,
    pub availability: Availability,
}

/// A node's role.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Runs tasks.
    #[default]
    Worker,
    /// Runs tasks and also holds the store.
    Manager,
}

impl Role {
    /// The role's name in the API and the CLI.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Worker => "worker",
            Self::Manager => "manager",
        }
    }
}

/// Whether a node takes tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Availability {
    /// Takes new tasks.
    #[default]
    Active,
    /// Keeps its tasks, but accepts no new ones.
    Pause,
    /// Has its tasks moved away.
    Drain,
}

impl Availability {
    /// The availability's name in the API and the CLI.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Active => "active",
            Self::Pause => "pause",
            Self::Drain => "drain",
        }
    }
}

/// A node's description of itself. Managers of every release must be able to read it, so a field
/// that may gain more values is a string rather than an enum.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NodeDescription {
    /// Host name.
    pub hostname: String,
    /// For example `x86_64`.
    pub architecture: String,
    /// For example `linux`.
    pub os: String,
    /// Version of meshd.
    pub engine_version: String,
    /// CPUs in billionths.
    pub nano_cpus: u64,
    /// Memory in bytes.
    pub memory_bytes: u64,
    /// The host's networks and main-table routes that do not belong to mesh. Automatically chosen
    /// subnets avoid them.
    pub host_routes: BTreeSet<IpNetwork>,
    /// More addresses that automatically chosen subnets avoid: the host's individual addresses and
    /// next hops, and its routes outside the main table.
    ///
    /// They have their own field so that managers below feature level 3 ignore them. If they were
    /// in `host_routes`, those managers would reject every subnet that overlaps them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub extra_routes: BTreeSet<IpNetwork>,
    /// The host's DNS servers, at most [`NodeDescription::DNS_SERVERS_MAX`]. Automatically chosen
    /// subnets avoid these addresses.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub dns_servers: BTreeSet<IpAddr>,
    /// The address range for the gateway interfaces (`gw0`) of this node's tasks.
    #[serde(default, skip_serializing_if = "GatewayRange::is_original")]
    pub gateway_range: GatewayRange,
    /// Which root certificates and gossip keys the node has.
    #[serde(default)]
    pub keys: NodeKeys,
    /// The UDP port on which the node receives packets of encrypted networks.
    #[serde(default)]
    pub esp_port: Option<u16>,
    /// The cluster's first node chooses this port, and only nodes with the same one are admitted.
    #[serde(default, skip_serializing_if = "GossipPort::is_default")]
    pub gossip_port: GossipPort,
    /// The highest feature level that the node's meshd supports.
    #[serde(default)]
    pub level: Level,
    /// The node's runtimes, by the names that services use: `process`, `oci`.
    #[serde(default)]
    pub runtimes: BTreeSet<String>,
    /// Labels from the machine's own configuration.
    #[serde(default)]
    pub engine_labels: Labels,
    /// Published ports (such as `22/tcp`) that a program on the host bound first, with the
    /// program's name. The service does not answer on those ports of this node. At most
    /// [`NodeDescription::HELD_MAX`] are listed.
    #[serde(default)]
    pub held_ports: BTreeMap<String, String>,
    #[serde(default)]
    pub generic: Generic,
    /// Why the node cannot encrypt packets, if it cannot. The node must report this itself, because
    /// its peers see only unanswered probes.
    #[serde(rename = "unsealed", default)]
    pub encryption_error: Option<String>,
    /// Problems on the machine that the operator should check, each as one sentence with its
    /// remedy. At most [`NodeDescription::ADVICE_MAX`] entries of
    /// [`NodeDescription::ADVICE_LENGTH_MAX`] characters.
    #[serde(default)]
    pub advice: Vec<String>,
    /// The name of IPVS's network namespace, while IPVS balances the node's published ports.
    #[serde(default)]
    pub ipvs_netns: Option<String>,
    /// The node's current warnings that have no field of their own, at most [`NodeWarning::MAX`].
    #[serde(default)]
    pub warnings: Vec<NodeWarning>,
    /// The node's private addresses, if it is behind NAT.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nat: Option<Nat>,
    /// Whether the node's release and kernel can give IPv6 addresses to tasks.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ipv6: bool,
    /// Whether the node's join is still incomplete. The manager that admits the node sets this. The
    /// node's first session replaces the description, which clears it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub joining: bool,
    /// An address that is configured on this node's machine, but belongs to another node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub conflict: Option<IpAddr>,
    /// Set by the node's manager while two machines report as this node: see [`crate::clones`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub copied: bool,
    /// The privileges and devices that the node's configuration grants to tasks.
    #[serde(default, skip_serializing_if = "AllowedAccess::is_default")]
    pub allowed_access: AllowedAccess,
    /// The floating addresses that the node holds.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub held_addresses: BTreeSet<IpAddr>,
    /// Those that it has yielded but still has on its link. They stay there if its daemon stops.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub lingering_addresses: BTreeSet<IpAddr>,
    /// The floating addresses in whose election the node takes part, each with the name of the
    /// service that it would answer with. For release 0.4 the store notes that when a lease ends.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub eligible_addresses: BTreeMap<IpAddr, String>,
    /// The floating addresses for which a host answers that is not known to be a node, each with
    /// that host's MAC.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub foreign_addresses: BTreeMap<IpAddr, Mac>,
    /// The node's addresses for the zone.
    #[serde(default, skip_serializing_if = "NodeAddresses::is_empty")]
    pub zone: NodeAddresses,
    /// The ids of the shared images that services need and that the node has.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub shared_images: BTreeSet<String>,
    /// The replaced tasks that still run some seconds after their stop signal.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub slow_exits: BTreeSet<TaskId>,
}

impl NodeDescription {
    /// The maximum size of [`Self::host_routes`]. Longer lists are condensed ([`crate::routes`]).
    pub const ROUTES_MAX: usize = 16_384;
    /// The maximum size of [`Self::extra_routes`].
    pub const EXTRA_ROUTES_MAX: usize = 4096;
    /// The maximum size of [`Self::slow_exits`].
    pub const SLOW_EXITS_MAX: usize = 1024;
    /// The maximum size of [`Self::shared_images`].
    pub const SHARED_IMAGES_MAX: usize = 4096;
    /// The maximum number of DNS servers.
    pub const DNS_SERVERS_MAX: usize = 16;
    /// The maximum size of [`Self::held_ports`].
    pub const HELD_MAX: usize = 256;
    /// The maximum length of [`Self::encryption_error`], in characters.
    pub const REASON_MAX: usize = 512;
    /// The maximum number of entries in [`Self::advice`].
    pub const ADVICE_MAX: usize = 16;
    /// The maximum length of one entry of [`Self::advice`], in characters. It is long enough to
    /// quote shell commands.
    pub const ADVICE_LENGTH_MAX: usize = 1024;

    /// A fake runtime that a node reports, instead of its real runtimes, while its machine shuts
    /// down. No task can run on it, so the managers move all tasks away as in a drain.
    const SHUTTING_DOWN: &str = "none: shutting down";

    /// For tests and benchmarks: a node of this build that reports nothing else.
    #[must_use]
    pub fn example() -> Self {
        Self { level: Level::OWN, ..Self::default() }
    }

    /// See [`Node::is_outbound_only`].
    #[must_use]
    pub fn is_outbound_only(&self) -> bool {
        self.nat.is_some_and(|nat| nat.outbound_only)
    }

    /// Keeps two facts from the `stored` description: whether the node is behind NAT, and whether
    /// it is outbound-only. Both were verified when the node joined. A node may change its private
    /// addresses, but it must not later claim to accept connections at a public address that it
    /// shares with other machines. The gossip port stays too.
    pub fn preserve_reachability(&mut self, stored: &Self) {
        self.gossip_port = stored.gossip_port;
        let private =
            |old: Nat| Nat { outbound_only: old.outbound_only, ..self.nat.unwrap_or(old) };
        self.nat = stored.nat.map(private);
    }

    /// All of the host's addresses and routes.
    pub(crate) fn routes(&self) -> impl Iterator<Item = &IpNetwork> {
        self.host_routes.iter().chain(&self.extra_routes)
    }

    /// Keeps the announcement of a shutdown until the `stored` node is Ready again.
    ///
    /// A daemon that has booted describes itself before other nodes' probes reach it. Without its
    /// announcement the node would then look as if it had crashed, and tasks would stop waiting for
    /// it just before it can run them.
    pub fn preserve_shutdown(&mut self, stored: &Node) {
        if stored.description.is_shutting_down() && stored.is_down() {
            self.shut_down();
        }
    }

    /// Announces that the machine is shutting down. The announcement lasts until the node is Ready
    /// after its boot.
    pub fn shut_down(&mut self) {
        self.runtimes = BTreeSet::from([Self::SHUTTING_DOWN.to_owned()]);
    }

    /// Whether the node has announced that its machine shuts down.
    #[must_use]
    pub fn is_shutting_down(&self) -> bool {
        self.runtimes.contains(Self::SHUTTING_DOWN)
    }

    /// Checks the description's size limits. They matter because every manager stores the
    /// description and every change to it.
    ///
    /// # Errors
    /// A human-readable message that names the field that is too large.
    pub fn check(&self) -> Result<(), String> {
        const TEXT_MAX: usize = 256;
        const KEYS_MAX: usize = 16;
        const NAMES_MAX: usize = 128;
        let Self { hostname, architecture, os, engine_version, host_routes, keys, .. } = self;
        let texts = [
            ("host name", hostname),
            ("architecture", architecture),
            ("operating system", os),
            ("version", engine_version),
        ];
        if let Some((field, _)) = texts.iter().find(|(_, text)| text.len() > TEXT_MAX) {
            return Err(format!("the node's {field} is longer than {TEXT_MAX} bytes"));
        }
        let labels = self.engine_labels.iter().flat_map(|(name, value)| [name, value]);
        let names: Vec<&String> = self.runtimes.iter().chain(labels).collect();
        if names.len() > NAMES_MAX || names.iter().any(|name| name.len() > TEXT_MAX) {
            return Err(format!(
                "the node's runtimes and engine labels exceed the limit of {} names and values of \
                 {TEXT_MAX} bytes each",
                NAMES_MAX
            ));
        }
        let held = self.held_ports.iter().flat_map(|(port, program)| [port, program]);
        if self.held_ports.len() > Self::HELD_MAX || held.into_iter().any(|t| t.len() > TEXT_MAX) {
            return Err(format!(
                "the node's list of ports in use exceeds the limit of {} entries of {TEXT_MAX} \
                 bytes each",
                Self::HELD_MAX
            ));
        }
        if self.held_addresses.len() + self.foreign_addresses.len() > ADDRESSES_MAX
            || self.lingering_addresses.len() > ADDRESSES_MAX
            || self.eligible_addresses.len() > ADDRESSES_MAX
        {
            return Err(format!("the node reports more than {ADDRESSES_MAX} floating addresses"));
        }
        if self.eligible_addresses.values().any(|service| service.len() > TEXT_MAX) {
            return Err(format!("the node reports a service name of over {TEXT_MAX} bytes"));
        }
        if self.shared_images.len() > Self::SHARED_IMAGES_MAX
            || self.shared_images.iter().any(|id| id.len() > TEXT_MAX)
        {
            return Err("the node's list of shared images is too long".to_owned());
        }
        if self.slow_exits.len() > Self::SLOW_EXITS_MAX {
            return Err("the node's list of exiting tasks is too long".to_owned());
        }
        let NodeAddresses { answering, without_carrier, obstructed, serving, origin } = &self.zone;
        if (answering.len() + without_carrier.len()).max(serving.len()) > NodeAddresses::MAX
            || obstructed.len() > NodeAddresses::MAX
            || answering.iter().chain(without_carrier).any(|(_, link)| link.len() > TEXT_MAX)
            || origin.as_ref().is_some_and(|origin| host_name(origin).is_err())
        {
            return Err("the node's list of addresses for the zone is too long".to_owned());
        }
        if self.encryption_error.iter().any(|reason| reason.chars().count() > Self::REASON_MAX) {
            let max = Self::REASON_MAX;
            return Err(format!("the node's encryption error is longer than {max} characters"));
        }
        // Allow only plain characters, because the name appears in a shell command that operators
        // may copy.
        let is_plain = |c: char| c.is_ascii_alphanumeric() || ".-_".contains(c);
        if self.ipvs_netns.iter().any(|name| name.len() > TEXT_MAX || !name.chars().all(is_plain)) {
            return Err("the name of the node's IPVS namespace is too long or invalid".to_owned());
        }
        let is_too_long = |text: &String| text.chars().count() > Self::ADVICE_LENGTH_MAX;
        if self.advice.len() > Self::ADVICE_MAX || self.advice.iter().any(is_too_long) {
            return Err(format!(
                "the node's advice for its operator exceeds the limit of {} entries of {} \
                 characters each",
                Self::ADVICE_MAX,
                Self::ADVICE_LENGTH_MAX
            ));
        }
        if self.warnings.len() > NodeWarning::MAX || !self.warnings.iter().all(NodeWarning::fits) {
            return Err(format!(
                "the node's warnings exceed the limit of {} entries of {} characters each",
                NodeWarning::MAX,
                NodeWarning::LENGTH_MAX
            ));
        }
        if host_routes.len() > Self::ROUTES_MAX {
            return Err(format!(
                "the node has {} addresses and routes, but at most {} are supported",
                host_routes.len(),
                Self::ROUTES_MAX
            ));
        }
        if self.extra_routes.len() > Self::EXTRA_ROUTES_MAX {
            let max = Self::EXTRA_ROUTES_MAX;
            return Err(format!("the node reports more than {max} routes outside its main table"));
        }
        if self.dns_servers.len() > Self::DNS_SERVERS_MAX {
            return Err(format!(
                "the node reports more than {} DNS servers",
                Self::DNS_SERVERS_MAX
            ));
        }
        // Other nodes dial these addresses. A loopback or unspecified address would make them
        // connect to themselves.
        let mut private = self.nat.iter().flat_map(|nat| [nat.address, nat.vtep]);
        let is_unusable = |ip: IpAddr| ip.is_loopback() || ip.is_unspecified() || ip.is_multicast();
        if let Some(ip) = private.find(|ip| is_unusable(ip.to_canonical())) {
            return Err(format!("the node's private address {ip} is not usable"));
        }
        self.generic.check()?;
        self.allowed_access.check()?;
        if keys.trusts.len().max(keys.opens.len()) > KEYS_MAX {
            return Err(format!("the node reports more than {KEYS_MAX} keys"));
        }
        Ok(())
    }
}

/// Whether a node is alive.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NodeStatus {
    pub state: NodeState,
    /// Why the node is not ready.
    pub message: String,
    /// Whether the node's tasks are to be replaced, because it has left or was unreachable for
    /// [`super::ClusterSpec::reschedule_after_secs`]. This stays false if the daemon is silent but
    /// the node's data path still answers.
    pub lost: bool,
    /// Which part of the node does not respond.
    #[serde(default)]
    pub silent: Silent,
    /// Since when the node has been unreachable, in ms since the epoch. `None` if that is unknown
    /// or does not apply.
    #[serde(default)]
    pub since_ms: Option<u64>,
}

impl NodeStatus {
    /// The message of a node that left.
    const LEFT: &str = "the node left the cluster";

    /// The status of a node that announces that it is leaving.
    #[must_use]
    pub fn left() -> Self {
        let (state, message) = (NodeState::Down, Self::LEFT.to_owned());
        Self { state, message, lost: true, ..Self::default() }
    }

    /// Describes the status for users: the reason, since when, and what happens to the node's
    /// tasks.
    #[must_use]
    pub fn describe(&self) -> String {
        // If both the daemon and the data path are silent, `since_ms` is when the first of them
        // failed. The second may have failed much later, so the text says "at least one".
        let lead = if self.silent == Silent::Both { "; at least one has been silent" } else { "," };
        let since = self.since_ms.map(|ms| format!("{lead} since {}", crate::schedule::utc(ms)));
        let tasks = match (self.state, self.lost) {
            (NodeState::Down | NodeState::Disconnected, true) => {
                " (lost: its tasks are replaced where another node can take them)"
            }
            (NodeState::Down | NodeState::Disconnected, false) => {
                " (not lost: its tasks stay where they are)"
            }
            (NodeState::Ready | NodeState::Unknown, _) => "",
        };
        format!("{}{}{tasks}", self.message, since.unwrap_or_default())
    }

    /// Whether the node announced that it is leaving. It can return only under a new id.
    ///
    /// Decides by text: managers of released versions store and compare exactly this message.
    #[must_use]
    pub fn has_left(&self) -> bool {
        self.state == NodeState::Down && self.message == Self::LEFT
    }
}

/// Which part of a node does not respond.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Silent {
    /// The daemon and the data path both respond, or the leader did not record which of them is
    /// silent.
    #[default]
    Nothing,
    /// The daemon sends no heartbeats, but the data path works, so the node's tasks keep serving.
    Daemon,
    /// The node does not answer the data path probes of most other nodes, so its tasks serve almost
    /// no traffic. Its daemon still receives commands.
    DataPath,
    /// The daemon and the data path are both silent.
    Both,
}

/// A node's state, as determined by the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NodeState {
    /// The node has joined, but the leader has not determined its state yet.
    #[default]
    Unknown,
    /// The node left, or has been unreachable for so long that its tasks are replaced. While
    /// `Store::level` is below 2, this is also stored in place of `Disconnected`.
    Down,
    /// The node's daemon is connected to a manager.
    Ready,
    /// The node is unreachable. Its tasks stay where they are, for now.
    Disconnected,
}

impl NodeState {
    /// The state's name in the API and the CLI.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Unknown => "unknown",
            Self::Down => "down",
            Self::Ready => "ready",
            Self::Disconnected => "disconnected",
        }
    }
}

/// Which root certificates and gossip keys a node has, as reported by the node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NodeKeys {
    /// The root that signed the node's certificate.
    pub issuer: Option<RootId>,
    /// The roots that the node trusts.
    pub trusts: BTreeSet<RootId>,
    /// The generations of the gossip key that the node can decrypt with.
    pub opens: BTreeSet<Epoch>,
    /// The generation of the gossip key that the node encrypts with.
    #[serde(rename = "seals")]
    pub encrypts_with: Option<Epoch>,
}
