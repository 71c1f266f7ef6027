//! A task's output in Docker's layout, `ID/ID-json.log` and `ID-json.log.1`, for log collectors.
//! Beside them, `config.v2.json` says whose output it is.
//!
//! The logs are hard links: they take no space, and unlike symbolic links they work in a container
//! that mounts only the directory of the links. Such a container may also write to the directory,
//! so this module follows no symbolic link there.

use std::{
    fs,
    io::{self, Write as _},
    os::{fd::OwnedFd, unix::fs::DirBuilderExt as _},
    path::Path,
};

use rustix::fs::{AtFlags, CWD, Mode, OFlags, linkat, openat, renameat, unlinkat};

const CONFIG: &str = "config.v2.json";
const NEW_CONFIG: &str = ".config.new";

/// Links a new log file into `dir`. The previous link is renamed, which collectors recognise as a
/// rotation.
pub(crate) fn add(dir: &Path, log: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    let (dir_fd, [current, old]) = open(dir)?;
    // Ignore errors: for the first log file there is no link to rename. If the rename fails for
    // another reason, `linkat` fails too and reports it.
    let _ = renameat(&dir_fd, &current, &dir_fd, old);
    Ok(linkat(CWD, log, &dir_fd, current, AtFlags::empty())?)
}

/// Replaces `config.v2.json` in one step, since collectors cache what they read.
pub(crate) fn write_config(dir: &Path, config: &str) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    let (dir_fd, _) = open(dir)?;

    // If a leftover cannot be removed, creating the file fails and reports that.
    let _ = unlinkat(&dir_fd, NEW_CONFIG, AtFlags::empty());
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    let file = openat(&dir_fd, NEW_CONFIG, flags, Mode::RUSR | Mode::WUSR)?;
    fs::File::from(file).write_all(config.as_bytes())?;

    Ok(renameat(&dir_fd, NEW_CONFIG, &dir_fd, CONFIG)?)
}

/// Removes the link to the rotated file, which would keep its space in use after a compression.
pub(crate) fn remove_old(dir: &Path) -> io::Result<()> {
    let (dir_fd, [_, old]) = open(dir)?;
    Ok(unlinkat(&dir_fd, old, AtFlags::empty())?)
}

/// Removes the links with their directory, if there are any.
pub(crate) fn remove(dir: &Path) -> io::Result<()> {
    let (dir_fd, [current, old]) = match open(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        opened => opened?,
    };
    for name in [current.as_str(), old.as_str(), CONFIG, NEW_CONFIG] {
        // Ignore errors: if a link remains, removing the directory fails and reports that.
        let _ = unlinkat(&dir_fd, name, AtFlags::empty());
    }
    fs::remove_dir(dir)
}

fn open(dir: &Path) -> io::Result<(OwnedFd, [String; 2])> {
    let id = dir.file_name().unwrap_or_default().to_string_lossy();
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let dir_fd = rustix::fs::open(dir, flags, Mode::empty())?;
    Ok((dir_fd, [format!("{id}-json.log"), format!("{id}-json.log.1")]))
}
