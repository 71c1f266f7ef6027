//! The block that begins each entry of our archives, and carries the checksums.
//!
//! ```text
//! entry:    checkpoint | head: PAX records, ustar header | content
//! archive:  ./ | all other entries | ./ again, marked as the last | end marker
//! ```
//!
//! A checkpoint is the header of the entry's PAX records. POSIX gives no meaning to the name and
//! the link name of such a header, so other programs ignore them, and drop them when they rewrite
//! an archive. A record would survive that with a stale checksum, and GNU tar warns of unknown
//! ones. A global header cannot close the archive, since Python rejects one that no entry follows.

use mesh_tar::{BLOCK, EXTENSION_BYTES_MAX};
use tar::{EntryType, Header};

/// The name of every checkpoint, and so the first bytes of an archive.
pub(super) const NAME: &[u8] = b"PaxHeader.mesh-crc32";
const LAST: &str = "last";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Checkpoint {
    /// How many entries precede it.
    pub(super) entries: u64,
    /// The CRC-32 of all bytes that precede it.
    pub(super) archive_crc32: u32,
    /// The CRC-32 of the head that follows it.
    pub(super) head_crc32: u32,
    /// The size of the PAX records, without their padding.
    pub(super) record_bytes: u64,
    /// The size of the content, with its padding. The last entry has `None`.
    pub(super) content_bytes: Option<u64>,
}

impl Checkpoint {
    /// Returns `None` unless `block` is exactly what [`Self::header`] gives.
    pub(super) fn parse(block: &[u8; BLOCK as usize]) -> Option<Self> {
        let header = Header::from_byte_slice(block);
        let text = header.link_name_bytes()?;
        let mut fields = str::from_utf8(&text).ok()?.split(' ');

        let checkpoint = Self {
            entries: fields.next()?.parse().ok()?,
            archive_crc32: u32::from_str_radix(fields.next()?, 16).ok()?,
            head_crc32: u32::from_str_radix(fields.next()?, 16).ok()?,
            record_bytes: header.entry_size().ok()?,
            content_bytes: match fields.next()? {
                LAST => None,
                bytes => Some(bytes.parse().ok()?),
            },
        };
        if checkpoint.record_bytes > EXTENSION_BYTES_MAX {
            return None;
        }
        (checkpoint.header().as_bytes() == block).then_some(checkpoint)
    }

    pub(super) fn header(&self) -> Header {
        let Self { entries, archive_crc32, head_crc32, record_bytes, content_bytes } = *self;
        let content = content_bytes.map_or_else(|| LAST.to_owned(), |bytes| bytes.to_string());
        let text = format!("{entries} {archive_crc32:08x} {head_crc32:08x} {content}");

        let mut header = Header::new_ustar();
        let fields = header.as_old_mut();
        fields.name[..NAME.len()].copy_from_slice(NAME);
        fields.linkname[..text.len()].copy_from_slice(text.as_bytes());

        header.set_entry_type(EntryType::XHeader);
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        header.set_size(record_bytes);
        header.set_cksum();
        header
    }

    /// The size of the head: the records with their padding, and the ustar header.
    pub(super) fn head_bytes(&self) -> u64 {
        self.record_bytes.next_multiple_of(BLOCK) + BLOCK
    }
}
