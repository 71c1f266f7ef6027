//! Bytes that last as long as the pins and need no disk. A bpffs has no ordinary files, so an array
//! map holds them, after their length.

use std::{fs, io, path::PathBuf};

use crate::bpf_sys::{RawMap, create_array, pin, prepare_pin_path};

const KEY_BYTES: usize = size_of::<u32>();
const VALUE_BYTES: usize = 4096;
/// The most of the kernel's memory that one content takes.
const BYTES_MAX: usize = 256 << 20;

/// The stand-in for a file on a bpffs.
#[derive(Debug)]
pub struct PinnedBytes {
    path: PathBuf,
    temporary: PathBuf,
}

impl PinnedBytes {
    /// Uses the pin at `path`. A bpffs allows no dot in its name.
    #[must_use]
    pub fn new(path: PathBuf) -> Self {
        let mut temporary = path.clone();
        temporary.as_mut_os_string().push("_new");
        Self { path, temporary }
    }

    /// Whether a write was tried since the last [`Self::remove`].
    #[must_use]
    pub fn exists(&self) -> bool {
        self.path.exists()
    }

    /// Replaces the content, so that a reader never finds a part.
    ///
    /// # Errors
    /// The content is too large, or the kernel refuses. Reads then fail too, so that nobody takes
    /// the earlier content for the latest.
    pub fn write(&self, bytes: &[u8]) -> io::Result<()> {
        self.replace(bytes).inspect_err(|_| {
            self.remove();
            let _ = fs::create_dir_all(&self.path);
        })
    }

    fn replace(&self, bytes: &[u8]) -> io::Result<()> {
        if bytes.len() > BYTES_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }

        let mut framed = bytes.len().to_ne_bytes().to_vec();
        framed.extend_from_slice(bytes);
        let entries = framed.len().div_ceil(VALUE_BYTES);
        framed.resize(entries * VALUE_BYTES, 0);

        let map = RawMap::new(create_array(VALUE_BYTES, entries as u32)?, KEY_BYTES, VALUE_BYTES);
        for (index, value) in (0_u32..).zip(framed.chunks(VALUE_BYTES)) {
            map.put(&index.to_ne_bytes(), value)?;
        }

        prepare_pin_path(&self.temporary)?;
        pin(map.as_fd(), &self.temporary)?;
        // A write that failed has left a directory.
        let _ = fs::remove_dir_all(&self.path);
        fs::rename(&self.temporary, &self.path)
    }

    /// Returns the content.
    ///
    /// # Errors
    /// There is none, or the last write has failed.
    pub fn read(&self) -> io::Result<Vec<u8>> {
        let map = RawMap::open(&self.path)?;
        if map.sizes() != (KEY_BYTES, VALUE_BYTES) {
            return Err(io::ErrorKind::InvalidData.into());
        }

        let mut framed: Vec<u8> = Vec::new();
        for index in 0..=(BYTES_MAX / VALUE_BYTES) as u32 {
            let Some(value) = map.get(&index.to_ne_bytes())? else { break };
            framed.extend(value);
        }

        let (length, rest) = framed.split_first_chunk().ok_or(io::ErrorKind::InvalidData)?;
        let bytes = rest.get(..usize::from_ne_bytes(*length)).ok_or(io::ErrorKind::InvalidData)?;
        Ok(bytes.to_vec())
    }

    /// Frees the content, if there is any.
    pub fn remove(&self) {
        let _ = fs::remove_file(&self.temporary);
        let _ = fs::remove_file(&self.path).or_else(|_| fs::remove_dir_all(&self.path));
    }
}
