//! Decides which of a backend's segments show that it may have got another backend's connection.

use mesh_ebpf_abi::{
    FLOW_STATE_ALONE, FLOW_STATE_FIN_REPLY, FLOW_STATE_REPLIED, FLOW_STATE_REVIVED, FlowValue,
};

use crate::{
    flow,
    reset::is_midstream,
    wire::{TCP_ACK, TCP_RST},
};

/// The EtherType of the frames on `lo` that hand withheld segments to the daemon. It is reserved
/// for local experiments (IEEE 802).
pub const ETHERTYPE: u16 = 0x88b5;
/// How long a flow's segments are withheld. That covers three retransmissions, and ends even if no
/// daemon looks for the connection.
const WITHHELD_NS: u64 = 2_000_000_000;
/// Until an ended flow has been idle for this long, a segment is taken for one of its own.
const STRAGGLERS_NS: u64 = 2_000_000_000;

/// Whether a client's segment [revives](FLOW_STATE_REVIVED) a flow whose backend is on this node.
#[inline(always)]
#[must_use]
pub const fn revives(value: &FlowValue, flags: u8, now_ns: u64) -> bool {
    flow::has_ended(value.state)
        && value.state & (FLOW_STATE_ALONE | FLOW_STATE_REVIVED) == 0
        && is_midstream(flags)
        && now_ns.saturating_sub(value.last_ns) >= STRAGGLERS_NS
}

/// Whether a backend's segment without data is withheld. `state` is that of the reply entry, and
/// `age_ns` counts from the flow's beginning or revival.
#[inline(always)]
#[must_use]
pub const fn is_withheld(state: u16, flags: u8, age_ns: u64) -> bool {
    let is_revived = state & FLOW_STATE_REVIVED != 0;
    let is_unanswered = state & (FLOW_STATE_REPLIED | FLOW_STATE_FIN_REPLY) == 0;

    let is_suspect = match flags {
        // An abort, or the refusal of a SYN, also has the flag ACK.
        TCP_RST => is_revived || is_unanswered,
        // A socket in TIME-WAIT answers another connection's segments with an ACK.
        TCP_ACK => is_revived && flow::is_closed(state),
        _ => false,
    };
    is_suspect && age_ns < WITHHELD_NS
}
