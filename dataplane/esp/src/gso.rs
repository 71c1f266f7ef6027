//! Generic segmentation offload (GSO): splits a TAP's frames into the packets that go on the wire.

use crate::checksum::{self, Sum};
use crate::packet::{ETHERNET, Headers, Ip, Kind, TCP, flag, get16, get32, put16};
use crate::vnet::{Gso, VnetHdr};

/// The least payload of a shortened segment, which limits the packets of one frame.
const SHORTENED_MIN: usize = 256;

/// A frame that does not match its `virtio_net_hdr`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the frame does not match its virtio_net_hdr")]
pub struct Malformed;

/// One frame from a TAP, and the plan for segmenting it.
///
/// Writing a segment changes no state, so segments may be written in any order and repeatedly.
#[derive(Debug, Clone, Copy)]
pub struct Segmenter<'a> {
    frame: &'a [u8],
    mode: Mode,
}

#[derive(Debug, Clone, Copy)]
enum Mode {
    /// The frame is sent unchanged.
    Whole,
    /// The frame is sent whole, with its checksum completed. Summing starts at `start`, and the
    /// checksum field is at `at`.
    Sum { start: usize, at: usize },
    /// The frame is split into segments.
    Segments(Plan),
}

#[derive(Debug, Clone, Copy)]
struct Plan {
    headers: Headers,
    size: usize,
    count: usize,
    /// The partial checksum of the IPv4 header, without the fields that differ between segments:
    /// length, id and checksum.
    ip: Sum,
    /// The partial checksum of the pseudo-header and the TCP or UDP header, without the fields that
    /// differ between segments: length, sequence number, flags and checksum.
    l4: Sum,
}

impl<'a> Segmenter<'a> {
    /// Validates a frame against its `virtio_net_hdr` and plans the segmentation.
    ///
    /// # Errors
    /// [`Malformed`] if the frame's protocols do not match the header's kind of segmentation, or if
    /// the frame does not fit the header's offsets and sizes.
    pub fn new(hdr: &VnetHdr, frame: &'a [u8]) -> Result<Self, Malformed> {
        if frame.len() < ETHERNET {
            return Err(Malformed);
        }
        let mode = match hdr.gso {
            Gso::None if hdr.needs_csum => {
                let start = usize::from(hdr.csum_start);
                let at = start + usize::from(hdr.csum_offset);
                if start < ETHERNET || at + 2 > frame.len() {
                    return Err(Malformed);
                }
                Mode::Sum { start, at }
            }
            Gso::None => Mode::Whole,
            gso => Mode::Segments(Plan::new(gso, hdr, frame)?),
        };
        Ok(Self { frame, mode })
    }

    /// Shortens the segments of a TCP GSO frame to inner frames of at most `len` bytes.
    ///
    /// Any other frame stays as it is: a datagram cannot be cut, and a single segment may be
    /// signed. So does IPv4 without DF, because further segments take the next frame's ids.
    pub fn shorten_to(&mut self, len: usize) {
        let Mode::Segments(plan) = &mut self.mode else { return };
        let size = len.saturating_sub(plan.headers.payload);
        let needs_ids = plan.headers.ip == Ip::V4 && self.frame[ETHERNET + 6] & 0x40 == 0;
        if plan.headers.protocol != TCP || needs_ids || !(SHORTENED_MIN..plan.size).contains(&size)
        {
            return;
        }

        plan.size = size;
        plan.count = (self.frame.len() - plan.headers.payload).div_ceil(size).max(1);
    }

    /// The number of segments: at least 1, at most one for each byte of payload.
    #[must_use]
    pub fn count(&self) -> usize {
        match &self.mode {
            Mode::Segments(plan) => plan.count,
            _ => 1,
        }
    }

    /// The length of the inner frame of each segment but the last, which may be shorter.
    #[must_use]
    pub fn full_len(&self) -> usize {
        match &self.mode {
            Mode::Segments(plan) if plan.count > 1 => plan.headers.payload + plan.size,
            _ => self.frame.len(),
        }
    }

    /// The length of the inner frame of segment `index`.
    #[must_use]
    pub fn len(&self, index: usize) -> usize {
        match &self.mode {
            Mode::Segments(plan) => plan.headers.payload + plan.range(index, self.frame).len(),
            _ => self.frame.len(),
        }
    }

    /// The Ethernet header, with which every segment starts.
    #[must_use]
    pub fn ethernet(&self) -> &'a [u8; ETHERNET] {
        self.frame.first_chunk().expect("`new` rejects shorter frames")
    }

    /// Writes the inner frame of segment `index` to the start of `out` and returns its length. The
    /// payload is copied once and checksummed in the same step. Panics if there is no such segment,
    /// or if `out` is shorter than [`Self::len`].
    pub fn write(&self, index: usize, out: &mut [u8]) -> usize {
        match &self.mode {
            Mode::Segments(plan) => plan.write(index, self.frame, out),
            Mode::Whole => {
                out[..self.frame.len()].copy_from_slice(self.frame);
                self.frame.len()
            }
            Mode::Sum { start, at } => {
                let out = &mut out[..self.frame.len()];
                out[..*start].copy_from_slice(&self.frame[..*start]);
                // The checksum field already holds the pseudo-header's sum, so summing it with the
                // other bytes gives the complete checksum.
                let mut sum = checksum::copy(&self.frame[*start..], &mut out[*start..]).checksum();
                if sum == [0; 2] && at - start == 6 {
                    // In UDP, a checksum of 0 means that there is none.
                    sum = [0xff; 2];
                }
                out[*at..*at + 2].copy_from_slice(&sum);
                out.len()
            }
        }
    }
}

impl Plan {
    fn new(gso: Gso, hdr: &VnetHdr, frame: &[u8]) -> Result<Self, Malformed> {
        let Kind::Flow(headers) = Headers::find(frame) else { return Err(Malformed) };
        let (ip, tcp) = (headers.ip, headers.protocol == TCP);
        let kind_matches = match gso {
            Gso::None => false,
            Gso::Tcp4 => tcp && ip == Ip::V4,
            Gso::Tcp6 => tcp && ip == Ip::V6,
            Gso::Udp => !tcp,
        };
        let size = usize::from(hdr.gso_size);
        let payload = frame.len() - headers.payload;
        // A segment's length must fit in IP's 16-bit length field.
        if !kind_matches || size == 0 || headers.payload - ETHERNET + size.min(payload) > 0xffff {
            return Err(Malformed);
        }
        let header = &frame[..headers.payload];
        let l4 = &header[headers.l4..];
        // Select the parts of the TCP or UDP header that are the same in every segment. Each starts
        // at an even offset, so their checksums can be computed separately and added.
        let parts =
            if tcp { [&l4[..4], &l4[8..12], &l4[14..16], &l4[18..]] } else { [&l4[..4]; 4] };
        let parts = if tcp { &parts[..] } else { &parts[..1] };
        let pseudo = if !headers.has_extensions() {
            checksum::pseudo(headers.addresses(frame), headers.protocol, 0)
        } else if hdr.needs_csum {
            // With extension headers, the pseudo-header's addresses may come from a routing header
            // or an option instead of the IPv6 header. So take the pseudo-header's sum from the
            // checksum field, and subtract the length of the unsegmented packet.
            let field = &l4[headers.checksum_offset()..][..2];
            Sum::of(field).plus(Sum::of_u16(!((frame.len() - headers.l4) as u16)))
        } else {
            return Err(Malformed);
        };
        let l4 = parts.iter().fold(pseudo, |sum, part| sum.plus(Sum::of(part)));
        let ip = match ip {
            Ip::V4 => {
                let header = &header[ETHERNET..headers.l4];
                [&header[..2], &header[6..10], &header[12..]]
                    .iter()
                    .fold(Sum::default(), |sum, part| sum.plus(Sum::of(part)))
            }
            Ip::V6 => Sum::default(),
        };
        Ok(Self { headers, size, count: payload.div_ceil(size).max(1), ip, l4 })
    }

    /// The payload of a segment, as a range of the frame.
    fn range(&self, index: usize, frame: &[u8]) -> std::ops::Range<usize> {
        assert!(index < self.count, "there is no such segment");
        let start = self.headers.payload + index * self.size;
        start..frame.len().min(start + self.size)
    }

    fn write(&self, index: usize, frame: &[u8], out: &mut [u8]) -> usize {
        let Headers { ip, protocol, l4, payload } = self.headers;
        let range = self.range(index, frame);
        let len = payload + range.len();
        let (header, body) = out[..len].split_at_mut(payload);
        header.copy_from_slice(&frame[..payload]);
        let mut sum = checksum::copy(&frame[range], body).plus(self.l4);
        match ip {
            Ip::V4 => {
                let id = get16(frame, ETHERNET + 4).wrapping_add(index as u16);
                let total = (len - ETHERNET) as u16;
                put16(header, ETHERNET + 2, total);
                put16(header, ETHERNET + 4, id);
                let ip = self.ip.plus(Sum::of_u16(total)).plus(Sum::of_u16(id));
                header[ETHERNET + 10..ETHERNET + 12].copy_from_slice(&ip.checksum());
            }
            Ip::V6 => put16(header, ETHERNET + 4, (len - ETHERNET - 40) as u16),
        }
        let l4_len = len - l4;
        sum = sum.plus(Sum::of_u16(l4_len as u16));
        let header = &mut header[l4..];
        let checksum = if protocol == TCP {
            let seq = get32(header, 4).wrapping_add((index * self.size) as u32);
            header[4..8].copy_from_slice(&seq.to_be_bytes());
            if index + 1 < self.count {
                header[13] &= !(flag::FIN | flag::PSH);
            }
            if index > 0 {
                header[13] &= !flag::CWR;
            }
            let flags = [header[12], header[13]];
            sum.plus(Sum::of_u32(seq)).plus(Sum::of(&flags)).checksum()
        } else {
            put16(header, 4, l4_len as u16);
            match sum.plus(Sum::of_u16(l4_len as u16)).checksum() {
                [0, 0] => [0xff; 2],
                sum => sum,
            }
        };
        let at = self.headers.checksum_offset();
        header[at..at + 2].copy_from_slice(&checksum);
        len
    }
}

/// Fuzz target: segments `data`, which is a `virtio_net_hdr` followed by a frame.
#[cfg(feature = "fuzz")]
pub fn fuzz(data: &[u8]) {
    let (Some(hdr), Some(frame)) = (VnetHdr::parse(data), data.get(VnetHdr::LEN..)) else { return };
    let Ok(segmenter) = Segmenter::new(&hdr, frame) else { return };
    let mut out = vec![0; segmenter.full_len()];
    for index in 0..segmenter.count() {
        assert_eq!(segmenter.write(index, &mut out), segmenter.len(index));
    }
}
