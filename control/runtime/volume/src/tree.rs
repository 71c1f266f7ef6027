//! Reads, measures, copies and swaps trees of files, for the store and for the import from Docker.

use std::{
    fs::{self, File, Metadata},
    io,
    ops::Range,
    os::unix::fs::{MetadataExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
};

use nix::libc::{O_NOFOLLOW, O_NONBLOCK};
use rustix::{
    fs::{CWD, RenameFlags, SeekFrom, renameat_with, seek, statvfs},
    io::Errno,
};

use crate::short_path::ShortPath;
pub use crate::{
    attributes::{SELINUX, Xattrs, xattrs},
    copy::copy,
};

/// The longest path below a tree's root. The work on a tree grows with the square of its depth,
/// which a container chooses.
const NAME_BYTES_MAX: usize = 8192;

/// A file of any kind in a tree.
#[derive(Debug)]
pub struct Node {
    /// Its path below the root. That of the root is empty.
    pub name: PathBuf,
    /// Its whole path, which may be too long for a system call.
    pub path: PathBuf,
    /// Its metadata. A symbolic link is not followed.
    pub metadata: Metadata,
}

impl Node {
    /// Opens a regular file. If a link or a pipe has replaced it, this neither follows nor waits.
    pub fn open(&self) -> io::Result<File> {
        let path = ShortPath::new(&self.path)?;
        File::options().read(true).custom_flags(O_NOFOLLOW | O_NONBLOCK).open(path)
    }

    /// Reads the target of a symbolic link.
    pub fn read_link(&self) -> io::Result<PathBuf> {
        ShortPath::new(&self.path)?.read_link()
    }
}

/// Yields a directory and all below it, each directory before its content, and goes on after an
/// error. Stored digests depend on the order, which is that of descending names.
pub fn walk(root: &Path) -> impl Iterator<Item = io::Result<Node>> {
    let mut pending = vec![PathBuf::new()];
    std::iter::from_fn(move || {
        let name = pending.pop()?;
        let path = root.join(&name);
        let metadata = enter(&path, &name, &mut pending).map_err(|error| with_name(&path, &error));
        Some(metadata.map(|metadata| Node { name, path, metadata }))
    })
}

fn enter(path: &Path, name: &Path, pending: &mut Vec<PathBuf>) -> io::Result<Metadata> {
    check_length(name)?;

    let path = ShortPath::new(path)?;
    let metadata = fs::symlink_metadata(&path)?;
    if metadata.is_dir() {
        let children = fs::read_dir(&path)?.map(|entry| entry.map(|entry| entry.file_name()));
        let mut children = children.collect::<io::Result<Vec<_>>>()?;
        children.sort();
        pending.extend(children.iter().map(|child| name.join(child)));
    }
    Ok(metadata)
}

/// Fails if a path below a tree's root is too long. What is read and what is written have the same
/// limit, so that every backup can be restored.
pub(crate) fn check_length(name: &Path) -> io::Result<()> {
    if name.as_os_str().len() <= NAME_BYTES_MAX {
        return Ok(());
    }
    let reason = format!("its path in the volume exceeds {NAME_BYTES_MAX} bytes: shorten it");
    Err(io::Error::new(io::ErrorKind::InvalidInput, reason))
}

/// The ranges of a file's first `size` bytes that are not holes. This moves the file's position.
pub fn data_ranges(file: &File, size: u64) -> io::Result<Vec<Range<u64>>> {
    let mut ranges = Vec::new();
    let mut end = 0;
    while end < size {
        let start = match seek(file, SeekFrom::Data(end)) {
            Ok(start) if start < size => start,
            Ok(_) | Err(Errno::NXIO) => break,
            Err(error) => return Err(error.into()),
        };
        end = match seek(file, SeekFrom::Hole(start)) {
            Ok(hole) if hole > start => hole.min(size),
            // The file has just changed. Taking the rest for data loses nothing.
            Ok(_) | Err(Errno::NXIO) => size,
            Err(error) => return Err(error.into()),
        };
        ranges.push(start..end);
    }
    Ok(ranges)
}

/// The disk space of a tree's files. Those that vanish or cannot be read are not counted.
pub fn disk_bytes(root: &Path) -> u64 {
    total(root, |metadata| metadata.blocks() * 512)
}

/// Adds up a measure of all but the directories. A file with several names counts once.
pub(crate) fn total(root: &Path, measure: impl Fn(&Metadata) -> u64) -> u64 {
    let mut seen = std::collections::BTreeSet::new();
    let mut sum = 0_u64;
    for Node { metadata, .. } in walk(root).flatten().filter(|node| !node.metadata.is_dir()) {
        if metadata.nlink() < 2 || seen.insert((metadata.dev(), metadata.ino())) {
            sum = sum.saturating_add(measure(&metadata));
        }
    }
    sum
}

/// The free space of a directory's file system.
pub fn free_bytes(directory: &Path) -> io::Result<u64> {
    let disk = statvfs(directory)?;
    Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
}

/// Whether a directory has no entries.
pub fn is_empty(directory: &Path) -> io::Result<bool> {
    Ok(fs::read_dir(directory)?.next().transpose()?.is_none())
}

/// Exchanges two directories by one rename. A [`sync`] of the target's parent makes that durable.
pub fn swap(new: &Path, target: &Path) -> io::Result<()> {
    Ok(renameat_with(CWD, new, CWD, target, RenameFlags::EXCHANGE)?)
}

/// Writes a directory's list of names to the disk.
pub fn sync(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

/// Adds a file's name to an error, and keeps its kind.
pub(crate) fn with_name(name: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", name.display()))
}
