//! The packet format: the payload of a UDP datagram between two ESP ports (RFC 3948, RFC 4303).
//!
//! ```text
//!  0        4        8       16          24      32
//!  | SPI    | seq    | IV    | inner UDP | VXLAN | Ethernet … | pad 1, 2, … | pad len | 17 | ICV |
//!  └ authenticated ──┘       └──────────────────── encrypted ────────────────────────────┘ └ 16 ┘
//! ```
//!
//! ESP runs in transport mode with extended sequence numbers: the high half of the number is
//! authenticated, but is not part of the ESP header. The inner UDP datagram goes from port 4790 to
//! port 4790. It has no checksum, because the tag covers it and is stronger.

use core::ops::Range;

use mesh_net_types::Spi;
use thiserror::Error;

use crate::aead::{IV_LEN, OpeningKey, SealingKey, TAG_LEN};

/// The UDP port of VXLAN inside ESP.
pub const INNER_PORT: u16 = 4790;
/// Where the inner Ethernet frame begins in a packet.
pub const HEADROOM: usize = 32;
/// The maximum number of bytes after the inner frame: padding, trailer and tag.
pub const TAILROOM: usize = 3 + TRAILER + TAG_LEN;
/// The shortest inner frame: just an Ethernet header.
pub const INNER_MIN: usize = 14;
/// The longest inner frame that a UDP datagram over IPv4 can carry.
pub const INNER_MAX: usize = ((DATAGRAM_MAX - TEXT - TAG_LEN) & !3) - TRAILER - TUNNEL;
/// The shortest packet.
pub const PACKET_MIN: usize = packet_len(INNER_MIN);
/// The highest sequence number that [`seal`] accepts. Keys are replaced long before that, at
/// [`SEQUENCE_REPLACE`].
pub const SEQUENCE_MAX: u64 = 1 << 44;
/// From this sequence number on the SA's keys should be replaced.
pub const SEQUENCE_REPLACE: u64 = 1 << 40;

/// The longest payload of a UDP datagram over IPv4.
pub const DATAGRAM_MAX: usize = 65_507;
/// Where the IV begins.
const IV: usize = 8;
/// Where the encrypted part begins.
const TEXT: usize = IV + IV_LEN;
/// The length of the inner UDP and VXLAN headers.
const TUNNEL: usize = 16;
/// The length of the fields "pad length" and "next header".
const TRAILER: usize = 2;
/// The next header: UDP.
const UDP: u8 = 17;
/// The VXLAN flag that marks the VNI as valid (RFC 7348 section 5).
const VNI_FLAG: u8 = 0x08;
/// The flag for a packet that does not come from its sender's ESP port, but through a relay or from
/// the source port of a queue. It is stored in VXLAN's reserved byte after the VNI.
const RELAYED: u32 = 0x01;

/// Why a packet could not be encrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Error)]
pub enum SealError {
    /// The inner frame is too short or too long, or the buffer is too small.
    #[error("the inner frame's length does not fit")]
    Length,
    /// The SA has no sequence number left.
    #[error("the SA's sequence numbers are used up")]
    Exhausted,
}

/// Why a received datagram was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Error)]
pub enum Reason {
    /// A single byte that keeps a NAT mapping alive (RFC 3948 section 2.3). This is not an error.
    #[error("a NAT keepalive")]
    Keepalive,
    /// The datagram is too short or too long, or its length is not a multiple of four bytes.
    #[error("an invalid packet length")]
    Length,
    /// The SPI is below 256. An SPI of 0 marks an IKE message (RFC 3948 section 2.2).
    #[error("a reserved SPI")]
    Reserved,
    /// The packet was encrypted with another key, or was modified in transit.
    #[error("authentication failed")]
    Forged,
    /// The packet is authentic, but its padding is invalid, or it does not hold an Ethernet frame
    /// in VXLAN addressed to our UDP port.
    #[error("the decrypted payload is not a valid VXLAN packet")]
    Inner,
}

/// The cleartext header of a packet. It cannot be trusted until [`open`] has succeeded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    /// Identifies the SA.
    pub spi: Spi,
    /// The low half of the sequence number.
    pub sequence_low: u32,
}

/// The content of a decrypted packet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Opened {
    /// The network's 24-bit VNI, or 0 for a frame that belongs to no network, such as an echo.
    pub vni: u32,
    /// The position of the inner Ethernet frame in the datagram.
    pub frame: Range<usize>,
    /// Whether the packet came through a relay, or from the source port of a queue. If so, the
    /// datagram's source is not where the sender receives.
    pub relayed: bool,
}

/// The length of the packet that carries an inner frame of `inner_len` bytes.
#[must_use]
pub const fn packet_len(inner_len: usize) -> usize {
    TEXT + (TUNNEL + inner_len + TRAILER).next_multiple_of(4) + TAG_LEN
}

/// The length of the longest inner frame that a packet of at most `packet_len` bytes carries.
#[must_use]
pub const fn inner_len(packet_len: usize) -> usize {
    (packet_len & !3).saturating_sub(TEXT + TUNNEL + TRAILER + TAG_LEN)
}

/// Encrypts the inner frame at `packet[HEADROOM..][..inner_len]` in place, and returns the length
/// of the resulting packet, [`packet_len`]. Only the low 24 bits of `vni` are used.
///
/// The sequence number is also the IV: **never pass the same number twice with the same key**, even
/// if the first packet was not sent.
///
/// # Errors
/// [`SealError::Length`] if `inner_len` is outside [`INNER_MIN`] to [`INNER_MAX`], or the packet
/// does not fit the buffer. [`SealError::Exhausted`] if `sequence` is 0 or above [`SEQUENCE_MAX`].
pub fn seal(
    key: &SealingKey,
    spi: Spi,
    sequence: u64,
    vni: u32,
    packet: &mut [u8],
    inner_len: usize,
) -> Result<usize, SealError> {
    encrypt(key, spi, sequence, vni << 8, packet, inner_len)
}

/// Like [`seal`], but marks the packet as sent through a relay or from the source port of a queue.
/// The mark is in the encrypted part, so it survives even if someone strips the relay header and
/// delivers the packet directly.
///
/// # Errors
/// As for [`seal`].
pub fn seal_relayed(
    key: &SealingKey,
    spi: Spi,
    sequence: u64,
    vni: u32,
    packet: &mut [u8],
    inner_len: usize,
) -> Result<usize, SealError> {
    encrypt(key, spi, sequence, vni << 8 | RELAYED, packet, inner_len)
}

/// Builds and encrypts a packet. `vxlan` is the second word of the VXLAN header, which holds the
/// VNI.
fn encrypt(
    key: &SealingKey,
    spi: Spi,
    sequence: u64,
    vxlan: u32,
    packet: &mut [u8],
    inner_len: usize,
) -> Result<usize, SealError> {
    if sequence == 0 || sequence > SEQUENCE_MAX {
        return Err(SealError::Exhausted);
    }
    if !(INNER_MIN..=INNER_MAX).contains(&inner_len) {
        return Err(SealError::Length);
    }
    let length = packet_len(inner_len);
    let packet = packet.get_mut(..length).ok_or(SealError::Length)?;
    let (head, rest) = packet.split_at_mut(HEADROOM);
    head[..4].copy_from_slice(&spi.get().to_be_bytes());
    head[4..8].copy_from_slice(&(sequence as u32).to_be_bytes());
    head[8..16].copy_from_slice(&sequence.to_be_bytes());
    head[16..18].copy_from_slice(&INNER_PORT.to_be_bytes());
    head[18..20].copy_from_slice(&INNER_PORT.to_be_bytes());
    head[20..22].copy_from_slice(&((TUNNEL + inner_len) as u16).to_be_bytes());
    head[22..24].fill(0);
    head[24..28].copy_from_slice(&[VNI_FLAG, 0, 0, 0]);
    head[28..32].copy_from_slice(&vxlan.to_be_bytes());
    let padding = length - TAG_LEN - TRAILER - HEADROOM - inner_len;
    let trailer = &mut rest[inner_len..][..padding + TRAILER];
    for (at, byte) in (1..).zip(&mut trailer[..padding]) {
        *byte = at;
    }
    trailer[padding] = padding as u8;
    trailer[padding + 1] = UDP;
    let (text, tag) = packet[TEXT..].split_at_mut(length - TEXT - TAG_LEN);
    let computed = key.seal(sequence.to_be_bytes(), &aad(spi, sequence), text);
    tag.copy_from_slice(&computed.ok_or(SealError::Length)?);
    Ok(length)
}

/// Parses the cleartext header of a datagram.
///
/// # Errors
/// [`Reason::Keepalive`], [`Reason::Length`] or [`Reason::Reserved`] if it is not an ESP packet.
pub fn parse(datagram: &[u8]) -> Result<Header, Reason> {
    if datagram == [0xff] {
        return Err(Reason::Keepalive);
    }
    let (Some(spi), Some(sequence)) = (word(datagram, 0), word(datagram, 4)) else {
        return Err(Reason::Length);
    };
    let spi = Spi::new(spi.into()).map_err(|_| Reason::Reserved)?;
    if !(PACKET_MIN..=DATAGRAM_MAX).contains(&datagram.len()) || !datagram.len().is_multiple_of(4) {
        return Err(Reason::Length);
    }
    Ok(Header { spi, sequence_low: sequence })
}

/// Authenticates and decrypts a packet in place. `sequence` is the full 64-bit sequence number that
/// the caller inferred from the low half in the header.
///
/// # Errors
/// [`Reason::Forged`] if the tag is wrong, [`Reason::Inner`] if the packet is authentic but holds
/// no valid frame, and the errors of [`parse`]. After an error the datagram may have been
/// overwritten, and no part of it may be used.
pub fn open(key: &OpeningKey, sequence: u64, datagram: &mut [u8]) -> Result<Opened, Reason> {
    let Header { spi, .. } = parse(datagram)?;
    let (head, text) = datagram.split_at_mut(TEXT);
    let iv = head[IV..].try_into().expect("the header ends with the IV");
    let text = key.open(iv, &aad(spi, sequence), text).ok_or(Reason::Forged)?;
    let (vxlan, length) = inner(text).ok_or(Reason::Inner)?;
    Ok(Opened { vni: vxlan >> 8, frame: HEADROOM..TEXT + length, relayed: vxlan & RELAYED != 0 })
}

/// Validates a decrypted ESP payload. Returns two values: the VXLAN header word that holds the VNI,
/// and the length of the inner UDP datagram.
fn inner(text: &[u8]) -> Option<(u32, usize)> {
    let (rest, &[padding, UDP]) = text.split_last_chunk()? else { return None };
    let (datagram, padding) = rest.split_at(rest.len().checked_sub(padding.into())?);
    let (head, frame) = datagram.split_first_chunk::<TUNNEL>()?;
    let port = u16::from_be_bytes([head[2], head[3]]);
    let length = usize::from(u16::from_be_bytes([head[4], head[5]]));
    let valid = port == INNER_PORT
        && length == datagram.len()
        && head[8] & VNI_FLAG != 0
        && frame.len() >= INNER_MIN
        && padding.iter().zip(1..=u8::MAX).all(|(&byte, at)| byte == at);
    valid.then(|| (u32::from_be_bytes([head[12], head[13], head[14], head[15]]), length))
}

/// The additional authenticated data: the SPI and the full sequence number (RFC 4106 section 5).
fn aad(spi: Spi, sequence: u64) -> [u8; 12] {
    let mut aad = [0; 12];
    aad[..4].copy_from_slice(&spi.get().to_be_bytes());
    aad[4..].copy_from_slice(&sequence.to_be_bytes());
    aad
}

fn word(datagram: &[u8], at: usize) -> Option<u32> {
    datagram.get(at..)?.first_chunk().map(|bytes| u32::from_be_bytes(*bytes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::suite::{KeyMaterial, Suite};

    const KEYS: KeyMaterial = KeyMaterial { key: [7; 32], salt: [9; 4] };
    const SUITES: [Suite; 2] = [Suite::Aes256Gcm, Suite::Chacha20Poly1305];
    const VNI: u32 = 0x00ab_cdef;

    fn spi() -> Spi {
        Spi::new(0x1234_5678).expect("an SPI")
    }

    fn frame(length: usize) -> Vec<u8> {
        (0..length).map(|at| (at * 7) as u8).collect()
    }

    fn encrypted(suite: Suite, sequence: u64, frame: &[u8]) -> Vec<u8> {
        let mut packet = vec![0xee; HEADROOM + frame.len() + TAILROOM];
        packet[HEADROOM..][..frame.len()].copy_from_slice(frame);
        let key = SealingKey::new(suite, &KEYS);
        let length = seal(&key, spi(), sequence, VNI, &mut packet, frame.len())
            .expect("encryption succeeds");
        packet.truncate(length);
        packet
    }

    #[test]
    fn the_packet_layout_matches_the_rfcs() {
        let sequence = 0x0000_0003_89ab_cdef;
        let packet = encrypted(Suite::Aes256Gcm, sequence, &frame(61));
        assert_eq!(packet[..8], [0x12, 0x34, 0x56, 0x78, 0x89, 0xab, 0xcd, 0xef]);
        assert_eq!(packet[8..16], sequence.to_be_bytes());
        assert_eq!(packet.len(), packet_len(61));

        let key = OpeningKey::new(Suite::Aes256Gcm, &KEYS);
        let mut text = packet[16..].to_vec();
        let text = key.open(sequence.to_be_bytes(), &aad(spi(), sequence), &mut text);
        let text = text.expect("decryption succeeds");
        // Check the inner UDP header (ports, length, no checksum), and then the VXLAN header with
        // the VNI.
        assert_eq!(text[..8], [0x12, 0xb6, 0x12, 0xb6, 0, 77, 0, 0]);
        assert_eq!(text[8..16], [8, 0, 0, 0, 0xab, 0xcd, 0xef, 0]);
        assert_eq!(text[16..77], frame(61));
        assert_eq!(text[77..], [1, 1, 17]);
    }

    #[test]
    fn frames_of_every_length_round_trip() {
        for suite in SUITES {
            let key = OpeningKey::new(suite, &KEYS);
            for length in (INNER_MIN..300).chain([1422, 8922, INNER_MAX - 1, INNER_MAX]) {
                let frame = frame(length);
                let mut packet = encrypted(suite, 5, &frame);
                assert!(packet.len() <= HEADROOM + length + TAILROOM);
                let header = Header { spi: spi(), sequence_low: 5 };
                assert_eq!(parse(&packet), Ok(header));
                let opened = open(&key, 5, &mut packet).expect("decryption succeeds");
                assert_eq!((opened.vni, &packet[opened.frame]), (VNI, &frame[..]));
            }
        }
    }

    #[test]
    fn a_changed_bit_anywhere_is_refused() {
        for suite in SUITES {
            let (key, packet) = (OpeningKey::new(suite, &KEYS), encrypted(suite, 5, &frame(60)));
            for bit in 0..packet.len() * 8 {
                let mut changed = packet.clone();
                changed[bit / 8] ^= 1 << (bit % 8);
                // `open` takes the sequence number from its caller. Read it from the modified
                // header, as a receiver would, so that a flipped bit there is detected too.
                let sequence = u64::from(word(&changed, 4).expect("long enough"));
                assert_eq!(open(&key, sequence, &mut changed), Err(Reason::Forged), "bit {bit}");
            }
        }
    }
}
