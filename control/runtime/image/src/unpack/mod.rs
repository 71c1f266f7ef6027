//! From the bytes of a layer to its files.
//!
//! ```text
//! compressed bytes ─► gzip, zstd or nothing ─► limits ─► sha256 ─► entries ─► files
//! ```
//!
//! Everything streams, the first step on a thread of its own, since it takes as long as all others
//! together. So nothing is known to be right before the end: whoever calls this throws the tree
//! away unless the digests are those that were promised.

mod compression;
mod entries;
mod looks;
#[cfg(test)]
mod tests;
mod tree;

use std::{
    fs::File,
    io::{self, Read},
    path::{Path, PathBuf},
    sync::mpsc,
    thread,
};

use rustix::fs::fstatvfs;
use thiserror::Error;

pub(crate) use self::{
    compression::decompress,
    looks::{Layer, complete},
};
use self::{entries::Entries, tree::Tree};
use crate::{Digest, digest::Hasher};

/// How often the disk is asked for its free space, in bytes of the archive.
pub(crate) const CHECK_EVERY: u64 = 8 << 20;
/// Bytes that are decompressed at a time, and how many times ahead of the files.
const PIECE: usize = 128 << 10;
const PIECES_AHEAD: usize = 8;

/// What a layer may unpack to. Its size is not written anywhere that could be trusted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Any layer may become so many bytes.
    pub bytes: u64,
    /// Beyond that, so many for each byte that is downloaded. Programs and texts have 2 to 10.
    pub ratio: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Self { bytes: 4 << 30, ratio: 100 }
    }
}

/// Why a layer cannot be unpacked.
#[derive(Debug, Error)]
pub enum UnpackError {
    /// It is far larger than it looked.
    #[error("it unpacks to more than {0} bytes, far more than its size promises")]
    Large(u64),
    /// The rest is left to others, who would stop working without any.
    #[error(
        "the disk of {0} is almost full: remove what is not needed (`docker image prune --all`), or \
         give it more space"
    )]
    Full(PathBuf),
    /// What it contains, or the disk.
    #[error("{0}")]
    Io(#[from] io::Error),
}

/// What was unpacked.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Unpacked {
    /// The digest of the archive.
    pub(crate) diff_id: Digest,
    /// Bytes of all files.
    pub(crate) bytes: u64,
    /// Directories that are there only for what is in them.
    pub(crate) implied: Vec<String>,
}

/// Unpacks a layer of `size` bytes into an empty directory.
pub(crate) fn unpack(
    layer: impl Read + Send,
    size: u64,
    directory: &Path,
    limits: Limits,
) -> Result<Unpacked, UnpackError> {
    thread::scope(|scope| {
        let (sender, pieces) = mpsc::sync_channel(PIECES_AHEAD);
        scope.spawn(move || send_plain(layer, &sender));
        unpack_plain(Ahead { pieces, piece: Vec::new(), at: 0 }, size, directory, limits)
    })
}

/// Sends all of it, until it is wrong or nobody wants more.
fn send_plain(layer: impl Read, pieces: &mpsc::SyncSender<io::Result<Vec<u8>>>) {
    let sent = decompress(layer).and_then(|mut plain| {
        loop {
            let mut piece = Vec::with_capacity(PIECE);
            plain.by_ref().take(PIECE as u64).read_to_end(&mut piece)?;
            if piece.is_empty() || pieces.send(Ok(piece)).is_err() {
                return Ok(());
            }
        }
    });
    if let Err(error) = sent {
        // Whoever does not listen has an error of his own.
        let _ = pieces.send(Err(error));
    }
}

/// Whether the disk of a file has more than what is left to others.
pub(crate) fn has_room(file: &File) -> io::Result<bool> {
    let disk = fstatvfs(file)?;
    let kept = (disk.f_blocks / 20).min((1 << 30) / disk.f_frsize.max(1));
    // Some file systems do not count their files.
    let files = disk.f_files > 0 && disk.f_favail < disk.f_files / 20;
    Ok(disk.f_bavail >= kept && !files)
}

/// The plain archive, a few pieces of which are ready.
struct Ahead {
    pieces: mpsc::Receiver<io::Result<Vec<u8>>>,
    piece: Vec<u8>,
    at: usize,
}

impl Read for Ahead {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.at == self.piece.len() {
            let Ok(piece) = self.pieces.recv() else { return Ok(0) };
            (self.piece, self.at) = (piece?, 0);
        }
        let read = (&self.piece[self.at..]).read(buffer)?;
        self.at += read;
        Ok(read)
    }
}

fn unpack_plain(
    archive: Ahead,
    size: u64,
    directory: &Path,
    limits: Limits,
) -> Result<Unpacked, UnpackError> {
    let mut bounded = Bounded {
        source: archive,
        disk: File::open(directory)?,
        read: 0,
        checked: 0,
        max: limits.bytes.max(limits.ratio.saturating_mul(size)),
        over: None,
    };
    let mut archive = Hashed { source: &mut bounded, hasher: Hasher::default() };
    let filled = fill(&mut archive, directory);
    let diff_id = archive.hasher.finish();
    let full = |error: &io::Error| error.kind() == io::ErrorKind::StorageFull;
    let (bytes, implied) = match (bounded.over.take(), filled) {
        (Some(Over::Size), _) => return Err(UnpackError::Large(bounded.max)),
        (Some(Over::Disk), _) => return Err(UnpackError::Full(directory.to_owned())),
        (None, Err(error)) if full(&error) => return Err(UnpackError::Full(directory.to_owned())),
        (None, filled) => filled?,
    };
    Ok(Unpacked { diff_id, bytes, implied })
}

fn fill(archive: &mut impl Read, directory: &Path) -> io::Result<(u64, Vec<String>)> {
    let mut tree = Tree::new(directory)?;
    let mut entries = Entries::new(&mut *archive);
    while let Some(entry) = entries.next()? {
        let added = tree.add(&entry, &mut entries);
        added.map_err(|error| {
            let name = String::from_utf8_lossy(&entry.path);
            io::Error::new(error.kind(), format!("{name}: {error}"))
        })?;
    }
    io::copy(archive, &mut io::sink())?;
    tree.finish()
}

/// The entries of what may be a layer, if it is one. No input is large enough to need limits.
#[cfg(any(test, feature = "fuzz"))]
pub(crate) fn fuzz(data: &[u8]) -> Option<usize> {
    let mut entries = Entries::new(decompress(data).ok()?);
    let mut count = 0;
    while entries.next().ok()?.is_some() {
        count += 1;
    }
    Some(count)
}

struct Hashed<R> {
    source: R,
    hasher: Hasher,
}

impl<R: Read> Read for Hashed<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.source.read(buffer)?;
        self.hasher.update(&buffer[..read]);
        Ok(read)
    }
}

/// Ends with an error when too much comes; says what was too much.
struct Bounded<R> {
    source: R,
    disk: File,
    read: u64,
    checked: u64,
    max: u64,
    over: Option<Over>,
}

enum Over {
    Size,
    Disk,
}

impl<R: Read> Read for Bounded<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.source.read(buffer)?;
        self.read += read as u64;
        if self.read > self.max {
            self.over = Some(Over::Size);
        } else if self.read - self.checked >= CHECK_EVERY {
            self.checked = self.read;
            if !has_room(&self.disk)? {
                self.over = Some(Over::Disk);
            }
        }
        if self.over.is_some() { Err(io::ErrorKind::QuotaExceeded.into()) } else { Ok(read) }
    }
}
