//! Tests that segmentation and coalescing undo each other for any mix of flows, that checksums
//! match a naive reference, and that malformed frames do no harm.

use std::collections::BTreeMap;

use mesh_esp::{Coalescer, Gso, Limits, Output, Place, Segmenter, VnetHdr};
use proptest::prelude::*;

/// A reference implementation of the internet checksum's sum (RFC 1071), one 16-bit word at a time.
fn sum(parts: &[&[u8]]) -> u16 {
    let bytes = parts.concat();
    let mut sum = 0u32;
    for pair in bytes.chunks(2) {
        sum += u32::from(pair[0]) << 8 | u32::from(*pair.get(1).unwrap_or(&0));
        sum = (sum & 0xffff) + (sum >> 16);
    }
    sum as u16
}

fn get16(bytes: &[u8], at: usize) -> usize {
    usize::from(u16::from_be_bytes([bytes[at], bytes[at + 1]]))
}

/// A flow's fixed header fields, and its running IP id and sequence number.
#[derive(Debug, Clone)]
struct Flow {
    v6: bool,
    tcp: bool,
    df: bool,
    fixed_id: bool,
    options: usize,
    port: u16,
    id: u16,
    seq: u32,
}

/// The next packet of a flow.
#[derive(Debug, Clone)]
struct Packet {
    flow: usize,
    size: usize,
    change: Change,
}

/// How a packet deviates from the plain packets of its flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Change {
    None,
    Psh,
    Fin,
    Syn,
    Cwr,
    Ece,
    Ack,
    Window,
    Option,
    Tos,
    Ttl,
    Gap,
    Id,
    BadSum,
    NoSum,
    BadIpSum,
    Padding,
    Fragment,
    /// The packet has IPv6 extension headers. An IPv4 packet stays unchanged.
    Extensions,
    Mac,
}

const CHANGES: &[Change] = &[
    Change::Psh,
    Change::Fin,
    Change::Syn,
    Change::Cwr,
    Change::Ece,
    Change::Ack,
    Change::Window,
    Change::Option,
    Change::Tos,
    Change::Ttl,
    Change::Gap,
    Change::Id,
    Change::BadSum,
    Change::NoSum,
    Change::BadIpSum,
    Change::Padding,
    Change::Fragment,
    Change::Extensions,
    Change::Mac,
];

fn flow() -> impl Strategy<Value = Flow> {
    (any::<[bool; 4]>(), 0usize..=10, any::<(u16, u16, u32)>()).prop_map(
        |([v6, tcp, df, fixed_id], options, (port, id, seq))| Flow {
            v6,
            tcp,
            df: df || fixed_id,
            fixed_id,
            options,
            port,
            id,
            seq,
        },
    )
}

fn packet(flows: usize) -> impl Strategy<Value = Packet> {
    let size = prop_oneof![
        20 => Just(1348usize),
        5 => Just(64usize),
        1 => 0usize..=1460,
        1 => Just(8900usize),
    ];
    let change = prop_oneof![
        20 => Just(Change::None),
        2 => Just(Change::Psh),
        1 => prop::sample::select(CHANGES),
    ];
    (0..flows, size, change).prop_map(|(flow, size, change)| Packet { flow, size, change })
}

impl Flow {
    /// Builds the frame for `packet`. The flow's `number` is encoded in the source MAC.
    fn frame(&mut self, number: usize, packet: &Packet) -> Vec<u8> {
        let change = packet.change;
        let is = |other| change == other;
        let payload: Vec<u8> = (0..packet.size).map(|i| (i * 7 + i / 251) as u8).collect();
        if is(Change::Gap) {
            self.seq = self.seq.wrapping_add(1);
        }
        if is(Change::Id) {
            self.id = self.id.wrapping_add(9);
        }
        let mut l4 = Vec::new();
        l4.extend(self.port.to_be_bytes());
        l4.extend([0x1f, 0x90]);
        if self.tcp {
            l4.extend(self.seq.to_be_bytes());
            l4.extend(if is(Change::Ack) { [9; 4] } else { [1, 2, 3, 4] });
            let flags = match change {
                Change::Psh => 0x18,
                Change::Fin => 0x19,
                Change::Syn => 0x12,
                Change::Cwr => 0x90,
                Change::Ece => 0x50,
                _ => 0x10,
            };
            l4.extend([(5 + self.options as u8) << 4, flags]);
            l4.extend(if is(Change::Window) { [7, 7] } else { [2, 0] });
            l4.extend([0; 4]);
            let mut options = vec![1; self.options * 4];
            if let (true, Some(last)) = (is(Change::Option), options.last_mut()) {
                *last = 0;
            }
            l4.extend(options);
            self.seq = self.seq.wrapping_add(packet.size as u32);
        } else {
            l4.extend((8 + packet.size as u16).to_be_bytes());
            l4.extend([0; 2]);
        }
        l4.extend(payload);
        let protocol = if self.tcp { 6 } else { 17 };
        let mut addresses = vec![10, 0, 0, 1];
        addresses.resize(if self.v6 { 32 } else { 8 }, number as u8);
        let length = (l4.len() as u32).to_be_bytes();
        let mut check = !sum(&[&addresses, &length, &[0, protocol], &l4]);
        if !self.tcp && check == 0 {
            check = 0xffff;
        }
        match change {
            Change::BadSum => check ^= 0x100,
            Change::NoSum if !self.tcp => check = 0,
            _ => {}
        }
        let at = if self.tcp { 16 } else { 6 };
        l4[at..at + 2].copy_from_slice(&check.to_be_bytes());

        let mut frame = vec![2, 0, 0, 0, 0, 9, 2, 0, 0, 0, 0, number as u8];
        if is(Change::Mac) {
            frame[5] = 8;
        }
        let tos = if is(Change::Tos) { 3 } else { 2 };
        let ttl = if is(Change::Ttl) { 63 } else { 64 };
        if self.v6 {
            let (next, extensions) = match change {
                Change::Fragment => (44, vec![protocol, 0, 0, 1, 0, 0, 0, 7]),
                // Hop-by-hop options, and a routing header of 16 bytes.
                Change::Extensions => (
                    0,
                    [[43, 0, 1, 4, 0, 0, 0, 0], [protocol, 1, 253, 1, 0, 0, 0, 0], [9; 8]].concat(),
                ),
                _ => (protocol, Vec::new()),
            };
            frame.extend([0x86, 0xdd, 0x60, tos << 4, 1, 2]);
            frame.extend(((extensions.len() + l4.len()) as u16).to_be_bytes());
            frame.extend([next, ttl]);
            frame.extend(addresses);
            frame.extend(extensions);
        } else {
            frame.extend([0x08, 0x00]);
            let mut ip = vec![0x45, tos];
            ip.extend((20 + l4.len() as u16).to_be_bytes());
            ip.extend(self.id.to_be_bytes());
            let fragment = u8::from(is(Change::Fragment)) << 5;
            ip.extend([if self.df { 0x40 } else { 0 } | fragment, 0, ttl, protocol, 0, 0]);
            ip.extend(addresses);
            let mut check = !sum(&[&ip]);
            if is(Change::BadIpSum) {
                check ^= 0x10;
            }
            ip[10..12].copy_from_slice(&check.to_be_bytes());
            frame.extend(ip);
            if !self.fixed_id {
                self.id = self.id.wrapping_add(1);
            }
        }
        frame.extend(l4);
        if is(Change::Padding) {
            frame.extend([0; 5]);
        }
        frame
    }
}

/// Concatenates the parts of an output frame, as `writev` would.
fn gathered(output: &Output<'_>, buffers: &[Vec<u8>]) -> (VnetHdr, Vec<u8>) {
    let mut frame = output.header.to_vec();
    for place in output.places() {
        let part = &buffers[place.buffer as usize][place.start as usize..place.end as usize];
        frame.extend(part);
        assert_eq!(part.len(), place.len());
    }
    let vnet = VnetHdr::parse(&output.vnet.encode()).expect("the header round-trips");
    (vnet, frame)
}

/// All segments of a frame.
fn segment_frame(vnet: &VnetHdr, frame: &[u8]) -> Vec<Vec<u8>> {
    let segmenter = Segmenter::new(vnet, frame).expect("a frame of the coalescer");
    let all: Vec<_> = (0..segmenter.count())
        .map(|index| {
            let mut out = vec![0xee; segmenter.len(index) + 3];
            let len = segmenter.write(index, &mut out);
            assert_eq!(&out[len..], [0xee; 3]);
            out.truncate(len);
            out
        })
        .collect();
    let (last, rest) = all.split_last().expect("at least one segment");
    assert!(rest.iter().all(|segment| segment.len() == segmenter.full_len()));
    assert!(last.len() <= segmenter.full_len());
    all
}

/// Coalesces `frames`. Each result is a `virtio_net_hdr`, the output frame, and the number of input
/// frames that were merged into it.
fn coalesce(frames: &[Vec<u8>], limits: Limits) -> Vec<(VnetHdr, Vec<u8>, usize)> {
    // Put each frame at offset 7 of its buffer, to check that the coalescer honours `Place::start`.
    let buffers: Vec<_> = frames.iter().map(|frame| [&[9; 7], &frame[..]].concat()).collect();
    let mut coalescer = Coalescer::new(limits);
    let mut outputs = Vec::new();
    for (number, frame) in frames.iter().enumerate() {
        let place = Place { buffer: number as u32, start: 7, end: buffers[number].len() as u32 };
        if coalescer.push(frame, place).is_err() {
            drain(&mut coalescer, &buffers, &mut outputs);
            coalescer.push(frame, place).expect("a drained batch is empty");
        }
    }
    drain(&mut coalescer, &buffers, &mut outputs);
    assert!(coalescer.is_empty());
    outputs
}

fn drain(
    coalescer: &mut Coalescer,
    buffers: &[Vec<u8>],
    outputs: &mut Vec<(VnetHdr, Vec<u8>, usize)>,
) {
    coalescer.drain(|output| {
        let (vnet, frame) = gathered(output, buffers);
        outputs.push((vnet, frame, output.frames()));
    });
}

/// Groups frames by flow, which the source MAC identifies.
fn by_flow(frames: impl IntoIterator<Item = Vec<u8>>) -> BTreeMap<u8, Vec<Vec<u8>>> {
    let mut flows: BTreeMap<u8, Vec<Vec<u8>>> = BTreeMap::new();
    for frame in frames {
        flows.entry(frame[11]).or_default().push(frame);
    }
    flows
}

/// Zeroes the IPv4 id, which has no meaning under DF (RFC 6864), and the checksum that covers it.
fn without_id(frame: &[u8]) -> Vec<u8> {
    let mut frame = frame.to_vec();
    frame[18..20].fill(0);
    frame[24..26].fill(0);
    frame
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

    #[test]
    fn segmenting_undoes_coalescing(
        mut flows in prop::collection::vec(flow(), 1..6),
        packets in prop::collection::vec(packet(6), 1..150),
        segments in 1usize..130,
        batch in 1usize..150,
        udp: bool,
    ) {
        let count = flows.len();
        let frames: Vec<_> = packets
            .iter()
            .map(|packet| flows[packet.flow % count].frame(packet.flow % count, packet))
            .collect();
        let outputs = coalesce(&frames, Limits { frames: batch, segments, udp });
        for (vnet, frame, joined) in &outputs {
            prop_assert!(*joined <= segments);
            prop_assert!(frame.len() <= 14 + 40 + 0xffff);
            prop_assert_eq!(*joined > 1, vnet.needs_csum);
            prop_assert!(udp || vnet.gso != Gso::Udp);
        }
        let back = outputs.iter().flat_map(|(vnet, frame, joined)| {
            let segments = segment_frame(vnet, frame);
            assert_eq!(segments.len(), *joined);
            segments
        });
        let (back, sent) = (by_flow(back), by_flow(frames));
        prop_assert_eq!(back.len(), sent.len());
        for (flow, sent) in sent {
            let back = &back[&flow];
            let spec = &flows[usize::from(flow)];
            if spec.fixed_id && !spec.v6 {
                let plain = |frames: &[Vec<u8>]| -> Vec<_> {
                    frames.iter().map(|frame| without_id(frame)).collect()
                };
                prop_assert_eq!(plain(back), plain(&sent));
            } else {
                prop_assert_eq!(back, &sent);
            }
        }
    }

    #[test]
    fn coalescing_undoes_segmenting(
        mut flow in flow(),
        size in 1usize..1461,
        count in 2usize..40,
        last in 1usize..1461,
        psh: bool,
    ) {
        // All segments are full-size except the last, which may be shorter.
        let change = if psh { Change::Psh } else { Change::None };
        let total = size * (count - 1) + last.min(size);
        let frame = flow.frame(1, &Packet { flow: 1, size: total, change });
        let gso = match (flow.tcp, flow.v6) {
            (true, false) => Gso::Tcp4,
            (true, true) => Gso::Tcp6,
            (false, _) => Gso::Udp,
        };
        let vnet = VnetHdr { needs_csum: true, gso, gso_size: size as u16, ..VnetHdr::default() };
        let segments = segment_frame(&vnet, &frame);
        prop_assert_eq!(segments.len(), count);
        for segment in &segments {
            let l4 = if flow.v6 { 54 } else { 34 };
            let (addresses, protocol) = if flow.v6 {
                prop_assert_eq!(get16(segment, 18), segment.len() - 54);
                (&segment[22..54], segment[20])
            } else {
                prop_assert_eq!(get16(segment, 16), segment.len() - 14);
                prop_assert_eq!(sum(&[&segment[14..34]]), 0xffff);
                (&segment[26..34], segment[23])
            };
            let length = (segment.len() as u32 - l4).to_be_bytes();
            let l4 = &segment[l4 as usize..];
            prop_assert_eq!(sum(&[addresses, &length, &[0, protocol], l4]), 0xffff);
        }
        let outputs = coalesce(&segments, Limits::default());
        prop_assert_eq!(outputs.len(), 1);
        let (again, joined, _) = &outputs[0];
        prop_assert_eq!((again.gso, again.gso_size), (gso, size as u16));
        let sum_at = usize::from(again.csum_start + again.csum_offset);
        let (mut joined, mut frame) = (joined.clone(), frame);
        // Ignore the checksum field: in the coalesced frame it holds only the pseudo-header's sum,
        // but in the original it holds the full checksum.
        joined[sum_at..sum_at + 2].fill(0);
        frame[sum_at..sum_at + 2].fill(0);
        prop_assert_eq!(joined, frame);
    }

    #[test]
    fn segments_keep_their_extension_headers(
        flow in flow(),
        size in 1usize..1461,
        count in 2usize..8,
    ) {
        const L4: usize = 54 + 24;
        let mut flow = Flow { v6: true, ..flow };
        let packet = Packet { flow: 1, size: size * count, change: Change::Extensions };
        let mut frame = flow.frame(1, &packet);
        let (gso, protocol, at) = if flow.tcp { (Gso::Tcp6, 6, 16) } else { (Gso::Udp, 17, 6) };
        // With a routing header, the pseudo-header uses the final destination instead of the
        // destination in the IPv6 header.
        let addresses = [&frame[22..38], &[9_u8; 16][..]].concat();
        let pseudo = |frame: &[u8]| {
            sum(&[&addresses, &((frame.len() - L4) as u32).to_be_bytes(), &[0, protocol]])
        };
        let partial = pseudo(&frame).to_be_bytes();
        frame[L4 + at..][..2].copy_from_slice(&partial);
        let vnet = VnetHdr { needs_csum: true, gso, gso_size: size as u16, ..VnetHdr::default() };
        let segments = segment_frame(&vnet, &frame);
        let payload = frame.len() - packet.size;
        prop_assert_eq!(segments.len(), count);
        for (segment, part) in segments.iter().zip(frame[payload..].chunks(size)) {
            prop_assert_eq!(get16(segment, 18), segment.len() - 54);
            prop_assert_eq!(&segment[20..L4], &frame[20..L4]);
            prop_assert_eq!(&segment[payload..], part);
            prop_assert_eq!(sum(&[&pseudo(segment).to_be_bytes(), &segment[L4..]]), 0xffff);
        }
        let passed = coalesce(&segments, Limits::default()).into_iter().map(|(_, frame, _)| frame);
        prop_assert_eq!(passed.collect::<Vec<_>>(), segments);
    }

    #[test]
    fn a_partial_checksum_is_completed(mut flow in flow(), size in 0usize..1461) {
        let frame = flow.frame(1, &Packet { flow: 1, size, change: Change::None });
        let (start, offset) = (if flow.v6 { 54 } else { 34 }, if flow.tcp { 16 } else { 6 });
        let l4 = &frame[start..];
        let addresses = if flow.v6 { &frame[22..54] } else { &frame[26..34] };
        let length = (l4.len() as u32).to_be_bytes();
        let pseudo = sum(&[addresses, &length, &[0, if flow.tcp { 6 } else { 17 }]]);
        let mut partial = frame.clone();
        partial[start + offset..start + offset + 2].copy_from_slice(&pseudo.to_be_bytes());
        let vnet = VnetHdr {
            needs_csum: true,
            csum_start: start as u16,
            csum_offset: offset as u16,
            ..VnetHdr::default()
        };
        prop_assert_eq!(segment_frame(&vnet, &partial), vec![frame.clone()]);
        prop_assert_eq!(segment_frame(&VnetHdr::default(), &frame), vec![frame]);
    }

    #[test]
    fn malformed_frames_cause_no_panic(
        vnet in any::<[u8; 10]>(),
        mut flow in flow(),
        size in 0usize..300,
        damage in prop::collection::vec(any::<(prop::sample::Index, u8)>(), 0..6),
        cut_to in any::<prop::sample::Index>(),
        kind in 0u8..6,
    ) {
        let mut frame = flow.frame(1, &Packet { flow: 1, size, change: Change::None });
        for (at, byte) in damage {
            // Corrupt only the first 94 bytes, where the headers are.
            let at = at.index(frame.len().min(94));
            frame[at] = byte;
        }
        frame.truncate(cut_to.index(frame.len() + 1));
        let mut vnet = vnet;
        vnet[1] = vnet[1] & 0x80 | kind;
        if let Some(vnet) = VnetHdr::parse(&vnet)
            && let Ok(segmenter) = Segmenter::new(&vnet, &frame)
        {
            let mut out = vec![0; segmenter.full_len()];
            for index in 0..segmenter.count() {
                prop_assert_eq!(segmenter.write(index, &mut out), segmenter.len(index));
            }
        }
        let frames = vec![frame.clone(), frame.clone(), frame];
        let back: Vec<_> = coalesce(&frames, Limits::default())
            .iter()
            .flat_map(|(vnet, frame, joined)| match joined {
                1 => vec![frame.clone()],
                _ => segment_frame(vnet, frame),
            })
            .collect();
        prop_assert_eq!(back.len(), 3);
    }
}

/// Guards against a coalescer that passes the property tests by merging nothing.
#[test]
fn the_bulk_of_each_flow_becomes_one_frame() {
    let flow = |port, tcp, v6| Flow {
        v6,
        tcp,
        df: true,
        fixed_id: !tcp,
        options: 3,
        port,
        id: 0xfff0,
        seq: u32::MAX - 5000,
    };
    let mut flows = [
        flow(1000, true, false),
        flow(2000, false, false),
        flow(3000, true, true),
        flow(4000, false, true),
    ];
    let frames: Vec<_> = (0..160)
        .map(|number| {
            let flow = number % 4;
            flows[flow].frame(flow, &Packet { flow, size: 1348, change: Change::None })
        })
        .collect();
    let outputs = coalesce(&frames, Limits::default());
    let kinds: Vec<_> = outputs.iter().map(|(vnet, _, joined)| (vnet.gso, *joined)).collect();
    assert_eq!(kinds, [(Gso::Tcp4, 40), (Gso::Udp, 40), (Gso::Tcp6, 40), (Gso::Udp, 40)]);
}

/// Later frames do not overtake a frame that cannot be merged.
#[test]
fn order_is_preserved_around_an_unmergeable_frame() {
    let mut flow = Flow {
        v6: false,
        tcp: true,
        df: true,
        fixed_id: false,
        options: 3,
        port: 1,
        id: 1,
        seq: 1,
    };
    let both = [Change::BadSum, Change::Fragment, Change::Syn, Change::Padding];
    let both = both.into_iter().flat_map(|change| [(false, change), (true, change)]);
    for (v6, unmergeable) in both.chain([(true, Change::Extensions)]) {
        flow.v6 = v6;
        let mut frame = |change| flow.frame(0, &Packet { flow: 0, size: 100, change });
        let (none, odd) = (Change::None, unmergeable);
        let frames = [none, none, odd, none, none].map(&mut frame);
        let counts: Vec<_> =
            coalesce(&frames, Limits::default()).iter().map(|(.., joined)| *joined).collect();
        assert_eq!(counts, [2, 1, 2], "{unmergeable:?}, IPv6: {v6}");
    }
}
