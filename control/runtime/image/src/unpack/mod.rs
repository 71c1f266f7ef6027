//! Unpacks a layer into a directory.
//!
//! ```text
//! compressed bytes ─► gzip, zstd or nothing ─► limits ─► sha256 ─► entries ─► files
//! ```
//!
//! Every step streams, so files are written before the layer's digests are known. The caller must
//! discard the directory unless the digests match the expected ones.
//!
//! Decompression runs on its own thread, because it takes as long as all other steps together.

mod compression;
mod implied;
#[cfg(test)]
mod tests;
pub(crate) mod tree;

use std::{
    fs::File,
    io::{self, Read},
    path::{Path, PathBuf},
    sync::mpsc,
    thread,
};

use mesh_tar::Entries;
use rustix::fs::fstatvfs;
use thiserror::Error;

use self::tree::Tree;
pub(crate) use self::{
    compression::decompress,
    implied::{Layer, build_top_layer},
};
use crate::{Digest, digest::Hasher};

/// Free disk space is checked each time that this many bytes of the archive have been read.
pub(crate) const SPACE_CHECK_BYTES: u64 = 8 << 20;
/// A layer is decompressed in chunks of this size. Up to `CHUNKS_AHEAD` chunks may wait to be
/// unpacked.
const CHUNK_BYTES: usize = 128 << 10;
const CHUNKS_AHEAD: usize = 8;

/// Limits on the unpacked size of a layer. They are needed because no trustworthy source declares
/// that size in advance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Every layer may unpack to this many bytes.
    pub bytes: u64,
    /// A layer may exceed `bytes` if it unpacks to at most this multiple of its download size. For
    /// comparison, binaries and text usually unpack to 2 to 10 times their compressed size.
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
    /// The unpacked size exceeds the [`Limits`].
    #[error("it unpacks to more than {0} bytes, far more than its download size suggests")]
    Large(u64),
    /// The disk is almost full. The remaining space is reserved for other programs, which would
    /// fail without it.
    #[error(
        "the disk of {0} is almost full: remove unused images (`docker image prune --all`), or \
         give it more space"
    )]
    Full(PathBuf),
    /// The archive is invalid, or an I/O operation failed.
    #[error("{0}")]
    Io(#[from] io::Error),
}

/// The result of unpacking a layer.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Unpacked {
    /// The digest of the uncompressed archive.
    pub(crate) diff_id: Digest,
    /// The total size of all files.
    pub(crate) bytes: u64,
    /// The directories that hold entries of the archive, but have no entry of their own.
    pub(crate) implied: Vec<String>,
}

/// Unpacks a layer whose download size is `size` into an empty directory.
pub(crate) fn unpack(
    layer: impl Read + Send,
    size: u64,
    directory: &Path,
    limits: Limits,
) -> Result<Unpacked, UnpackError> {
    thread::scope(|scope| {
        let (sender, chunks) = mpsc::sync_channel(CHUNKS_AHEAD);
        scope.spawn(move || send_decompressed(layer, &sender));
        unpack_decompressed(
            ReadAhead { chunks, chunk: Vec::new(), offset: 0 },
            size,
            directory,
            limits,
        )
    })
}

/// Sends the decompressed layer in chunks, until it ends, an error occurs or the receiver is gone.
fn send_decompressed(layer: impl Read, chunks: &mpsc::SyncSender<io::Result<Vec<u8>>>) {
    let sent = decompress(layer).and_then(|mut plain| {
        loop {
            let mut chunk = Vec::with_capacity(CHUNK_BYTES);
            plain.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut chunk)?;
            if chunk.is_empty() || chunks.send(Ok(chunk)).is_err() {
                return Ok(());
            }
        }
    });
    if let Err(error) = sent {
        // Ignore a closed channel: the unpacking thread has then already failed with its own error.
        let _ = chunks.send(Err(error));
    }
}

/// Whether the file system that holds `file` has room for more writes. At least 5 % of its space or
/// 1 GiB must be free, whichever is less. At least 5 % of its inodes must be free too.
pub(crate) fn has_free_space(file: &File) -> io::Result<bool> {
    let disk = fstatvfs(file)?;
    let reserve = (disk.f_blocks / 20).min((1 << 30) / disk.f_frsize.max(1));
    // Some file systems report no inode count.
    let lacks_inodes = disk.f_files > 0 && disk.f_favail < disk.f_files / 20;
    Ok(disk.f_bavail >= reserve && !lacks_inodes)
}

/// Reads the chunks that the decompression thread sends, as one stream.
struct ReadAhead {
    chunks: mpsc::Receiver<io::Result<Vec<u8>>>,
    chunk: Vec<u8>,
    offset: usize,
}

impl Read for ReadAhead {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.offset == self.chunk.len() {
            let Ok(chunk) = self.chunks.recv() else { return Ok(0) };
            (self.chunk, self.offset) = (chunk?, 0);
        }
        let read = (&self.chunk[self.offset..]).read(buffer)?;
        self.offset += read;
        Ok(read)
    }
}

fn unpack_decompressed(
    archive: ReadAhead,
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
        exceeded: None,
    };
    let mut archive = Hashed { source: &mut bounded, hasher: Hasher::default() };
    let filled = fill(&mut archive, directory);
    let diff_id = archive.hasher.finish();
    let full = |error: &io::Error| error.kind() == io::ErrorKind::StorageFull;
    let (bytes, implied) = match (bounded.exceeded.take(), filled) {
        (Some(Exceeded::Size), _) => return Err(UnpackError::Large(bounded.max)),
        (Some(Exceeded::Disk), _) => return Err(UnpackError::Full(directory.to_owned())),
        (None, Err(error)) if full(&error) => return Err(UnpackError::Full(directory.to_owned())),
        (None, filled) => filled?,
    };
    Ok(Unpacked { diff_id, bytes, implied })
}

fn fill(archive: &mut impl Read, directory: &Path) -> io::Result<(u64, Vec<String>)> {
    let mut tree = Tree::new(directory)?;
    let mut entries = Entries::new(&mut *archive);
    while let Some(entry) = entries.next_entry()? {
        let added = tree.add(&entry, &mut entries);
        added.map_err(|error| {
            let name = String::from_utf8_lossy(&entry.path);
            io::Error::new(error.kind(), format!("{name}: {error}"))
        })?;
    }
    io::copy(archive, &mut io::sink())?;
    tree.finish()
}

/// Counts the entries of `data`, or returns `None` if it is not a valid layer. Fuzz inputs are too
/// small to need limits.
#[cfg(any(test, feature = "fuzz"))]
pub(crate) fn fuzz(data: &[u8]) -> Option<usize> {
    let mut entries = Entries::new(decompress(data).ok()?);
    let mut count = 0;
    while entries.next_entry().ok()?.is_some() {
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

/// A reader that fails when the size limit is exceeded or the disk is almost full, and records
/// which of the two happened.
struct Bounded<R> {
    source: R,
    disk: File,
    read: u64,
    checked: u64,
    max: u64,
    exceeded: Option<Exceeded>,
}

enum Exceeded {
    Size,
    Disk,
}

impl<R: Read> Read for Bounded<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.source.read(buffer)?;
        self.read += read as u64;
        if self.read > self.max {
            self.exceeded = Some(Exceeded::Size);
        } else if self.read - self.checked >= SPACE_CHECK_BYTES {
            self.checked = self.read;
            if !has_free_space(&self.disk)? {
                self.exceeded = Some(Exceeded::Disk);
            }
        }
        if self.exceeded.is_some() { Err(io::ErrorKind::QuotaExceeded.into()) } else { Ok(read) }
    }
}
