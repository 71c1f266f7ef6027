//! Writes files that only their owner may read: backups, keys and bundles.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::Path,
};

use anyhow::{Context, Result, ensure};

/// Creates a file that must not exist yet.
pub(crate) fn create(file: &Path) -> io::Result<File> {
    File::options().write(true).create_new(true).mode(0o600).open(file)
}

/// Writes a temporary file and renames it, so that a failure leaves the previous content intact.
pub(crate) fn replace(file: &Path, bytes: &[u8]) -> Result<()> {
    write_aside(file, bytes).with_context(|| format!("cannot write {}", file.display()))
}

fn write_aside(file: &Path, bytes: &[u8]) -> Result<()> {
    let file = fs::canonicalize(file).or_else(|_| std::path::absolute(file))?;
    let special = fs::symlink_metadata(&file).is_ok_and(|found| !found.is_file());
    ensure!(!special, "it is not a regular file (`-` writes to standard output)");
    let dir = file.parent().context("it is in no directory")?;
    let draft = dir.join(format!(".mesh-draft-{:x}", rand::random::<u64>()));
    let mut out = create(&draft)?;
    let written = out.write_all(bytes).and_then(|()| out.sync_all());
    if let Err(error) = written.and_then(|()| fs::rename(&draft, &file)) {
        let _ = fs::remove_file(&draft);
        return Err(error.into());
    }
    Ok(File::open(dir)?.sync_all()?)
}
