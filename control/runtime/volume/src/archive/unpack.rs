//! Writes an archive's entries into a new directory, and never outside it.
//!
//! Nobody else can reach that directory. An entry is created only in a directory that this module
//! made, and a directory is never replaced. So no path leads through a symbolic link.

use std::{
    collections::BTreeMap,
    ffi::OsStr,
    fs::{self, File, Permissions},
    io::{self, BufReader, Read},
    num::NonZeroU64,
    os::unix::{
        ffi::OsStrExt as _,
        fs::{FileExt as _, PermissionsExt as _, symlink},
    },
    path::{Component, Path, PathBuf},
};

use mesh_tar::{Entries, Entry, invalid};
use percent_encoding::percent_decode;
use rustix::fs::{Advice, CWD, FileType, Mode, Timespec, Timestamps, fadvise, makedev, mknodat};
use tar::EntryType;

use super::{
    CHUNK_BYTES, Summary, acl, checkpoint, chunks, ending,
    stream::{Summed, decompress},
    verify::Verified,
};
use crate::{
    attributes::{ACCESS_ACL, Attributes, DEFAULT_ACL, Origin, Xattrs, create_root},
    short_path::ShortPath,
    tree::{check_length, with_name},
};

/// The disk starts to write each time that a file has grown by this much.
const WRITEBACK_BYTES: u64 = 8 << 20;

#[derive(Debug)]
pub(crate) struct Unpacked {
    pub(crate) summary: Summary,
    /// Whether the archive gave the owner and the mode of the root. `tar -c *` does not.
    pub(crate) has_root: bool,
}

/// Creates `root` with the archive's content. The caller syncs it, or removes it after a failure.
pub(crate) fn unpack(archive: &mut dyn Read, root: &Path) -> io::Result<Unpacked> {
    create_root(root)?;

    let mut summed = Summed::new(archive);
    let has_root = read_verified(decompress(&mut summed)?, root)?;
    Ok(Unpacked { summary: summed.summary(), has_root })
}

/// If a checksum has failed, the error holds the [`super::Damage`].
fn read_verified(archive: impl Read, root: &Path) -> io::Result<bool> {
    let mut archive = Verified::new(archive);
    let outcome = read_all(&mut archive, root);

    match archive.into_damage() {
        Some(damage) => Err(io::Error::new(io::ErrorKind::InvalidData, damage)),
        None => outcome,
    }
}

fn read_all(archive: &mut Verified<impl Read>, root: &Path) -> io::Result<bool> {
    let mut entries = Entries::new(&mut *archive);
    let first = next_entry(&mut entries)?;
    let first = first.ok_or_else(|| invalid("it begins with zeros, and so has no entries"))?;
    let factors = ending::blocking_factors(&first);
    let mut unpacker = Unpacker {
        root,
        prefix: if first.path.starts_with(b"_data/") { "_data" } else { "" },
        directories: BTreeMap::from([(PathBuf::new(), None)]),
        buffer: vec![0; CHUNK_BYTES],
    };

    let mut next = Some(first);
    while let Some(entry) = next {
        let added = unpacker.add_entry(&entry, &mut entries);
        added.map_err(|error| with_name(as_path(&entry.path), &error))?;
        next = next_entry(&mut entries)?;
    }

    if archive.has_checksums() {
        // The verifier checks the end as it is read.
        io::copy(archive, &mut io::sink())?;
    } else {
        let position = archive.position();
        ending::check(BufReader::new(archive), position, factors)?;
    }
    unpacker.finish()
}

fn next_entry(entries: &mut Entries<&mut Verified<impl Read>>) -> io::Result<Option<Entry>> {
    let next = entries.next_entry();
    let archive = entries.archive();
    let position = archive.position();
    let next = next.map_err(|error| {
        io::Error::new(error.kind(), format!("before byte {position}: {error}"))
    })?;

    let has_checkpoint = next.as_ref().is_some_and(|entry| entry.pax_name == checkpoint::NAME);
    if has_checkpoint && !archive.has_checksums() {
        return Err(invalid(&format!(
            "it has part of a backup before byte {position}, but lacks that backup's beginning"
        )));
    }
    Ok(next)
}

fn unsupported(kind: EntryType) -> io::Error {
    invalid(&format!(
        "its type `{}` is not supported: the archive may be incremental, labelled, or one of \
         several parts",
        kind.as_byte().escape_ascii()
    ))
}

struct Unpacker<'a> {
    root: &'a Path,
    /// The directory in the archive that stands for the root. The manual of release 0.4 had users
    /// pack `_data` by its name.
    prefix: &'static str,
    /// All directories, with the attributes of those that have an entry. These are set last, since
    /// a new file changes its directory's time and inherits its ACL.
    directories: BTreeMap<PathBuf, Option<Attributes>>,
    buffer: Vec<u8>,
}

impl Unpacker<'_> {
    fn add_entry(&mut self, entry: &Entry, content: &mut Entries<impl Read>) -> io::Result<()> {
        let name = self.below_root(&entry.path)?;
        if entry.kind == EntryType::Directory {
            self.create_directories(&name)?;
            self.directories.insert(name, Some(attributes(entry)?));
            return Ok(());
        }

        // An incremental archive gives this type to its directories, and so to the root.
        if entry.kind.as_byte() == b'D' {
            return Err(unsupported(entry.kind));
        }

        let parent = name.parent().ok_or_else(|| invalid("the root is not a directory"))?;
        self.create_directories(parent)?;
        if self.directories.contains_key(&name) {
            return Err(invalid("an earlier entry of that name is a directory"));
        }
        if entry.kind == EntryType::Link {
            return self.add_hard_link(&name, &entry.link);
        }

        let path = self.path(&name)?;
        let device = makedev(entry.device.0, entry.device.1);
        let special = |kind: FileType| {
            replace(&path, || Ok(mknodat(CWD, &*path, kind, Mode::empty(), device)?))
        };
        match entry.kind {
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => {
                let file = replace(&path, || File::create_new(&path))?;
                self.write_content(&file, entry, content)?;
            }
            EntryType::Symlink => replace(&path, || symlink(as_path(&entry.link), &path))?,
            EntryType::Char => special(FileType::CharacterDevice)?,
            EntryType::Block => special(FileType::BlockDevice)?,
            EntryType::Fifo => special(FileType::Fifo)?,
            other => return Err(unsupported(other)),
        }
        attributes(entry)?.apply(&path, Origin::Volume)
    }

    fn below_root(&self, name: &[u8]) -> io::Result<PathBuf> {
        let name = as_path(name).strip_prefix(self.prefix);
        let name = name.map_err(|_| invalid("it is not in `_data/`, as the first entry is"))?;

        let mut below = PathBuf::new();
        for component in name.components() {
            match component {
                Component::Normal(part) => below.push(part),
                Component::CurDir => {}
                _ => return Err(invalid("a name that is absolute or has `..` leaves the volume")),
            }
        }
        check_length(&below)?;
        Ok(below)
    }

    fn path(&self, name: &Path) -> io::Result<ShortPath> {
        ShortPath::new(self.root.join(name))
    }

    fn create_directories(&mut self, name: &Path) -> io::Result<()> {
        let missing = name.ancestors().take_while(|above| !self.directories.contains_key(*above));
        let mut missing: Vec<&Path> = missing.collect();
        while let Some(directory) = missing.pop() {
            match fs::create_dir(self.path(directory)?) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                    return Err(invalid(&format!("{} is not a directory", directory.display())));
                }
                created => created?,
            }
            self.directories.insert(directory.to_owned(), None);
        }
        Ok(())
    }

    fn add_hard_link(&self, name: &Path, first: &[u8]) -> io::Result<()> {
        let first = self.below_root(first)?;
        let is_inside = first.parent().is_some_and(|parent| self.directories.contains_key(parent));
        if !is_inside || self.path(&first)?.symlink_metadata().is_err() {
            return Err(invalid(&format!("it links to {}, which is missing", first.display())));
        }

        // If tar is given a file twice, it packs a link from that file to itself.
        if first == name {
            return Ok(());
        }
        let source = self.path(&first)?;
        let path = self.path(name)?;
        replace(&path, || fs::hard_link(&source, &path))
    }

    fn write_content(
        &mut self,
        file: &File,
        entry: &Entry,
        content: &mut Entries<impl Read>,
    ) -> io::Result<()> {
        let layout = content.layout(entry)?;
        if entry.kind == EntryType::GNUSparse {
            file.set_len(layout.size)?;
        }

        let mut written_back = 0;
        for (offset, length) in chunks(&layout.data) {
            let chunk = &mut self.buffer[..length];
            content.read_exact(chunk)?;
            file.write_all_at(chunk, offset)?;

            let waiting = offset + length as u64 - written_back;
            let is_last = written_back + waiting == layout.size;
            if waiting >= WRITEBACK_BYTES || (is_last && waiting >= CHUNK_BYTES as u64) {
                // This advice starts the writing without waiting for it, which shortens the final
                // sync. That sync also reports any failure.
                let _ = fadvise(file, written_back, NonZeroU64::new(waiting), Advice::DontNeed);
                written_back += waiting;
            }
        }
        Ok(())
    }

    /// Returns whether the root had an entry.
    fn finish(self) -> io::Result<bool> {
        for (name, attributes) in self.directories.iter().rev() {
            let path = self.path(name)?;
            let applied = match attributes {
                Some(attributes) => attributes.apply(&path, Origin::Volume),
                None => fs::set_permissions(&path, Permissions::from_mode(0o755)),
            };
            applied.map_err(|error| with_name(&Path::new(".").join(name), &error))?;
        }
        Ok(self.directories.get(Path::new("")).is_some_and(Option::is_some))
    }
}

/// Creates a file in place of an earlier one of that name, as `tar --append` needs.
fn replace<T>(path: &Path, create: impl Fn() -> io::Result<T>) -> io::Result<T> {
    match create() {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            fs::remove_file(path)?;
            create()
        }
        created => created,
    }
}

pub(super) fn attributes(entry: &Entry) -> io::Result<Attributes> {
    // To chown(2) this id means "no change", which would leave the file to root.
    if entry.uid == u32::MAX || entry.gid == u32::MAX {
        return Err(invalid("its owner or group is out of range"));
    }

    let time = Timespec { tv_sec: entry.mtime.0, tv_nsec: entry.mtime.1.into() };
    Ok(Attributes {
        uid: entry.uid,
        gid: entry.gid,
        mode: (entry.kind != EntryType::Symlink).then_some(entry.mode),
        times: Timestamps { last_access: time, last_modification: time },
        xattrs: xattrs(entry)?,
    })
}

/// An entry's extended attributes. Fails if its records describe more than these can hold.
fn xattrs(entry: &Entry) -> io::Result<Xattrs> {
    let unescape = |name: &[u8]| percent_decode(name).collect::<Vec<u8>>();
    let mut all = Xattrs::new();
    for (name, value) in &entry.xattrs {
        all.insert(unescape(name), value.clone());
    }

    for (key, name) in [("SCHILY.acl.access", ACCESS_ACL), ("SCHILY.acl.default", DEFAULT_ACL)] {
        if let Some(text) = entry.record(key)
            && !all.contains_key(name)
        {
            let value = acl::to_xattr(text).ok_or_else(|| invalid("its ACL lacks numeric ids"))?;
            all.insert(name.to_vec(), value);
        }
    }

    for (key, _) in &entry.records {
        let is_lost = match key.strip_prefix(b"LIBARCHIVE.xattr.") {
            // By default, bsdtar writes each attribute in GNU tar's form too.
            Some(name) => !all.contains_key(&unescape(name)),
            None => matches!(key.as_slice(), b"SCHILY.acl.ace" | b"SCHILY.fflags" | b"GNU.dumpdir"),
        };
        if is_lost {
            return Err(invalid(&format!("its {} cannot be restored", key.escape_ascii())));
        }
    }
    Ok(all)
}

fn as_path(name: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(name))
}
