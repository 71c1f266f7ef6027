//! The map entries that decide where a packet goes: addresses, endpoints, task veths (`Port`) and
//! nodes.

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
/// The network's gateway. Under VNI 0 this kind also marks a service's routed address.
pub const ADDR_GATEWAY: u32 = 3;

/// Value of [`map::ENDPOINTS`], keyed by endpoint id (u64).
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Endpoint {
    /// The endpoint's IPv4 address, or zero.
    pub addr: Addr,
    /// The VTEP address of the endpoint's node. It is set for local endpoints too.
    ///
    /// This copy of [`Node::vtep`] saves a look-up, both when sending and when checking a tunnel
    /// packet's source. It is zero on an encrypted network ([`EP_ENCRYPTED`]), so that the endpoint
    /// can neither send nor receive unencrypted tunnel packets.
    pub vtep: Addr,
    /// The next hop towards `vtep` ([`Node::next_hop`]; unused for a local endpoint). Zero on an
    /// encrypted network.
    pub next_hop: Addr,
    /// The number of the endpoint's node.
    pub node: u64,
    /// The VNI of the endpoint's network. It is 0 for a gateway interface (`gw0`) with a node-local
    /// address, which is on no network.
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
/// The endpoint is a task's gateway interface (`gw0`) on the ingress network, which carries the
/// traffic of published ports.
pub const EP_INGRESS: u32 = 1;
/// The endpoint gets no new flows, because its task is draining or its record is marked as removed
/// (a tombstone).
pub const EP_DRAINING: u32 = 2;
/// The endpoint's node is unreachable through the tunnel. A flow to the endpoint gets another
/// backend if it has not had a reply yet.
pub const EP_WITHDRAWN: u32 = 4;
/// The endpoint's task is about to stop, but keeps its existing flows. If another node still
/// forwards a new flow to it, this node picks a different backend. Only local endpoints have this
/// flag.
pub const EP_CLOSED: u32 = 8;
/// The endpoint is on an encrypted network. Its packets to and from other nodes must go through the
/// encrypting device, never through the unencrypted tunnel.
pub const EP_ENCRYPTED: u32 = 16;
/// The endpoint is on this node and has network policy rules. Its [`Port`] has [`PORT_FILTERED`].
pub const EP_FILTERED: u32 = 32;
/// The endpoint is a `gw0` whose service has an [outgoing address](crate::egress).
pub const EP_EGRESS: u32 = 64;

/// Value of [`map::PORTS`]: describes a task's veth, and the endpoint that may send on it. The key
/// is the ifindex (u32) of the veth's host side.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Port {
    /// The only IPv4 source address that the task may use on this veth, or zero if it has none.
    pub addr: Addr,
    /// The endpoint's id. The task must use the MAC that is derived from it as its source MAC.
    pub endpoint: u64,
    /// The VNI of the endpoint's network. It is 0 for a gateway interface (`gw0`) with a node-local
    /// address, which is on no network.
    pub vni: u32,
    /// The largest IP packet that fits this network's tunnel, in bytes. The interface's own MTU may
    /// be higher, because IPv6 requires at least 1,280.
    pub mtu: u32,
    /// A combination of the `PORT_*` flags.
    pub flags: u32,
    /// The interval at which the task may send multicast, in nanoseconds, or 0 for no limit.
    pub multicast_ns: u32,
    /// The only IPv6 source address that the task may use on this veth, or zero if it has none.
    pub addr6: Addr,
    /// The endpoint's [identity](Endpoint::identity).
    pub identity: u64,
}
/// The veth is a task's gateway interface (`gw0`). The host routes and masquerades its packets,
/// unless they belong to a published port.
pub const PORT_GATEWAY: u32 = 1;
/// The veth may receive the traffic of published ports. It is either a task's gateway interface
/// (`gw0`) on the ingress network, or an interface on a local network.
pub const PORT_INGRESS: u32 = 2;
/// The host also routes and masquerades the IPv6 packets of this gateway interface (`gw0`). If
/// neither this flag nor [`PORT_ROUTED`] is set, IPv6 works only for published ports, and other
/// IPv6 packets get a TCP reset or an ICMPv6 error.
pub const PORT_MASQUERADED6: u32 = 4;
/// The IPv6 address of this gateway interface (`gw0`) is routed to and from outside the cluster
/// without NAT. [`map::ADDRESSES`] lists the address under VNI 0.
pub const PORT_ROUTED: u32 = 8;
/// The endpoint has network policy rules. Its packets are dropped while [`policy::POLICIES`] has no
/// entry for its identity.
pub const PORT_FILTERED: u32 = 16;
/// The veth is on a local network. Frames to the gateway's MAC are handled as on a gateway
/// interface ([`PORT_GATEWAY`]). Any other frame goes to the endpoint that has the frame's
/// destination IP address.
pub const PORT_LOCAL: u32 = 32;
/// The task may send broadcast and multicast of every protocol.
pub const PORT_OPEN: u32 = 64;
/// The container may use further addresses on its local network, as a router does.
pub const PORT_ROUTER: u32 = 128;
/// The veth's overlay has entries in [`map::ROUTES`].
pub const PORT_ROUTES: u32 = 256;
/// The veth is a `gw0` whose service has an [outgoing address](crate::egress).
pub const PORT_EGRESS: u32 = 512;

/// Key of [`map::ROUTES`]: `struct bpf_lpm_trie_key`.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RouteKey {
    /// The 32 bits of the VNI, plus the [prefix length](crate::RangeKey::bits).
    pub bits: u32,
    /// The overlay.
    pub vni: u32,
    /// The range's first address.
    pub addr: Addr,
}

/// Value of [`map::ROUTES`].
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Route {
    /// The endpoint that gets the range's packets, or 0 if the service has none.
    pub endpoint: u64,
    /// The [identity](Endpoint::identity) of the endpoints that may use the range's addresses.
    pub identity: u64,
}

/// Value of [`map::NODES`], keyed by node number (u64).
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Node {
    /// The tunnel endpoint (VTEP) address of the node in this entry. It is zero if the local node
    /// has no unencrypted tunnel to that node.
    pub vtep: Addr,
    /// The next hop on the uplink, equal to `vtep` if the node is on-link. If it is zero, packets
    /// go through the VXLAN device, which uses the host's routing table.
    pub next_hop: Addr,
    /// The path MTU for the ingress network's packets to this node, or 0 to use the link's MTU.
    pub mtu: u32,
    /// The node's private IPv4 address in network order, if a node behind a different NAT has the
    /// same address. Otherwise 0. Flows to that address must then be told apart by the node at
    /// which they entered the cluster.
    pub shared_be: u32,
}

/// The linked lists of endpoints that get copies of a network's broadcasts and multicasts.
///
/// They are in [`map::ADDRESSES`], under the network's VNI plus [`list::VNI`]. The upper half of a
/// key's address names the list, and its lower half is an endpoint's id. The value is the next
/// endpoint, and the id 0 leads to the first. A list that is named by a group's MAC has one
/// endpoint of each other node with a listener.
///
/// The network's broadcast addresses are under the same VNI, with the kind [`ADDR_GATEWAY`].
pub mod list {
    /// The bit that is added to the VNI.
    pub const VNI: u32 = 1 << 26;
    /// The network's endpoints on this node.
    pub const LOCAL: u64 = 1;
    /// Stands in for the list of a group that has none: the nodes whose groups are unknown.
    pub const OTHER_GROUPS: u64 = 2;
    /// The list of the broadcast MAC, which has every node.
    pub const BROADCAST: u64 = 0xffff_ffff_ffff;
    /// The most endpoints in a list.
    pub const MAX: usize = 256;
}

/// The capacity of [`map::ENDPOINTS`] and [`map::ADDRESSES`].
pub const ENDPOINTS_CAPACITY: u32 = 1 << 18;

/// The entries of [`map::SENT_TO`].
pub const SENT_TO_CAPACITY: u32 = 1024;

/// A node's byte in [`map::SENT_TO`].
#[must_use]
#[inline(always)]
pub const fn sent_to_mark(node: u64) -> u16 {
    (node % (SENT_TO_CAPACITY as u64 * 8)) as u16
}

const _: () = {
    assert!(size_of::<AddrKey>() == 20);
    assert!(size_of::<AddrValue>() == 16);
    assert!(size_of::<Endpoint>() == 96);
    assert!(size_of::<Port>() == 64);
    assert!(size_of::<Node>() == 40);
    assert!(size_of::<RouteKey>() == 24);
    assert!(size_of::<Route>() == 16);
};
