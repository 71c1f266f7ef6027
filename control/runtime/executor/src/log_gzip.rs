//! The compressed form of a rotated log file, which replaces the plain file under the same name.
//!
//! The gzip header's comment is the inode of the plain file. By it, a reader that still has the
//! plain file open knows that the compressed file has no new lines.

use std::{
    fs::{self, File},
    io::{self, Read},
    os::unix::fs::{FileExt as _, MetadataExt as _},
    path::{Path, PathBuf},
};

use flate2::{GzBuilder, read::GzDecoder, write::GzEncoder};

use crate::log_position;

/// The shim has one thread, and serves its task between two steps.
const STEP_BYTES: u64 = 1 << 20;

/// A compression in progress. The plain file stays until the compressed one is whole.
#[derive(Debug)]
pub(crate) struct Compression {
    path: PathBuf,
    plain: File,
    encoder: GzEncoder<File>,
}

impl Compression {
    pub(crate) fn begin(path: &Path) -> io::Result<Self> {
        let plain = File::open(path)?;
        let header = GzBuilder::new().comment(plain.metadata()?.ino().to_string());
        let part = File::create(path.with_extension("part"))?;
        if let Some(lines_before) = log_position::get(&plain) {
            log_position::set(&part, lines_before);
        }
        let encoder = header.write(part, flate2::Compression::new(2));
        Ok(Self { path: path.to_owned(), plain, encoder })
    }

    /// Compresses some more. Returns whether the plain file has been replaced.
    pub(crate) fn step(&mut self) -> io::Result<bool> {
        if io::copy(&mut (&self.plain).take(STEP_BYTES), &mut self.encoder)? == STEP_BYTES {
            return Ok(false);
        }
        self.encoder.try_finish()?;
        self.encoder.get_ref().sync_data()?;
        fs::rename(self.path.with_extension("part"), &self.path).map(|()| true)
    }
}

impl Drop for Compression {
    fn drop(&mut self) {
        // The file exists only if the compression did not finish.
        let _ = fs::remove_file(self.path.with_extension("part"));
    }
}

/// The inode of the plain file that this file replaced, or `None` if this file is plain.
pub(crate) fn original_inode(file: &File) -> Option<u64> {
    let mut start = [0; 32];
    let length = file.read_at(&mut start, 0).ok()?;
    let start = Some(&start[..length]).filter(|start| start.starts_with(&[0x1f, 0x8b]))?;
    str::from_utf8(GzDecoder::new(start).header()?.comment()?).ok()?.parse().ok()
}

/// The lines of a compressed file. They end early where the file is damaged.
#[derive(Debug)]
pub(crate) struct Decoder(Box<GzDecoder<File>>);

impl Decoder {
    /// Returns `None` for a plain file. The decoder shares the file's offset, which must be 0.
    pub(crate) fn of(file: &File) -> io::Result<Option<Self>> {
        let decoder = |_| Ok(Self(Box::new(GzDecoder::new(file.try_clone()?))));
        original_inode(file).map(decoder).transpose()
    }
}

impl Read for Decoder {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self.0.read(buffer) {
            Err(error) if error.raw_os_error().is_none() => Ok(0),
            result => result,
        }
    }
}
