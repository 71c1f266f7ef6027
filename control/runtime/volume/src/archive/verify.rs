//! Checks the bytes of an archive against its checkpoints as they pass, without unpacking them.

use std::{
    io::{self, Read},
    mem,
};

use crc32fast::Hasher;
use mesh_tar::{BLOCK, Entries};
use thiserror::Error;

use super::{
    END_MARKER,
    checkpoint::{self, Checkpoint},
};

/// How an archive differs from what was written. Positions count its uncompressed bytes.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum Damage {
    #[error("the content of {name}, between bytes {start} and {end}, does not match its checksum")]
    Content { name: String, start: u64, end: u64 },
    #[error("the header at byte {start}, after {previous}, does not match its checksum")]
    Header { previous: String, start: u64 },
    #[error("it has zeros at byte {start}, after {previous}, where an entry belongs")]
    Zeros { previous: String, start: u64 },
    #[error("entry {found} is at byte {start}, after {previous}, where entry {expected} belongs")]
    Order { previous: String, start: u64, found: u64, expected: u64 },
    #[error("it is truncated at byte {end}, in or after {previous}")]
    Truncated { previous: String, end: u64 },
    #[error("data follows its end, at byte {start}")]
    Appended { start: u64 },
}

/// Verifies an archive that is given to it in pieces of any size. An archive that does not begin
/// with a checkpoint has no checksums, and passes.
#[derive(Debug, Default)]
pub struct Verifier {
    part: Part,
    /// Where `part` begins.
    start: u64,
    position: u64,
    crc32: Hasher,
    entries: u64,
    /// What has arrived of the current checkpoint and head.
    headers: Vec<u8>,
    /// The latest checkpoint and head that were intact. Errors take a name from them.
    intact_headers: Vec<u8>,
}

/// What the next bytes belong to.
#[derive(Debug, Default, Clone, Copy)]
enum Part {
    #[default]
    FirstBlock,
    Head(Checkpoint),
    Content {
        bytes: u64,
    },
    /// A checkpoint, and what it must say of the content before it.
    Checkpoint {
        content_start: u64,
        archive_crc32: u32,
    },
    EndMarker,
    Unchecked,
}

impl Verifier {
    /// Takes the next bytes of the archive.
    ///
    /// # Errors
    /// The first damage. That of a file's content shows with the block that follows the file.
    pub fn update(&mut self, mut bytes: &[u8]) -> Result<(), Damage> {
        while !bytes.is_empty() {
            let missing = self.part.bytes() - (self.position - self.start);
            let length = missing.min(bytes.len() as u64);
            let (piece, rest) = bytes.split_at(length as usize);

            self.add(piece)?;
            if length == missing {
                self.part = self.complete_part()?;
                self.start = self.position;
            }
            bytes = rest;
        }
        Ok(())
    }

    /// Checks that the archive may end here.
    ///
    /// # Errors
    /// [`Damage::Truncated`].
    pub fn finish(&self) -> Result<(), Damage> {
        let has_ended = matches!(self.part, Part::EndMarker)
            && self.position - self.start >= END_MARKER.len() as u64;
        if has_ended || !self.has_checksums() {
            return Ok(());
        }
        Err(Damage::Truncated { previous: self.latest_name(), end: self.position })
    }

    /// Whether the archive's first bytes have announced checksums.
    pub fn has_checksums(&self) -> bool {
        match self.part {
            Part::FirstBlock => self.headers.starts_with(checkpoint::NAME),
            Part::Unchecked => false,
            _ => true,
        }
    }

    fn add(&mut self, piece: &[u8]) -> Result<(), Damage> {
        match self.part {
            Part::FirstBlock | Part::Checkpoint { .. } | Part::Head(_) => {
                self.headers.extend_from_slice(piece);
                self.crc32.update(piece);
            }
            Part::Content { .. } => self.crc32.update(piece),
            Part::EndMarker => {
                if let Some(zeros) = piece.iter().position(|byte| *byte != 0) {
                    return Err(Damage::Appended { start: self.position + zeros as u64 });
                }
            }
            Part::Unchecked => {}
        }

        self.position += piece.len() as u64;
        Ok(())
    }

    /// Checks the part that has just arrived whole, and returns the next one.
    fn complete_part(&mut self) -> Result<Part, Damage> {
        match self.part {
            Part::FirstBlock if self.has_checksums() => self.read_checkpoint().map(Part::Head),
            Part::FirstBlock => Ok(Part::Unchecked),
            Part::Head(checkpoint) => self.complete_head(checkpoint),
            Part::Content { .. } => {
                let archive_crc32 = self.crc32.clone().finalize();
                Ok(Part::Checkpoint { content_start: self.start, archive_crc32 })
            }
            Part::Checkpoint { content_start, archive_crc32 } => {
                let checkpoint = self.read_checkpoint()?;
                if checkpoint.archive_crc32 != archive_crc32 {
                    let name = self.latest_name();
                    return Err(Damage::Content { name, start: content_start, end: self.start });
                }
                Ok(Part::Head(checkpoint))
            }
            Part::EndMarker | Part::Unchecked => Ok(self.part),
        }
    }

    fn read_checkpoint(&self) -> Result<Checkpoint, Damage> {
        let start = self.start;
        let Some(checkpoint) = self.headers.first_chunk().and_then(Checkpoint::parse) else {
            let previous = self.latest_name();
            if self.headers.iter().all(|byte| *byte == 0) {
                return Err(Damage::Zeros { previous, start });
            }
            return Err(Damage::Header { previous, start });
        };

        if checkpoint.entries != self.entries {
            return Err(Damage::Order {
                previous: self.latest_name(),
                start,
                found: checkpoint.entries.saturating_add(1),
                expected: self.entries + 1,
            });
        }
        Ok(checkpoint)
    }

    fn complete_head(&mut self, checkpoint: Checkpoint) -> Result<Part, Damage> {
        let head = &self.headers[BLOCK as usize..];
        if crc32fast::hash(head) != checkpoint.head_crc32 {
            return Err(Damage::Header { previous: self.latest_name(), start: self.start });
        }

        self.entries += 1;
        mem::swap(&mut self.headers, &mut self.intact_headers);
        self.headers.clear();

        Ok(match checkpoint.content_bytes {
            Some(bytes) => Part::Content { bytes },
            None => Part::EndMarker,
        })
    }

    fn latest_name(&self) -> String {
        match Entries::new(self.intact_headers.as_slice()).next_entry() {
            Ok(Some(entry)) => String::from_utf8_lossy(&entry.path).into_owned(),
            Ok(None) | Err(_) => "its beginning".to_owned(),
        }
    }
}

impl Part {
    fn bytes(&self) -> u64 {
        match self {
            Self::FirstBlock | Self::Checkpoint { .. } => BLOCK,
            Self::Head(checkpoint) => checkpoint.head_bytes(),
            Self::Content { bytes } => *bytes,
            Self::EndMarker | Self::Unchecked => u64::MAX,
        }
    }
}

/// A reader that fails once its archive shows damage.
pub(super) struct Verified<R> {
    archive: R,
    verifier: Verifier,
    damage: Option<Damage>,
}

impl<R> Verified<R> {
    pub(super) fn new(archive: R) -> Self {
        Self { archive, verifier: Verifier::default(), damage: None }
    }

    pub(super) fn has_checksums(&self) -> bool {
        self.verifier.has_checksums()
    }

    pub(super) fn position(&self) -> u64 {
        self.verifier.position
    }

    /// The reason why a read has failed, if that was damage.
    pub(super) fn into_damage(self) -> Option<Damage> {
        self.damage
    }
}

impl<R: Read> Read for Verified<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.archive.read(buffer)?;
        let verified = if read == 0 && !buffer.is_empty() {
            self.verifier.finish()
        } else {
            self.verifier.update(&buffer[..read])
        };

        if let Err(damage) = verified {
            self.damage = Some(damage);
            return Err(io::ErrorKind::InvalidData.into());
        }
        Ok(read)
    }
}
