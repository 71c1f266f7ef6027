//! Tells a volume that has only an image's files from one that somebody has written to.
//!
//! A file beside `_data` has the fingerprint of the tree as the image filled it. Every change of a
//! file changes its ctime, and so the fingerprint. Whatever is in doubt counts as written.

use std::{fs, io, os::unix::fs::MetadataExt as _, path::Path};

use serde::{Deserialize, Serialize};

use crate::tree;

const MARKER: &str = "filled";

#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Fingerprint {
    files: usize,
    /// The wrapping sum of the files' inode numbers, sizes and ctimes.
    sum: u64,
}

impl Fingerprint {
    fn of(data: &Path, files_max: usize) -> io::Result<Self> {
        let mut fingerprint = Self::default();
        for node in tree::walk(data).take(files_max) {
            let file = node?.metadata;
            let seconds = file.ctime().cast_unsigned().wrapping_mul(1_000_000_000);
            let parts = [file.ino(), file.size(), seconds, file.ctime_nsec().cast_unsigned()];

            fingerprint.files += 1;
            fingerprint.sum = parts.into_iter().fold(fingerprint.sum, u64::wrapping_add);
        }
        Ok(fingerprint)
    }
}

/// Records that an image has just filled the empty directory `data`.
pub(crate) fn mark_filled(data: &Path) -> io::Result<()> {
    let fingerprint = Fingerprint::of(data, usize::MAX)?;
    fs::write(data.with_file_name(MARKER), serde_json::to_vec(&fingerprint)?)
}

/// Whether `data` is still as an image has filled it.
pub(crate) fn is_as_filled(data: &Path) -> io::Result<bool> {
    let filled: Fingerprint = serde_json::from_slice(&fs::read(data.with_file_name(MARKER))?)?;

    // One more file settles it, so a volume that has grown large is not read to its end.
    Ok(Fingerprint::of(data, filled.files.saturating_add(1))? == filled)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{NewVolume, Volumes};

    #[test]
    fn a_filled_volume_is_blank_until_any_file_changes() {
        let changes: [fn(&Path) -> io::Result<()>; 3] = [
            |data| fs::write(data.join("site/index"), "a longer page"),
            |data| fs::write(data.join("site/upload"), ""),
            |data| fs::remove_file(data.join("site/index")),
        ];
        for change in changes {
            let directory = tempfile::tempdir().unwrap();
            let volumes = Volumes::open(directory.path()).unwrap();
            let volume = volumes.create(NewVolume::default()).unwrap();
            assert!(volume.is_blank());

            fs::create_dir(volume.path.join("site")).unwrap();
            fs::write(volume.path.join("site/index"), "page").unwrap();
            assert!(!volume.is_blank(), "nothing says that an image has brought these files");

            mark_filled(&volume.path).unwrap();
            fs::read(volume.path.join("site/index")).unwrap();
            assert!(volume.is_blank());

            change(&volume.path).unwrap();
            assert!(!volume.is_blank());
        }
    }
}
