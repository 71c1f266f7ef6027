//! Words why an archive is not restored, and what to do about it.

use std::{io, path::Path};

use super::Damage;
use crate::{VolumeError, io_context};

const REPACK: &str =
    "unpack it and pack it again with `tar --xattrs --sparse -C DIRECTORY -cf FILE .`";

impl From<Damage> for VolumeError {
    fn from(damage: Damage) -> Self {
        Self::Invalid(format!(
            "the archive is damaged, so nothing was replaced: {damage}. Use another copy or an \
             earlier backup. If it was edited on purpose, {REPACK}"
        ))
    }
}

/// Explains the failure to unpack an archive in `directory`.
pub(crate) fn explain(error: io::Error, directory: &Path) -> VolumeError {
    let error = match error.downcast::<Damage>() {
        Ok(damage) => return damage.into(),
        Err(error) => error,
    };

    match error.kind() {
        io::ErrorKind::UnexpectedEof => VolumeError::Invalid(format!(
            "the archive is truncated, or is not a tar archive ({error}): make or copy it again"
        )),
        io::ErrorKind::InvalidData | io::ErrorKind::InvalidInput => VolumeError::Invalid(format!(
            "the archive cannot be restored, so nothing was replaced: {error}. Use another copy \
             or an earlier backup. If its files are whole, {REPACK}"
        )),
        _ => io_context("unpack the archive in", directory)(error),
    }
}
