//! Task states, leases, and the assignments that managers send to nodes.

use core::time::Duration;
use std::{collections::BTreeSet, net::IpAddr};

use ipnetwork::Ipv6Network;
use serde::{Deserialize, Serialize};

pub use crate::task_state::TaskState;
use crate::{
    cause::{Cause, Failure},
    generic::Generic,
    ids::{EndpointId, NetworkId, NodeId, ServiceId, TaskId, Vni},
    labels::Labels,
    lan::Parent,
    mac::Mac,
    net::{Mtu, Protocol},
    plain_text::plain_line,
    record::Address,
    spec::TaskSpec,
    standalone::Standalone,
    traffic::Identity,
};

/// The limits of [`TaskStatus::portable_sources`]. A source beyond them counts as local data.
const SOURCES_MAX: usize = 128;
const SOURCE_LENGTH_MAX: usize = 1024;

/// The status that a task's node reports.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct TaskStatus {
    /// The task's current state.
    pub state: TaskState,
    /// When the state was reported, in milliseconds since the Unix epoch.
    pub since_ms: u64,
    /// The current activity in a few words (`started`, `preparing network`). It is never empty for
    /// a state that is not final.
    pub message: String,
    /// Why the task is waiting or has failed. Empty if there is no problem.
    pub err: String,
    /// The machine-readable cause of `err`, or [`Cause::Pulling`] while the image is pulled. Nodes
    /// of releases 1 and 2 send no cause, so the store derives it from their text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<Cause>,
    /// The process id on the node, while the task runs.
    pub pid: Option<u32>,
    /// The exit status, once the task has ended. 128 + n means that signal n killed it.
    pub exit_code: Option<i32>,
    /// Whether the task is running but has failed its health check. It then gets no new
    /// connections.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub unhealthy: bool,
    /// Whether the container has a writable volume, declared by either the spec or the image.
    ///
    /// It is `None` until the container is prepared, and always for a task that runs a host
    /// program. Nodes of releases 1 and 2 never report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub writes_volume: Option<bool>,
    /// The names of the writable volumes and the bind sources that keep no data on the node, since
    /// they are sockets, in memory or on a file server. Nodes before release 0.5 report none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub portable_sources: Vec<String>,
}

impl TaskStatus {
    /// Returns the status with `err` and `cause` set from `failure`.
    #[must_use]
    pub fn with_error(self, failure: Failure) -> Self {
        Self { err: failure.text, cause: Some(failure.cause), ..self }
    }

    /// Sanitizes `message` and `err` into one plain line each. They quote untrusted text from
    /// health checks, images and registries, and every client prints them. Also limits the sources.
    pub fn clean(&mut self) {
        self.message = plain_line(&self.message);
        self.err = plain_line(&self.err);

        self.portable_sources.retain(|source| source.len() <= SOURCE_LENGTH_MAX);
        self.portable_sources.truncate(SOURCES_MAX);
    }
}

/// The endpoint id and the addresses that are leased to one interface of a task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointLease {
    /// The endpoint's id, which also determines the MAC.
    pub endpoint: EndpointId,
    /// The interface's purpose, which determines its default name.
    pub kind: InterfaceKind,
    /// The [primary address](crate::ipv6) with its prefix length.
    pub address: Address,
    /// The IPv6 address of a dual-stack interface: see
    /// [`EndpointRecord`](crate::record::EndpointRecord::address6). On the gateway interface
    /// (`gw0`) its prefix length is 128.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address6: Option<Ipv6Network>,
    /// The interface's name, if it differs from the default. That happens in two cases. A container
    /// runtime may choose the name. And a task's gateway interface may be called `ethN` instead of
    /// `gw0`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The MAC that the user or a container runtime asked for: see [`InterfaceSpec::fixed_mac`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fixed_mac: Option<Mac>,
}

impl EndpointLease {
    /// The interface's leased addresses: one, or one of each family.
    pub fn addresses(&self) -> impl Iterator<Item = Address> + use<> {
        std::iter::once(self.address).chain(self.address6.map(Address::V6))
    }

    /// The interface's name inside the namespace.
    #[must_use]
    pub fn ifname(&self) -> String {
        self.name.clone().unwrap_or_else(|| self.kind.ifname())
    }

    /// The interface's MAC.
    #[must_use]
    pub fn mac(&self) -> Mac {
        self.fixed_mac.unwrap_or_else(|| self.endpoint.into())
    }
}

/// The name of a task's gateway interface, which has its default route. If that interface is called
/// `ethN` instead, it gets this name as a kernel altname.
pub const GATEWAY_IFNAME: &str = "gw0";

/// What an interface of a task is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum InterfaceKind {
    /// `eth<index>` on an overlay network.
    Overlay {
        /// Which network.
        network: NetworkId,
        /// The network's position in the service's list of networks.
        index: u8,
    },
    /// The default route's interface (`gw0`), with an address of the ingress network. Traffic to
    /// published ports arrives here.
    IngressGateway {
        /// The ingress network.
        network: NetworkId,
    },
    /// The default route's interface (`gw0`), with a node-local address. It serves outbound traffic
    /// only.
    LocalGateway,
    /// `eth<index>` on a local network. It leads to the network's other containers, to the host
    /// and, unless the network is internal, beyond the host. Managers never see such a lease.
    Local {
        /// Which network.
        network: NetworkId,
        /// The number in the interface's name.
        index: u8,
    },
}

impl InterfaceKind {
    /// The interface's name inside the task.
    #[must_use]
    pub fn ifname(self) -> String {
        match self {
            Self::Overlay { index, .. } | Self::Local { index, .. } => format!("eth{index}"),
            Self::IngressGateway { .. } | Self::LocalGateway => GATEWAY_IFNAME.to_owned(),
        }
    }

    /// Whether this is the task's gateway interface (`gw0`), which has its default route.
    #[must_use]
    pub fn is_gateway(self) -> bool {
        matches!(self, Self::IngressGateway { .. } | Self::LocalGateway)
    }

    /// The network that the interface's address belongs to. `None` for a node-local address.
    #[must_use]
    pub fn network(self) -> Option<NetworkId> {
        match self {
            Self::Overlay { network, .. }
            | Self::IngressGateway { network }
            | Self::Local { network, .. } => Some(network),
            Self::LocalGateway => None,
        }
    }
}

/// An update that tells a node which tasks it has. The node keeps an ended task's output until an
/// update removes that task from the set.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TaskSet {
    /// The tasks that are assigned to the node, including tasks that it should stop.
    pub assigned: Vec<TaskAssignment>,
    /// The tasks that have ended on the node.
    pub ended: BTreeSet<TaskId>,
    /// `None` if this is the complete set. Otherwise this is an incremental update: the node no
    /// longer has the tasks in `gone`, and tasks that are not mentioned are unchanged.
    pub gone: Option<BTreeSet<TaskId>>,
}

/// Everything that a node needs to run a task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskAssignment {
    /// The task.
    pub id: TaskId,
    /// The task's name: `<service>.<slot>.<task id>`. In a global service, the node id replaces the
    /// slot.
    pub name: String,
    /// The task's service.
    pub service: ServiceId,
    /// The service's name.
    pub service_name: String,
    /// The service's labels, for expanding the templates in `spec`. Empty if the task does not have
    /// templates enabled.
    #[serde(default)]
    pub service_labels: Labels,
    /// The task's slot. `None` for global services.
    pub slot: Option<u64>,
    /// The node.
    pub node: NodeId,
    /// What to run.
    pub spec: TaskSpec,
    /// The leases of the task's interfaces.
    pub leases: Vec<EndpointLease>,
    /// The desired state: `Ready`, `Running`, `Shutdown` or `Remove`. When a task is to stop, this
    /// stays at `Running` until the nodes' load balancers have stopped sending it new connections.
    pub desired: TaskState,
    /// How long open connections may take to end before the task gets its stop signal.
    #[serde(default)]
    pub drain: Duration,
    /// The target ports of the service's published ports. The task counts as running once it
    /// listens on them.
    #[serde(default)]
    pub ports: Vec<(Protocol, u16)>,
    /// The generic resources that the task was assigned on its node.
    #[serde(default)]
    pub generic: Generic,
    /// Set for a container that belongs to no service. Managers never set it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standalone: Option<Box<Standalone>>,
}

/// What a container may do with its interface on a local network. Each includes those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LinkUse {
    /// It sends from its own addresses, and its broadcasts and multicasts must be UDP.
    #[default]
    Plain,
    /// They may have any protocol, and a DNAT rule of the host's owner may lead to the container.
    Open,
    /// It may add addresses, and forward packets for others.
    Routing,
}

/// Everything that the data plane needs to attach one interface to a network namespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InterfaceSpec {
    /// The endpoint's id, which determines the MAC and the name of the host-side link.
    pub endpoint: EndpointId,
    /// Name inside the namespace.
    pub ifname: String,
    /// The [primary address](crate::ipv6) with its prefix length.
    pub address: Address,
    /// The IPv6 address of a dual-stack interface: see
    /// [`EndpointRecord`](crate::record::EndpointRecord::address6). On the gateway interface
    /// (`gw0`) its prefix length is 128.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address6: Option<Ipv6Network>,
    /// The network's VNI. `None` for a gateway interface (`gw0`) with a node-local address, which
    /// is on no network.
    pub vni: Option<Vni>,
    /// The gateway's address on this interface.
    pub gateway: IpAddr,
    /// Whether the default route uses this interface. The route uses the gateway interface (`gw0`)
    /// if there is one, and otherwise one interface on a local network.
    pub default_route: bool,
    /// Whether the task may delete or replace its default route, as a VPN client does. If this is
    /// false, meshd restores the route.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub owns_route: bool,
    /// Whether the task's sysctls ask for loose reverse-path filtering.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub loose_rp_filter: bool,
    /// What a container may do with the interface, if that is on a local network.
    #[serde(default)]
    pub link_use: LinkUse,
    /// Set if the interface is no veth, but a `macvlan` or `ipvlan` link.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<Parent>,
    /// The interface's MTU.
    pub mtu: Mtu,
    /// A MAC that the user or a container runtime asked for. It is visible only inside the
    /// namespace. Frames outside the namespace carry the usual MAC, which is derived from the
    /// endpoint id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fixed_mac: Option<Mac>,
    /// Whether the task's sysctls disable IPv6 on this interface. If so, a gateway interface
    /// (`gw0`) does not get its usual IPv6 address, which is derived from the endpoint id.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub ipv6_disabled: bool,
    /// Tells the BPF programs which service or container owns the interface. It is used only if the
    /// node has no `EndpointRecord` for the interface. A gateway interface (`gw0`) with a
    /// node-local address never has such a record.
    #[serde(default)]
    pub identity: Identity,
}

impl InterfaceSpec {
    /// The interface's leased addresses: one, or one of each family.
    pub fn addresses(&self) -> impl Iterator<Item = Address> + use<> {
        std::iter::once(self.address).chain(self.address6.map(Address::V6))
    }

    /// Whether the interface is on a local network.
    #[must_use]
    pub fn is_local(&self) -> bool {
        self.vni.is_some_and(Vni::is_local)
    }

    /// Whether this is the task's gateway interface (`gw0`), which serves its default route and its
    /// published ports.
    #[must_use]
    pub fn is_gateway(&self) -> bool {
        self.default_route && !self.is_local()
    }

    /// Whether the interface exchanges packets with the host's network stack, unlike an overlay
    /// interface.
    #[must_use]
    pub fn leads_to_host(&self) -> bool {
        (self.default_route || self.is_local()) && self.parent.is_none()
    }

    /// Returns the kernel `altname` that the interface should have. A gateway interface that is not
    /// named `gw0` gets `gw0` as its `altname`. Other interfaces get none.
    #[must_use]
    pub fn altname(&self) -> Option<&'static str> {
        (self.is_gateway() && self.ifname != GATEWAY_IFNAME).then_some(GATEWAY_IFNAME)
    }

    /// The interface's MAC inside the namespace.
    #[must_use]
    pub fn mac(&self) -> Mac {
        self.fixed_mac.unwrap_or_else(|| self.endpoint.into())
    }
}
