//! Frames that came one by one, joined to what a TAP takes at once.
//!
//! Segments of one flow that follow each other become one frame with a `virtio_net_hdr` that says
//! how to cut it again; cutting it gives what came, byte for byte. Nothing is copied but headers:
//! what there is to write is a list of places in the buffers that the frames were opened in.
//!
//! A frame joins only the newest frame of its flow, and new ones are given out in the order in
//! which they came. So forgetting a flow costs a merge, never the order.

use crate::checksum::{self, Sum};
use crate::packet::{ETHERNET, Headers, Ip, Kind, TCP, flag, get16, get32, put16};
use crate::vnet::{Gso, VnetHdr};

/// A part of one of the caller's buffers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Place {
    /// Which buffer.
    pub buffer: u32,
    /// Its first byte.
    pub start: u32,
    /// The byte after its last.
    pub end: u32,
}

impl Place {
    /// Its length in bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        (self.end - self.start) as usize
    }

    /// Whether it is none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.start == self.end
    }
}

/// What may be joined.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Frames of one batch.
    pub frames: usize,
    /// Segments in one frame given out.
    pub segments: usize,
    /// Whether the TAP takes UDP frames to be cut (Linux 6.2).
    pub udp: bool,
}

impl Default for Limits {
    fn default() -> Self {
        Self { frames: 1024, segments: 128, udp: true }
    }
}

/// No room for another frame: what there is has to be written first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("no room in this batch")]
pub struct Full;

/// Joins the frames of one batch.
#[derive(Debug)]
pub struct Coalescer {
    limits: Limits,
    pieces: Vec<Piece>,
    groups: Vec<Group>,
    /// By a flow's hash: its newest group, if there is one that may grow, and the batch of that.
    flows: Box<[(u32, u32); FLOWS]>,
    batch: u32,
}

const FLOWS: usize = 256;
/// The longest headers that are joined: Ethernet, IPv6 and TCP with all options.
const HEADER: usize = ETHERNET + 40 + 60;
/// UDP datagrams that the kernel cuts a frame into at most (`UDP_MAX_SEGMENTS` of old kernels).
const UDP_SEGMENTS: usize = 64;
const NONE: u32 = u32::MAX;

/// A part of what is given out, and the next of the same group.
#[derive(Debug, Clone, Copy)]
struct Piece {
    place: Place,
    next: u32,
}

/// Frames that are given out as one.
#[derive(Debug, Clone, Copy)]
struct Group {
    first: u32,
    last: u32,
    count: u32,
    /// Payload bytes of the first frame, and so of each but the last.
    size: u32,
    /// Payload bytes of all.
    total: u32,
    /// Whether IPv4's id is the same in all; else it goes up by one.
    fixed_id: bool,
    /// Whether the checksum was found right.
    valid: bool,
    headers: Headers,
    /// Of the first frame. Flags of TCP are those of all.
    header: [u8; HEADER],
}

/// What is to be written to the TAP as one frame.
#[derive(Debug)]
pub struct Output<'a> {
    /// What goes before it.
    pub vnet: VnetHdr,
    /// All headers; empty if the frame goes as it came, with its own.
    pub header: &'a [u8],
    pieces: &'a [Piece],
    next: u32,
    count: u32,
}

impl Output<'_> {
    /// What comes after `header`, in order.
    pub fn places(&self) -> impl Iterator<Item = Place> + '_ {
        let mut next = self.next;
        std::iter::from_fn(move || {
            let piece = self.pieces.get(next as usize)?;
            next = piece.next;
            Some(piece.place)
        })
    }

    /// The number of frames in it, and of [`Self::places`].
    #[must_use]
    pub fn frames(&self) -> usize {
        self.count as usize
    }
}

/// A frame that may be joined with others of its flow.
struct Candidate<'a> {
    headers: Headers,
    frame: &'a [u8],
    size: usize,
    /// TCP's, 0 for UDP.
    flags: u8,
}

impl Coalescer {
    /// One for batches within `limits`; all memory is taken here.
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

    /// Takes an inner frame, Ethernet's header first, that lies at `place`.
    ///
    /// # Errors
    /// If there are as many as a batch may have.
    pub fn push(&mut self, frame: &[u8], place: Place) -> Result<(), Full> {
        if self.pieces.len() == self.limits.frames {
            return Err(Full);
        }
        let headers = match Headers::find(frame) {
            Kind::Flow(headers) => headers,
            Kind::Fragment => {
                // Whatever flow it is of, what comes after it must not go before it.
                self.forget();
                self.alone(place);
                return Ok(());
            }
            Kind::Other => {
                self.alone(place);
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
                let grows = candidate.grows();
                self.groups.push(Group::new(&candidate, self.pieces.len() as u32));
                self.pieces.push(Piece { place, next: NONE });
                self.flows[slot] = if grows { (self.batch, index) } else { (0, 0) };
            }
            None => {
                self.alone(place);
                // Of this flow nothing joins what is before this frame.
                self.flows[slot] = (0, 0);
            }
        }
        Ok(())
    }

    /// Gives out all that there is, in order, and starts over.
    pub fn drain(&mut self, mut write: impl FnMut(&Output<'_>)) {
        for group in &mut self.groups {
            let vnet = group.finish(&mut self.pieces);
            let header = if group.count > 1 { &group.header[..group.headers.payload] } else { &[] };
            let (pieces, next, count) = (&self.pieces[..], group.first, group.count);
            write(&Output { vnet, header, pieces, next, count });
        }
        self.groups.clear();
        self.pieces.clear();
        self.forget();
    }

    /// No flow has a group that may grow.
    fn forget(&mut self) {
        self.batch = self.batch.wrapping_add(1);
        if self.batch == 0 {
            self.flows.fill((0, 0));
            self.batch = 1;
        }
    }

    fn alone(&mut self, place: Place) {
        self.groups.push(Group::alone(self.pieces.len() as u32));
        self.pieces.push(Piece { place, next: NONE });
    }
}

/// Where a flow is remembered. That two share a place costs merges.
fn slot(headers: &Headers, frame: &[u8]) -> usize {
    let words =
        headers.addresses(frame).chunks_exact(4).chain([&frame[headers.l4..headers.l4 + 4]]);
    let hash = words.fold(u64::from(headers.protocol), |hash, word| {
        (hash ^ u64::from(get32(word, 0))).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29)
    });
    (hash >> 32) as usize % FLOWS
}

impl<'a> Candidate<'a> {
    /// `None`: the frame goes as it came.
    fn new(headers: Headers, frame: &'a [u8], udp: bool) -> Option<Self> {
        let Headers { ip, protocol, l4, payload } = headers;
        let size = frame.len() - payload;
        let len = frame.len() - ETHERNET;
        let l4_len = frame.len() - l4;
        // Frames that end after their packet does would not come out as they were.
        let ip_fits = match ip {
            Ip::V4 => {
                l4 == ETHERNET + 20
                    && usize::from(get16(frame, ETHERNET + 2)) == len
                    // The evil bit, which a merge might lose.
                    && frame[ETHERNET + 6] & 0x80 == 0
                    // −0 as a checksum is right, but not what would be written.
                    && frame[ETHERNET + 10..ETHERNET + 12] != [0xff; 2]
                    && Sum::of(&frame[ETHERNET..l4]).is_valid()
            }
            Ip::V6 => usize::from(get16(frame, ETHERNET + 4)) == len - 40,
        };
        if !ip_fits || size == 0 {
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
            // A datagram without a checksum would come out with one.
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

    /// Whether another one may follow it in its frame.
    fn grows(&self) -> bool {
        self.flags & (flag::FIN | flag::PSH) == 0
    }
}

#[derive(PartialEq, Eq)]
enum Joined {
    More,
    Last,
}

impl Group {
    fn alone(piece: u32) -> Self {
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
            ..Self::alone(piece)
        };
        let payload = candidate.headers.payload;
        group.header[..payload].copy_from_slice(&candidate.frame[..payload]);
        group
    }

    /// Takes a frame behind those that it has, if that is right.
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
                // Type of service with ECN; flags; TTL, protocol; addresses.
                if header[1] != frame[1]
                    || header[6..10] != frame[6..10]
                    || header[12..20] != frame[12..20]
                {
                    return None;
                }
                // With DF the id means nothing (RFC 6864), and some send the same in all.
                let step = get16(frame, 4).wrapping_sub(get16(header, 4));
                if step != self.count as u16 || fixed_id {
                    let may = fixed_id || self.count == 1;
                    if !(may && step == 0 && header[6] & 0x40 != 0) {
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
            // Acknowledged number and data offset; flags; window; urgent pointer and options.
            if get32(header, 4).wrapping_add(self.total) != get32(frame, 4)
                || header[8..13] != frame[8..13]
                || (header[13] ^ frame[13]) & !(flag::FIN | flag::PSH) != 0
                || header[14..16] != frame[14..16]
                || header[18..] != frame[18..]
            {
                return None;
            }
            last |= !candidate.grows();
            self.header[l4 + 13] |= candidate.flags;
        }
        self.fixed_id = fixed_id;
        self.total += candidate.size as u32;
        self.count += 1;
        Some(if last { Joined::Last } else { Joined::More })
    }

    /// Makes the header that of all its frames.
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

/// Joins frames, each behind its length in one byte, and cuts what was joined.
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
            assert_eq!(segmenter.expect("what was joined").count(), output.frames());
        }
    });
    assert_eq!(pushed, 0);
}
