//! Opens the FILE of a backup or a restore, which may be a standard stream, a pipe or a device.

use std::{
    fs::{self, File},
    io::{self, IsTerminal as _},
    os::{fd::AsFd, unix::fs::MetadataExt as _},
    path::Path,
};

use anyhow::{Context, Result, bail, ensure};

use crate::usage::Usage;

/// Whether `path` is `-`, or another name of the stream, such as `/dev/stdout`.
pub(super) fn names_stream(path: &Path, stream: impl AsFd) -> bool {
    if path == Path::new("-") {
        return true;
    }

    let Ok(named) = fs::metadata(path) else { return false };
    let open = duplicate(stream).and_then(|file| file.metadata());
    open.is_ok_and(|open| open.dev() == named.dev() && open.ino() == named.ino())
}

/// Opens a destination that cannot be replaced by a rename. Returns `None` for any other.
pub(super) fn open_special(path: &Path) -> Result<Option<File>> {
    let is_descriptor = path.starts_with("/dev/fd") || path.starts_with("/proc");
    let is_special = match fs::metadata(path) {
        Ok(metadata) => !metadata.is_file(),
        // A missing directory must fail now, and not at the rename.
        Err(_) => path.to_string_lossy().ends_with('/'),
    };

    let opened = if names_stream(path, io::stdout()) {
        duplicate(io::stdout())
    } else if is_descriptor || is_special {
        File::options().write(true).truncate(true).open(path)
    } else {
        return Ok(None);
    };

    let file = opened.with_context(|| format!("cannot write {}", path.display()))?;
    if file.is_terminal() {
        bail!(Usage("cannot write an archive to a terminal: name a file, or use a pipe".into()));
    }
    Ok(Some(file))
}

/// Opens an archive to read. Also returns its size, which is 0 for a pipe.
pub(super) fn open_source(path: &Path) -> Result<(File, u64)> {
    let failure = || format!("cannot read {}", path.display());
    let opened =
        if names_stream(path, io::stdin()) { duplicate(io::stdin()) } else { File::open(path) };

    let file = opened.with_context(failure)?;
    if file.is_terminal() {
        bail!(Usage("cannot read an archive from a terminal: name a file, or use a pipe".into()));
    }

    let metadata = file.metadata().with_context(failure)?;
    ensure!(!metadata.is_dir(), "{} is a directory: name a tar archive", path.display());
    Ok((file, metadata.len()))
}

fn duplicate(stream: impl AsFd) -> io::Result<File> {
    stream.as_fd().try_clone_to_owned().map(File::from)
}
