//! Writes files that only their owner may read: backups, keys and users' credentials.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::Path,
};

use anyhow::{Context, Result, ensure};
use mesh_files::Replacement;

/// Creates a file that must not exist yet.
pub(crate) fn create(file: &Path) -> io::Result<File> {
    File::options().write(true).create_new(true).mode(0o600).open(file)
}

/// Writes a temporary file and renames it, so that a failure leaves the previous content intact.
pub(crate) fn replace(file: &Path, bytes: &[u8]) -> Result<()> {
    let written = write_and_rename(file, |mut draft| draft.write_all(bytes));
    written.with_context(|| format!("cannot write {}", file.display()))
}

/// Like [`replace`], with the content that `fill` writes. Its result or error is passed on.
pub(crate) fn replace_with<T>(file: &Path, fill: impl FnOnce(&File) -> Result<T>) -> Result<T> {
    let mut outcome: Option<Result<T>> = None;
    let written = write_and_rename(file, |draft| match outcome.insert(fill(draft)) {
        Ok(_) => Ok(()),
        Err(_) => Err(io::ErrorKind::Other.into()),
    });

    let value = outcome.transpose()?;
    written.with_context(|| format!("cannot write {}", file.display()))?;
    value.context("nothing was written")
}

fn write_and_rename(file: &Path, fill: impl FnOnce(&File) -> io::Result<()>) -> Result<()> {
    let file = fs::canonicalize(file).or_else(|_| std::path::absolute(file))?;
    let special = fs::symlink_metadata(&file).is_ok_and(|metadata| !metadata.is_file());
    ensure!(!special, "it is not a regular file (`-` writes to standard output)");
    let dir = file.parent().context("the path has no parent directory")?;
    let temporary = dir.join(format!(".mesh-draft-{:x}", rand::random::<u64>()));
    Replacement::of(&file).via(temporary).mode(0o600).write_with(fill)?;
    Ok(())
}
