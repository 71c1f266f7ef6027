//! Classifies frames for `moderation`, which trades delay for CPU time.
//! A wrong class changes only when frames are handled, never whether they are.

use mesh_ebpf_core::wire::{PROTOCOL_TCP, TCP_ACK};
use mesh_net_types::mac::KIND_MESH_RETURN;

/// The TTL or hop limit of a packet from Linux that nobody has routed.
const INITIAL_TTL: u8 = 64;
const ETHERNET: usize = 14;
/// A thread remembers one flow for each hash of this many bits.
const HASH_BITS: u32 = 12;

/// What a task's frame belongs to. The sender keeps the flow of a task's TCP socket off the BPF
/// path until its data has arrived, so a delay cannot reorder it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Flow {
    /// TCP that acknowledges new data, as the start of a request or a response does.
    Exchange,
    /// TCP that continues in one direction. Without PSH, more of its data is on the way.
    Stream { is_unfinished: bool },
    /// Another protocol, or TCP that is routed or comes from a client of the routing mesh.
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

        if ethernet[6] == KIND_MESH_RETURN {
            return Some(Flow::Other);
        }
        Some(tcp.unwrap_or(Flow::Other))
    }

    fn tcp_over_v4(&mut self, packet: &[u8]) -> Option<Flow> {
        let (ip, tcp) = packet.split_first_chunk::<20>()?;
        let has_options = ip[0] != 0x45;
        let is_fragment = u16::from_be_bytes([ip[6], ip[7]]) & 0x3fff != 0;
        if has_options || is_fragment || ip[9] != PROTOCOL_TCP || ip[8] != INITIAL_TTL {
            return None;
        }

        Some(self.tcp(&ip[12..], tcp.first_chunk()?))
    }

    fn tcp_over_v6(&mut self, packet: &[u8]) -> Option<Flow> {
        let (ip, tcp) = packet.split_first_chunk::<40>()?;
        if ip[6] != PROTOCOL_TCP || ip[7] != INITIAL_TTL {
            return None;
        }

        Some(self.tcp(&ip[8..], tcp.first_chunk()?))
    }

    fn tcp(&mut self, addresses: &[u8], tcp: &[u8; 14]) -> Flow {
        let mut mixed = 0_u32;
        for byte in addresses.iter().chain(&tcp[..4]) {
            mixed = (mixed ^ u32::from(*byte)).wrapping_mul(0x9e37_79b1);
        }
        let hash = (mixed >> (u32::BITS - HASH_BITS)) as u16;

        let ack = u32::from_be_bytes([tcp[8], tcp[9], tcp[10], tcp[11]]);
        let previous = std::mem::replace(&mut self.0[usize::from(hash)], ack);
        if ack == previous {
            Flow::Stream { is_unfinished: tcp[13] == TCP_ACK }
        } else {
            Flow::Exchange
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The start of a TCP segment that acknowledges 7, in both families.
    fn segments(port: u8) -> [Vec<u8>; 2] {
        let tcp = [0, 80, 200, port, 0, 0, 0, 1, 0, 0, 0, 7, 0x50, TCP_ACK];
        let v4 = [0x08, 0x00, 0x45, 0, 0, 0, 0, 0, 0x40, 0, 64, PROTOCOL_TCP, 0, 0];
        let v6 = [0x86, 0xdd, 0x60, 0, 0, 0, 0, 0, PROTOCOL_TCP, 64];
        [[&[2; 12][..], &v4, &[1; 8], &tcp].concat(), [&[2; 12][..], &v6, &[1; 32], &tcp].concat()]
    }

    #[test]
    fn a_new_acknowledgement_starts_an_exchange() {
        for (mut frame, neighbour) in segments(2).into_iter().zip(segments(4)) {
            let mut flows = Flows::new();
            assert_eq!(flows.classify(&frame), Some(Flow::Exchange));
            assert_eq!(flows.classify(&neighbour), Some(Flow::Exchange));
            assert_eq!(flows.classify(&frame), Some(Flow::Stream { is_unfinished: true }));

            let flags = frame.len() - 1;
            frame[flags] = 0x18;
            assert_eq!(flows.classify(&frame), Some(Flow::Stream { is_unfinished: false }));

            frame[flags - 2] += 1;
            assert_eq!(flows.classify(&frame), Some(Flow::Exchange));

            frame[6] = KIND_MESH_RETURN;
            assert_eq!(flows.classify(&frame), Some(Flow::Other));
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

        // Options, a fragment, and UDP and routed TCP in both families.
        for (family, at, byte) in
            [(0, 0, 0x46), (0, 6, 0x20), (0, 9, 17), (1, 6, 17), (0, 8, 63), (1, 7, 63)]
        {
            let frame = &mut segments(2)[family];
            frame[ETHERNET + at] = byte;
            assert_eq!(flows.classify(frame), Some(Flow::Other));
        }
        assert_eq!(flows.classify(&[0; 64]), None);
    }
}
