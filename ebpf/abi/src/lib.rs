//! The keys and values of the BPF maps. The programs in `ebpf/prog` and the loader in `mesh-linux`
//! both compile this file, so it is the contract between them.
//!
//! Key layouts never change: addresses are 16 bytes wide (IPv4 is mapped) and scoped by VNI, and
//! endpoints and nodes are identified by cluster-unique numbers. A value may grow at its end, and
//! its map then gets a new [version](map::version). New fields are zero in migrated entries.
//!
//! Fields named `*_be` are in network order, and all others in host order. Every struct is
//! `repr(C)` without implicit padding (asserted below), because the kernel compares keys bytewise.
//!
//! Names with "sealed" refer to encrypted networks. Their traffic uses the *encrypted link*, which
//! is either the packet process's TAP or a VXLAN device protected by XFRM.

#![no_std]
#![forbid(unsafe_code)]

pub mod esp;
pub mod migration;
pub mod policy;
pub mod trace;
pub mod traffic;

use core::mem::size_of;

/// The first [version](map::version) of every map, and the directory of the pinned links
/// (`v2/links`). It never changes: every release must find the links of every other.
pub const SCHEMA: u32 = 2;

/// VXLAN's UDP port (RFC 7348).
pub const VXLAN_PORT: u16 = 4789;
/// VXLAN's UDP port inside ESP. Unencrypted packets to this port are dropped on underlay links.
pub const ENCRYPTED_VXLAN_PORT: u16 = 4790;
/// The managers' port and the gossip port. Tasks may not send to them on any node.
pub const NODE_PORTS: [u16; 2] = [2377, 7946];
/// Where the resolver listens on 127.0.0.11 in every task; the program on the task's `lo` rewrites
/// port 53 to it, so that a task may bind 0.0.0.0:53 itself.
pub const RESOLVER_PORT: u16 = 10_053;
/// Bytes that the clear overlay adds: outer IPv4, UDP, VXLAN, inner Ethernet.
pub const ENCAP_LEN_V4: u32 = 20 + 8 + 8 + 14;
/// The same over IPv6, whose header has 40 bytes.
pub const ENCAP_LEN_V6: u32 = ENCAP_LEN_V4 + 20;

/// The first 64 bits of the IPv6 addresses of all `gw0`s, except those of routed networks.
pub const GATEWAY_PREFIX: u64 = 0xfd7c_91e3_5b26_0000;
/// The bit that makes a node's number the last 64 bits of its own address in [`GATEWAY_PREFIX`].
/// That address replaces `::1` when the host connects to a published port on loopback.
pub const GATEWAY_NODE: u64 = 1 << 48;

/// An address, IPv4 mapped into IPv6.
pub type Addr = [u8; 16];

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
    /// Its IPv4 address, or zero.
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
    /// Its network; 0 on a node-local `gw0`.
    pub vni: u32,
    /// The ifindex of the veth's host side, or 0 if the endpoint is not on this node.
    pub ifindex: u32,
    /// `EP_*`.
    pub flags: u32,
    /// The path MTU to the endpoint's node in bytes, or 0 to use the link's MTU.
    pub mtu: u32,
    /// Its IPv6 address, or zero.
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
    /// Its network; 0 on a node-local `gw0`.
    pub vni: u32,
    /// The largest IP packet that fits this network's tunnel, in bytes. An interface with IPv6 has
    /// an MTU of at least 1,280 even if this is lower.
    pub mtu: u32,
    /// `PORT_*`.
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

/// Value of [`map::SERVICES`], keyed by index (u32).
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Service {
    /// Where its table begins in [`map::MAGLEV`].
    pub maglev_offset: u32,
    /// The length of the service's table, or 0 if it has no backend.
    pub maglev_len: u32,
    /// Its first virtual address (unused for a published port).
    pub vip: Addr,
    /// The network of its backends.
    pub vni: u32,
    /// `SERVICE_*`.
    pub flags: u32,
    /// Identifies the service on this network in [`map::AFFINITY`], because its index is reused.
    /// Zero without affinity.
    pub affinity_id: u64,
    /// How long a client keeps its backend after its last new flow, in seconds. Zero: no affinity.
    pub affinity_secs: u32,
    /// Must be zero.
    pub pad: u32,
    /// The [identity](Endpoint::identity) of its backends.
    pub identity: u64,
}
/// The service is scaled to zero, so clients are refused.
pub const SERVICE_IDLE: u32 = 1;
/// The service's table is empty, but it has draining backends, which may still hold connections.
pub const SERVICE_DRAINING: u32 = 2;
/// The mask of the bits that select the algorithm. With none set, the flow's hash picks the slot.
pub const SERVICE_ALGORITHM: u32 = 3 << 8;
/// Source hashing: the hash of the client's address picks the slot.
pub const SERVICE_BY_SOURCE: u32 = 1 << 8;
/// Round-robin over the slots.
pub const SERVICE_IN_TURN: u32 = 2 << 8;
/// Least connections: picks the slot whose backend has the fewest flows per unit of weight.
pub const SERVICE_LEAST_LOADED: u32 = 3 << 8;

/// A slot of [`map::MAGLEV`] holds an endpoint id. For [`SERVICE_LEAST_LOADED`], the bits from this
/// position upwards hold the backend's weight.
pub const SLOT_WEIGHT_SHIFT: u32 = 48;
/// Entries of [`map::TURNS`].
pub const TURNS_CAPACITY: u32 = 1 << 15;

/// Key of [`map::AFFINITY`]: a client of a service.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AffinityKey {
    /// [`Service::affinity_id`].
    pub service: u64,
    /// The client's address.
    pub client: Addr,
}

/// Value of [`map::AFFINITY`].
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Affinity {
    /// The client's backend.
    pub endpoint: u64,
    /// When the client's last flow began: CLOCK_MONOTONIC, nanoseconds.
    pub last_ns: u64,
    /// The service's timeout at that time. A longer timeout must not revive an expired entry.
    pub timeout_ns: u64,
}

/// Value of [`map::LOADS`], keyed by endpoint id (u64): the flows that this node assigned to a
/// backend.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Load {
    /// Established flows that have not closed, including those counted in [`map::EXPIRED`].
    pub open: u64,
    /// All flows assigned so far.
    pub total: u64,
}

/// Value of [`map::LOCAL_ADDRS`]: published ports answer at this address.
pub const ADDR_ANSWERS: u32 = 1;
/// Value of [`map::LOCAL_ADDRS`]: the address is local, but published ports do not answer at it.
pub const ADDR_SILENT: u32 = 2;

/// Key of [`map::LOCAL_RANGES`]: `struct bpf_lpm_trie_key`.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RangeKey {
    /// The prefix length. For an IPv4 range, add 96 for the mapped prefix.
    pub bits: u32,
    /// The range's first address.
    pub addr: Addr,
}

/// Key of [`map::PUBLISHED`]: a port on every node.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PublishedKey {
    /// Network order.
    pub port_be: u16,
    /// IP protocol number.
    pub protocol: u8,
    /// Must be zero.
    pub pad: u8,
}

/// Value of [`map::PUBLISHED`].
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Published {
    /// Index in [`map::SERVICES`].
    pub service: u32,
    /// The task's port, network order.
    pub target_be: u16,
    /// `PUBLISHED_*`.
    pub flags: u16,
}
/// A host process bound the port first and keeps it on this node. Packets that other nodes forward
/// to local backends are still delivered.
pub const PUBLISHED_HELD: u16 = 1;
/// A host process bound the port first, but only on loopback, and keeps it there.
pub const PUBLISHED_OUTSIDE: u16 = 2;
/// The service is [`SERVICE_IDLE`], so the host's stack refuses clients as on any closed port.
pub const PUBLISHED_IDLE: u16 = 4;
/// IPVS chooses the backend for external IPv4 clients, provided that [`map::IPVS`] names a link.
pub const PUBLISHED_IPVS: u16 = 8;
/// The port answers on IPv6 too.
pub const PUBLISHED_IPV6: u16 = 16;
/// On IPv4 the port answers only at its addresses in [`map::BINDINGS`].
pub const PUBLISHED_BOUND4: u16 = 32;
/// On IPv6 the port answers only at its addresses in [`map::BINDINGS`]. Without [`PUBLISHED_IPV6`]
/// this flag says that a host process holds the port on IPv6.
pub const PUBLISHED_BOUND6: u16 = 64;

/// Key of [`map::BINDINGS`]: a published port at one address, which may be a loopback address.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BindingKey {
    /// The address.
    pub addr: Addr,
    /// The port.
    pub port: PublishedKey,
}

/// The capacity of [`map::SHARED_PORTS`].
pub const SHARED_PORTS_CAPACITY: u32 = 8192;

/// With this bit, a local network's VNI names its ring in [`map::ADDRESSES`]. There each member's
/// address leads to the next member, and the broadcast addresses are gateways.
pub const RING_VNI: u32 = 1 << 26;
/// The maximum number of members of a ring.
pub const RING_MAX: usize = 128;

/// The MAC of IPVS's end of its link.
pub const IPVS_MAC: [u8; 6] = [0x0a, 0, 0, 0, 0, 0];

/// The node's own settings: the one entry of [`map::CONFIG`].
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Config {
    /// This node's VTEP address.
    pub vtep: Addr,
    /// This node's number.
    pub node: u64,
    /// The ingress network's VNI, or 0 if that network is missing or encrypted.
    pub ingress_vni: u32,
    /// The underlay link.
    pub uplink_ifindex: u32,
    /// The VXLAN device, or 0 outside a cluster.
    pub vxlan_ifindex: u32,
    /// The underlay's MTU, bytes.
    pub uplink_mtu: u32,
    /// VXLAN's port, network order.
    pub vxlan_port_be: u16,
    /// The uplink's MAC.
    pub uplink_mac: [u8; 6],
    /// `CONFIG_*`.
    pub flags: u32,
    /// The ifindex of the encrypted link. If it is 0, encrypted traffic to other nodes is dropped.
    pub sealed_ifindex: u32,
    /// The subnets of `gw0` addresses: the node-local one and the ingress network's. A task's `gw0`
    /// can reach addresses in them only through a published port.
    pub gateway_subnets: [Subnet; 2],
    /// The ingress network's VNI if that network is encrypted, otherwise 0.
    pub sealed_ingress_vni: u32,
    /// The MTU of the encrypted link, in bytes.
    pub sealed_mtu: u32,
    /// ESP's UDP port, network order.
    pub esp_port_be: u16,
    /// Must be zero.
    pub pad: u16,
    /// A local IPv4 address, in network order, that replaces 127.0.0.1 when the host connects to a
    /// published port on loopback. If it is 0, published ports do not answer on loopback.
    pub own: u32,
}

/// A range of addresses. A mask of zeros matches nothing.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Subnet {
    /// The network address, IPv4 mapped.
    pub addr: Addr,
    /// The mask. For an IPv4 range, the first 12 bytes are `ff`.
    pub mask: Addr,
}

/// Encapsulate and strip through the VXLAN device instead of directly (the fallback).
pub const CONFIG_VIA_DEVICE: u32 = 1;
/// Call `bpf_skb_change_type` before `redirect_peer`, as kernels before 6.15 require.
pub const CONFIG_CHANGE_TYPE: u32 = 2;
/// The encrypted link is a VXLAN device, and each packet's tunnel key carries the VNI and the peer.
/// Without this flag the link is a TAP, and the packet process derives both from the MACs.
pub const CONFIG_ENCRYPTED_DEVICE: u32 = 4;
/// Published ports do not answer on the uplink, which has no Ethernet headers.
pub const CONFIG_UPLINK_CLOSED: u32 = 8;
/// This node is behind NAT.
pub const CONFIG_BEHIND_NAT: u32 = 16;
/// Some node has a [`Node::shared_be`].
pub const CONFIG_SHARED_ADDRESSES: u32 = 32;
/// Some task has a routed address: see [`PORT_ROUTED`].
pub const CONFIG_ROUTED: u32 = 64;

/// Key of the connection-tracking maps ([`map::FLOWS`], [`map::FLOWS_NEW`]): one direction of a
/// flow, as seen at one kind of hook.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FlowKey {
    /// Source address.
    pub src: Addr,
    /// Destination address.
    pub dst: Addr,
    /// The network's VNI, or 0 for the underlay. See also [`FLOW_STATE_SCOPED`].
    pub vni: u32,
    /// Network order.
    pub sport_be: u16,
    /// Network order.
    pub dport_be: u16,
    /// IP protocol number.
    pub protocol: u8,
    /// A `FLOW_*` constant: the direction, and the kind of hook that sees it.
    pub kind: u8,
    /// Must be zero.
    pub pad: u16,
}
/// Task to VIP, as the task sends it. A hairpin's replies are of this kind too.
pub const FLOW_VIP: u8 = 1;
/// Backend to task: the replies of [`FLOW_VIP`], as they arrive at the client's node.
pub const FLOW_VIP_REPLY: u8 = 2;
/// Client to a published port of a node: at the ingress node, and at the backend's.
pub const FLOW_MESH: u8 = 3;
/// `gw0` to client: the replies of [`FLOW_MESH`], as the backend sends them.
pub const FLOW_MESH_REPLY: u8 = 4;
/// From a task's `gw0`, or from the host, to a published port on the same node.
pub const FLOW_SELF: u8 = 5;
/// Published port of this node to this node: the replies of [`FLOW_SELF`].
pub const FLOW_SELF_REPLY: u8 = 6;

/// Replies to a flow that a host process or a masqueraded task opened from a published port's
/// number. They belong to the host's stack, not to the routing mesh. The flow has one entry, keyed
/// by the reply tuple and without a translation. For a broadcast or multicast request the key has
/// ports but no addresses, because any host may reply.
pub const FLOW_HOST: u8 = 7;

/// Value of the connection-tracking maps.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Flow {
    /// All fields that the packet path reads. They come first so that they lie next to the key.
    pub base: FlowValue,
    /// The time of the flow's first packet (CLOCK_MONOTONIC, nanoseconds). It is 0 if unknown, as
    /// for a flow that began before a [migration] ended.
    pub started_ns: u64,
    /// Reserved for the packets of this direction. Zero.
    pub packets: u64,
    /// Reserved for the bytes of this direction. Zero.
    pub bytes: u64,
}

/// A flow's backend and translation (its *decision*), and its state. This is the start of a
/// [`Flow`], and the whole value in version 2 of the flow maps.
///
/// The entries for a flow's two directions are called *partners*. The key of each can be derived
/// from the other entry: see `mesh_ebpf_core::flow::partner`.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FlowValue {
    /// The address that replaces the destination (forward entry) or the source (reply entry).
    pub addr: Addr,
    /// In a forward entry, the backend's endpoint. In a [`FLOW_SELF_REPLY`] entry, the client's
    /// endpoint, or 0 if the client is this host.
    pub endpoint: u64,
    /// [`FLOW_MESH_REPLY`]: the number of the ingress node. [`FLOW_SELF`], [`FLOW_SELF_REPLY`]: the
    /// IPv4 address that the client called, in network order, or 1 if the client called `::1`.
    pub node: u64,
    /// When the last packet passed, to the second: CLOCK_MONOTONIC, nanoseconds.
    pub last_ns: u64,
    /// The port that replaces the destination (forward) or source (reply) port, in network order.
    pub port_be: u16,
    /// The client's port on the other side of the translation; network order.
    pub client_port_be: u16,
    /// `FLOW_STATE_*`.
    pub state: u16,
    /// Must be zero.
    pub pad: u16,
}
/// A reply was seen. This is set on the reply entry, or on the forward entry if it has no partner.
pub const FLOW_STATE_REPLIED: u16 = 1;
/// The client sent FIN.
pub const FLOW_STATE_FIN: u16 = 2;
/// The backend sent FIN.
pub const FLOW_STATE_FIN_REPLY: u16 = 4;
/// Client and backend are one task: both addresses are translated.
pub const FLOW_STATE_HAIRPIN: u16 = 8;
/// The flow has only one entry, as on an ingress node whose backend is remote.
pub const FLOW_STATE_ALONE: u16 = 16;

/// This is the reply entry of a hairpin flow.
pub const FLOW_STATE_HAIRPIN_REPLY: u16 = 32;
/// A RST was seen, and neither side has continued the connection since.
pub const FLOW_STATE_RESET: u16 = 64;
/// This node gave the flow its backend, and counts it in [`map::LOADS`].
pub const FLOW_STATE_COUNTED: u16 = 128;
/// A flow with the same tuple arrived through another ingress node. To tell them apart, the key of
/// this flow's [`FLOW_MESH`] entry holds its ingress node in place of a VNI.
pub const FLOW_STATE_SCOPED: u16 = 256;

/// Entries of [`map::ENDPOINTS`] and [`map::ADDRESSES`].
pub const ENDPOINTS_CAPACITY: u32 = 1 << 18;
/// Entries of [`map::AFFINITY`].
pub const AFFINITY_CAPACITY: u32 = 1 << 15;
/// Entries of [`map::VIP_CLIENTS`].
pub const VIP_CLIENTS_CAPACITY: u32 = 8192;

/// Entries of [`map::COUNTERS`]. A counter below this needs no new version of the map.
pub const COUNTERS_CAPACITY: u32 = 512;

/// Names of the maps, as in the object and under the pin directory.
pub mod map {
    /// The version of a map's layout. The map is pinned at `v<version>/maps/<name>`.
    ///
    /// Raise it when the value grows, when a field changes its meaning, or when an array needs more
    /// entries. [`FLOWS`] and [`FLOWS_NEW`] always have the same version.
    #[must_use]
    pub fn version(name: &str) -> u32 {
        match name {
            ADDRESSES | ENDPOINTS | PORTS | SERVICES | MAGLEV | LOADS | EXPIRED => 3,
            FLOWS | FLOWS_NEW | COUNTERS | AFFINITY | BINDINGS | SHARED_PORTS => 3,
            super::esp::PEERS | super::esp::INBOUND => 3,
            _ if super::traffic::MAPS.contains(&name) => 3,
            _ if super::policy::MAPS.contains(&name) => 3,
            _ => super::SCHEMA,
        }
    }

    /// hash: `AddrKey` -> `AddrValue`.
    pub const ADDRESSES: &str = "ADDRESSES";
    /// hash: endpoint id `u64` -> `Endpoint`.
    pub const ENDPOINTS: &str = "ENDPOINTS";
    /// hash: ifindex `u32` -> `Port`.
    pub const PORTS: &str = "PORTS";
    /// hash: node number `u64` -> `Node`.
    pub const NODES: &str = "NODES";
    /// hash: VTEP `Addr` -> node number `u64`; the tunnel's source check.
    pub const VTEPS: &str = "VTEPS";
    /// hash: index `u32` -> `Service`.
    pub const SERVICES: &str = "SERVICES";
    /// hash: `PublishedKey` -> `Published`.
    pub const PUBLISHED: &str = "PUBLISHED";
    /// hash: `BindingKey` -> the ifindex `u32` by which clients must arrive, or 0 for any link.
    pub const BINDINGS: &str = "BINDINGS";
    /// hash: `BindingKey` -> `Published`; the container that a port with several owners leads to at
    /// an address. The unspecified address stands for the rest of its family.
    pub const SHARED_PORTS: &str = "SHARED_PORTS";
    /// LRU hash: `AffinityKey` -> `Affinity`. The programs write it.
    pub const AFFINITY: &str = "AFFINITY";
    /// array, mmapable: the tables of all algorithms, in slices of `u64` that `SERVICES` names.
    pub const MAGLEV: &str = "MAGLEV";
    /// hash: the node's own addresses `Addr` -> `u32` ([`super::ADDR_ANSWERS`] or not).
    pub const LOCAL_ADDRS: &str = "LOCAL_ADDRS";
    /// LPM trie: `RangeKey` -> `u32`. With [`super::ADDR_ANSWERS`], published ports answer at the
    /// addresses in the range that the host's routes do not forward.
    pub const LOCAL_RANGES: &str = "LOCAL_RANGES";
    /// hash: endpoint id `u64` -> the MAC that its interface has in place of its own, 6 bytes.
    pub const FIXED_MACS: &str = "FIXED_MACS";
    /// array of one `Config`.
    pub const CONFIG: &str = "CONFIG";
    /// per-CPU array: `Counter` -> `u64`.
    pub const COUNTERS: &str = "COUNTERS";
    /// hash: `FlowKey` -> `Flow`; established flows. The programs write it, and user space removes
    /// the entries for which `mesh_ebpf_core::flow::expired` is true.
    pub const FLOWS: &str = "FLOWS";
    /// LRU hash: `FlowKey` -> `Flow`; half-open and closing flows. The programs write it.
    pub const FLOWS_NEW: &str = "FLOWS_NEW";
    /// array: ifindex of a task's veth, modulo the capacity -> `u64`. The programs set it to
    /// non-zero once the task has sent to a VIP.
    pub const VIP_CLIENTS: &str = "VIP_CLIENTS";
    /// array: service index, modulo the capacity -> `u64`; the programs' round-robin counter.
    pub const TURNS: &str = "TURNS";
    /// hash: endpoint id `u64` -> `Load`. The programs write it, and user space removes an entry
    /// together with its endpoint.
    pub const LOADS: &str = "LOADS";
    /// hash: endpoint id `u64` -> `u64`; how many of its open flows user space collected.
    pub const EXPIRED: &str = "EXPIRED";
    /// hash of one entry at most: 0 `u32` -> the ifindex `u32` of the link to IPVS.
    pub const IPVS: &str = "IPVS";
}

/// Names of the programs in the object.
pub mod prog {
    /// Ingress of a task veth's host side: what tasks send.
    pub const FROM_TASK: &str = "from_task";
    /// Egress of the host side of a `gw0` with rules: what the host sends or routes to the task.
    pub const TO_TASK: &str = "to_task";
    /// Ingress of the underlay link: tunnels and the routing mesh.
    pub const FROM_UPLINK: &str = "from_uplink";
    /// Ingress of the VXLAN device: fallback and mesh returns.
    pub const FROM_VXLAN: &str = "from_vxlan";
    /// Ingress of the encrypted link: handles decrypted frames.
    pub const FROM_SEALED: &str = "from_sealed";
    /// Egress of the encrypted link, if it is a VXLAN device: sets the tunnel key of probes.
    pub const TO_SEALED: &str = "to_sealed";
    /// Egress of the encrypted link, if it is a TAP: encrypts single packets (the
    /// [BPF path](super::esp)), and passes all others to the packet process.
    pub const TO_TAP: &str = "to_tap";
    /// Never attached: [tests](super::esp::cipher_test) run the cipher through it.
    pub const CIPHER_TEST: &str = "cipher_test";
    /// Egress of the underlay link: records host flows whose source port is published. With kernel
    /// encryption it also drops packets that should have been encrypted.
    pub const TO_UPLINK: &str = "to_uplink";
    /// Ingress of a link without Ethernet headers: probes and the routing mesh.
    pub const FROM_BARE: &str = "from_bare";
    /// Egress of such a link: as [`TO_UPLINK`].
    pub const TO_BARE: &str = "to_bare";
    /// Ingress of the link to IPVS: packets whose backend it has chosen.
    pub const FROM_IPVS: &str = "from_ipvs";
    /// Egress of a task's `lo`: port 53 to the resolver and back.
    pub const TASK_LO: &str = "task_lo";
    /// Ingress of a task's interface that has a fixed MAC.
    pub const TO_FIXED_MAC: &str = "to_fixed_mac";
    /// Egress of the host's `lo`: handles the host's connections to its own published ports.
    pub const HOST_LO: &str = "host_lo";
    /// `bind(2)` of IPv4 sockets: refuses published ports with `EADDRINUSE`.
    pub const BIND4: &str = "bind4";
    /// The same for IPv6 sockets.
    pub const BIND6: &str = "bind6";
}

/// The global variable that holds the cookie of the node's network namespace (`SO_NETNS_COOKIE`).
/// [`prog::BIND4`] and [`prog::BIND6`] restrict only sockets in that namespace.
pub const NETNS: &str = "NETNS";

macro_rules! counters {
    ($($(#[$doc:meta])* $variant:ident = $value:literal, $name:literal;)*) => {
        /// What the programs count, by index in [`map::COUNTERS`]. From [`Counter::FIRST_DROP`] on
        /// they are reasons for which a packet was dropped.
        #[repr(u32)]
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Counter { $($(#[$doc])* $variant = $value,)* }

        impl Counter {
            /// All counters, in order.
            pub const ALL: &'static [Self] = &[$(Self::$variant),*];

            /// The label in metrics and `meshctl node stats`.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }
        }
    };
}

counters! {
    /// Packets from tasks to endpoints on this node.
    ToLocal = 0, "to_local";
    /// Packets from tasks into a tunnel, clear or encrypted.
    ToTunnel = 1, "to_tunnel";
    /// Packets from a tunnel, clear or encrypted, to local endpoints.
    FromTunnel = 2, "from_tunnel";
    /// Packets of published ports that came in here.
    MeshIn = 3, "mesh_in";
    /// Replies of published ports that left here.
    MeshOut = 4, "mesh_out";
    /// Packets of tasks handed to the host's routing.
    ToHost = 5, "to_host";
    /// ARP requests answered in place.
    ArpAnswered = 6, "arp_answered";
    /// ICMP echo requests to VIPs answered in place.
    EchoAnswered = 7, "echo_answered";
    /// New flows balanced.
    FlowNew = 8, "flow_new";
    /// ICMP "fragmentation needed" sent.
    TooBigSent = 9, "too_big_sent";
    /// Packets whose flow found the established table full. The flow stays in the LRU, where it may
    /// be evicted.
    FlowTableFull = 10, "flow_table_full";
    /// ICMP errors translated and passed on.
    IcmpRelayed = 11, "icmp_relayed";
    /// Probes of other nodes answered in place.
    ProbeReflected = 12, "probe_reflected";
    /// Packets to published ports that were sent to another backend because their backend left this
    /// node.
    MeshRebalanced = 13, "mesh_rebalanced";
    /// Packets sent to the encrypted link.
    ToSealed = 14, "to_sealed";
    /// Frames received from the encrypted link.
    FromSealed = 15, "from_sealed";
    /// Packets to published ports that were replies to the host or to a masqueraded task.
    HostAnswer = 16, "host_answer";
    /// Packets that the programs encrypted and sent.
    BpfEncrypted = 17, "bpf_encrypted";
    /// Packets that the programs decrypted and accepted. A trace shows it in the event of
    /// `from_sealed`, because no filter matches a packet while it is encrypted.
    BpfDecrypted = 18, "bpf_decrypted";
    /// Frames that [`prog::TO_TAP`] left to the packet process.
    ToProcess = 19, "to_process";
    /// Fragments that waited for the first fragment of their datagram.
    FragmentHeld = 20, "fragment_held";
    /// Packets that were larger than the tunnel's MTU, so that the tunnel's packet was fragmented.
    TunnelFragmented = 21, "tunnel_fragmented";
    /// IPv6 neighbour solicitations answered in place.
    NeighbourAnswered = 22, "neighbour_answered";
    /// Messages that every IPv6 interface sends by itself and that need no answer here, such as
    /// multicast listener reports.
    NeighbourIgnored = 23, "neighbour_ignored";
    /// Packets that no rule allows, and that passed because the rules are in audit mode.
    PolicyAudited = 24, "policy_audited";
    /// The packet is truncated or has an invalid header.
    DropMalformed = 32, "malformed";
    /// Source MAC is not the endpoint's.
    DropSourceMac = 33, "source_mac";
    /// Source address is not the endpoint's.
    DropSourceAddr = 34, "source_address";
    /// Neither IPv4, IPv6 nor ARP.
    DropEtherType = 35, "ethertype";
    /// Broadcast or multicast, which this network does not carry.
    DropMulticast = 36, "multicast";
    /// No such endpoint on this network.
    DropNoEndpoint = 37, "no_endpoint";
    /// The endpoint's node is not known.
    DropNoNode = 38, "no_node";
    /// A service without a live backend.
    DropNoBackend = 39, "no_backend";
    /// The tunnel's outer source is not a node of the cluster.
    DropTunnelSource = 40, "tunnel_source";
    /// The tunnel's outer source does not own the inner source.
    DropTunnelOwner = 41, "tunnel_owner";
    /// The VXLAN header is not one of ours, or names another network than the endpoint's.
    DropTunnelVni = 42, "tunnel_vni";
    /// The packet is larger than the path, and can be neither fragmented nor answered with ICMP.
    DropTooBig = 43, "too_big";
    /// A fragment whose first fragment was dropped, or that could not wait for it.
    DropFragment = 44, "fragment";
    /// Connection tracking could not take a new flow.
    DropFlowTable = 45, "flow_insert";
    /// A protocol that cannot be balanced.
    DropProtocol = 46, "protocol";
    /// A mesh frame for a port or endpoint that is not published here.
    DropMesh = 47, "mesh_unpublished";
    /// A kernel helper failed (out of memory, neighbour missing).
    DropHelper = 48, "helper_failed";
    /// A packet to or from a routed address has used up its hop limit.
    DropTtl = 49, "ttl";
    /// A task's `gw0` sent to another task's `gw0`, which is not allowed.
    DropGatewayPeer = 50, "gateway_peer";
    /// An IPv6 packet is from or for an interface that has no IPv6 address, or no IPv6 route out.
    DropIpv6 = 51, "ipv6";
    /// An ARP request for an address that nobody has here, or an ARP reply that nobody asked for.
    DropArp = 52, "arp";
    /// A probe is malformed, or its MACs do not match its sender and this node.
    DropProbe = 53, "probe";
    /// A task sent to a port reserved for nodes, where it could impersonate its node.
    DropNodePort = 54, "node_port";
    /// A packet of an encrypted network is for another node, but there is no encrypted link.
    DropNoSeal = 55, "no_seal";
    /// A packet of an encrypted network used the clear tunnel, or the reverse.
    DropClear = 56, "clear";
    /// An unencrypted packet used the port that is reserved for VXLAN inside ESP.
    DropClearPort = 57, "clear_4790";
    /// A TCP segment of a connection that no backend has any more. Its sender gets a reset.
    DropBackendGone = 58, "backend_gone";
    /// The replay window refused an ESP packet. The packet process has a counter of the same name
    /// for this reason and for the next four, and users see the sum.
    DropEspReplay = 59, "esp_replay";
    /// An ESP packet failed authentication.
    DropEspForged = 60, "esp_forged";
    /// An authentic ESP packet held no VXLAN frame.
    DropEspInner = 61, "esp_inner";
    /// An authentic frame came from an endpoint or a network that is not its sender's.
    DropEspNotPeers = 62, "esp_not_peers";
    /// An authentic frame's destination is not on this node.
    DropEspNotHere = 63, "esp_not_here";
    /// A neighbour solicitation for an address that nobody has here.
    DropNeighbour = 64, "neighbour";
    /// The inbound rules of the connection's server do not allow it.
    DropPolicyInbound = 65, "policy_inbound";
    /// The outbound rules of the connection's client do not allow it.
    DropPolicyOutbound = 66, "policy_outbound";
}

impl Counter {
    /// The first index that is a drop.
    pub const FIRST_DROP: u32 = 32;
    /// The entries of the map that are in use, rounded up to whole words of a [`trace::Event`]. It
    /// grows with the list of counters.
    pub const CAPACITY: u32 = {
        let (mut end, mut at) = (0, 0);
        while at < Self::ALL.len() {
            let index = Self::ALL[at] as u32;
            end = if index < end { end } else { index + 1 };
            at += 1;
        }
        end.next_multiple_of(8)
    };

    /// Whether this counter counts drops.
    #[must_use]
    pub const fn is_drop(self) -> bool {
        self as u32 >= Self::FIRST_DROP
    }
}

const _: () = {
    assert!(size_of::<AddrKey>() == 20);
    assert!(size_of::<AddrValue>() == 16);
    assert!(size_of::<Endpoint>() == 96);
    assert!(size_of::<Port>() == 64);
    assert!(size_of::<Node>() == 40);
    assert!(size_of::<Service>() == 56);
    assert!(size_of::<Load>() == 16);
    assert!(size_of::<RangeKey>() == 20);
    assert!(size_of::<PublishedKey>() == 4);
    assert!(size_of::<Published>() == 8);
    assert!(size_of::<BindingKey>() == 20);
    assert!(size_of::<AffinityKey>() == 24);
    assert!(size_of::<Config>() == 136);
    assert!(size_of::<FlowKey>() == 44);
    assert!(size_of::<FlowValue>() == 48);
    assert!(size_of::<Flow>() == 72);
    assert!(Counter::CAPACITY <= COUNTERS_CAPACITY);
};
