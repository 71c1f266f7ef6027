//! Adds one layer to the store. A dedicated thread saves the downloaded bytes unchanged, and
//! unpacks them at the same time.

use std::{
    fs::{self, File},
    io::{self, Read, Write as _},
    path::Path,
    sync::Arc,
};

use bytes::{Buf as _, Bytes};
use rustix::fs::syncfs;
use thiserror::Error;
use tokio::sync::{OwnedMutexGuard, mpsc};

use super::{StoreError, files::io_context, holds::Claim, state::Tree};
use crate::{
    Digest,
    digest::Hasher,
    registry::Blob,
    unpack::{UnpackError, unpack},
};

/// Why a layer cannot be added to the store.
#[derive(Debug, Error)]
pub enum LayerError {
    /// The received bytes do not match the layer's digest.
    #[error("the registry sent content that does not match its digest: push the image again")]
    Blob,
    /// A resumed download does not match the digest. The part that was already on disk may be at
    /// fault.
    #[error("the partial download of an earlier pull is damaged")]
    Part,
    /// The uncompressed layer does not match the diff id in the image's configuration.
    #[error("its unpacked content does not match the image's configuration: build it again")]
    DiffId,
    /// The layer cannot be unpacked.
    #[error(transparent)]
    Unpack(#[from] UnpackError),
    /// The node's store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// The work of saving, verifying and unpacking one layer, which runs on a blocking thread.
pub(super) struct Job {
    pub(super) claim: Arc<Claim>,
    pub(super) blob: Blob,
    pub(super) diff_id: Digest,
    /// How many bytes of the blob are already on disk, from a killed pull or a loaded archive.
    pub(super) on_disk: u64,
    /// Delivers the rest of the blob as it is downloaded.
    pub(super) chunks: mpsc::Receiver<Bytes>,
    /// Keeps other pulls away from this layer until the job is done.
    pub(super) _lock: OwnedMutexGuard<()>,
}

impl Job {
    /// Receives, verifies and unpacks the layer. Leaves no unpacked files behind if that fails.
    pub(super) fn run(mut self) -> Result<(), LayerError> {
        let store = self.claim.store.clone();
        let number = store.next_tree();
        let new = store.files.tmp(&format!("{number}.new"));
        fs::create_dir(&new).map_err(io_context("create", &new))?;
        let result = self.fill(&new, number);
        if result.is_err() {
            // If the removal fails, the daemon cleans up at its next start.
            let _ = fs::remove_dir_all(&new);
        }
        result
    }

    fn fill(&mut self, new: &Path, number: u64) -> Result<(), LayerError> {
        let store = self.claim.store.clone();
        let part = store.files.part(self.diff_id);
        let open = File::options().create(true).append(true).read(true).open(&part);
        let open = open.and_then(|part| part.set_len(self.on_disk).map(|()| part));
        let mut source = Source {
            part: open.map_err(io_context("write", &part))?,
            on_disk: self.on_disk,
            missing: self.blob.size - self.on_disk,
            chunks: &mut self.chunks,
            chunk: Bytes::new(),
            hasher: Hasher::default(),
        };
        let unpacked = unpack(&mut source, self.blob.size, new, store.limits);
        match unpacked {
            Err(UnpackError::Full(_)) => {
                return Err(UnpackError::Full(store.files.root().to_owned()).into());
            }
            Err(error @ UnpackError::Large(_)) => return Err(error.into()),
            _ => {}
        }
        // Hash the rest of the blob, even after the archive's end or an unpacking error. If the
        // registry sent the wrong bytes, the user must see the digest mismatch rather than the
        // unpacking error that it caused.
        io::copy(&mut source, &mut io::sink()).map_err(UnpackError::Io)?;
        if source.hasher.finish() != self.blob.digest {
            fs::remove_file(&part).map_err(io_context("remove", &part))?;
            return Err(if self.on_disk > 0 { LayerError::Part } else { LayerError::Blob });
        }
        let unpacked = unpacked?;
        if unpacked.diff_id != self.diff_id {
            return Err(LayerError::DiffId);
        }
        let blob = store.files.blob(self.blob.digest);
        fs::rename(&part, &blob).map_err(io_context("create", &blob))?;
        // One `syncfs` covers all unpacked files and the blobs.
        let synced = File::open(new).and_then(|new| Ok(syncfs(new)?));
        synced.map_err(io_context("sync", new))?;
        let tree = Tree { number, bytes: unpacked.bytes, implied: unpacked.implied };
        Ok(store.add_tree(self.diff_id, tree, new)?)
    }
}

/// Reads the compressed layer: first the bytes in the partial file, then the downloaded chunks,
/// which it appends to that file.
struct Source<'a> {
    part: File,
    on_disk: u64,
    missing: u64,
    chunks: &'a mut mpsc::Receiver<Bytes>,
    chunk: Bytes,
    hasher: Hasher,
}

impl Read for Source<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.chunk.is_empty() && self.on_disk == 0 && self.missing > 0 {
            // A closed channel means that the download failed. The pull reports the download's
            // error instead of this `UnexpectedEof`.
            self.chunk = self.chunks.blocking_recv().ok_or(io::ErrorKind::UnexpectedEof)?;
            self.part.write_all(&self.chunk)?;
            self.missing -= self.chunk.len() as u64;
        }
        let read = if self.on_disk > 0 {
            let length = buffer.len().min(usize::try_from(self.on_disk).unwrap_or(usize::MAX));
            let read = self.part.read(&mut buffer[..length])?;
            self.on_disk -= read as u64;
            read
        } else {
            let length = buffer.len().min(self.chunk.len());
            self.chunk.copy_to_slice(&mut buffer[..length]);
            length
        };
        self.hasher.update(&buffer[..read]);
        Ok(read)
    }
}
