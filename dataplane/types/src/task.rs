//! A task's network interfaces: their leases, and what the data plane needs to attach them.

use std::net::IpAddr;

use ipnetwork::Ipv6Network;
use serde::{Deserialize, Serialize};

use crate::{
    bandwidth::Bandwidth,
    ids::{EndpointId, NetworkId, Vni},
    lan::Parent,
    mac::Mac,
    net::Mtu,
    record::Address,
    traffic::Identity,
};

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
    /// The task's bandwidth limit. All interfaces of a namespace share the lowest of theirs.
    #[serde(default, skip_serializing_if = "Bandwidth::is_unlimited")]
    pub bandwidth: Bandwidth,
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
