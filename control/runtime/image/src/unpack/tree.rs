//! A directory that becomes what a layer describes, and nothing outside it.
//!
//! Names are resolved by the kernel with the layer as the root directory, so a symlink leads where
//! it would lead in a container. The last part of a name is never followed: it is made anew, and
//! what was there before is removed.
//!
//! Deletions are stored as overlayfs wants them: a deleted file is a character device 0/0, and a
//! directory that hides those below it has an attribute.

use std::{
    collections::BTreeSet,
    ffi::OsStr,
    fs,
    io::{self, Read},
    os::{
        fd::{AsRawFd as _, OwnedFd},
        unix::ffi::OsStrExt as _,
    },
    path::{Path, PathBuf},
    rc::Rc,
};

use rustix::{
    fs::{
        AtFlags, CWD, FileType, Gid, Mode, OFlags, ResolveFlags, Stat, Timespec, Timestamps, Uid,
        XattrFlags, chmodat, chownat, fchmod, fchown, fsetxattr, futimens, linkat, lsetxattr,
        makedev, mkdirat, mknodat, openat, openat2, readlinkat, statat, symlinkat, utimensat,
    },
    io::{Errno, write},
};
use tar::EntryType;

use super::entries::{Entry, invalid, sparse};

/// In front of the name of a file that the layer deletes. Names that begin with it twice are
/// notes of aufs, but for one.
const WHITEOUT: &[u8] = b".wh.";
/// Behind that: the directory hides those below it.
const OPAQUE: &[u8] = b".wh..opq";
/// What overlayfs believes of a layer. A layer must not say such things itself.
pub(super) const OVERLAY: &[u8] = b"trusted.overlay.";
const BUFFER: usize = 128 << 10;
const DIRECTORY: OFlags = OFlags::PATH.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);
/// What directories get that no entry describes.
const MODE: Mode = Mode::from_raw_mode(0o755);
/// The kernel gives up when something is renamed anywhere while it resolves `..`.
const RESOLVE_ATTEMPTS: usize = 128;
/// As the kernel.
const SYMLINKS_MAX: usize = 40;
/// To remove a directory takes a descriptor for each level, and symlinks lead to any depth.
const DEPTH_MAX: usize = 256;
/// Names of directories, which are remembered to the end.
const NAMES_BYTES_MAX: usize = 64 << 20;

pub(super) struct Tree {
    root: Rc<OwnedFd>,
    /// Its absolute path.
    place: Vec<u8>,
    /// The directory of the last entry, by its name.
    parent: Option<(Vec<u8>, Rc<OwnedFd>)>,
    /// When directories were changed last; each new entry in them moves it.
    times: Vec<(Vec<u8>, Timestamps)>,
    /// Directories that are only on the way to something.
    implied: Vec<Vec<u8>>,
    /// What these two take.
    names_bytes: usize,
    /// Symlinks that were followed for the current entry.
    symlinks: usize,
    buffer: Box<[u8]>,
    /// Of all files.
    bytes: u64,
}

impl Tree {
    /// Fills an empty directory.
    pub(super) fn new(directory: &Path) -> io::Result<Self> {
        let root = Rc::new(openat(CWD, directory, DIRECTORY, Mode::empty())?);
        chmodat(CWD, directory, MODE, AtFlags::empty())?;
        Ok(Self {
            place: absolute(&root)?,
            root,
            parent: None,
            times: Vec::new(),
            implied: Vec::new(),
            names_bytes: 0,
            symlinks: 0,
            buffer: vec![0; BUFFER].into_boxed_slice(),
            bytes: 0,
        })
    }

    pub(super) fn add(&mut self, entry: &Entry, content: &mut impl Read) -> io::Result<()> {
        let path = normal(&entry.path)?;
        let (directory, name) = split(&path);
        self.symlinks = 0;
        let parent = self.directory(directory)?;
        if name.is_empty() {
            if entry.kind != EntryType::Directory {
                return Err(invalid("its root is no directory"));
            }
            self.remember(&path)?;
            self.times.push((path, times(entry)));
            return describe(&parent, b".", entry);
        }
        match name.strip_prefix(WHITEOUT) {
            Some(OPAQUE) => make_opaque(&parent, b"."),
            Some(note) if note.starts_with(WHITEOUT) => Ok(()),
            Some(b"" | b"." | b"..") => Err(invalid("it deletes a file without a name")),
            Some(deleted) => delete(&parent, deleted),
            None if entry.kind == EntryType::Directory => {
                self.remember(&path)?;
                self.times.push((path.clone(), times(entry)));
                self.make_directory(&parent, name)?;
                describe(&parent, name, entry)
            }
            None => self.make_file(&parent, name, entry, content),
        }
    }

    fn remember(&mut self, path: &[u8]) -> io::Result<()> {
        self.names_bytes += path.len() + size_of::<(Vec<u8>, Timestamps)>();
        if self.names_bytes > NAMES_BYTES_MAX {
            return Err(invalid("it has too many directories"));
        }
        Ok(())
    }

    /// The times of directories, now that nothing is added any more. Returns those that no entry
    /// describes.
    pub(super) fn finish(mut self) -> io::Result<(u64, Vec<String>)> {
        for (path, times) in &self.times {
            match self.resolve(path, OFlags::NOFOLLOW) {
                Ok(directory) => utimensat(directory, ".", times, AtFlags::empty())?,
                // A later entry took its place.
                Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => {}
                Err(error) => return Err(error.into()),
            }
        }
        let described: BTreeSet<_> = self.times.iter().map(|(path, _)| path).collect();
        self.implied.retain(|path| !described.contains(path));
        let implied = self.implied.into_iter().filter_map(|path| String::from_utf8(path).ok());
        Ok((self.bytes, implied.collect()))
    }

    /// Opens a directory, and makes it if no entry has.
    fn directory(&mut self, path: &[u8]) -> io::Result<Rc<OwnedFd>> {
        if path.is_empty() {
            return Ok(self.root.clone());
        }
        if let Some((_, parent)) = self.parent.as_ref().filter(|(known, _)| known == path) {
            return Ok(parent.clone());
        }
        let opened = match self.resolve(path, OFlags::empty()) {
            // A deleted file is in the way, or nothing is there.
            Err(Errno::NOENT | Errno::NOTDIR) => {
                let (above, name) = split(path);
                let above = self.directory(above)?;
                match readlinkat(&above, name, Vec::new()) {
                    // `lib -> usr/lib`, before anything is in there.
                    Ok(link) => {
                        let target = self.target(&above, link.as_bytes())?;
                        self.directory(&target)?
                    }
                    Err(_) => {
                        self.make_directory(&above, name)?;
                        self.remember(path)?;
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

    /// Where a symlink in a directory leads to, as a name in this layer.
    fn target(&mut self, directory: &OwnedFd, link: &[u8]) -> io::Result<Vec<u8>> {
        self.symlinks += 1;
        if self.symlinks > SYMLINKS_MAX {
            return Err(Errno::LOOP.into());
        }
        let place = absolute(directory)?;
        let from = if link.starts_with(b"/") { &[][..] } else { &place[self.place.len()..] };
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
        let path = if path.is_empty() { b"." } else { path };
        let within = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
        for _ in 0..RESOLVE_ATTEMPTS {
            match openat2(&self.root, path, DIRECTORY | flags, Mode::empty(), within) {
                Err(Errno::AGAIN) => {}
                opened => return opened,
            }
        }
        Err(Errno::AGAIN)
    }

    /// A directory that is there already keeps its files, as long as it is of this layer.
    fn make_directory(&mut self, parent: &OwnedFd, name: &[u8]) -> io::Result<()> {
        let depth = absolute(parent)?[self.place.len()..].iter().filter(|b| **b == b'/').count();
        if depth >= DEPTH_MAX {
            return Err(invalid("its directories are nested too deeply"));
        }
        match mkdirat(parent, name, MODE) {
            Err(Errno::EXIST) => {}
            made => {
                made?;
                return Ok(chmodat(parent, name, MODE, AtFlags::empty())?);
            }
        }
        let there = statat(parent, name, AtFlags::SYMLINK_NOFOLLOW)?;
        if FileType::from_raw_mode(there.st_mode) == FileType::Directory {
            return Ok(());
        }
        self.clear(parent, name)?;
        mkdirat(parent, name, MODE)?;
        chmodat(parent, name, MODE, AtFlags::empty())?;
        if is_whiteout(&there) { make_opaque(parent, name) } else { Ok(()) }
    }

    fn make_file(
        &mut self,
        parent: &OwnedFd,
        name: &[u8],
        entry: &Entry,
        content: &mut impl Read,
    ) -> io::Result<()> {
        match self.try_make(parent, name, entry, content) {
            Err(error) if error.raw_os_error() == Some(Errno::EXIST.raw_os_error()) => {
                self.clear(parent, name)?;
                self.try_make(parent, name, entry, content)
            }
            made => made,
        }
    }

    /// Fails before anything is read if the name is taken.
    fn try_make(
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
                return describe_file(&file, entry);
            }
            EntryType::Link => {
                let target = normal(&entry.link)?;
                let (directory, target) = split(&target);
                let directory = self.resolve(directory, OFlags::empty())?;
                return Ok(linkat(directory, target, parent, name, AtFlags::empty())?);
            }
            EntryType::Symlink => {
                symlinkat(&entry.link[..], parent, name)?;
                return describe(parent, name, entry);
            }
            EntryType::Char => FileType::CharacterDevice,
            EntryType::Block => FileType::BlockDevice,
            EntryType::Fifo => FileType::Fifo,
            EntryType::GNUSparse => return Err(sparse()),
            _ => return Err(invalid("it has a file of an unknown kind")),
        };
        let (major, minor) = entry.device;
        mknodat(parent, name, special, Mode::empty(), makedev(major, minor))?;
        describe(parent, name, entry)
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

    /// Removes what an earlier entry made.
    fn clear(&mut self, parent: &OwnedFd, name: &[u8]) -> io::Result<()> {
        // It may be the directory that is open, or be on the way to it.
        self.parent = None;
        let path = within(parent, name);
        let there = fs::symlink_metadata(&path)?;
        if there.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }
    }
}

/// Says that files of lower layers are gone. Those of this layer stay, whatever came first.
fn delete(parent: &OwnedFd, name: &[u8]) -> io::Result<()> {
    match mknodat(parent, name, FileType::CharacterDevice, Mode::empty(), makedev(0, 0)) {
        Err(Errno::EXIST) => {}
        made => return Ok(made?),
    }
    let there = statat(parent, name, AtFlags::SYMLINK_NOFOLLOW)?;
    if FileType::from_raw_mode(there.st_mode) == FileType::Directory {
        return make_opaque(parent, name);
    }
    Ok(())
}

fn is_whiteout(file: &Stat) -> bool {
    FileType::from_raw_mode(file.st_mode) == FileType::CharacterDevice && file.st_rdev == 0
}

fn make_opaque(parent: &OwnedFd, name: &[u8]) -> io::Result<()> {
    Ok(lsetxattr(within(parent, name), "trusted.overlay.opaque", b"y", XattrFlags::empty())?)
}

/// Where an open directory is.
fn absolute(directory: &OwnedFd) -> io::Result<Vec<u8>> {
    let link = format!("/proc/self/fd/{}", directory.as_raw_fd());
    Ok(readlinkat(CWD, link, Vec::new())?.into_bytes())
}

/// A path to a file in an open directory, for calls that take no directory. Its last part is all
/// that is resolved.
fn within(parent: &OwnedFd, name: &[u8]) -> PathBuf {
    Path::new(&format!("/proc/self/fd/{}", parent.as_raw_fd())).join(OsStr::from_bytes(name))
}

/// Owner first: changing it takes the setuid bit and capabilities away. Times last.
fn describe_file(file: &OwnedFd, entry: &Entry) -> io::Result<()> {
    fchown(file, Some(Uid::from_raw(entry.uid)), Some(Gid::from_raw(entry.gid)))?;
    fchmod(file, Mode::from_raw_mode(entry.mode))?;
    set_xattrs(entry, |name, value| fsetxattr(file, name, value, XattrFlags::empty()))?;
    Ok(futimens(file, &times(entry))?)
}

/// The same for what cannot be opened.
fn describe(parent: &OwnedFd, name: &[u8], entry: &Entry) -> io::Result<()> {
    let (uid, gid) = (Uid::from_raw(entry.uid), Gid::from_raw(entry.gid));
    chownat(parent, name, Some(uid), Some(gid), AtFlags::SYMLINK_NOFOLLOW)?;
    if entry.kind != EntryType::Symlink {
        chmodat(parent, name, Mode::from_raw_mode(entry.mode), AtFlags::empty())?;
    }
    if !entry.xattrs.is_empty() {
        let path = within(parent, name);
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
            // A program without its capabilities would not work; other notes are not worth a pull.
            Err(Errno::NOTSUP) if name != b"security.capability" => {}
            done => done?,
        }
    }
    Ok(())
}

fn times(entry: &Entry) -> Timestamps {
    let (seconds, nanoseconds) = entry.mtime;
    let time = Timespec { tv_sec: seconds, tv_nsec: nanoseconds.into() };
    Timestamps { last_access: time, last_modification: time }
}

/// A name without `.`, doubled slashes and the slash in front.
fn normal(path: &[u8]) -> io::Result<Vec<u8>> {
    let parts = path.split(|byte| *byte == b'/').filter(|part| !matches!(*part, b"" | b"."));
    let parts: Vec<_> = parts.collect();
    if parts.contains(&&b".."[..]) {
        return Err(invalid("it leads outside the layer by `..`"));
    }
    Ok(parts.join(&b'/'))
}

/// A normal name's directory and its last part.
fn split(path: &[u8]) -> (&[u8], &[u8]) {
    match path.iter().rposition(|byte| *byte == b'/') {
        Some(slash) => (&path[..slash], &path[slash + 1..]),
        None => (b"", path),
    }
}
