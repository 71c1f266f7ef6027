//! The revision stream: the numbered log of records that managers derive from the store and nodes
//! apply. Each record holds the complete state of its key at its revision. A removal is a
//! tombstone.
//!
//! A node subscribes to the networks that it has tasks on, to the ingress network, and to the
//! cluster scope (nodes, networks, policies). It resumes from its last [`Revision`] with any
//! manager, since every manager derives the same stream from the same log.

mod plain;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    num::NonZeroU32,
    sync::Arc,
};

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use crate::{
    balance::Balancing,
    binding::Bindings,
    egress::Egress,
    ids::{EndpointId, NetworkId, NodeId, NodeNumber, Revision, ServiceId, TaskId, Vni},
    labels::Labels,
    lan::Parent,
    nat::Nat,
    net::Mtu,
    policy::PolicyRecord,
    spec::{EndpointMode, PortSpec},
    traffic::Identity,
    zone::{Names, ZoneNode},
};

/// An address with the prefix length of its subnet (`10.0.0.5/24`).
pub type Address = IpNetwork;

/// The set of nodes that need a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Scope {
    /// Every node.
    Cluster,
    /// The nodes with tasks on this network (for the ingress network: every node).
    Network(NetworkId),
}

/// Identifies the object that a record describes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum RecordKey {
    /// A node.
    Node(NodeNumber),
    /// A network.
    Network(NetworkId),
    /// A service as seen on one network.
    Service(NetworkId, ServiceId),
    /// An endpoint.
    Endpoint(NetworkId, EndpointId),
    /// The network policy of a service or an attached container.
    Policy(Identity),
}

impl RecordKey {
    /// The scope that the record belongs to.
    #[must_use]
    pub fn scope(self) -> Scope {
        match self {
            Self::Node(_) | Self::Network(_) | Self::Policy(_) => Scope::Cluster,
            Self::Service(network, _) | Self::Endpoint(network, _) => Scope::Network(network),
        }
    }
}

/// One record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Record {
    /// A node.
    Node(NodeRecord),
    /// A network.
    Network(NetworkRecord),
    /// A service as seen on one network.
    Service(ServiceRecord),
    /// An endpoint.
    Endpoint(EndpointRecord),
    /// A workload's network policy. It is in an `Arc` because it can have thousands of rules.
    Policy(Arc<PolicyRecord>),
}

impl Record {
    /// The key of the object that the record describes.
    #[must_use]
    pub fn key(&self) -> RecordKey {
        match self {
            Self::Node(node) => RecordKey::Node(node.number),
            Self::Network(network) => RecordKey::Network(network.id),
            Self::Service(service) => RecordKey::Service(service.network, service.id),
            Self::Endpoint(endpoint) => RecordKey::Endpoint(endpoint.network, endpoint.id),
            Self::Policy(policy) => RecordKey::Policy(policy.workload),
        }
    }
}

/// The information about a node that other nodes need.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecord {
    /// The node's id.
    pub id: NodeId,
    /// The node's number, which identifies it in BPF maps and in raft. Routing mesh replies that
    /// must return through this node carry the number in their destination MAC.
    pub number: NodeNumber,
    /// The node's host name.
    pub name: String,
    /// The underlay address of the node's tunnel endpoint (`--data-path-addr`).
    pub vtep: IpAddr,
    /// The address that the daemons of other nodes connect to (`--advertise-addr`).
    pub address: IpAddr,
    /// Whether the node is a manager.
    pub manager: bool,
    /// The UDP port on which the tunnel endpoint receives packets of encrypted networks.
    #[serde(default = "esp_port")]
    pub esp_port: u16,
    /// The port on which the node receives gossip (UDP) and RPCs (TCP).
    #[serde(default, skip_serializing_if = "GossipPort::is_default")]
    pub gossip_port: GossipPort,
    /// Whether the managers consider the node lost: it was unreachable for `reschedule-after`, or
    /// it has left.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lost: bool,
    /// Whether the operator has drained the node. It then hands its floating addresses over.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub drained: bool,
    /// Whether the node tells all others of a silent peer, and probes those that they name. While
    /// all nodes do, only a few watch each idle peer. The daemon does, and a program that uses only
    /// the library need not.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shares_watching: bool,
    /// How outside clients reach the node. It is set only while a service has a name in the zone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub in_zone: Option<Box<ZoneNode>>,
    /// The node's private addresses, if it is behind NAT.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nat: Option<Nat>,
    /// Whether the node gives IPv6 addresses to tasks.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ipv6: bool,
    /// The node's labels. A service can use them to prefer backends that are near the client.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
}

impl NodeRecord {
    /// The default port for ESP in UDP (RFC 3948 section 2.1).
    pub const ESP_PORT: u16 = 4500;
    /// The default [`GossipPort`], which is also Swarm's.
    pub const GOSSIP_PORT: u16 = 7946;
    /// The label that is `true` on a node whose traffic is paid for by the byte.
    pub const METERED_LABEL: &str = "mesh.metered";

    /// Whether the node's link is metered. Its answers count as its traffic, so both ends of an
    /// idle pair slow down if either is metered.
    #[must_use]
    pub fn is_metered(&self) -> bool {
        self.labels.get(Self::METERED_LABEL).is_some_and(|value| value == "true")
    }

    /// Where the node receives gossip and RPCs.
    #[must_use]
    pub fn gossip_address(&self) -> SocketAddr {
        SocketAddr::new(self.address, self.gossip_port.0)
    }
}

/// The port on which the nodes of a cluster receive gossip (UDP) and each other's RPCs (TCP).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct GossipPort(pub u16);

impl Default for GossipPort {
    fn default() -> Self {
        Self(NodeRecord::GOSSIP_PORT)
    }
}

impl GossipPort {
    /// Whether this is the default port, which records and files leave out.
    #[must_use]
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

const fn esp_port() -> u16 {
    NodeRecord::ESP_PORT
}

/// The information about a network that nodes need.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkRecord {
    /// The network's id.
    pub id: NetworkId,
    /// The network's name.
    pub name: String,
    /// The network's VNI.
    pub vni: Vni,
    /// The network's first subnet, which is IPv4 unless the network has no IPv4.
    pub subnet: IpNetwork,
    /// The gateway's address in that subnet.
    pub gateway: IpAddr,
    /// Further subnets: the IPv6 subnet of a dual-stack network, and any IPv4 subnets that were
    /// added as the network grew.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub more_subnets: Vec<Subnet>,
    /// Whether published ports answer on the nodes' IPv6 addresses. Only the ingress network and
    /// local networks have this set.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub publish_ipv6: bool,
    /// The cluster's floating addresses, each with its service. Only the ingress network has any.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub floating: BTreeMap<IpAddr, ServiceId>,
    /// Those of them that are routed: every fit node serves them, and none is elected.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub routed: BTreeSet<IpAddr>,
    /// The names in the zone. Only the ingress network has any.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub dns_names: Names,
    /// The services with an outgoing address. Only the ingress network has any.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub egress: BTreeMap<ServiceId, Egress>,
    /// The ranges that the network's tasks reach through a service's tasks, each with that service.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub routes: BTreeMap<IpNetwork, ServiceId>,
    /// On an overlay that carries multicast, how many such packets a task may send in a second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub multicast: Option<NonZeroU32>,
    /// The MTU that the user set, if any.
    pub mtu: Option<Mtu>,
    /// Whether the network has no external connectivity.
    pub internal: bool,
    /// Whether this is the network that carries published ports.
    pub ingress: bool,
    /// Whether packets between nodes are encrypted. A packet that cannot be encrypted is not sent.
    #[serde(default)]
    pub encrypted: bool,
    /// The revision at which a key rotation was last requested. The nodes that share the network
    /// replace all keys that are older than that.
    #[serde(default)]
    pub rotated: Option<Revision>,
    /// The settings of a local network, which exists on one node only. `None` for an overlay. A
    /// local network has a [local VNI](Vni::local), and its records are never in the revision
    /// stream.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub local: Option<LocalOptions>,
}

/// The settings of a local network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalOptions {
    /// Whether the network's containers can reach each other.
    pub icc: bool,
    /// Whether packets that leave the host get the host's address as their source.
    pub masquerade: bool,
    /// The IPv4 address that they get, if not the one that the host's routes choose.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<Ipv4Addr>,
    /// The same for IPv6.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source6: Option<Ipv6Addr>,
    /// Set for a `macvlan` or `ipvlan` network, to which the other settings do not apply.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<Parent>,
}

impl Default for LocalOptions {
    fn default() -> Self {
        Self { icc: true, masquerade: true, source: None, source6: None, parent: None }
    }
}

impl NetworkRecord {
    /// Whether this is a local network, which exists on one node only.
    #[must_use]
    pub fn is_local(&self) -> bool {
        self.local.is_some()
    }

    /// The parent of a `macvlan` or `ipvlan` network.
    #[must_use]
    pub fn parent(&self) -> Option<&Parent> {
        self.local.as_ref()?.parent.as_ref()
    }

    /// All subnets of the network, beginning with [`Self::subnet`].
    pub fn subnets(&self) -> impl Iterator<Item = Subnet> + '_ {
        let first = Subnet { range: self.subnet, gateway: self.gateway };
        std::iter::once(first).chain(self.more_subnets.iter().copied())
    }
}

/// One subnet of a network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subnet {
    /// The subnet's addresses.
    pub range: IpNetwork,
    /// The gateway's address in the subnet.
    pub gateway: IpAddr,
}

/// A service as seen on one network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceRecord {
    /// The network.
    pub network: NetworkId,
    /// The service.
    pub id: ServiceId,
    /// The service's name.
    pub name: String,
    /// Additional names of the service on this network.
    pub aliases: Vec<String>,
    /// How the service's name resolves.
    pub mode: EndpointMode,
    /// The service's VIP on this network. `None` with dnsrr and on the ingress network.
    pub vip: Option<IpAddr>,
    /// The service's IPv6 VIP, on a dual-stack network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vip6: Option<Ipv6Addr>,
    /// The service's published ports. They are set only on the ingress network.
    pub ports: Vec<PortSpec>,
    /// Restricts `ports` to certain addresses or interfaces of the nodes.
    #[serde(default, skip_serializing_if = "Bindings::is_empty")]
    pub bindings: Bindings,
    /// Whether the service is meant to have no tasks. Once its last task is gone, connections to it
    /// are refused.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub idle: bool,
    /// How new flows are balanced.
    #[serde(default, skip_serializing_if = "Balancing::is_default")]
    pub balancing: Balancing,
    /// The stack that the service belongs to. If a DNS name matches several services, the service
    /// in the asking task's stack wins.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stack: Option<String>,
    /// The `aliases` that not every task on the network may resolve.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub private_aliases: Option<Box<PrivateAliases>>,
}

/// Aliases that resolve only within some stacks, because elsewhere they would hide outside names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PrivateAliases {
    /// The aliases, as the service's spec writes them.
    pub aliases: BTreeSet<String>,
    /// The stacks whose tasks resolve them.
    pub stacks: BTreeSet<String>,
}

impl PrivateAliases {
    /// Limits `aliases` to `stacks`.
    #[must_use]
    pub fn new(aliases: BTreeSet<String>, stacks: BTreeSet<String>) -> Self {
        Self { aliases, stacks }
    }
}

impl ServiceRecord {
    /// Whether the tasks of a stack, or those of none, may resolve one of the service's aliases.
    #[must_use]
    pub fn shows_alias(&self, alias: &str, stack: Option<&str>) -> bool {
        self.private_aliases.as_ref().is_none_or(|private| {
            !private.aliases.contains(alias) || stack.is_some_and(|it| private.stacks.contains(it))
        })
    }

    /// The service's VIPs on this network: none, one, or one of each family.
    pub fn vips(&self) -> impl Iterator<Item = IpAddr> + use<> {
        self.vip.into_iter().chain(self.vip6.map(IpAddr::V6))
    }
}

/// An endpoint: one interface of a task, or of an *attachment* (a container on an overlay that is
/// not a task).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointRecord {
    /// The endpoint's id, which also determines its MAC.
    pub id: EndpointId,
    /// The endpoint's network.
    pub network: NetworkId,
    /// The node that the endpoint is on.
    pub node: NodeNumber,
    /// The endpoint's [primary address](crate::ipv6).
    pub address: IpAddr,
    /// The endpoint's IPv6 address, on a dual-stack network.
    ///
    /// For a task's gateway interface (`gw0`), this is set only if the task is on a routed network:
    /// a network whose IPv6 addresses are reachable from outside the cluster. It then holds the
    /// task's address on that network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address6: Option<Ipv6Addr>,
    /// The task that owns the endpoint.
    pub task: TaskId,
    /// The task's name.
    pub task_name: String,
    /// The task's service.
    pub service: ServiceId,
    /// Whether the endpoint gets new flows.
    pub state: EndpointState,
    /// The host ports (`mode=host`) that lead to the endpoint on its own node. They are set only on
    /// the ingress network and on local networks.
    #[serde(default, skip_serializing_if = "Vec::is_empty", with = "crate::port_ranges")]
    pub host_ports: Vec<PortSpec>,
    /// Restricts `host_ports` to certain addresses or interfaces of the node.
    #[serde(default, skip_serializing_if = "Bindings::is_empty")]
    pub bindings: Bindings,
    /// All DNS names of an attached container that is not a task. They need not be unique. Empty
    /// for a task.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub aliases: Vec<String>,
    /// The task's `--hostname`, with templates expanded. It is kept out of `aliases`, because it
    /// resolves by other rules.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hostname: Option<String>,
    /// The `--hostname`, if it has a dot and is to resolve. A `hostname` with a dot never does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dotted_hostname: Option<Box<DottedHostname>>,
    /// Whether the endpoint drains, but may get new flows while no other can serve them: its task
    /// is being replaced, and is still healthy.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub last_resort: bool,
}

/// A host name such as `mq1.example.com`. Like an alias, it answers in place of an outside name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DottedHostname {
    /// The name, with templates expanded.
    pub name: String,
    /// The stacks whose tasks resolve it, or `None` for all on the network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stacks: Option<BTreeSet<String>>,
}

impl EndpointRecord {
    /// The name of the task without its id, such as `web.2`, or the name of the attachment.
    #[must_use]
    pub fn short_name(&self) -> &str {
        self.task_name.strip_suffix(&format!(".{}", self.task)).unwrap_or(&self.task_name)
    }

    /// The endpoint's leased addresses: one, or one of each family.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> + use<> {
        std::iter::once(self.address).chain(self.address6.map(IpAddr::V6))
    }
}

/// The placeholder in [`EndpointRecord::service`] for an attached container that is not a backend
/// of any service. The field cannot be optional, because the stored and sent form of a record
/// requires a service id.
pub const NO_SERVICE: ServiceId = ServiceId::from_bits(0);

/// Whether new flows go to an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum EndpointState {
    /// The endpoint is reachable, but the load balancer does not use it yet.
    Starting,
    /// The endpoint gets new flows.
    Ready,
    /// Existing flows continue, but new ones come only as a [`EndpointRecord::last_resort`].
    Draining,
}

/// One update in the revision stream.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Delta {
    /// The receiver's revision after it has applied this delta.
    pub to: Revision,
    /// The scopes whose records the receiver must replace completely. That is needed if it has just
    /// subscribed, or if compaction has discarded the changes since its revision. All records of
    /// these scopes are in `upserts`.
    pub reset: BTreeSet<Scope>,
    /// The scopes that the receiver is subscribed to from now on. It drops the records of all other
    /// scopes.
    pub scopes: BTreeSet<Scope>,
    /// New and changed records.
    pub upserts: Vec<Record>,
    /// The keys of removed records.
    pub removals: Vec<RecordKey>,
}

impl Default for Revision {
    fn default() -> Self {
        Self::MIN
    }
}

/// The records that a node holds.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RecordSet {
    /// The latest revision that was applied.
    pub revision: Revision,
    /// Nodes, by number.
    pub nodes: BTreeMap<NodeNumber, NodeRecord>,
    /// Networks.
    pub networks: BTreeMap<NetworkId, NetworkRecord>,
    /// Services, by network.
    pub services: BTreeMap<(NetworkId, ServiceId), ServiceRecord>,
    /// Endpoints, by network.
    pub endpoints: BTreeMap<(NetworkId, EndpointId), EndpointRecord>,
    /// The scopes that the node is subscribed to.
    pub scopes: BTreeSet<Scope>,
    /// The network policies of the workloads whose inbound or outbound connections are restricted.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub policies: BTreeMap<Identity, Arc<PolicyRecord>>,
    /// The nodes behind NAT that this node reaches at their private addresses.
    /// [`RecordSet::localize`] has rewritten their records, and keeps their original NAT settings
    /// here.
    #[serde(skip)]
    pub neighbours: BTreeMap<NodeNumber, Nat>,
}

impl RecordSet {
    /// Applies one delta. This is idempotent.
    pub fn apply(&mut self, delta: Delta) {
        for scope in &delta.reset {
            self.clear_scope(*scope);
        }
        let unsubscribed: Vec<Scope> = self.scopes.difference(&delta.scopes).copied().collect();
        for scope in unsubscribed {
            self.clear_scope(scope);
        }
        self.scopes = delta.scopes;
        for key in delta.removals {
            self.remove(key);
        }
        for record in delta.upserts {
            self.insert(record);
        }
        self.revision = self.revision.max(delta.to);
    }

    /// Returns a copy of one record.
    #[must_use]
    pub fn get(&self, key: RecordKey) -> Option<Record> {
        match key {
            RecordKey::Node(number) => self.nodes.get(&number).cloned().map(Record::Node),
            RecordKey::Network(id) => self.networks.get(&id).cloned().map(Record::Network),
            RecordKey::Service(on, id) => {
                self.services.get(&(on, id)).cloned().map(Record::Service)
            }
            RecordKey::Endpoint(on, id) => {
                self.endpoints.get(&(on, id)).cloned().map(Record::Endpoint)
            }
            RecordKey::Policy(workload) => {
                self.policies.get(&workload).cloned().map(Record::Policy)
            }
        }
    }

    /// Inserts or replaces one record.
    pub fn insert(&mut self, record: Record) {
        match record {
            Record::Node(node) => {
                self.nodes.insert(node.number, node);
            }
            Record::Network(network) => {
                self.networks.insert(network.id, network);
            }
            Record::Service(service) => {
                self.services.insert((service.network, service.id), service);
            }
            Record::Endpoint(endpoint) => {
                self.endpoints.insert((endpoint.network, endpoint.id), endpoint);
            }
            Record::Policy(policy) => {
                self.policies.insert(policy.workload, policy);
            }
        }
    }

    /// Removes one record.
    pub fn remove(&mut self, key: RecordKey) {
        match key {
            RecordKey::Node(number) => {
                self.nodes.remove(&number);
            }
            RecordKey::Network(network) => {
                self.networks.remove(&network);
            }
            RecordKey::Service(network, service) => {
                self.services.remove(&(network, service));
            }
            RecordKey::Endpoint(network, endpoint) => {
                self.endpoints.remove(&(network, endpoint));
            }
            RecordKey::Policy(workload) => {
                self.policies.remove(&workload);
            }
        }
    }

    fn clear_scope(&mut self, scope: Scope) {
        match scope {
            Scope::Cluster => {
                self.nodes.clear();
                self.networks.clear();
                self.policies.clear();
            }
            Scope::Network(network) => {
                self.services.retain(|(n, _), _| *n != network);
                self.endpoints.retain(|(n, _), _| *n != network);
            }
        }
    }

    /// The ingress network, once there is one.
    #[must_use]
    pub fn ingress(&self) -> Option<&NetworkRecord> {
        self.networks.values().find(|network| network.ingress)
    }

    /// The networks that belong to this node alone, and have the node as their gateway.
    pub fn local_networks(&self) -> impl Iterator<Item = &NetworkRecord> {
        self.networks.values().filter(|network| network.is_local() && network.parent().is_none())
    }

    /// The endpoints of one service on one network.
    pub fn backends(
        &self,
        network: NetworkId,
        service: ServiceId,
    ) -> impl Iterator<Item = &EndpointRecord> {
        self.endpoints_on(network).filter(move |endpoint| endpoint.service == service)
    }

    /// The endpoints of one network, the oldest first.
    pub fn endpoints_on(&self, network: NetworkId) -> impl Iterator<Item = &EndpointRecord> {
        let keys = (network, EndpointId::MIN)..=(network, EndpointId::MAX);
        self.endpoints.range(keys).map(|(_, endpoint)| endpoint)
    }
}

/// Encodes an address for BPF map keys: 16 bytes, with IPv4 as an IPv4-mapped IPv6 address (RFC
/// 4291 section 2.5.5.2).
#[must_use]
pub fn wide(address: IpAddr) -> [u8; 16] {
    match address {
        IpAddr::V4(v4) => v4.to_ipv6_mapped().octets(),
        IpAddr::V6(v6) => v6.octets(),
    }
}

/// The inverse of [`wide`].
#[must_use]
pub fn from_wide(bytes: [u8; 16]) -> IpAddr {
    Ipv6Addr::from(bytes).to_canonical()
}
