//! The envelope in which a node hands an ESP packet to a relay.
//!
//! ```text
//!  0        4     8     12            20    36
//!  | marker | SPI | seq | destination | tag | ESP header 16 | encrypted … | ICV 16 |
//!  └ authenticated ───────────────────┘     └ authenticated ┘             └ auth. ─┘
//! ```
//!
//! The SPI, the sequence number and the key are those of an ordinary SA from the sender to the
//! relay. So envelopes share its counter and its replay window with its ESP packets, and no nonce
//! is used twice. The tag is the SA's AEAD over an empty text. Its additional data is longer than
//! that of ESP, so an envelope never authenticates as an ESP packet, or the reverse.
//!
//! The tag covers the packet's length, header and ICV, but not its encrypted bytes. The ICV already
//! protects those, and the destination checks it. So an envelope costs the same for every size.

use mesh_net_types::{NodeNumber, Spi};

use crate::{
    Queue,
    aead::{OpeningKey, SealingKey, TAG_LEN},
    wire::{self, Reason, SEQUENCE_MAX, SealError},
};

/// The bytes that an envelope adds before the ESP packet.
pub const LEN: usize = HEAD + TAG_LEN;

/// The length of the fields before the tag.
const HEAD: usize = 20;
/// The first 32-bit word of an envelope is this value plus a queue number. It cannot be mistaken
/// for an SPI, because ESP reserves values below 256 (RFC 4303 section 2.1). The queue number
/// selects the receiving socket, as the low bits of an SPI do.
const MARKER: u32 = 0x10;
/// The bit in an envelope's first word that encodes [`Header::oversized`].
const OVERSIZED: u32 = 0x20;
/// The length of an ESP packet's SPI, sequence number and IV.
const ESP_HEADER: usize = 16;
/// The length of the AEAD's additional data. It consists of the envelope's fields before the tag,
/// the high half of the sequence number, and the ESP packet's length, header and ICV.
const AAD: usize = HEAD + 4 + 4 + ESP_HEADER + TAG_LEN;

/// The fields of an envelope. They cannot be trusted until [`verify`] has succeeded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    /// Identifies the SA from the sender to the relay.
    pub spi: Spi,
    /// The low half of the sequence number.
    pub sequence_low: u32,
    /// The ESP packet's destination node.
    pub destination: NodeNumber,
    /// Whether the relay may fragment the packet. The sender has to say so, because path MTU probes
    /// must not be fragmented, and the relay cannot recognise an encrypted probe.
    pub oversized: bool,
}

fn marker(spi: Spi) -> u32 {
    MARKER | u32::from(Queue::of(spi).0)
}

/// Writes an envelope to the start of `datagram`, whose other bytes are an ESP packet.
///
/// The sequence number is the nonce: **never use the same number twice with the same key**, neither
/// here nor in [`wire::seal`].
///
/// # Errors
/// [`SealError::Length`] if `datagram` is too short to hold both. [`SealError::Exhausted`] if
/// `sequence` is 0 or above [`SEQUENCE_MAX`].
pub fn wrap(
    key: &SealingKey,
    spi: Spi,
    sequence: u64,
    destination: NodeNumber,
    datagram: &mut [u8],
) -> Result<(), SealError> {
    write(key, (marker(spi), spi), sequence, destination, datagram)
}

/// Like [`wrap`], for a packet that exceeds the path MTU. The envelope tells the relay node that it
/// may fragment the packet.
///
/// # Errors
/// As for [`wrap`].
pub fn wrap_oversized(
    key: &SealingKey,
    spi: Spi,
    sequence: u64,
    destination: NodeNumber,
    datagram: &mut [u8],
) -> Result<(), SealError> {
    write(key, (marker(spi) | OVERSIZED, spi), sequence, destination, datagram)
}

/// Writes an envelope whose first word is `first`.
fn write(
    key: &SealingKey,
    (first, spi): (u32, Spi),
    sequence: u64,
    destination: NodeNumber,
    datagram: &mut [u8],
) -> Result<(), SealError> {
    if sequence == 0 || sequence > SEQUENCE_MAX {
        return Err(SealError::Exhausted);
    }
    let head = datagram.first_chunk_mut::<HEAD>().ok_or(SealError::Length)?;
    head[..4].copy_from_slice(&first.to_be_bytes());
    head[4..8].copy_from_slice(&spi.get().to_be_bytes());
    head[8..12].copy_from_slice(&(sequence as u32).to_be_bytes());
    head[12..].copy_from_slice(&destination.get().to_be_bytes());
    let aad = aad(sequence, datagram).ok_or(SealError::Length)?;
    let tag = key.tag(sequence.to_be_bytes(), &aad).ok_or(SealError::Length)?;
    datagram[HEAD..LEN].copy_from_slice(&tag);
    Ok(())
}

/// Parses an envelope's header. Returns `None` if the payload does not look like an ESP packet.
/// This rejects nested envelopes, so a packet is relayed at most once.
#[must_use]
pub fn parse(datagram: &[u8]) -> Option<Header> {
    let (first, rest) = datagram.split_first_chunk()?;
    let (spi, rest) = rest.split_first_chunk()?;
    let (sequence, rest) = rest.split_first_chunk()?;
    let (destination, rest) = rest.split_first_chunk()?;
    let spi = Spi::new(u32::from_be_bytes(*spi).into()).ok()?;
    let destination = NodeNumber::new(u64::from_be_bytes(*destination)).ok()?;
    let (first, sequence_low) = (u32::from_be_bytes(*first), u32::from_be_bytes(*sequence));
    let valid = first & !OVERSIZED == marker(spi) && wire::parse(rest.get(TAG_LEN..)?).is_ok();
    valid.then_some(Header { spi, sequence_low, destination, oversized: first & OVERSIZED != 0 })
}

/// Authenticates an envelope, and returns the ESP packet in it. `sequence` is the full sequence
/// number that the caller inferred from the low half in the header.
///
/// # Errors
/// [`Reason::Forged`] if the tag is wrong, and [`Reason::Length`] if the datagram is too short.
pub fn verify<'a>(key: &OpeningKey, sequence: u64, datagram: &'a [u8]) -> Result<&'a [u8], Reason> {
    let aad = aad(sequence, datagram).ok_or(Reason::Length)?;
    let mut tag = [0; TAG_LEN];
    tag.copy_from_slice(&datagram[HEAD..LEN]);
    key.accepts(sequence.to_be_bytes(), &aad, tag).then(|| &datagram[LEN..]).ok_or(Reason::Forged)
}

/// Collects the bytes that the tag covers. Returns `None` if the datagram is too short.
fn aad(sequence: u64, datagram: &[u8]) -> Option<[u8; AAD]> {
    let (envelope, packet) = datagram.split_first_chunk::<LEN>()?;
    let (header, rest) = packet.split_first_chunk::<ESP_HEADER>()?;
    let icv = rest.last_chunk::<TAG_LEN>()?;
    let mut aad = [0; AAD];
    aad[..HEAD].copy_from_slice(&envelope[..HEAD]);
    aad[HEAD..][..4].copy_from_slice(&((sequence >> 32) as u32).to_be_bytes());
    aad[HEAD + 4..][..4].copy_from_slice(&u32::try_from(packet.len()).ok()?.to_be_bytes());
    aad[HEAD + 8..][..ESP_HEADER].copy_from_slice(header);
    aad[AAD - TAG_LEN..].copy_from_slice(icv);
    Some(aad)
}
