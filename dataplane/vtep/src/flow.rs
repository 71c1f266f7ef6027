//! Classifies frames for the rules that trade delay for CPU time (`moderation`, `priority`).
//! A wrong class changes only when frames are handled, never whether they are.

use std::time::Duration;

use mesh_ebpf_core::wire::PROTOCOL_TCP;

/// For this long after a frame of [`Flow::Other`], a thread delays nothing for the sake of TCP.
pub(crate) const AFTER_OTHER: Duration = Duration::from_secs(1);

const ETHERNET: usize = 14;
/// A thread remembers one flow for each hash of this many bits.
const HASH_BITS: u32 = 12;

/// What a task's frame belongs to. The sender keeps a TCP flow off the BPF path until its data has
/// arrived, so a delay cannot reorder TCP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Flow {
    /// TCP that acknowledges new data, as the start of a request or a response does.
    Exchange { hash: u16 },
    /// TCP that continues in one direction.
    Stream,
    /// Only a short timer keeps later packets on the BPF path from overtaking this frame.
    Other,
}

/// The latest acknowledgement number of each TCP flow of one thread. Streams whose hashes collide
/// look like exchanges.
pub(crate) struct Flows(Vec<u32>);

impl Flows {
    pub(crate) fn new() -> Self {
        Self(vec![0; 1 << HASH_BITS])
    }

    /// Reads the headers of a frame. Returns `None` if it is not IP, such as a probe.
    pub(crate) fn classify(&mut self, frame: &[u8]) -> Option<Flow> {
        let (ethernet, packet) = frame.split_first_chunk::<ETHERNET>()?;
        let tcp = match ethernet {
            [.., 0x08, 0x00] => self.tcp_over_v4(packet),
            [.., 0x86, 0xdd] => self.tcp_over_v6(packet),
            _ => return None,
        };

        Some(tcp.unwrap_or(Flow::Other))
    }

    fn tcp_over_v4(&mut self, packet: &[u8]) -> Option<Flow> {
        let (ip, tcp) = packet.split_first_chunk::<20>()?;
        let has_options = ip[0] != 0x45;
        let is_fragment = u16::from_be_bytes([ip[6], ip[7]]) & 0x3fff != 0;
        if has_options || is_fragment || ip[9] != PROTOCOL_TCP {
            return None;
        }

        Some(self.tcp(&ip[12..], tcp.first_chunk()?))
    }

    fn tcp_over_v6(&mut self, packet: &[u8]) -> Option<Flow> {
        let (ip, tcp) = packet.split_first_chunk::<40>()?;
        if ip[6] != PROTOCOL_TCP {
            return None;
        }

        Some(self.tcp(&ip[8..], tcp.first_chunk()?))
    }

    fn tcp(&mut self, addresses: &[u8], tcp: &[u8; 12]) -> Flow {
        let mut mixed = 0_u32;
        for byte in addresses.iter().chain(&tcp[..4]) {
            mixed = (mixed ^ u32::from(*byte)).wrapping_mul(0x9e37_79b1);
        }
        let hash = (mixed >> (u32::BITS - HASH_BITS)) as u16;

        let ack = u32::from_be_bytes([tcp[8], tcp[9], tcp[10], tcp[11]]);
        let previous = std::mem::replace(&mut self.0[usize::from(hash)], ack);
        if ack == previous { Flow::Stream } else { Flow::Exchange { hash } }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The start of a TCP segment that acknowledges 7, in both families.
    fn segments(port: u8) -> [Vec<u8>; 2] {
        let tcp = [0, 80, 200, port, 0, 0, 0, 1, 0, 0, 0, 7];
        let v4 = [0x08, 0x00, 0x45, 0, 0, 0, 0, 0, 0x40, 0, 64, PROTOCOL_TCP, 0, 0];
        let v6 = [0x86, 0xdd, 0x60, 0, 0, 0, 0, 0, PROTOCOL_TCP, 64];
        [[&[2; 12][..], &v4, &[1; 8], &tcp].concat(), [&[2; 12][..], &v6, &[1; 32], &tcp].concat()]
    }

    #[test]
    fn a_new_acknowledgement_starts_an_exchange() {
        for (mut frame, neighbour) in segments(2).into_iter().zip(segments(4)) {
            let mut flows = Flows::new();
            let first = flows.classify(&frame);
            assert!(matches!(first, Some(Flow::Exchange { .. })));
            assert!(matches!(flows.classify(&neighbour), Some(Flow::Exchange { .. })));
            assert_eq!(flows.classify(&frame), Some(Flow::Stream));

            *frame.last_mut().expect("a header") += 1;
            assert_eq!(flows.classify(&frame), first);
        }
    }

    #[test]
    fn only_whole_tcp_headers_count_as_tcp() {
        let mut flows = Flows::new();
        for frame in segments(2) {
            for len in ETHERNET..frame.len() {
                assert_eq!(flows.classify(&frame[..len]), Some(Flow::Other));
            }
        }

        // Options, a fragment, and UDP in both families.
        for (family, at, byte) in [(0, 0, 0x46), (0, 6, 0x20), (0, 9, 17), (1, 6, 17)] {
            let frame = &mut segments(2)[family];
            frame[ETHERNET + at] = byte;
            assert_eq!(flows.classify(frame), Some(Flow::Other));
        }
        assert_eq!(flows.classify(&[0; 64]), None);
    }
}
