//! The keys and values of connection tracking.

use crate::Addr;
#[cfg(doc)]
use crate::{map, migration};

/// Key of the connection-tracking maps ([`map::FLOWS`], [`map::FLOWS_NEW`]). It identifies one
/// direction of a flow.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FlowKey {
    /// Source address.
    pub src: Addr,
    /// Destination address.
    pub dst: Addr,
    /// The network's VNI, or 0 for the underlay. A [`FLOW_MESH`] entry with [`FLOW_STATE_SCOPED`]
    /// uses the field differently, to identify the node that the client connected to.
    pub vni: u32,
    /// The source port, in network order.
    pub sport_be: u16,
    /// The destination port, in network order.
    pub dport_be: u16,
    /// IP protocol number.
    pub protocol: u8,
    /// A `FLOW_*` constant, such as [`FLOW_VIP`] or [`FLOW_MESH_REPLY`]. It gives the type of flow
    /// and the direction.
    pub kind: u8,
    /// Must be zero.
    pub pad: u16,
}
/// Packets from a task to a VIP, before translation. If the task is its own backend (a hairpin
/// flow), its replies also go to the VIP, and so have this kind too.
pub const FLOW_VIP: u8 = 1;
/// Backend to task: the replies of [`FLOW_VIP`], as they arrive at the client's node.
pub const FLOW_VIP_REPLY: u8 = 2;
/// Client to a published port. Both the node that the client connected to and the backend's node
/// use this kind.
pub const FLOW_MESH: u8 = 3;
/// Backend to client: the replies of [`FLOW_MESH`], as the backend sends them on its gateway
/// interface (`gw0`).
pub const FLOW_MESH_REPLY: u8 = 4;
/// From a task's gateway interface (`gw0`), or from the host, to a published port on the same node.
pub const FLOW_SELF: u8 = 5;
/// The replies of [`FLOW_SELF`]. Both addresses in the key belong to this node, because the
/// request's source was translated from the client's address to the node's.
pub const FLOW_SELF_REPLY: u8 = 6;

/// Replies to an outgoing flow whose source port happens to be a published port. A host process or
/// a masqueraded task opened the flow, so the replies must go to the host's stack, not to the
/// routing mesh.
///
/// The flow has one entry, keyed by the reply tuple and without a translation. For a broadcast or
/// multicast request the key has ports but no addresses, because any host may reply.
pub const FLOW_HOST: u8 = 7;
/// Replies to a task's multicast from its link-local address. The flow has one entry, whose key has
/// no source, because any neighbour may reply.
pub const FLOW_LINK_LOCAL: u8 = 8;

/// Value of the connection-tracking maps.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Flow {
    /// The fields that the BPF programs read for each packet. They come first so that they lie next
    /// to the key in memory.
    pub base: FlowValue,
    /// The time of the flow's first packet (CLOCK_MONOTONIC, nanoseconds). It is 0 if unknown, as
    /// for a flow that began before the [migration] from an older version of the map had finished.
    /// A [revival](FLOW_STATE_REVIVED) sets it anew.
    pub started_ns: u64,
    /// Packets are not counted. The field holds [`Flow::asked_ns`].
    pub packets: u64,
    /// Reserved for a count of the bytes in this direction. Always zero.
    pub bytes: u64,
}

impl Flow {
    /// When the client's first data came, in the entry that sees the replies of a
    /// [watched](FLOW_STATE_WATCHED) flow. A time before `started_ns` means that it is unknown.
    #[inline(always)]
    #[must_use]
    pub const fn asked_ns(&self) -> u64 {
        self.packets
    }

    /// Sets [`Flow::asked_ns`].
    #[inline(always)]
    pub const fn set_asked_ns(&mut self, asked_ns: u64) {
        self.packets = asked_ns;
    }
}

/// A flow's backend, address translation and state. The backend and translation together are called
/// the flow's *decision*.
///
/// This struct is the first field of a [`Flow`]. In version 2 of the flow maps, it is the whole
/// value.
///
/// The entries for a flow's two directions are called *partners*. Each entry is enough to compute
/// its partner's key: see `mesh_ebpf_core::flow::partner`.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FlowValue {
    /// The address that replaces the destination (forward entry) or the source (reply entry).
    pub addr: Addr,
    /// In a forward entry, the backend's endpoint. In a [`FLOW_SELF_REPLY`] entry, the client's
    /// endpoint, or 0 if the client is this host.
    pub endpoint: u64,
    /// The meaning depends on the entry's kind:
    /// - [`FLOW_MESH_REPLY`]: the number of the node that the client connected to.
    /// - [`FLOW_SELF`] and [`FLOW_SELF_REPLY`]: the IPv4 address that the client connected to, in
    ///   network order, or 1 for `::1`.
    pub node: u64,
    /// The time of the last packet (CLOCK_MONOTONIC, nanoseconds). It is accurate only to about a
    /// second.
    pub last_ns: u64,
    /// The translated port, in network order. A forward entry writes it into the packet's
    /// destination port, and a reply entry into the source port.
    pub port_be: u16,
    /// The client's port, in network order. A forward entry has the port that the backend sees. A
    /// reply entry has the client's original port.
    pub client_port_be: u16,
    /// A combination of the `FLOW_STATE_*` flags.
    pub state: u16,
    /// Holds [`FlowValue::account`]. Releases up to 0.4 write zero, and ignore it.
    pub pad: u16,
}

impl FlowValue {
    /// The [account](crate::share::Account) that the flow is charged to.
    #[inline(always)]
    #[must_use]
    pub const fn account(&self) -> u16 {
        self.pad
    }
}

/// A reply was seen. This is set on the reply entry, or on the forward entry if that is the flow's
/// only entry.
pub const FLOW_STATE_REPLIED: u16 = 1;
/// The client sent FIN.
pub const FLOW_STATE_FIN: u16 = 2;
/// The backend sent FIN.
pub const FLOW_STATE_FIN_REPLY: u16 = 4;
/// The client and the backend are the same task, so both the source and the destination address are
/// translated.
pub const FLOW_STATE_HAIRPIN: u16 = 8;
/// The flow has one entry instead of one for each direction. For example, a node has only one entry
/// when it forwards a client's connection to a backend on another node.
pub const FLOW_STATE_ALONE: u16 = 16;

/// This is the reply entry of a hairpin flow, in which a task is its own backend.
pub const FLOW_STATE_HAIRPIN_REPLY: u16 = 32;
/// A RST was seen, and neither side has continued the connection since.
pub const FLOW_STATE_RESET: u16 = 64;
/// This node chose the flow's backend, and counts the flow towards that backend's load in
/// [`map::LOADS`].
pub const FLOW_STATE_COUNTED: u16 = 128;
/// Another flow with the same addresses and ports entered the cluster at a different node. That can
/// happen if nodes behind different NATs have the same private address. To tell the flows apart,
/// the `vni` field of this flow's [`FLOW_MESH`] key identifies the node that the client called.
pub const FLOW_STATE_SCOPED: u16 = 256;
/// This node counts the connection in [`map::OUTCOMES`], and has counted no failure of it yet.
pub const FLOW_STATE_WATCHED: u16 = 512;
/// The flow is [watched](FLOW_STATE_WATCHED), and its backend has sent no data yet.
pub const FLOW_STATE_AWAITS_ANSWER: u16 = 1024;
/// The client has sent data while the flow [awaited an answer](FLOW_STATE_AWAITS_ANSWER).
pub const FLOW_STATE_ASKED: u16 = 2048;
/// A client of a routed address has sent a segment well after the flow's end. It may belong to a
/// later connection from the same port, which another backend has.
pub const FLOW_STATE_REVIVED: u16 = 4096;

const _: () = {
    assert!(size_of::<FlowKey>() == 44);
    assert!(size_of::<FlowValue>() == 48);
    assert!(size_of::<Flow>() == 72);
};
