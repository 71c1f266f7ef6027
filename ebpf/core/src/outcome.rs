//! What a TCP segment says about its connection's backend.

use mesh_ebpf_abi::{FLOW_STATE_ALONE, FLOW_STATE_FIN_REPLY, FLOW_STATE_REPLIED, FLOW_STATE_RESET};

use crate::wire::TCP_RST;

/// See `mesh_ebpf_abi::Outcomes`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The backend has answered the SYN, and not with a reset.
    Accepted,
    /// The backend has answered the SYN with a reset.
    Refused,
    /// The backend has reset an open connection.
    Reset,
}

/// Classifies a segment with these flags. `state` is that of its entry before the segment.
///
/// A reset after the backend's FIN is no failure. Healthy servers send one whenever a client
/// writes after they have closed, as with the last alert of TLS.
///
/// Nor is a bare ACK in answer to the SYN, which comes from an earlier connection in TIME-WAIT. The
/// client resets that one, and begins again. A flow with one entry sees only the client's reset.
#[inline(always)]
#[must_use]
pub const fn of_segment(state: u16, reply: bool, flags: u8) -> Option<Outcome> {
    let (is_first, is_reset) = (state & FLOW_STATE_REPLIED == 0, flags & TCP_RST != 0);
    if state & (FLOW_STATE_FIN_REPLY | FLOW_STATE_RESET) != 0 {
        None
    } else if reply && is_reset {
        Some(if is_first { Outcome::Refused } else { Outcome::Reset })
    } else if is_first && (reply || is_reset && state & FLOW_STATE_ALONE != 0) {
        Some(Outcome::Accepted)
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{TCP_ACK, TCP_SYN};

    #[test]
    fn repeats_and_late_resets_do_not_count() {
        let open = FLOW_STATE_REPLIED;
        for (state, flags, outcome) in [
            (0, TCP_SYN, Some(Outcome::Accepted)),
            (0, TCP_RST, Some(Outcome::Refused)),
            (open, TCP_RST, Some(Outcome::Reset)),
            (open, TCP_SYN, None),
            (open | FLOW_STATE_FIN_REPLY, TCP_RST, None),
            (open | FLOW_STATE_RESET, TCP_RST, None),
        ] {
            assert_eq!(of_segment(state, true, flags | TCP_ACK), outcome, "{state} {flags}");
        }
        let of_client = [0, FLOW_STATE_ALONE].map(|state| of_segment(state, false, TCP_RST));
        assert_eq!(of_client, [None, Some(Outcome::Accepted)]);
    }
}
