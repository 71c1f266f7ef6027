//! Addresses, endpoints, ports and nodes: the entries that decide where a packet goes.

use crate::Addr;
#[cfg(doc)]
use crate::{map, policy};

/// Key of [`map::ADDRESSES`]: an address on a network.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AddrKey {
    /// The network.
    pub vni: u32,
    /// The address.
    pub addr: Addr,
}

/// Value of [`map::ADDRESSES`]: what an address on a network belongs to.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AddrValue {
    /// [`ADDR_ENDPOINT`], [`ADDR_VIP`] or [`ADDR_GATEWAY`].
    pub kind: u32,
    /// For a VIP: its index in [`map::SERVICES`].
    pub service: u32,
    /// For an endpoint: its id.
    pub endpoint: u64,
}
/// The address of an endpoint.
pub const ADDR_ENDPOINT: u32 = 1;
/// A service's virtual address.
pub const ADDR_VIP: u32 = 2;
/// The network's gateway.
pub const ADDR_GATEWAY: u32 = 3;

/// Value of [`map::ENDPOINTS`], keyed by endpoint id (u64).
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Endpoint {
    /// The endpoint's IPv4 address, or zero.
    pub addr: Addr,
    /// The VTEP of the endpoint's node, copied from [`Node::vtep`] (this node's own for a local
    /// endpoint) to save a look-up when sending and in the source check. It is zero on an encrypted
    /// network ([`EP_ENCRYPTED`]), so that the endpoint can neither send nor receive in the clear.
    pub vtep: Addr,
    /// The next hop towards `vtep` ([`Node::next_hop`]; unused for a local endpoint). Zero on an
    /// encrypted network.
    pub next_hop: Addr,
    /// The number of the endpoint's node.
    pub node: u64,
    /// The endpoint's network, or 0 on a node-local `gw0`.
    pub vni: u32,
    /// The ifindex of the veth's host side, or 0 if the endpoint is not on this node.
    pub ifindex: u32,
    /// A combination of the `EP_*` flags.
    pub flags: u32,
    /// The path MTU to the endpoint's node in bytes, or 0 to use the link's MTU.
    pub mtu: u32,
    /// The endpoint's IPv6 address, or zero.
    pub addr6: Addr,
    /// The cluster-wide identity of the endpoint's service, or 0 if that is unknown.
    pub identity: u64,
}
/// The endpoint is a `gw0` on the ingress network.
pub const EP_INGRESS: u32 = 1;
/// The endpoint gets no new flows, because its task is draining or its record is a tombstone.
pub const EP_DRAINING: u32 = 2;
/// The endpoint's node is unreachable through the tunnel, so unanswered flows are balanced again.
pub const EP_WITHDRAWN: u32 = 4;
/// The endpoint's task is about to stop. It keeps its existing flows, but new flows go to other
/// backends even if another node chose this one. Only local endpoints have this flag.
pub const EP_CLOSED: u32 = 8;
/// The endpoint is on an encrypted network. Between nodes its packets use only the encrypted link.
pub const EP_ENCRYPTED: u32 = 16;
/// The endpoint is local, and has [`PORT_FILTERED`].
pub const EP_FILTERED: u32 = 32;

/// Value of [`map::PORTS`], keyed by the ifindex (u32) of a task veth's host side: the endpoint
/// that may send on this link.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Port {
    /// The only IPv4 source address that may be used, or zero.
    pub addr: Addr,
    /// The endpoint, and so the only source MAC that may be used.
    pub endpoint: u64,
    /// The endpoint's network, or 0 on a node-local `gw0`.
    pub vni: u32,
    /// The largest IP packet that fits this network's tunnel, in bytes. An interface with IPv6 has
    /// an MTU of at least 1,280 even if this is lower.
    pub mtu: u32,
    /// A combination of the `PORT_*` flags.
    pub flags: u32,
    /// Must be zero.
    pub pad: u32,
    /// The only IPv6 source address that may be used, or zero.
    pub addr6: Addr,
    /// The endpoint's [identity](Endpoint::identity).
    pub identity: u64,
}
/// The port is a `gw0`. Traffic other than that of published ports is routed and masqueraded by the
/// host.
pub const PORT_GATEWAY: u32 = 1;
/// Published ports may lead here: to a `gw0` on the ingress network, or to a local network's port.
pub const PORT_INGRESS: u32 = 2;
/// The host routes and masquerades this `gw0`'s IPv6 packets too. Without this flag or
/// [`PORT_ROUTED`], only published ports use IPv6, and other packets get an ICMPv6 error.
pub const PORT_MASQUERADED6: u32 = 4;
/// This `gw0`'s IPv6 address is used outside the cluster. [`map::ADDRESSES`] has it under VNI 0.
pub const PORT_ROUTED: u32 = 8;
/// The endpoint has rules. Its packets are dropped while [`policy::POLICIES`] lacks its identity.
pub const PORT_FILTERED: u32 = 16;
/// The port is on a local network. It is a `gw0` only for frames to the gateway's MAC. Other frames
/// go to the peer that has their destination address.
pub const PORT_LOCAL: u32 = 32;

/// Value of [`map::NODES`], keyed by node number (u64).
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Node {
    /// The node's VTEP address, or zero if this node has no clear tunnel to it.
    pub vtep: Addr,
    /// The next hop on the uplink, equal to `vtep` if the node is on-link. If it is zero, the VXLAN
    /// device sends by the host's routes.
    pub next_hop: Addr,
    /// The path MTU to the node on the ingress network, or 0 to use the link's MTU.
    pub mtu: u32,
    /// The node's private IPv4 address in network order if another node shares it, otherwise 0.
    pub shared_be: u32,
}

/// With this bit, a local network's VNI selects the network's *ring* in [`map::ADDRESSES`], which
/// is used to flood broadcasts. In the ring, each member's address leads to the next member, and
/// the broadcast addresses are gateways.
pub const RING_VNI: u32 = 1 << 26;
/// The maximum number of members of a ring.
pub const RING_MAX: usize = 128;

/// The capacity of [`map::ENDPOINTS`] and [`map::ADDRESSES`].
pub const ENDPOINTS_CAPACITY: u32 = 1 << 18;

const _: () = {
    assert!(size_of::<AddrKey>() == 20);
    assert!(size_of::<AddrValue>() == 16);
    assert!(size_of::<Endpoint>() == 96);
    assert!(size_of::<Port>() == 64);
    assert!(size_of::<Node>() == 40);
};
