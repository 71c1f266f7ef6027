//! Reads and writes a container's files as tar archives, and compares them with its image.
//!
//! A running container may replace any directory by a symlink at any moment. So its paths are never
//! joined to a host path. The kernel resolves each path with the container's root as `/`. Every
//! further step opens a single name relative to a directory descriptor.

mod changes;
mod pack;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    ffi::{OsStr, OsString},
    fs::{self, File, Metadata},
    io::{self, Read, Write},
    os::{
        fd::{AsFd, AsRawFd as _, BorrowedFd},
        unix::ffi::OsStrExt as _,
    },
    path::{Component, Path, PathBuf},
};

use mesh_tar::Entries;
use rustix::{
    fs::{Mode, OFlags, StatVfsMountFlags, fstatvfs, openat, readlinkat},
    io::Errno,
};
use tar::EntryType;

pub use self::changes::{Change, changes};
use crate::unpack::{
    decompress,
    tree::{DEPTH_MAX, SYMLINKS_MAX, Tree, normalise, open_in_root},
};

/// The root directory of a container.
#[derive(Debug, Clone, Copy)]
pub struct Root<'a>(pub BorrowedFd<'a>);

/// A file, directory or symlink of a container.
#[derive(Debug)]
pub struct Found {
    /// The last component of the requested path, which may be `.` or `/`.
    pub name: String,
    /// The metadata. For a symlink, it describes the link and not its target.
    pub metadata: Metadata,
    /// For a symlink, the absolute path in the container to which it finally resolves. That path
    /// need not exist.
    pub link_target: Option<PathBuf>,
    handle: File,
}

/// How an archive is extracted.
#[derive(Debug, Clone, Copy, Default)]
pub struct Extract {
    /// The user and group that own the new files, instead of those in the archive.
    pub owner: Option<(u32, u32)>,
    /// Whether to refuse an entry that would replace a directory by a non-directory, or a
    /// non-directory by a directory.
    pub keep_kinds: bool,
}

impl Root<'_> {
    /// Finds a path. A symlink at its end is followed only if `/` or `/.` comes after the link.
    ///
    /// # Errors
    /// The kernel's, such as [`io::ErrorKind::NotFound`].
    pub fn find(self, path: &str) -> io::Result<Found> {
        let mut cleaned = clean(path);
        let last = path.trim_end_matches('/').rsplit('/').next();
        let name = match cleaned.file_name() {
            _ if last == Some(".") => ".".to_owned(),
            Some(name) => name.to_string_lossy().into_owned(),
            None => "/".to_owned(),
        };
        if name == "." || path.ends_with('/') {
            cleaned.push(".");
        }
        let handle = self.open(&cleaned, OFlags::NOFOLLOW)?;
        let metadata = handle.metadata()?;
        let link_target = metadata.is_symlink().then(|| self.follow(&cleaned)).transpose()?;
        Ok(Found { name, metadata, link_target, handle })
    }

    /// Writes an archive of all files, with names relative to the root.
    ///
    /// # Errors
    /// If a file cannot be read or `archive` cannot be written. The archive then lacks its end.
    pub fn export(self, archive: impl Write) -> io::Result<()> {
        pack::content(&self.open(Path::new("/"), OFlags::DIRECTORY)?, archive)
    }

    /// Writes these changes of the container's files as a layer of an image.
    ///
    /// # Errors
    /// As [`Self::export`].
    pub fn export_changes(
        self,
        changes: &BTreeMap<PathBuf, Change>,
        archive: impl Write,
    ) -> io::Result<()> {
        pack::layer(changes, |path| self.open(path, OFlags::NOFOLLOW), archive)
    }

    /// Extracts an archive, plain or compressed by gzip or zstd, into an existing directory.
    ///
    /// # Errors
    /// The kernel's, or [`io::ErrorKind::InvalidData`] for a bad archive. Earlier entries stay.
    pub fn extract(self, directory: &str, archive: impl Read, options: Extract) -> io::Result<()> {
        let directory = clean(directory);
        let opened = self.open(&directory, OFlags::DIRECTORY)?;
        if fstatvfs(opened)?.f_flag.contains(StatVfsMountFlags::RDONLY) {
            return Err(Errno::ROFS.into());
        }
        let inside = |path: &[u8]| [directory.as_os_str().as_bytes(), path].join(&b'/');
        let mut tree = Tree::for_container(self.0.try_clone_to_owned()?, options.keep_kinds)?;
        let mut entries = Entries::new(decompress(archive)?);
        while let Some(mut entry) = entries.next_entry()? {
            // Skip the archive's entry for `.`, so that the destination directory keeps its owner
            // and mode.
            if normalise(&entry.path).is_ok_and(|path| path.is_empty()) {
                continue;
            }
            let name = std::mem::take(&mut entry.path);
            entry.path = inside(&name);
            if entry.kind == EntryType::Link {
                entry.link = inside(&entry.link);
            }
            (entry.uid, entry.gid) = options.owner.unwrap_or((entry.uid, entry.gid));
            tree.add(&entry, &mut entries).map_err(|error| with_name(&name, &error))?;
        }
        tree.finish().map(drop)
    }

    fn open(self, path: &Path, flags: OFlags) -> io::Result<File> {
        Ok(open_in_root(self.0, path.as_os_str().as_bytes(), flags)?.into())
    }

    /// Resolves the symlinks in a path, including dangling ones.
    fn follow(self, path: &Path) -> io::Result<PathBuf> {
        let parts = |path: &Path| Vec::from_iter(path.iter().rev().map(OsStr::to_owned));
        let (mut found, mut remaining, mut links) = (PathBuf::from("/"), parts(path), 0);
        while let Some(part) = remaining.pop() {
            let next = clean(found.join(part));
            match self.open(&next, OFlags::NOFOLLOW).and_then(|link| read_link(&link)) {
                Ok(_) if links == SYMLINKS_MAX => return Err(Errno::LOOP.into()),
                Ok(target) => {
                    remaining.extend(parts(Path::new(OsStr::from_bytes(&target))));
                    links += 1;
                }
                Err(_) => found = next,
            }
        }
        Ok(found)
    }
}

impl Found {
    /// Writes an archive of this file, or of this directory and its content, under [`Self::name`].
    ///
    /// # Errors
    /// As [`Root::export`].
    pub fn pack(&self, archive: impl Write) -> io::Result<()> {
        pack::named(&self.handle, self.name.trim_end_matches('/').as_bytes(), archive)
    }
}

/// Makes a path absolute, and removes `.` and `..` without looking at any file.
pub fn clean(path: impl AsRef<Path>) -> PathBuf {
    let mut clean = PathBuf::from("/");
    for part in path.as_ref().components() {
        match part {
            Component::Normal(name) => clean.push(name),
            Component::ParentDir => drop(clean.pop()),
            Component::RootDir | Component::CurDir | Component::Prefix(_) => {}
        }
    }
    clean
}

/// Opens an entry of a directory with `O_PATH | O_NOFOLLOW`, so that a symlink is not followed and
/// a device or pipe is not really opened. Returns `None` if the entry is gone.
fn child(directory: &File, name: &OsStr) -> io::Result<Option<File>> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    match openat(directory, name, flags, Mode::empty()) {
        Err(Errno::NOENT) => Ok(None),
        opened => Ok(Some(opened?.into())),
    }
}

/// Lists a directory's names in sorted order. `depth` is how many levels the caller has descended,
/// and a depth over `DEPTH_MAX` is an error.
fn names(directory: &File, depth: usize) -> io::Result<Vec<OsString>> {
    if depth > DEPTH_MAX {
        return Err(io::Error::other(format!("directories are nested over {DEPTH_MAX} deep")));
    }
    let names = fs::read_dir(path_of(directory))?.map(|entry| Ok(entry?.file_name()));
    let mut names = names.collect::<io::Result<Vec<_>>>()?;
    names.sort();
    Ok(names)
}

/// A path that leads to the file behind a handle, wherever that file has moved.
fn path_of(handle: &File) -> PathBuf {
    format!("/proc/self/fd/{}", handle.as_raw_fd()).into()
}

fn read_link(handle: impl AsFd) -> io::Result<Vec<u8>> {
    Ok(readlinkat(handle, "", Vec::new())?.into_bytes())
}

fn with_name(name: &[u8], error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", String::from_utf8_lossy(name)))
}
