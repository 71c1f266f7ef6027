//! One layer on its way into the store: what comes from the registry is kept as it is and unpacked
//! at once, on a thread of its own.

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

use super::{StoreError, files::doing, holds::Claim, state::Tree};
use crate::{
    Digest,
    digest::Hasher,
    registry::Blob,
    unpack::{UnpackError, unpack},
};

/// Why a layer does not get into the store.
#[derive(Debug, Error)]
pub enum LayerError {
    /// What came is not what was asked for.
    #[error("the registry sent something else than its digest says: push the image again")]
    Blob,
    /// The same, but a part of it was here already: it may be that part.
    #[error("what an earlier pull left of it is damaged")]
    Part,
    /// The image's configuration names another archive.
    #[error("it unpacks to something else than the image's configuration says: build it again")]
    DiffId,
    /// It cannot be unpacked.
    #[error(transparent)]
    Unpack(#[from] UnpackError),
    /// The disk.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Work for a thread.
pub(super) struct Job {
    pub(super) claim: Arc<Claim>,
    pub(super) blob: Blob,
    pub(super) diff_id: Digest,
    /// Bytes that are here already, from a process that was killed.
    pub(super) have: u64,
    /// The others.
    pub(super) pieces: mpsc::Receiver<Bytes>,
    /// Nobody else works on this layer until the job is done.
    pub(super) _turn: OwnedMutexGuard<()>,
}

impl Job {
    /// Downloads, verifies and unpacks. Leaves no tree behind if that fails.
    pub(super) fn run(mut self) -> Result<(), LayerError> {
        let store = self.claim.store.clone();
        let number = store.next_tree();
        let new = store.files.tmp(&format!("{number}.new"));
        fs::create_dir(&new).map_err(doing("create", &new))?;
        let done = self.fill(&new, number);
        if done.is_err() {
            // What cannot be removed now is removed at the next start.
            let _ = fs::remove_dir_all(&new);
        }
        done
    }

    fn fill(&mut self, new: &Path, number: u64) -> Result<(), LayerError> {
        let store = self.claim.store.clone();
        let part = store.files.part(self.diff_id);
        let open = File::options().create(true).append(true).read(true).open(&part);
        let open = open.and_then(|part| part.set_len(self.have).map(|()| part));
        let mut source = Source {
            part: open.map_err(doing("write", &part))?,
            have: self.have,
            missing: self.blob.size - self.have,
            pieces: &mut self.pieces,
            piece: Bytes::new(),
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
        // All of it counts, also what is behind the archive or after a mistake in it: if the
        // registry sent the wrong bytes, that is what the user must hear.
        io::copy(&mut source, &mut io::sink()).map_err(UnpackError::Io)?;
        if source.hasher.finish() != self.blob.digest {
            fs::remove_file(&part).map_err(doing("remove", &part))?;
            return Err(if self.have > 0 { LayerError::Part } else { LayerError::Blob });
        }
        let unpacked = unpacked?;
        if unpacked.diff_id != self.diff_id {
            return Err(LayerError::DiffId);
        }
        let blob = store.files.blob(self.blob.digest);
        fs::rename(&part, &blob).map_err(doing("create", &blob))?;
        // Once for all files, blobs too.
        let synced = File::open(new).and_then(|new| Ok(syncfs(new)?));
        synced.map_err(doing("sync", new))?;
        let tree = Tree { number, bytes: unpacked.bytes, implied: unpacked.implied };
        Ok(store.add_tree(self.diff_id, tree, new)?)
    }
}

/// The compressed layer: first what is in the file, then what comes, which is added to the file.
struct Source<'a> {
    part: File,
    have: u64,
    missing: u64,
    pieces: &'a mut mpsc::Receiver<Bytes>,
    piece: Bytes,
    hasher: Hasher,
}

impl Read for Source<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.piece.is_empty() && self.have == 0 && self.missing > 0 {
            // The download says why it ended.
            self.piece = self.pieces.blocking_recv().ok_or(io::ErrorKind::UnexpectedEof)?;
            self.part.write_all(&self.piece)?;
            self.missing -= self.piece.len() as u64;
        }
        let read = if self.have > 0 {
            let most = buffer.len().min(usize::try_from(self.have).unwrap_or(usize::MAX));
            let read = self.part.read(&mut buffer[..most])?;
            self.have -= read as u64;
            read
        } else {
            let most = buffer.len().min(self.piece.len());
            self.piece.copy_to_slice(&mut buffer[..most]);
            most
        };
        self.hasher.update(&buffer[..read]);
        Ok(read)
    }
}
