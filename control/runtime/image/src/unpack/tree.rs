//! Writes an archive's entries into a layer or a container's root, and never outside it.
//!
//! The kernel resolves paths with the layer as the root directory, so symlinks resolve as they
//! would inside a container. The last component of a path is never followed: it is created anew,
//! and replaces whatever was there.
//!
//! Deletions are stored in overlayfs format. A deleted file becomes a whiteout, which is the
//! character device 0/0. An opaque directory, which hides the lower layers' content, is marked with
//! an extended attribute.

use std::{
    collections::BTreeSet,
    ffi::OsStr,
    fs,
    io::{self, Read},
    os::{
        fd::{AsFd, AsRawFd as _, OwnedFd},
        unix::ffi::OsStrExt as _,
    },
    path::{Path, PathBuf},
    rc::Rc,
};

use mesh_tar::{Entry, invalid};
use rustix::{
    fs::{
        AtFlags, CWD, FileType, Gid, Mode, OFlags, ResolveFlags, Stat, Timespec, Timestamps, Uid,
        XattrFlags, chmodat, chownat, fchmod, fchown, fsetxattr, futimens, linkat, lsetxattr,
        makedev, mkdirat, mknodat, openat, openat2, readlinkat, statat, symlinkat, utimensat,
    },
    io::{Errno, write},
};
use tar::EntryType;

/// The name prefix that marks a file as deleted. Names with this prefix twice are aufs metadata,
/// except for the opaque marker.
const WHITEOUT: &[u8] = b".wh.";
/// An archive entry named [`WHITEOUT`] plus this text marks its directory as opaque, which hides
/// the directory's content in lower layers.
const OPAQUE: &[u8] = b".wh..opq";
/// The prefix of the attributes that control overlayfs. A layer must not set them itself.
pub(super) const OVERLAY: &[u8] = b"trusted.overlay.";
const BUFFER: usize = 128 << 10;
const DIRECTORY: OFlags = OFlags::PATH.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);
/// The mode of directories that have no entry in the archive.
const MODE: Mode = Mode::from_raw_mode(0o755);
/// The maximum number of `openat2` attempts. While it resolves `..`, the call fails with `EAGAIN`
/// if any file on the host is renamed.
const RESOLVE_ATTEMPTS: usize = 128;
/// The most symlinks that are followed for one path. The kernel has the same limit.
pub(crate) const SYMLINKS_MAX: usize = 40;
/// The deepest nesting of directories. Removing a tree takes one file descriptor per level, and
/// without a limit an archive could reach any depth through symlinks.
pub(crate) const DEPTH_MAX: usize = 256;
/// The memory limit for directory paths, which are kept until the layer is finished.
const NAMES_BYTES_MAX: usize = 64 << 20;

/// Whether an archive is unpacked into an image layer or into a container's root.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Layer,
    /// A container's root, where whiteouts are ordinary files. With `keep_kinds`, replacing a
    /// directory with a non-directory is an error, and so is the reverse.
    Container {
        keep_kinds: bool,
    },
}

pub(crate) struct Tree {
    purpose: Purpose,
    root: Rc<OwnedFd>,
    /// The absolute path of `root`.
    root_path: Vec<u8>,
    /// Caches the path and the descriptor of the previous entry's directory.
    parent: Option<(Vec<u8>, Rc<OwnedFd>)>,
    /// The timestamps of directories. They are applied after the last entry, because creating a
    /// file changes its directory's timestamps.
    times: Vec<(Vec<u8>, Timestamps)>,
    /// The directories that were created only as parents of other entries.
    implied: Vec<Vec<u8>>,
    /// The memory that `times` and `implied` use.
    names_bytes: usize,
    /// How many symlinks were followed for the current entry.
    symlinks: usize,
    buffer: Box<[u8]>,
    /// The total size of all files.
    bytes: u64,
}

impl Tree {
    /// Prepares to unpack a layer into an empty directory.
    pub(super) fn new(directory: &Path) -> io::Result<Self> {
        let root = openat(CWD, directory, DIRECTORY, Mode::empty())?;
        chmodat(CWD, directory, MODE, AtFlags::empty())?;
        Self::with_root(root, Purpose::Layer)
    }

    /// Prepares to unpack into a container's existing root. The container may change its files at
    /// the same time.
    pub(crate) fn for_container(root: OwnedFd, keep_kinds: bool) -> io::Result<Self> {
        Self::with_root(root, Purpose::Container { keep_kinds })
    }

    fn with_root(root: OwnedFd, purpose: Purpose) -> io::Result<Self> {
        Ok(Self {
            purpose,
            root_path: absolute(&root)?,
            root: Rc::new(root),
            parent: None,
            times: Vec::new(),
            implied: Vec::new(),
            names_bytes: 0,
            symlinks: 0,
            buffer: vec![0; BUFFER].into_boxed_slice(),
            bytes: 0,
        })
    }

    pub(crate) fn add(&mut self, entry: &Entry, content: &mut impl Read) -> io::Result<()> {
        let path = normalise(&entry.path)?;
        let (directory, name) = split(&path);
        self.symlinks = 0;
        let parent = self.directory(directory)?;
        if name.is_empty() {
            if entry.kind != EntryType::Directory {
                return Err(invalid("its root is not a directory"));
            }
            self.charge_name(&path)?;
            self.times.push((path, times(entry)));
            return set_metadata(&parent, b".", entry);
        }
        match name.strip_prefix(WHITEOUT).filter(|_| self.purpose == Purpose::Layer) {
            Some(OPAQUE) => make_opaque(&parent, b"."),
            Some(note) if note.starts_with(WHITEOUT) => Ok(()),
            Some(b"" | b"." | b"..") => Err(invalid("it deletes a file without a name")),
            Some(deleted) => create_whiteout(&parent, deleted),
            None if entry.kind == EntryType::Directory => {
                self.charge_name(&path)?;
                self.times.push((path.clone(), times(entry)));
                self.create_directory(&parent, name)?;
                set_metadata(&parent, name, entry)
            }
            None => self.create_file(&parent, name, entry, content),
        }
    }

    fn charge_name(&mut self, path: &[u8]) -> io::Result<()> {
        self.names_bytes += path.len() + size_of::<(Vec<u8>, Timestamps)>();
        if self.names_bytes > NAMES_BYTES_MAX {
            return Err(invalid("it has too many directories"));
        }
        Ok(())
    }

    /// Sets the timestamps of the directories, which must wait until all entries are unpacked.
    ///
    /// Returns the total size of the files and a list of implied directories. Those were created as
    /// parents of other entries, and have no entry of their own in the archive.
    pub(crate) fn finish(mut self) -> io::Result<(u64, Vec<String>)> {
        for (path, times) in &self.times {
            match self.resolve(path, OFlags::NOFOLLOW) {
                Ok(directory) => utimensat(directory, ".", times, AtFlags::empty())?,
                // A later entry replaced this directory, so there are no timestamps to set.
                Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => {}
                Err(error) => return Err(error.into()),
            }
        }
        let described: BTreeSet<_> = self.times.iter().map(|(path, _)| path).collect();
        self.implied.retain(|path| !described.contains(path));
        let implied = self.implied.into_iter().filter_map(|path| String::from_utf8(path).ok());
        Ok((self.bytes, implied.collect()))
    }

    /// Opens a directory. Creates it first if no earlier archive entry did.
    fn directory(&mut self, path: &[u8]) -> io::Result<Rc<OwnedFd>> {
        if path.is_empty() {
            return Ok(self.root.clone());
        }
        if let Some((_, parent)) = self.parent.as_ref().filter(|(known, _)| known == path) {
            return Ok(parent.clone());
        }
        let opened = match self.resolve(path, OFlags::empty()) {
            Err(Errno::NOTDIR) if self.purpose != Purpose::Layer => {
                return Err(Errno::NOTDIR.into());
            }
            // The directory is missing, or a whiteout is in the way.
            Err(Errno::NOENT | Errno::NOTDIR) => {
                let (ancestor, name) = split(path);
                let ancestor = self.directory(ancestor)?;
                match readlinkat(&ancestor, name, Vec::new()) {
                    // The name is a dangling symlink, such as `lib -> usr/lib` before `usr/lib`
                    // exists. Create its target.
                    Ok(link) => {
                        let target = self.target(&ancestor, link.as_bytes())?;
                        self.directory(&target)?
                    }
                    Err(_) => {
                        self.create_directory(&ancestor, name)?;
                        self.charge_name(path)?;
                        self.implied.push(path.to_owned());
                        Rc::new(self.resolve(path, OFlags::empty())?)
                    }
                }
            }
            opened => Rc::new(opened?),
        };
        self.parent = Some((path.to_owned(), opened.clone()));
        Ok(opened)
    }

    /// Resolves the target of a symlink in `directory` to a path relative to the layer's root.
    fn target(&mut self, directory: &OwnedFd, link: &[u8]) -> io::Result<Vec<u8>> {
        self.symlinks += 1;
        if self.symlinks > SYMLINKS_MAX {
            return Err(Errno::LOOP.into());
        }
        let base = self.relative(directory)?;
        let from = if link.starts_with(b"/") { &[][..] } else { &base[..] };
        let mut parts = Vec::new();
        for part in [from, link].join(&b'/').split(|byte| *byte == b'/') {
            match part {
                b"" | b"." => {}
                b".." => drop(parts.pop()),
                part => parts.push(part.to_owned()),
            }
        }
        Ok(parts.join(&b'/'))
    }

    fn resolve(&self, path: &[u8], flags: OFlags) -> rustix::io::Result<OwnedFd> {
        open_in_root(&self.root, path, DIRECTORY | flags)
    }

    /// The path of an open directory, relative to the root of the layer or container.
    fn relative(&self, directory: &OwnedFd) -> io::Result<Vec<u8>> {
        Ok(absolute(directory)?.get(self.root_path.len()..).unwrap_or_default().to_owned())
    }

    /// Creates a directory. If this layer already has the directory, its files are kept.
    fn create_directory(&mut self, parent: &OwnedFd, name: &[u8]) -> io::Result<()> {
        let depth = self.relative(parent)?.iter().filter(|b| **b == b'/').count();
        if depth >= DEPTH_MAX {
            return Err(invalid("its directories are nested too deeply"));
        }
        match mkdirat(parent, name, MODE) {
            Err(Errno::EXIST) => {}
            result => {
                result?;
                return set_mode(parent, name, MODE);
            }
        }
        let existing = statat(parent, name, AtFlags::SYMLINK_NOFOLLOW)?;
        if FileType::from_raw_mode(existing.st_mode) == FileType::Directory {
            return Ok(());
        }
        self.clear(parent, name, true)?;
        mkdirat(parent, name, MODE)?;
        set_mode(parent, name, MODE)?;
        if is_whiteout(&existing) { make_opaque(parent, name) } else { Ok(()) }
    }

    fn create_file(
        &mut self,
        parent: &OwnedFd,
        name: &[u8],
        entry: &Entry,
        content: &mut impl Read,
    ) -> io::Result<()> {
        match self.try_create(parent, name, entry, content) {
            Err(error) if error.raw_os_error() == Some(Errno::EXIST.raw_os_error()) => {
                self.clear(parent, name, false)?;
                self.try_create(parent, name, entry, content)
            }
            result => result,
        }
    }

    /// Creates the entry's file. If the name exists, this fails without reading from `content`, so
    /// the caller can remove the old file and retry.
    fn try_create(
        &mut self,
        parent: &OwnedFd,
        name: &[u8],
        entry: &Entry,
        content: &mut impl Read,
    ) -> io::Result<()> {
        let special = match entry.kind {
            EntryType::Regular | EntryType::Continuous => {
                let new = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW;
                let file = openat(parent, name, new | OFlags::CLOEXEC, Mode::RUSR)?;
                self.fill(&file, content)?;
                return set_file_metadata(&file, entry);
            }
            EntryType::Link => {
                let target = normalise(&entry.link)?;
                let (directory, target) = split(&target);
                let directory = self.resolve(directory, OFlags::empty())?;
                return Ok(linkat(directory, target, parent, name, AtFlags::empty())?);
            }
            EntryType::Symlink => {
                symlinkat(&entry.link[..], parent, name)?;
                return set_metadata(parent, name, entry);
            }
            EntryType::Char => FileType::CharacterDevice,
            EntryType::Block => FileType::BlockDevice,
            EntryType::Fifo => FileType::Fifo,
            EntryType::GNUSparse => {
                let reason = "it has sparse files in GNU's format: pack it without `tar --sparse`";
                return Err(invalid(reason));
            }
            _ => return Err(invalid("it has a file of an unknown kind")),
        };
        let (major, minor) = entry.device;
        mknodat(parent, name, special, Mode::empty(), makedev(major, minor))?;
        set_metadata(parent, name, entry)
    }

    fn fill(&mut self, file: &OwnedFd, content: &mut impl Read) -> io::Result<()> {
        loop {
            let read = content.read(&mut self.buffer)?;
            if read == 0 {
                return Ok(());
            }
            self.bytes += read as u64;
            let mut rest = &self.buffer[..read];
            while !rest.is_empty() {
                rest = &rest[write(file, rest)?..];
            }
        }
    }

    /// Removes what is in the way of a new file or directory.
    fn clear(&mut self, parent: &OwnedFd, name: &[u8], for_directory: bool) -> io::Result<()> {
        // Forget the cached parent directory, since it or one of its ancestors may be removed now.
        self.parent = None;
        if self.purpose != Purpose::Layer && is_mount_point(parent, name) {
            return Err(Errno::BUSY.into());
        }
        let path = fd_path(parent, name);
        let existing = fs::symlink_metadata(&path)?;
        if self.purpose == (Purpose::Container { keep_kinds: true })
            && existing.is_dir() != for_directory
        {
            return Err(if for_directory { Errno::NOTDIR } else { Errno::ISDIR }.into());
        }
        if existing.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }
    }
}

/// Whether `name` is a mount point, which must not be removed. The kernel protects only the mount
/// points of the caller's own namespace, so removing a container's mount point would succeed and
/// detach its mount.
fn is_mount_point(parent: &OwnedFd, name: &[u8]) -> bool {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    matches!(openat2(parent, name, flags, Mode::empty(), ResolveFlags::NO_XDEV), Err(Errno::XDEV))
}

/// Returns a handle to a path, which is resolved as if `root` were the root directory.
pub(crate) fn open_in_root(
    root: impl AsFd,
    path: &[u8],
    flags: OFlags,
) -> rustix::io::Result<OwnedFd> {
    let path = if path.is_empty() { b"." } else { path };
    let flags = flags | OFlags::PATH | OFlags::CLOEXEC;
    let resolve_flags = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    for _ in 0..RESOLVE_ATTEMPTS {
        match openat2(&root, path, flags, Mode::empty(), resolve_flags) {
            Err(Errno::AGAIN) => {}
            opened => return opened,
        }
    }
    Err(Errno::AGAIN)
}

/// Changes a file's mode through a file descriptor. A `chmod` by name would follow a symlink that a
/// container has just put there, and change a file of the host.
fn set_mode(parent: &OwnedFd, name: &[u8], mode: Mode) -> io::Result<()> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let handle = openat(parent, name, flags, Mode::empty())?;
    Ok(chmodat(CWD, format!("/proc/self/fd/{}", handle.as_raw_fd()), mode, AtFlags::empty())?)
}

/// Hides `name` in the lower layers. A file of that name in this layer stays, whether it comes
/// before or after the whiteout in the archive.
fn create_whiteout(parent: &OwnedFd, name: &[u8]) -> io::Result<()> {
    match mknodat(parent, name, FileType::CharacterDevice, Mode::empty(), makedev(0, 0)) {
        Err(Errno::EXIST) => {}
        result => return Ok(result?),
    }
    let existing = statat(parent, name, AtFlags::SYMLINK_NOFOLLOW)?;
    if FileType::from_raw_mode(existing.st_mode) == FileType::Directory {
        return make_opaque(parent, name);
    }
    Ok(())
}

fn is_whiteout(file: &Stat) -> bool {
    FileType::from_raw_mode(file.st_mode) == FileType::CharacterDevice && file.st_rdev == 0
}

fn make_opaque(parent: &OwnedFd, name: &[u8]) -> io::Result<()> {
    Ok(lsetxattr(fd_path(parent, name), "trusted.overlay.opaque", b"y", XattrFlags::empty())?)
}

/// Returns the absolute path of an open directory.
fn absolute(directory: &OwnedFd) -> io::Result<Vec<u8>> {
    let link = format!("/proc/self/fd/{}", directory.as_raw_fd());
    Ok(readlinkat(CWD, link, Vec::new())?.into_bytes())
}

/// Returns a path to `name` in an open directory, for system calls that take no directory
/// descriptor. The directory's own path is not resolved again.
fn fd_path(parent: &OwnedFd, name: &[u8]) -> PathBuf {
    Path::new(&format!("/proc/self/fd/{}", parent.as_raw_fd())).join(OsStr::from_bytes(name))
}

/// Applies an entry's metadata to an open file. The owner comes first, because changing it clears
/// the setuid bit and capabilities. The timestamps come last.
fn set_file_metadata(file: &OwnedFd, entry: &Entry) -> io::Result<()> {
    fchown(file, Some(Uid::from_raw(entry.uid)), Some(Gid::from_raw(entry.gid)))?;
    fchmod(file, Mode::from_raw_mode(entry.mode))?;
    set_xattrs(entry, |name, value| fsetxattr(file, name, value, XattrFlags::empty()))?;
    Ok(futimens(file, &times(entry))?)
}

/// Like [`set_file_metadata`], but works by name. This is for files that cannot be opened, such as
/// symlinks and devices.
fn set_metadata(parent: &OwnedFd, name: &[u8], entry: &Entry) -> io::Result<()> {
    let (uid, gid) = (Uid::from_raw(entry.uid), Gid::from_raw(entry.gid));
    chownat(parent, name, Some(uid), Some(gid), AtFlags::SYMLINK_NOFOLLOW)?;
    if entry.kind != EntryType::Symlink {
        set_mode(parent, name, Mode::from_raw_mode(entry.mode))?;
    }
    if !entry.xattrs.is_empty() {
        let path = fd_path(parent, name);
        set_xattrs(entry, |name, value| lsetxattr(&path, name, value, XattrFlags::empty()))?;
    }
    Ok(utimensat(parent, name, &times(entry), AtFlags::SYMLINK_NOFOLLOW)?)
}

fn set_xattrs(
    entry: &Entry,
    set: impl Fn(&[u8], &[u8]) -> rustix::io::Result<()>,
) -> io::Result<()> {
    for (name, value) in &entry.xattrs {
        if name.starts_with(OVERLAY) {
            continue;
        }
        match set(name, value) {
            // The file system does not support this attribute. That fails the pull only for file
            // capabilities, because a program would not work without them.
            Err(Errno::NOTSUP) if name != b"security.capability" => {}
            result => result?,
        }
    }
    Ok(())
}

fn times(entry: &Entry) -> Timestamps {
    let (seconds, nanoseconds) = entry.mtime;
    let time = Timespec { tv_sec: seconds, tv_nsec: nanoseconds.into() };
    Timestamps { last_access: time, last_modification: time }
}

/// Removes `.` components and leading, trailing and repeated slashes from a path. Rejects `..`.
pub(crate) fn normalise(path: &[u8]) -> io::Result<Vec<u8>> {
    let parts = path.split(|byte| *byte == b'/').filter(|part| !matches!(*part, b"" | b"."));
    let parts: Vec<_> = parts.collect();
    if parts.contains(&&b".."[..]) {
        return Err(invalid("it leads outside the layer by `..`"));
    }
    Ok(parts.join(&b'/'))
}

/// Splits a normalised path into its directory and its last component.
fn split(path: &[u8]) -> (&[u8], &[u8]) {
    match path.iter().rposition(|byte| *byte == b'/') {
        Some(slash) => (&path[..slash], &path[slash + 1..]),
        None => (b"", path),
    }
}
