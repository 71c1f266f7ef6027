//! Generic receive offload (GRO): coalesces received frames into large frames that a TAP accepts in
//! one write.
//!
//! Consecutive segments of a flow form a *group*. Each group becomes one frame, with a
//! `virtio_net_hdr` that says how to segment it again. That reproduces the original frames byte for
//! byte, with one exception: if all had DF and the same IPv4 id, the ids change. Only headers are
//! copied. The payload stays in the decryption buffers, and the output lists its ranges.
//!
//! A frame is merged only into the newest group of its flow, and groups are emitted in order of
//! arrival. So if a hash collision makes the coalescer forget a flow, fewer frames are merged, but
//! none are reordered.

use crate::checksum::{self, Sum};
use crate::packet::{ETHERNET, Headers, Ip, Kind, TCP, flag, get16, get32, put16};
use crate::vnet::{Gso, VnetHdr};

/// A byte range in one of the caller's buffers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Place {
    /// The index of the buffer.
    pub buffer: u32,
    /// The offset of the first byte.
    pub start: u32,
    /// The offset just past the last byte.
    pub end: u32,
}

impl Place {
    /// The length in bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        (self.end - self.start) as usize
    }

    /// Whether the range is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.start == self.end
    }
}

/// The limits of coalescing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// The maximum number of input frames in one batch.
    pub frames: usize,
    /// The maximum number of segments in one output frame.
    pub segments: usize,
    /// Whether the TAP accepts UDP GSO frames, as it does since Linux 6.2.
    pub udp: bool,
}

impl Default for Limits {
    fn default() -> Self {
        Self { frames: 1024, segments: 128, udp: true }
    }
}

/// The batch is full, and must be drained before it takes another frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the batch is full")]
pub struct Full;

/// Coalesces the frames of one batch.
#[derive(Debug)]
pub struct Coalescer {
    limits: Limits,
    pieces: Vec<Piece>,
    groups: Vec<Group>,
    /// Maps a flow's hash to `(batch number, index of the flow's newest group)`. An entry is valid
    /// only while its batch number equals `batch`, so incrementing `batch` closes all groups.
    flows: Box<[(u32, u32); FLOWS]>,
    batch: u32,
}

const FLOWS: usize = 256;
/// The longest headers that can be coalesced: Ethernet, IPv6 and TCP with all options.
const HEADER: usize = ETHERNET + 40 + 60;
/// The maximum number of datagrams in a UDP GSO frame (`UDP_MAX_SEGMENTS` of old kernels).
const UDP_SEGMENTS: usize = 64;
const NONE: u32 = u32::MAX;

/// The bytes that one input frame contributes to an output frame. The pieces of an output frame
/// form a linked list through `next`.
#[derive(Debug, Clone, Copy)]
struct Piece {
    place: Place,
    next: u32,
}

/// Input frames that are emitted as one output frame.
#[derive(Debug, Clone, Copy)]
struct Group {
    first: u32,
    last: u32,
    count: u32,
    /// The payload length of the first frame. Every later frame must have the same length, except
    /// that the last may be shorter.
    size: u32,
    /// The total payload length.
    total: u32,
    /// Whether all frames have the same IPv4 id. Otherwise the id rises by one per frame.
    fixed_id: bool,
    /// Whether the TCP or UDP checksum has been verified, so that the kernel need not check it
    /// again.
    valid: bool,
    headers: Headers,
    /// The first frame's headers, with the TCP flags of all frames combined.
    header: [u8; HEADER],
}

/// One frame to write to the TAP.
#[derive(Debug)]
pub struct Output<'a> {
    /// The header to write before the frame.
    pub vnet: VnetHdr,
    /// The frame's headers. Empty if the frame was not merged and so keeps its own.
    pub header: &'a [u8],
    pieces: &'a [Piece],
    next: u32,
    count: u32,
}

impl Output<'_> {
    /// The ranges to write after `header`, in order.
    pub fn places(&self) -> impl Iterator<Item = Place> + '_ {
        let mut next = self.next;
        std::iter::from_fn(move || {
            let piece = self.pieces.get(next as usize)?;
            next = piece.next;
            Some(piece.place)
        })
    }

    /// How many input frames were merged into this frame. [`Self::places`] yields one item for
    /// each.
    #[must_use]
    pub fn frames(&self) -> usize {
        self.count as usize
    }
}

/// A frame that is eligible for merging with others of its flow.
struct Candidate<'a> {
    headers: Headers,
    frame: &'a [u8],
    size: usize,
    /// The TCP flags, or 0 for UDP.
    flags: u8,
}

impl Coalescer {
    /// Creates a coalescer for batches within `limits`. All memory is allocated here.
    #[must_use]
    pub fn new(limits: Limits) -> Self {
        Self {
            limits,
            pieces: Vec::with_capacity(limits.frames),
            groups: Vec::with_capacity(limits.frames),
            flows: Box::new([(0, 0); FLOWS]),
            batch: 1,
        }
    }

    /// Whether there is nothing to write.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    /// Adds an inner Ethernet frame, which is stored at `place`.
    ///
    /// # Errors
    /// [`Full`] if the batch already has the maximum number of frames.
    pub fn push(&mut self, frame: &[u8], place: Place) -> Result<(), Full> {
        if self.pieces.len() == self.limits.frames {
            return Err(Full);
        }
        let headers = match Headers::find(frame) {
            Kind::Flow(headers) => headers,
            Kind::Fragment => {
                // A fragment may belong to any flow, so stop merging into all earlier frames.
                // Otherwise a later frame of its flow could be appended to one of them, and so
                // overtake the fragment.
                self.close_groups();
                self.single(place);
                return Ok(());
            }
            Kind::Other => {
                self.single(place);
                return Ok(());
            }
        };
        let slot = slot(&headers, frame);
        let candidate = Candidate::new(headers, frame, self.limits.udp);
        let (batch, group) = self.flows[slot];
        if batch == self.batch
            && let Some(group) = self.groups.get_mut(group as usize)
            && let Some(candidate) = &candidate
            && let Some(joined) = group.join(candidate, &self.limits)
        {
            let at = self.pieces.len() as u32;
            let start = place.start + headers.payload as u32;
            self.pieces.push(Piece { place: Place { start, ..place }, next: NONE });
            self.pieces[group.last as usize].next = at;
            group.last = at;
            if joined == Joined::Last {
                self.flows[slot].0 = 0;
            }
            return Ok(());
        }
        let index = self.groups.len() as u32;
        match candidate {
            Some(candidate) => {
                let can_grow = candidate.can_grow();
                self.groups.push(Group::new(&candidate, self.pieces.len() as u32));
                self.pieces.push(Piece { place, next: NONE });
                self.flows[slot] = if can_grow { (self.batch, index) } else { (0, 0) };
            }
            None => {
                self.single(place);
                // This frame cannot be merged. Stop merging into the flow's earlier frames too, or
                // a later frame could be appended to them and so overtake this one.
                self.flows[slot] = (0, 0);
            }
        }
        Ok(())
    }

    /// Passes all output frames to `write` in order, and starts a new batch.
    pub fn drain(&mut self, mut write: impl FnMut(&Output<'_>)) {
        for group in &mut self.groups {
            let vnet = group.finish(&mut self.pieces);
            let header = if group.count > 1 { &group.header[..group.headers.payload] } else { &[] };
            let (pieces, next, count) = (&self.pieces[..], group.first, group.count);
            write(&Output { vnet, header, pieces, next, count });
        }
        self.groups.clear();
        self.pieces.clear();
        self.close_groups();
    }

    /// Prevents all existing groups from growing.
    fn close_groups(&mut self) {
        self.batch = self.batch.wrapping_add(1);
        if self.batch == 0 {
            self.flows.fill((0, 0));
            self.batch = 1;
        }
    }

    fn single(&mut self, place: Place) {
        self.groups.push(Group::single(self.pieces.len() as u32));
        self.pieces.push(Piece { place, next: NONE });
    }
}

/// Hashes a frame's flow to an index into `Coalescer::flows`. A collision is harmless: fewer frames
/// are merged.
fn slot(headers: &Headers, frame: &[u8]) -> usize {
    let (addresses, _) = headers.addresses(frame).as_chunks::<4>();
    let ports = get32(frame, headers.l4);

    let words = addresses.iter().map(|word| get32(word, 0)).chain([ports]);
    let hash = words.fold(u64::from(headers.protocol), |hash, word| {
        (hash ^ u64::from(word)).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29)
    });
    (hash >> 32) as usize % FLOWS
}

impl<'a> Candidate<'a> {
    /// Returns `None` if the frame must be passed on unmerged.
    fn new(headers: Headers, frame: &'a [u8], udp: bool) -> Option<Self> {
        let Headers { ip, protocol, l4, payload } = headers;
        let size = frame.len() - payload;
        let len = frame.len() - ETHERNET;
        let l4_len = frame.len() - l4;
        // Do not merge a frame that has padding after its IP packet: segmenting the merged frame
        // would not restore the padding.
        let ip_is_mergeable = match ip {
            Ip::V4 => {
                l4 == ETHERNET + 20
                    && usize::from(get16(frame, ETHERNET + 2)) == len
                    // The reserved flag (the "evil bit") must be clear, because a merge might lose
                    // it.
                    && frame[ETHERNET + 6] & 0x80 == 0
                    // Do not merge a frame whose IPv4 header checksum is `0xffff`. Segmenting the
                    // merged frame must reproduce the original bytes, but it would recompute this
                    // checksum as the equivalent 0.
                    && frame[ETHERNET + 10..ETHERNET + 12] != [0xff; 2]
                    && Sum::of(&frame[ETHERNET..l4]).is_valid()
            }
            Ip::V6 => {
                !headers.has_extensions() && usize::from(get16(frame, ETHERNET + 4)) == len - 40
            }
        };
        if !ip_is_mergeable || size == 0 {
            return None;
        }
        let sum = &frame[l4 + headers.checksum_offset()..][..2];
        let flags = if protocol == TCP {
            let flags = frame[l4 + 13];
            let plain = flags & !(flag::FIN | flag::PSH | flag::ECE) == flag::ACK;
            if !plain || frame[l4 + 12] & 0xf != 0 || *sum == [0xff; 2] {
                return None;
            }
            flags
        } else {
            // Do not merge a datagram without a checksum: segmenting the merged frame would add
            // one.
            if !udp || usize::from(get16(frame, l4 + 4)) != l4_len || *sum == [0; 2] {
                return None;
            }
            0
        };
        let pseudo = checksum::pseudo(headers.addresses(frame), protocol, l4_len);
        if !pseudo.plus(Sum::of(&frame[l4..])).is_valid() {
            return None;
        }
        Some(Self { headers, frame, size, flags })
    }

    /// Whether another segment may be appended after this one.
    fn can_grow(&self) -> bool {
        self.flags & (flag::FIN | flag::PSH) == 0
    }
}

#[derive(PartialEq, Eq)]
enum Joined {
    More,
    Last,
}

impl Group {
    fn single(piece: u32) -> Self {
        Self {
            first: piece,
            last: piece,
            count: 1,
            size: 0,
            total: 0,
            fixed_id: false,
            valid: false,
            headers: Headers { ip: Ip::V4, protocol: 0, l4: 0, payload: 0 },
            header: [0; HEADER],
        }
    }

    fn new(candidate: &Candidate<'_>, piece: u32) -> Self {
        let mut group = Self {
            size: candidate.size as u32,
            total: candidate.size as u32,
            valid: true,
            headers: candidate.headers,
            ..Self::single(piece)
        };
        let payload = candidate.headers.payload;
        group.header[..payload].copy_from_slice(&candidate.frame[..payload]);
        group
    }

    /// Appends a frame to the group. Returns `None` if the frame cannot be merged.
    fn join(&mut self, candidate: &Candidate<'_>, limits: &Limits) -> Option<Joined> {
        let Headers { ip, protocol, l4, payload } = self.headers;
        let (header, frame) = (&self.header[..payload], candidate.frame);
        let limit =
            if protocol == TCP { limits.segments } else { limits.segments.min(UDP_SEGMENTS) };
        if candidate.headers != self.headers
            || candidate.size > self.size as usize
            || self.count as usize >= limit
            || payload - ETHERNET + self.total as usize + candidate.size > 0xffff
            || header[..ETHERNET] != frame[..ETHERNET]
        {
            return None;
        }
        let mut fixed_id = self.fixed_id;
        match ip {
            Ip::V4 => {
                let (header, frame) = (&header[ETHERNET..l4], &frame[ETHERNET..l4]);
                // These fields must match: type of service with ECN, flags, TTL, protocol and
                // addresses.
                if header[1] != frame[1]
                    || header[6..10] != frame[6..10]
                    || header[12..20] != frame[12..20]
                {
                    return None;
                }
                // The IP id must rise by one per frame. With DF it may also stay constant, because
                // it then has no meaning (RFC 6864) and some senders never change it.
                let step = get16(frame, 4).wrapping_sub(get16(header, 4));
                if step != self.count as u16 || fixed_id {
                    let may_be_fixed = fixed_id || self.count == 1;
                    if !(may_be_fixed && step == 0 && header[6] & 0x40 != 0) {
                        return None;
                    }
                    fixed_id = true;
                }
            }
            Ip::V6 => {
                let (header, frame) = (&header[ETHERNET..l4], &frame[ETHERNET..l4]);
                if header[..4] != frame[..4] || header[6..] != frame[6..] {
                    return None;
                }
            }
        }
        let (header, frame) = (&header[l4..], &frame[l4..payload]);
        if header[..4] != frame[..4] {
            return None;
        }
        let mut last = candidate.size < self.size as usize;
        if protocol == TCP {
            // The sequence number must continue the group's data. The acknowledgement number, data
            // offset, flags (except FIN and PSH), window, urgent pointer and options must match.
            if get32(header, 4).wrapping_add(self.total) != get32(frame, 4)
                || header[8..13] != frame[8..13]
                || (header[13] ^ frame[13]) & !(flag::FIN | flag::PSH) != 0
                || header[14..16] != frame[14..16]
                || header[18..] != frame[18..]
            {
                return None;
            }
            last |= !candidate.can_grow();
            self.header[l4 + 13] |= candidate.flags;
        }
        self.fixed_id = fixed_id;
        self.total += candidate.size as u32;
        self.count += 1;
        Some(if last { Joined::Last } else { Joined::More })
    }

    /// Updates the headers to describe the merged frame, and returns its `virtio_net_hdr`.
    fn finish(&mut self, pieces: &mut [Piece]) -> VnetHdr {
        if self.count == 1 {
            return VnetHdr { data_valid: self.valid, ..VnetHdr::default() };
        }
        let Headers { ip, protocol, l4, payload } = self.headers;
        pieces[self.first as usize].place.start += payload as u32;
        let len = payload + self.total as usize;
        let header = &mut self.header[..payload];
        let gso = match (ip, protocol) {
            (Ip::V4, TCP) => Gso::Tcp4,
            (Ip::V6, TCP) => Gso::Tcp6,
            _ => Gso::Udp,
        };
        match ip {
            Ip::V4 => {
                put16(header, ETHERNET + 2, (len - ETHERNET) as u16);
                put16(header, ETHERNET + 10, 0);
                let sum = Sum::of(&header[ETHERNET..l4]).checksum();
                header[ETHERNET + 10..ETHERNET + 12].copy_from_slice(&sum);
            }
            Ip::V6 => put16(header, ETHERNET + 4, (len - ETHERNET - 40) as u16),
        }
        if protocol != TCP {
            put16(header, l4 + 4, (len - l4) as u16);
        }
        let sum = checksum::pseudo(self.headers.addresses(header), protocol, len - l4).folded();
        let at = l4 + self.headers.checksum_offset();
        header[at..at + 2].copy_from_slice(&sum);
        VnetHdr {
            needs_csum: true,
            data_valid: false,
            gso,
            ecn: false,
            hdr_len: payload as u16,
            gso_size: self.size as u16,
            csum_start: l4 as u16,
            csum_offset: self.headers.checksum_offset() as u16,
        }
    }
}

/// Fuzz target: coalesces the frames in `data`, each prefixed with a length byte, and checks that
/// every merged frame segments into the original number of frames.
#[cfg(feature = "fuzz")]
pub fn fuzz(data: &[u8]) {
    let mut coalescer = Coalescer::new(Limits::default());
    let (mut at, mut pushed) = (0, 0);
    while let Some(length) = data.get(at) {
        let end = data.len().min(at + 1 + usize::from(*length));
        let place = Place { buffer: 0, start: at as u32 + 1, end: end as u32 };
        if coalescer.push(&data[at + 1..end], place).is_err() {
            break;
        }
        (at, pushed) = (end, pushed + 1);
    }
    coalescer.drain(|output| {
        pushed -= output.frames();
        if output.frames() > 1 {
            let mut frame = output.header.to_vec();
            for place in output.places() {
                frame.extend(&data[place.start as usize..place.end as usize]);
            }
            let segmenter = crate::gso::Segmenter::new(&output.vnet, &frame);
            assert_eq!(segmenter.expect("a merged frame is valid").count(), output.frames());
        }
    });
    assert_eq!(pushed, 0);
}
