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
    /// A combination of the `FLOW_STATE_*` flags.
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

const _: () = {
    assert!(size_of::<FlowKey>() == 44);
    assert!(size_of::<FlowValue>() == 48);
    assert!(size_of::<Flow>() == 72);
};
