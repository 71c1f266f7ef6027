//! Measures the size of directories.

use std::{fs, io, path::Path};

/// The total size of all files below a directory. Files that are removed meanwhile are skipped.
pub fn bytes(dir: &Path) -> io::Result<u64> {
    let mut sum = 0;
    for entry in entries(dir)? {
        let Ok(metadata) = entry.metadata() else { continue };
        sum += if metadata.is_dir() { bytes(&entry.path())? } else { metadata.len() };
    }
    Ok(sum)
}

pub(crate) fn entries(dir: &Path) -> io::Result<Vec<fs::DirEntry>> {
    match fs::read_dir(dir) {
        Ok(entries) => entries.collect(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}
