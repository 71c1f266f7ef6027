//! What a backend's TCP segment says about its connection.

use mesh_ebpf_abi::{FLOW_STATE_FIN_REPLY, FLOW_STATE_REPLIED, FLOW_STATE_RESET};

use crate::wire::{TCP_RST, TCP_SYN};

/// See `mesh_ebpf_abi::Outcomes`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The backend has completed its part of the handshake.
    Accepted,
    /// The backend has answered the SYN with a reset.
    Refused,
    /// The backend has reset an open connection.
    Reset,
}

/// Classifies a reply with these flags. `state` is that of its entry before the reply.
///
/// A reset after the backend's FIN is no failure. Healthy servers send one whenever a client
/// writes after they have closed, as with the last alert of TLS.
#[inline(always)]
#[must_use]
pub const fn of_reply(state: u16, flags: u8) -> Option<Outcome> {
    let is_first = state & FLOW_STATE_REPLIED == 0;
    if state & (FLOW_STATE_FIN_REPLY | FLOW_STATE_RESET) != 0 {
        None
    } else if flags & TCP_RST != 0 {
        Some(if is_first { Outcome::Refused } else { Outcome::Reset })
    } else if flags & TCP_SYN != 0 && is_first {
        Some(Outcome::Accepted)
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::TCP_ACK;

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
            assert_eq!(of_reply(state, flags | TCP_ACK), outcome, "{state} {flags}");
        }
    }
}
