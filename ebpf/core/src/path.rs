//! Chooses who encrypts each packet: the BPF programs (the *BPF path*) or the packet process.
//!
//! The BPF path is quicker for a single packet, and the process is cheaper for many. A packet on
//! the BPF path would overtake those that are queued for the process. So once a flow uses the
//! process, it is *held* there: its packets keep going to the process for a bounded time. That time
//! is enough if the process keeps up. A busy machine can stall the process for much longer, so a
//! TCP flow also stays until its earlier data has arrived.
//!
//! CPUs share this state without a lock. A lost update can at worst send a packet by the other
//! path.

use mesh_ebpf_abi::esp::FRAME_MAX;

use crate::wire::{Ipv4Header, TCP_FIN, TCP_RST, TCP_SYN, TcpHeader};

/// The number of [`Bucket`]s, which record whether BPF or the packet process encrypts a flow.
///
/// Flows whose hashes collide share a bucket. A bulk transfer uses the packet process, so it also
/// diverts about one in a thousand other flows there, which adds latency. A collision never
/// shortens the minimum time that a flow stays with the process. It can, however, let a TCP flow
/// return to BPF before its earlier data is acknowledged, which may reorder packets.
pub const BUCKETS: u32 = 1024;

/// How long a receiving packet process may sleep to collect a TCP stream. Each hold with which a
/// flow enters the process includes this time. [`SMALL_HOLD_NS`] only prolongs such a hold, whose
/// first frame has ended the sleeping.
pub const PAUSE_NS: u64 = 350_000;

/// How long a flow keeps using the packet process after a frame that is too large for BPF. The
/// processes at both ends need about 100 µs for the largest frame, so this covers a queue of some
/// twenty frames, or a thread that wakes late.
pub const BULK_HOLD_NS: u64 = 2_000_000 + PAUSE_NS;
/// The minimum time for which a flow keeps using the packet process after a small packet went
/// there. This keeps a burst in order. It is less than a round trip through both nodes' packet
/// processes, so a flow of requests and responses returns to the BPF path.
pub const SMALL_HOLD_NS: u64 = 50_000;
/// A packet counts as *dense* (sent back to back) if it comes within this time after the previous
/// packet was encrypted. An application that sends in a loop stays below this gap, even if a
/// virtual link makes its CPU deliver each packet too. Request-response traffic through both nodes'
/// packet processes stays above it.
pub const DENSE_GAP_NS: u64 = 50_000;
/// This many back-to-back packets make a burst, which is cheaper to encrypt in batches in the
/// packet process. TCP's initial window of ten segments stays below this number. Quick requests
/// over UDP look like bursts, and four in five of them must still fall between two holds.
pub const BURST_RUN: u32 = 26;
/// How long a flow keeps using the packet process after a burst of packets. The packet processes on
/// both nodes need time to wake up, and a packet on the BPF path could otherwise overtake the
/// burst.
pub const BURST_HOLD_NS: u64 = 250_000 + PAUSE_NS;
/// After this many back-to-back packets, a flow counts as a stream and stays with the packet
/// process for [`STREAM_HOLD_NS`].
///
/// Request-response traffic never reaches this count. It moves to the packet process after
/// [`BURST_RUN`] packets, and its round trips are then too slow to count as back to back.
pub const STREAM_RUN: u32 = 31;
/// How long a flow keeps using the packet process after [`STREAM_RUN`] back-to-back packets.
///
/// The time must outlast the pauses that occur when the sender serves other flows or is preempted.
/// If the flow returned to the BPF path at each pause, few of its packets would get the process's
/// cheaper batch encryption.
pub const STREAM_HOLD_NS: u64 = 10_000_000 + PAUSE_NS;
/// The extra time for which a TCP flow keeps using the packet process while its earlier segments
/// may still be in flight. A segment on the BPF path could overtake them. The value is TCP's
/// shortest retransmission timeout, after which reordering no longer matters.
pub const IN_FLIGHT_HOLD_NS: u64 = 200_000_000;
/// The cipher's estimated running time per byte. It predicts when an encryption will end, which
/// saves reading the clock again afterwards.
pub const CIPHER_NS_PER_BYTE: u64 = 5;

/// Where a packet is encrypted or decrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Path {
    /// The BPF programs.
    Bpf,
    /// The packet process.
    Process,
}

/// Whether a flow's earlier frames have reached the peer. If they have, a frame that is encrypted
/// in BPF cannot overtake them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Earlier {
    /// The sender's TCP socket has an acknowledgement for all earlier data.
    Acknowledged,
    /// The sender's TCP socket still waits for an acknowledgement.
    InFlight,
    /// The flow is TCP, but its socket is on another host and cannot be inspected. A segment that
    /// acknowledges new data is assumed to answer the peer, which implies that the peer has
    /// received the earlier frames.
    Forwarded,
    /// The flow is not TCP, so time alone decides when it returns to the BPF path.
    Unknown,
}

/// Whether only the packet process can encrypt a frame: it is a GSO frame, or too long for the BPF
/// programs.
#[inline(always)]
#[must_use]
pub const fn is_bulk(frame_len: u32, gso_size: u32) -> bool {
    gso_size != 0 || frame_len as usize > FRAME_MAX
}

/// Whether a TCP segment is a pure ACK. Such a segment uses no sequence number, so it may safely
/// overtake its flow's data. It is therefore encrypted in BPF without a look at the clock or the
/// flow's [`Bucket`].
#[inline(always)]
#[must_use]
pub const fn is_pure_ack(ip: &Ipv4Header, tcp: &TcpHeader) -> bool {
    is_empty_ack(u16::from_be(ip.total_len_be).wrapping_sub(ip.header_len()), tcp)
}

/// [`is_pure_ack`] for a segment of `len` bytes in either family.
#[inline(always)]
#[must_use]
pub const fn is_empty_ack(len: u16, tcp: &TcpHeader) -> bool {
    let header = ((tcp.data_offset >> 4) as u16).wrapping_mul(4);
    tcp.flags & (TCP_SYN | TCP_FIN | TCP_RST) == 0 && len == header
}

/// Extends the time during which the packet process, rather than BPF, encrypts a flow's packets.
/// Returns the new deadline: the later of `held_until` and `now + hold`.
#[inline(always)]
#[must_use]
pub const fn extended(held_until: u64, now: u64, hold: u64) -> u64 {
    let until = now.wrapping_add(hold);
    if until > held_until { until } else { held_until }
}

/// The sender's state for choosing between BPF and the packet process. Flows whose hashes collide
/// share a bucket. Times are from `CLOCK_MONOTONIC`.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Bucket {
    /// The flow's packets go to the packet process until this time. It is reset to 0 when a packet
    /// takes the BPF path.
    held_until_ns: u64,
    /// A packet that comes before this time counts as back to back with the previous one.
    dense_until_ns: u64,
    /// The number of back-to-back packets in a row.
    run: u32,
    /// The acknowledgement number of the last packet.
    ack: u32,
}

impl Bucket {
    /// Records a frame that only the packet process can encrypt ([`is_bulk`]), so that the flow's
    /// next packets go there too. `ack` is TCP's acknowledgement number, or 0.
    #[inline(always)]
    pub const fn bulk(&mut self, now: u64, ack: u32) {
        self.ack = ack;
        self.hold(now);
    }

    /// Sends the flow's packets to the packet process for at least the next [`BULK_HOLD_NS`].
    #[inline(always)]
    pub const fn hold(&mut self, now: u64) {
        self.held_until_ns = extended(self.held_until_ns, now, BULK_HOLD_NS);
    }

    /// Chooses whether BPF or the packet process encrypts a frame that is neither bulk
    /// ([`is_bulk`]) nor a pure ACK. Bursts of back-to-back frames go to the process.
    ///
    /// `ack` is TCP's acknowledgement number, or 0. A segment that acknowledges new data is part of
    /// a request-response exchange, so it never counts towards a burst, however short the round
    /// trip is.
    ///
    /// `earlier` reports whether the flow's earlier frames have reached the peer. It is called only
    /// if the flow's last frame went to the packet process.
    #[inline(always)]
    pub fn small(
        &mut self,
        now: u64,
        frame_len: u32,
        ack: u32,
        earlier: impl FnOnce() -> Earlier,
    ) -> Path {
        let same_ack = ack == self.ack;
        let may_overtake = || match earlier() {
            Earlier::InFlight => true,
            Earlier::Forwarded => same_ack,
            Earlier::Acknowledged | Earlier::Unknown => false,
        };
        let dense = now < self.dense_until_ns && same_ack;
        let run = if dense { self.run.saturating_add(1) } else { 0 };
        let cipher = (frame_len as u64).wrapping_mul(CIPHER_NS_PER_BYTE);
        self.dense_until_ns = now.wrapping_add(cipher).wrapping_add(DENSE_GAP_NS);
        (self.run, self.ack) = (run, ack);
        let hold = if run >= STREAM_RUN {
            STREAM_HOLD_NS
        } else if run >= BURST_RUN {
            BURST_HOLD_NS
        } else if now < self.held_until_ns
            || now < self.held_until_ns.wrapping_add(IN_FLIGHT_HOLD_NS) && may_overtake()
        {
            SMALL_HOLD_NS
        } else {
            self.held_until_ns = 0;
            return Path::Bpf;
        };
        self.held_until_ns = extended(self.held_until_ns, now, hold);
        Path::Process
    }
}

#[cfg(test)]
mod tests {
    use std::vec::Vec;

    use proptest::prelude::*;

    use super::*;
    use crate::wire::TCP_ACK;

    const US: u64 = 1_000;
    const START: u64 = 1_000_000 * US;

    /// Calls [`Bucket::small`] for a flow whose earlier frames may or may not have arrived.
    fn small(bucket: &mut Bucket, now: u64, frame_len: u32, ack: u32) -> Path {
        bucket.small(now, frame_len, ack, || Earlier::Unknown)
    }

    /// The paths of `count` packets of 100 bytes, the first at `from` and the others `gap` apart.
    fn paths(bucket: &mut Bucket, from: u64, gap: u64, count: u64) -> Vec<Path> {
        (0..count).map(|nth| small(bucket, from + nth * gap, 100, 0)).collect()
    }

    fn in_bpf(paths: &[Path]) -> usize {
        paths.iter().filter(|path| **path == Path::Bpf).count()
    }

    #[test]
    fn requests_return_to_the_bpf_path_after_a_bulk_frame() {
        let mut bucket = Bucket::default();
        bucket.bulk(START, 0);
        let paths = paths(&mut bucket, START + 80 * US, 80 * US, 100);
        assert_eq!((in_bpf(&paths[..29]), in_bpf(&paths[29..])), (0, 71));
    }

    #[test]
    fn a_tcp_flow_stays_in_the_process_until_its_data_is_acknowledged() {
        use {Earlier::*, Path::*};
        let mut bucket = Bucket::default();
        bucket.bulk(START, 0);
        let mut send = |ms: u64, earlier| bucket.small(START + ms * 1000 * US, 100, 0, || earlier);
        assert_eq!([send(150, InFlight), send(300, InFlight)], [Process; 2]);
        // Once all data is acknowledged, the flow returns to the BPF path. It stays there even with
        // data in flight, because none of that data went through the packet process.
        assert_eq!([send(301, Acknowledged), send(302, InFlight)], [Bpf; 2]);
    }

    #[test]
    fn a_forwarded_flow_stays_until_its_peer_answers_or_it_pauses() {
        for (ms, ack, path) in [(50, 7, Path::Process), (50, 8, Path::Bpf), (203, 7, Path::Bpf)] {
            let mut bucket = Bucket::default();
            bucket.bulk(START, 7);
            assert_eq!(bucket.small(START + ms * 1000 * US, 100, ack, || Earlier::Forwarded), path);
        }
    }

    #[test]
    fn a_burst_across_the_end_of_a_hold_stays_in_order() {
        let mut bucket = Bucket::default();
        bucket.bulk(START, 0);
        assert_eq!(in_bpf(&paths(&mut bucket, START + BULK_HOLD_NS - US, 30 * US, 10)), 0);
    }

    #[test]
    fn a_flood_goes_to_the_process_and_stays_there_across_a_pause() {
        let mut bucket = Bucket::default();
        let flood = paths(&mut bucket, START, 5 * US, 1000);
        assert_eq!((in_bpf(&flood[..26]), in_bpf(&flood[26..])), (26, 0));
        assert_eq!(in_bpf(&paths(&mut bucket, START + 6000 * US, 5 * US, 100)), 0);
        assert_eq!(small(&mut bucket, START + 6500 * US + STREAM_HOLD_NS, 100, 0), Path::Bpf);
    }

    #[test]
    fn a_flow_that_sends_in_turns_stays_in_the_process() {
        let mut bucket = Bucket::default();
        assert_eq!(in_bpf(&paths(&mut bucket, START, 30 * US, 32)), 26);
        for turn in 1..10 {
            assert_eq!(in_bpf(&paths(&mut bucket, START + turn * 3000 * US, 10 * US, 32)), 0);
        }
    }

    #[test]
    fn quick_requests_over_udp_mostly_take_the_bpf_path() {
        let (mut bucket, mut now) = (Bucket::default(), START);
        let request = |_| {
            let path = small(&mut bucket, now, 100, 0);
            now += if path == Path::Bpf { 30 * US } else { 100 * US };
            path
        };
        assert!(in_bpf(&Vec::from_iter((0..1000).map(request))) > 800);
    }

    #[test]
    fn the_time_of_the_cipher_does_not_count_as_a_gap() {
        let mut bucket = Bucket::default();
        let last = (0..30).map(|nth| small(&mut bucket, START + nth * 55 * US, 1400, 0)).last();
        assert_eq!(last, Some(Path::Process));
    }

    #[test]
    fn fast_requests_and_responses_are_not_a_stream() {
        let mut bucket = Bucket::default();
        for nth in 0..100 {
            assert_eq!(small(&mut bucket, START + u64::from(nth) * 5 * US, 100, nth), Path::Bpf);
        }
    }

    #[test]
    fn only_an_empty_segment_without_syn_fin_or_rst_is_a_pure_ack() {
        let pure = |len: u16, flags| {
            let ip =
                Ipv4Header { version_ihl: 0x45, total_len_be: len.to_be(), ..Default::default() };
            is_pure_ack(&ip, &TcpHeader { data_offset: 8 << 4, flags, ..Default::default() })
        };
        assert!(pure(52, TCP_ACK) && !pure(53, TCP_ACK));
        assert!([TCP_SYN, TCP_FIN, TCP_RST].iter().all(|flag| !pure(52, TCP_ACK | flag)));
    }

    proptest! {
        /// After a packet goes to the packet process, the flow must avoid the faster BPF path for a
        /// while, so that no later packet overtakes it. After a long enough pause, the flow must
        /// return to the BPF path.
        #[test]
        fn holds_preserve_order_and_expire(
            packets in proptest::collection::vec(
                (prop_oneof![20 => 0..25 * US, 1 => 0..12_000 * US], 0..100_u8, 60..1514_u32),
                1..300,
            ),
        ) {
            let (mut bucket, mut now, mut busy_until) = (Bucket::default(), START, 0);
            for (gap, kind, len) in packets {
                now += gap;
                if kind == 0 {
                    bucket.bulk(now, 0);
                    busy_until = now + BULK_HOLD_NS;
                } else if small(&mut bucket, now, len, u32::from(kind == 1)) == Path::Process {
                    prop_assert!(gap < STREAM_HOLD_NS);
                    busy_until = busy_until.max(now + SMALL_HOLD_NS);
                } else {
                    prop_assert!(now >= busy_until);
                }
            }
        }
    }
}
