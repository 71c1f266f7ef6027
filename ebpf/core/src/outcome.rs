//! What a TCP segment says about its connection's backend.

use mesh_ebpf_abi::{
    DELAY_CLASSES, FLOW_STATE_ALONE, FLOW_STATE_FIN_REPLY, FLOW_STATE_REPLIED, FLOW_STATE_RESET,
};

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

/// The class of the status with which an answer begins, such as `b'5'`, if it is one of HTTP/1.
/// `version` holds the answer's first eight bytes and `status` the next four, little-endian.
///
/// Status 101 has no class here. Unlike the others from 100 to 199, no final status follows it.
#[inline(always)]
#[must_use]
pub const fn status_class(version: u64, status: u32) -> Option<u8> {
    let is_http = version << 8 == u64::from_le_bytes(*b"\0HTTP/1.") && status as u8 == b' ';
    if is_http && status != u32::from_le_bytes(*b" 101") { Some((status >> 8) as u8) } else { None }
}

/// The index of a delay in `mesh_ebpf_abi::Outcomes::by_delay`.
#[inline(always)]
#[must_use]
pub const fn delay_class(delay_ns: u64) -> usize {
    let bits = u64::BITS.wrapping_sub((delay_ns / 1_000_000).leading_zeros()) as usize;
    if bits < DELAY_CLASSES { bits } else { DELAY_CLASSES - 1 }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{TCP_ACK, TCP_SYN};

    #[test]
    fn only_a_status_line_of_http_1_has_a_class() {
        for (head, class) in [
            (b"HTTP/1.1 500", Some(b'5')),
            (b"HTTP/1.0 404", Some(b'4')),
            (b"HTTP/1.1 100", Some(b'1')),
            (b"HTTP/1.1 101", None),
            (b"HTTP/1.1-500", None),
            (b"RTSP/1.0 500", None),
        ] {
            let version = u64::from_le_bytes(*head.first_chunk().unwrap());
            let status = u32::from_le_bytes(*head.last_chunk().unwrap());
            assert_eq!(status_class(version, status), class, "{head:?}");
        }
    }

    #[test]
    fn each_class_of_delays_is_twice_as_wide() {
        let delays = [0, 999_999, 1_000_000, 63_999_999, 64_000_000, u64::MAX];
        assert_eq!(delays.map(delay_class), [0, 0, 1, 6, 7, 15]);
    }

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
