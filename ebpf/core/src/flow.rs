//! Connection tracking: keys, partner entries, state transitions and timeouts.
//!
//! A flow has one entry per direction. Both hold the flow's *decision* (its backend and
//! translation), and each yields the other's key ([`partner`]). A flow starts in the LRU table
//! `FLOWS_NEW`. It moves to the established table `FLOWS` when the client sends again after a
//! reply, and moves back when both sides have closed or one has reset. Eviction is therefore
//! harmless: established flows do not depend on `FLOWS_NEW`, and if one entry of a new flow is
//! evicted, the next packet restores it ([`Step::CheckPartner`]).
//!
//! A flow that moves to `FLOWS` leaves a copy in `FLOWS_NEW`, which is ignored because `FLOWS` is
//! searched first. A short flow reuses that copy when it ends, as does the next flow from the same
//! port, because an update in place is much cheaper than an insertion. The copy cannot revive an
//! expired flow: its timestamp is older than the flow's, so it has timed out too.
//!
//! A RST may be forged, or rejected by its receiver (RFC 5961 section 3). So it only starts a
//! timeout (RFC 7857 section 2.1), and the flow resumes unchanged if either side keeps sending.

use mesh_ebpf_abi::{
    Addr, FLOW_MESH, FLOW_MESH_REPLY, FLOW_SELF, FLOW_SELF_REPLY, FLOW_STATE_ALONE, FLOW_STATE_FIN,
    FLOW_STATE_FIN_REPLY, FLOW_STATE_HAIRPIN, FLOW_STATE_HAIRPIN_REPLY, FLOW_STATE_REPLIED,
    FLOW_STATE_RESET, FLOW_STATE_SCOPED, FLOW_VIP, FLOW_VIP_REPLY, FlowKey, FlowValue,
};

use crate::{
    addr::{low, wide},
    family::{Address, V6},
    hash::Tuple,
    wire::{PROTOCOL_TCP, TCP_ACK, TCP_FIN, TCP_RST, TCP_SYN},
};

const SECOND: u64 = 1_000_000_000;
/// The idle timeout of an established TCP flow: 2 h 11 min, to cover the default keepalive (2 h and
/// 9 probes of 75 s, tcp(7)).
pub const TCP_ESTABLISHED_NS: u64 = 7860 * SECOND;
/// The idle timeout of an established UDP flow. RFC 4787 REQ-5 requires at least 2 minutes.
pub const UDP_ESTABLISHED_NS: u64 = 180 * SECOND;
/// The idle timeout of a new or closing flow.
pub const NEW_NS: u64 = 60 * SECOND;
/// The idle timeout after a reset: the 4 minutes of RFC 7857 section 2.1.
pub const RESET_NS: u64 = 240 * SECOND;
/// The idle timeout of an established entry if the entry for the other direction is missing.
pub const ORPHAN_NS: u64 = 10 * SECOND;
/// Timestamps are refreshed no more often than this.
const REFRESH_NS: u64 = SECOND;

const CLOSED: u16 = FLOW_STATE_FIN | FLOW_STATE_FIN_REPLY;
/// If any of these flags is set, a SYN starts a new flow.
const ENDING: u16 = CLOSED | FLOW_STATE_RESET;

/// Copies an address as one integer, so that LLVM emits no `memmove`. Unlike [`crate::addr::copy`],
/// it takes the address by value, so the compiler still knows the alignment of the struct field
/// that it came from.
#[inline(always)]
const fn copy(addr: Addr) -> Addr {
    bits(addr).swap_bytes().to_be_bytes()
}

#[inline(always)]
const fn bits(addr: Addr) -> u128 {
    u128::from_le_bytes(addr)
}

/// The key of a packet's flow.
#[inline(always)]
#[must_use]
pub const fn key(kind: u8, vni: u32, tuple: &Tuple) -> FlowKey {
    key_between(wide(tuple.src), wide(tuple.dst), kind, vni, tuple)
}

/// Like [`key`], but for both IPv4 and IPv6. It cannot be `const`, because it calls a method of
/// [`Address`].
#[inline(always)]
#[must_use]
pub fn key_any<A: Address>(kind: u8, vni: u32, tuple: &Tuple<A>) -> FlowKey {
    key_between(tuple.src.wide(), tuple.dst.wide(), kind, vni, tuple)
}

#[inline(always)]
const fn key_between<A>(src: Addr, dst: Addr, kind: u8, vni: u32, tuple: &Tuple<A>) -> FlowKey {
    FlowKey {
        src,
        dst,
        vni,
        sport_be: tuple.sport_be,
        dport_be: tuple.dport_be,
        protocol: tuple.protocol,
        kind,
        pad: 0,
    }
}

/// Encodes an ingress node's number for the `vni` field of a flow key. This tells apart flows that
/// have the same tuple but entered at different nodes ([`FLOW_STATE_SCOPED`]).
#[inline(always)]
#[must_use]
pub const fn scope(node: u64) -> u32 {
    // The result is never 0, and is unique while the cluster has had fewer than 2^31 nodes.
    node as u32 | 1 << 31
}

/// Clears a key's addresses so that it matches all replies to a broadcast or multicast request.
/// Neither address is predictable: any host may reply, and the requester may have no address yet,
/// as in DHCP.
#[inline(always)]
pub const fn to_group(key: &mut FlowKey) {
    key.src = wide(0);
    key.dst = wide(0);
}

/// Whether a segment to a published port may be a reply on a connection that the host opened from
/// that port. A plain SYN is never a reply.
#[inline(always)]
#[must_use]
pub const fn may_answer(flags: u8) -> bool {
    flags & (TCP_SYN | TCP_ACK | TCP_RST) != TCP_SYN
}

/// Returns the key of the flow's entry for the opposite direction (its *partner*), or `None` if the
/// flow has only one entry.
///
/// For every entry that the BPF programs write, the partner's partner is the original entry.
#[inline(always)]
#[must_use]
pub const fn partner(key: &FlowKey, value: &FlowValue) -> Option<FlowKey> {
    let mut out = *key;
    if write_partner(key, value, &mut out) { Some(out) } else { None }
}

/// Like [`partner`], but writes the key of the other direction's entry into `out`, which saves BPF
/// stack. Returns `false` if the flow has only one entry.
#[inline(always)]
#[must_use]
pub const fn write_partner(key: &FlowKey, value: &FlowValue, out: &mut FlowKey) -> bool {
    write_partner_of(key.kind, key, value, out)
}

/// Like [`write_partner`], for a caller that already knows `key.kind`.
#[inline(always)]
#[must_use]
pub const fn write_partner_of(
    kind: u8,
    key: &FlowKey,
    value: &FlowValue,
    out: &mut FlowKey,
) -> bool {
    if value.state & FLOW_STATE_ALONE != 0 {
        return false;
    }
    out.vni = match kind {
        FLOW_MESH if value.state & FLOW_STATE_SCOPED != 0 => 0,
        FLOW_MESH_REPLY if value.state & FLOW_STATE_SCOPED != 0 => scope(value.node),
        _ => key.vni,
    };
    out.protocol = key.protocol;
    out.pad = 0;
    match kind {
        FLOW_VIP if value.state & FLOW_STATE_HAIRPIN != 0 => {
            out.kind = FLOW_VIP;
            out.src = copy(key.src);
            out.dst = copy(key.dst);
            out.sport_be = key.dport_be;
            out.dport_be = key.sport_be;
        }
        FLOW_VIP | FLOW_MESH => {
            out.kind = if kind == FLOW_VIP { FLOW_VIP_REPLY } else { FLOW_MESH_REPLY };
            out.src = copy(value.addr);
            out.dst = copy(key.src);
            out.sport_be = value.port_be;
            out.dport_be = value.client_port_be;
        }
        FLOW_VIP_REPLY | FLOW_MESH_REPLY => {
            out.kind = if kind == FLOW_VIP_REPLY { FLOW_VIP } else { FLOW_MESH };
            out.src = copy(key.dst);
            out.dst = copy(value.addr);
            out.sport_be = value.client_port_be;
            out.dport_be = value.port_be;
        }
        // The client connected to a published port on its own node, and its source was translated
        // to the node's address. A reply therefore has the node's address as both source and
        // destination.
        FLOW_SELF => {
            out.kind = FLOW_SELF_REPLY;
            out.src = copy(value.addr);
            out.dst = copy(value.addr);
            out.sport_be = key.dport_be;
            out.dport_be = value.client_port_be;
        }
        FLOW_SELF_REPLY => {
            out.kind = FLOW_SELF;
            out.src = copy(value.addr);
            out.dst = called_address(key, value);
            out.sport_be = value.client_port_be;
            out.dport_be = key.sport_be;
        }
        _ => return false,
    }
    true
}

/// Encodes the address at which a client connected to a published port of its own node
/// ([`FLOW_SELF`]). The result is stored in [`FlowValue::node`], and [`called_address`] decodes it.
///
/// An IPv6 address does not fit in that field, so the result only says whether it is `::1`. Any
/// other IPv6 address need not be stored, because it is the source address in the reply entry's
/// key.
#[inline(always)]
#[must_use]
pub fn remember_called<A: Address>(called: A) -> u64 {
    if A::IS_V6 { called.is_loopback().into() } else { called.digest().into() }
}

/// Returns the address at which a client connected to a published port of its own node. `key` and
/// `value` are the flow's reply entry ([`FLOW_SELF_REPLY`]).
#[inline(always)]
#[must_use]
pub const fn called_address(key: &FlowKey, value: &FlowValue) -> Addr {
    let src = bits(key.src);
    if value.node == 0 {
        src.to_le_bytes()
    } else if src << 32 == bits(wide(0)) << 32 {
        wide(value.node as u32)
    } else {
        ((V6::LOOPBACK.interface_be as u128) << 64).to_le_bytes()
    }
}

/// Like [`called_address`], for an IPv4 flow.
#[inline(always)]
#[must_use]
pub const fn called(key: &FlowKey, value: &FlowValue) -> u32 {
    // In these entries, `node` holds the address that the client connected to. An entry written by
    // an older release has 0 there, and the address is then the reply's source.
    if value.node != 0 { value.node as u32 } else { low(&key.src) }
}

/// Derives the value of the other direction's entry. Together with [`partner`], this creates the
/// second entry of a new flow, and restores an entry that was evicted from the LRU table
/// `FLOWS_NEW`.
#[inline(always)]
#[must_use]
pub const fn partner_value(key: &FlowKey, value: &FlowValue) -> FlowValue {
    let mut out = *value;
    write_partner_value(key, value, &mut out);
    out
}

/// Writes the [`partner_value`] into `out`.
#[inline(always)]
pub const fn write_partner_value(key: &FlowKey, value: &FlowValue, out: &mut FlowValue) {
    write_partner_value_of(key.kind, key, value, out);
}

/// Like [`write_partner_value`], for a caller that already knows `key.kind`.
#[inline(always)]
pub const fn write_partner_value_of(
    kind: u8,
    key: &FlowKey,
    value: &FlowValue,
    out: &mut FlowValue,
) {
    let reply = is_reply(kind);
    if value.state & FLOW_STATE_HAIRPIN != 0 {
        out.addr = copy(value.addr);
    } else if reply || kind == FLOW_SELF {
        out.addr = copy(key.src);
    } else {
        out.addr = copy(key.dst);
    }
    out.endpoint = value.endpoint;
    out.node = value.node;
    out.last_ns = value.last_ns;
    // In a hairpin flow, a task reaches itself through its service's VIP. Neither entry has a reply
    // kind then, but each entry's ports mirror the other's, so take the ports as for a reply.
    if reply || value.state & FLOW_STATE_HAIRPIN != 0 {
        out.port_be = key.sport_be;
        out.client_port_be = key.dport_be;
    } else {
        out.port_be = key.dport_be;
        out.client_port_be = key.sport_be;
    }
    out.state = value.state & !FLOW_STATE_REPLIED;
    if value.state & FLOW_STATE_HAIRPIN != 0 {
        out.state ^= FLOW_STATE_HAIRPIN_REPLY;
    }
    out.pad = value.pad;
}

/// Whether two values for the same key describe the same flow: the same backend and the same
/// translation.
#[inline(always)]
#[must_use]
pub const fn is_same(a: &FlowValue, b: &FlowValue) -> bool {
    bits(a.addr) == bits(b.addr)
        && a.port_be == b.port_be
        && a.client_port_be == b.client_port_be
        && a.endpoint == b.endpoint
        && (a.state ^ b.state) & FLOW_STATE_SCOPED == 0
        && (a.state & FLOW_STATE_SCOPED == 0 || a.node == b.node)
}

/// Whether both sides have closed the flow.
#[inline(always)]
#[must_use]
pub const fn is_closed(state: u16) -> bool {
    state & CLOSED == CLOSED
}

/// Whether the flow is closed or reset, so that a new flow may take its ports.
#[inline(always)]
#[must_use]
pub const fn has_ended(state: u16) -> bool {
    is_closed(state) || state & FLOW_STATE_RESET != 0
}

/// Whether an entry's state shows that the backend has replied.
///
/// The client-to-backend entry lags behind: it learns of a reply only when the client sends again.
/// The exception is the backend's FIN, which is recorded in both of the flow's entries at once.
#[inline(always)]
#[must_use]
pub const fn is_answered(state: u16) -> bool {
    state & (FLOW_STATE_REPLIED | FLOW_STATE_FIN_REPLY | FLOW_STATE_RESET) != 0
}

/// Whether this is the reply entry of a hairpin flow, in which a task is its own backend.
#[inline(always)]
#[must_use]
pub const fn is_hairpin_reply(state: u16) -> bool {
    state & FLOW_STATE_HAIRPIN_REPLY != 0
}

/// Whether entries of this kind track the reply direction.
#[inline(always)]
#[must_use]
pub const fn is_reply(kind: u8) -> bool {
    matches!(kind, FLOW_VIP_REPLY | FLOW_MESH_REPLY | FLOW_SELF_REPLY)
}

/// The change that a packet makes to its flow's entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Change nothing.
    Keep,
    /// Discard the flow's backend and translation, and treat the packet as the start of a new flow.
    Restart,
    /// Restore the other direction's entry if it is missing. If the flow is new and has seen a
    /// reply, and the packet is not a SYN, promote both entries to the established table.
    CheckPartner,
    /// Set this state on this entry.
    Mark(u16),
    /// Set this state on both entries.
    MarkBoth(u16),
    /// Move the flow to the table of established flows (`FLOWS`). This step is for flows that have
    /// no second entry for the other direction.
    Promote,
    /// The flow ends: set this state, and move both entries to the table of unestablished flows
    /// (`FLOWS_NEW`).
    Close(u16),
}

/// Whether TCP flags can change the state of an established flow.
#[inline(always)]
#[must_use]
pub const fn changes_state(flags: u8) -> bool {
    flags & (TCP_SYN | TCP_FIN | TCP_RST) != 0
}

/// Returns the change that a packet makes to its flow.
#[inline(always)]
#[must_use]
pub const fn step(is_established: bool, state: u16, reply: bool, flags: u8) -> Step {
    if is_established {
        established(state, reply, flags)
    } else {
        unestablished(state, reply, flags)
    }
}

/// Returns the transition for an *established* flow. `flags` are the TCP flags, or 0 if not TCP.
#[inline(always)]
#[must_use]
pub const fn established(state: u16, reply: bool, flags: u8) -> Step {
    if !changes_state(flags) {
        return Step::Keep;
    }
    if flags & TCP_RST != 0 {
        return Step::Close(state | FLOW_STATE_RESET);
    }
    if flags & TCP_SYN != 0 {
        return if reply || flags & TCP_ACK != 0 {
            Step::Keep
        } else if state & ENDING != 0 {
            Step::Restart
        } else {
            // A SYN on an open connection: the client lost its state, or the SYN was delayed. The
            // backend will answer it as part of the existing connection (RFC 9293 section
            // 3.10.7.4), so the reply entry must exist.
            Step::CheckPartner
        };
    }
    let closing = state | if reply { FLOW_STATE_FIN_REPLY } else { FLOW_STATE_FIN };
    if closing == state {
        Step::Keep
    } else if closing & CLOSED == CLOSED {
        Step::Close(closing)
    } else {
        Step::MarkBoth(closing)
    }
}

/// Returns the transition for a flow in the table of new and closing flows (`FLOWS_NEW`).
#[inline(always)]
#[must_use]
pub const fn unestablished(state: u16, reply: bool, flags: u8) -> Step {
    let reset = state & FLOW_STATE_RESET != 0;
    if flags & TCP_RST != 0 {
        return if reset { Step::Keep } else { Step::MarkBoth(state | FLOW_STATE_RESET) };
    }
    if reset && flags & TCP_SYN == 0 {
        let closes = if flags & TCP_FIN == 0 {
            0
        } else if reply {
            FLOW_STATE_FIN_REPLY
        } else {
            FLOW_STATE_FIN
        };
        return Step::MarkBoth(state & !FLOW_STATE_RESET | closes);
    }
    let closed = state & CLOSED == CLOSED;
    if reply {
        let mut next = state | FLOW_STATE_REPLIED;
        if flags & TCP_FIN != 0 {
            next |= FLOW_STATE_FIN_REPLY;
        }
        return if next == state {
            Step::Keep
        } else if next & CLOSED == state & CLOSED {
            Step::Mark(next)
        } else {
            Step::MarkBoth(next)
        };
    }
    if flags & TCP_SYN != 0 {
        return if state & ENDING != 0 { Step::Restart } else { Step::CheckPartner };
    }
    if flags & TCP_FIN != 0 && state & FLOW_STATE_FIN == 0 {
        return Step::MarkBoth(state | FLOW_STATE_FIN);
    }
    if closed {
        return Step::Keep;
    }
    if state & FLOW_STATE_ALONE != 0 {
        return if state & FLOW_STATE_REPLIED != 0 { Step::Promote } else { Step::Keep };
    }
    Step::CheckPartner
}

/// Returns a relayed flow's next state after a client's packet. `None` means that the packet starts
/// a new flow ([`Step::Restart`]).
///
/// The ingress node may send a flow to a backend on this node that is gone or stopping. This node
/// then picks another backend, and *relays* the flow if that backend is on a third node.
///
/// Replies bypass this node, so it infers them: a client that keeps sending must have received a
/// reply, and the client's FIN counts for both sides. After the FIN, the entry lasts as long as
/// packets arrive. It stays in the LRU table `FLOWS_NEW`, so it needs no garbage collection.
#[inline(always)]
#[must_use]
pub const fn relayed(state: u16, flags: u8) -> Option<u16> {
    if restarts(state, flags) {
        None
    } else if flags & TCP_RST != 0 {
        Some(state | FLOW_STATE_RESET)
    } else if flags & TCP_FIN != 0 {
        Some(state | CLOSED)
    } else if flags & TCP_SYN != 0 {
        Some(state)
    } else {
        Some(state & !FLOW_STATE_RESET | FLOW_STATE_REPLIED)
    }
}

/// Whether a client's packet is a SYN that reuses the tuple of a closing or reset flow, and so
/// begins a new flow.
#[inline(always)]
#[must_use]
pub const fn restarts(state: u16, flags: u8) -> bool {
    flags & (TCP_SYN | TCP_ACK | TCP_RST) == TCP_SYN && state & ENDING != 0
}

/// Whether a backend's packet is a SYN-ACK that matches an ended flow but belongs to a new
/// connection. This happens when the client reuses its port to connect directly to the backend. Had
/// it connected to the VIP again, its SYN would have replaced the ended flow.
#[inline(always)]
#[must_use]
pub const fn answers_another(state: u16, flags: u8) -> bool {
    flags & (TCP_SYN | TCP_ACK | TCP_RST) == TCP_SYN | TCP_ACK && state & ENDING != 0
}

/// Whether a flow's SYN has waited for so long that the next is a retransmission, and no duplicate.
/// TCP first retransmits after a second (RFC 6298), and the coarse clock may show a little less.
#[inline(always)]
#[must_use]
pub const fn is_overdue(now_ns: u64, value: &FlowValue) -> bool {
    now_ns.saturating_sub(value.last_ns) >= SECOND / 10 * 9
}

/// Whether the entry's timestamp should be set to `now`.
#[inline(always)]
#[must_use]
pub const fn is_stale(now_ns: u64, value: &FlowValue) -> bool {
    now_ns.saturating_sub(value.last_ns) >= REFRESH_NS
}

/// Whether an entry in the table of unestablished flows (`FLOWS_NEW`) has timed out. An open flow
/// that has seen a reply gets the longer timeout of established flows, because it has to stay in
/// `FLOWS_NEW` when `FLOWS` is full.
#[inline(always)]
#[must_use]
pub const fn is_forgotten(now_ns: u64, protocol: u8, value: &FlowValue) -> bool {
    let used = value.state & FLOW_STATE_REPLIED != 0 && !is_closed(value.state);
    let limit = if value.state & FLOW_STATE_RESET != 0 {
        RESET_NS
    } else if used {
        established_ns(protocol)
    } else {
        NEW_NS
    };
    now_ns.saturating_sub(value.last_ns) >= limit
}

/// Returns the idle timeout of an established flow.
#[inline(always)]
const fn established_ns(protocol: u8) -> u64 {
    if protocol == PROTOCOL_TCP { TCP_ESTABLISHED_NS } else { UDP_ESTABLISHED_NS }
}

/// Whether an established flow has been idle for so long that user space should remove this entry
/// and the other direction's entry (its [`partner`]). `other` is the partner's value, if it exists.
///
/// Traffic in either direction keeps both entries alive. `now_ns` is read from `CLOCK_MONOTONIC`.
#[must_use]
pub fn expired(now_ns: u64, key: &FlowKey, value: &FlowValue, other: Option<&FlowValue>) -> bool {
    let last = match (other, partner(key, value)) {
        (Some(other), _) => value.last_ns.max(other.last_ns),
        (None, None) => value.last_ns,
        (None, Some(_)) => return now_ns.saturating_sub(value.last_ns) >= ORPHAN_NS,
    };
    now_ns.saturating_sub(last) >= established_ns(key.protocol)
}

/// Returns the client's port as the backend will see it. Attempt 0 keeps the original port. Later
/// attempts, made after a collision, pick a port in the dynamic range.
#[inline(always)]
#[must_use]
pub const fn client_port(own_be: u16, hash: u32, attempt: u32) -> u16 {
    if attempt == 0 {
        return own_be;
    }
    let mixed = hash.rotate_left(7).wrapping_add(attempt.wrapping_mul(0x9e37_79b9)) >> 16;
    (49152 | (mixed & 0x3fff) as u16).to_be()
}

#[cfg(test)]
#[path = "flow_tests.rs"]
mod tests;
