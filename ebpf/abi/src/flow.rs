//! The keys and values of connection tracking.

use crate::Addr;
#[cfg(doc)]
use crate::{map, migration};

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
    /// The source port, in network order.
    pub sport_be: u16,
    /// The destination port, in network order.
    pub dport_be: u16,
    /// IP protocol number.
    pub protocol: u8,
    /// A `FLOW_*` constant: the direction, and the kind of hook that sees it.
    pub kind: u8,
    /// Must be zero.
    pub pad: u16,
}
/// Task to VIP, as the task sends it. If the task is its own backend (a hairpin flow), its replies
/// also go to the VIP, and so have this kind too.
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
/// The replies of [`FLOW_SELF`]. Both addresses in the key are this node's, because the node's
/// address has replaced the client's.
pub const FLOW_SELF_REPLY: u8 = 6;

/// Replies to a flow that a host process or a masqueraded task opened from a source port that is
/// also published. They belong to the host's stack, not to the routing mesh.
///
/// The flow has one entry, keyed by the reply tuple and without a translation. For a broadcast or
/// multicast request the key has ports but no addresses, because any host may reply.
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
    /// For [`FLOW_MESH_REPLY`], the number of the node that the client connected to. For
    /// [`FLOW_SELF`] and [`FLOW_SELF_REPLY`], the IPv4 address that the client connected to, in
    /// network order, or 1 for `::1`.
    pub node: u64,
    /// When the last packet passed, to the second: CLOCK_MONOTONIC, nanoseconds.
    pub last_ns: u64,
    /// The port that replaces the destination (forward) or source (reply) port, in network order.
    pub port_be: u16,
    /// The client's port in network order: in a forward entry as the backend sees it, and in a
    /// reply entry as the client sent it.
    pub client_port_be: u16,
    /// A combination of the `FLOW_STATE_*` flags.
    pub state: u16,
    /// Must be zero.
    pub pad: u16,
}
/// A reply was seen. This is set on the reply entry, or on the forward entry if that is the flow's
/// only entry.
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
/// Another flow with the same tuple arrived through a different ingress node, which can happen if
/// nodes behind different NATs have the same private address. To tell the flows apart, the key of
/// this flow's [`FLOW_MESH`] entry holds its ingress node in place of a VNI.
pub const FLOW_STATE_SCOPED: u16 = 256;

const _: () = {
    assert!(size_of::<FlowKey>() == 44);
    assert!(size_of::<FlowValue>() == 48);
    assert!(size_of::<Flow>() == 72);
};
