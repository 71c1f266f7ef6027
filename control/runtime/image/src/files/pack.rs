//! Writes a tree of files as a tar archive.
//!
//! This module uses the `tar` crate's headers, but not its builder. The builder walks by path and
//! rewrites names. It also writes the end marker when it is dropped, so a reader would take a
//! failed archive for a whole one.

use std::{
    collections::{BTreeMap, HashMap},
    fs::{File, Metadata},
    io::{self, Read as _, Write},
    os::unix::{ffi::OsStrExt as _, fs::MetadataExt as _},
    path::{Path, PathBuf},
};

use mesh_tar::{BLOCK, record, set_text};
use rustix::fs::{FileType, getxattr, major, minor};
use tar::{EntryType, Header};

use super::{Change, child, names, path_of, read_link, with_name};

/// The only extended attribute that Docker's archives carry.
const CAPABILITY: &str = "security.capability";

/// Packs a file or a directory under `name`.
pub(super) fn named(handle: &File, name: &[u8], archive: impl Write) -> io::Result<()> {
    let mut packer = Packer { archive, linked: HashMap::new() };
    packer.add(handle, name.to_owned(), 0)?;
    packer.finish()
}

/// Packs the content of a directory, without an entry for the directory.
pub(super) fn content(directory: &File, archive: impl Write) -> io::Result<()> {
    let mut packer = Packer { archive, linked: HashMap::new() };
    packer.add_children(directory, b"", 0)?;
    packer.finish()
}

/// Packs the changed files, and a whiteout for each deleted one.
pub(super) fn layer(
    changes: &BTreeMap<PathBuf, Change>,
    open: impl Fn(&Path) -> io::Result<File>,
    archive: impl Write,
) -> io::Result<()> {
    let mut packer = Packer { archive, linked: HashMap::new() };
    let relative =
        |path: &Path| path.strip_prefix("/").unwrap_or(path).as_os_str().as_bytes().to_owned();
    // An added directory is packed whole: if it was renamed, overlayfs may not list its content.
    let is_in_added =
        |path: &Path| path.ancestors().skip(1).any(|it| changes.get(it) == Some(&Change::Added));
    for (path, change) in changes.iter().filter(|(path, _)| !is_in_added(path)) {
        match (change, open(path)) {
            (Change::Deleted, _) => {
                let mut whiteout = std::ffi::OsString::from(".wh.");
                whiteout.push(path.file_name().unwrap_or_default());
                packer.write_empty(&relative(&path.with_file_name(whiteout)))?;
            }
            (_, Err(error)) if error.kind() == io::ErrorKind::NotFound => {}
            (_, Err(error)) => return Err(with_name(&relative(path), &error)),
            (Change::Added, Ok(handle)) => packer.add(&handle, relative(path), 0)?,
            (Change::Modified, Ok(handle)) => {
                packer.write_entry(&handle, &handle.metadata()?, &relative(path))?;
            }
        }
    }
    packer.finish()
}

struct Packer<W> {
    archive: W,
    /// For each file with several hard links, the name under which it was first packed. The key is
    /// its device and inode.
    linked: HashMap<(u64, u64), Vec<u8>>,
}

impl<W: Write> Packer<W> {
    fn add(&mut self, handle: &File, mut name: Vec<u8>, depth: usize) -> io::Result<()> {
        let metadata = handle.metadata()?;
        if metadata.is_dir() {
            name.push(b'/');
        }
        self.write_entry(handle, &metadata, &name).map_err(|error| with_name(&name, &error))?;
        if metadata.is_dir() { self.add_children(handle, &name, depth) } else { Ok(()) }
    }

    fn add_children(&mut self, directory: &File, prefix: &[u8], depth: usize) -> io::Result<()> {
        for name in names(directory, depth).map_err(|error| with_name(prefix, &error))? {
            if let Some(handle) = child(directory, &name)? {
                self.add(&handle, [prefix, name.as_bytes()].concat(), depth + 1)?;
            }
        }
        Ok(())
    }

    fn write_entry(&mut self, handle: &File, metadata: &Metadata, name: &[u8]) -> io::Result<()> {
        let (kind, link) = match FileType::from_raw_mode(metadata.mode()) {
            FileType::RegularFile => match self.earlier_name(metadata, name) {
                Some(earlier) => (EntryType::Link, earlier),
                None => (EntryType::Regular, Vec::new()),
            },
            FileType::Symlink => (EntryType::Symlink, read_link(handle)?),
            FileType::Directory => (EntryType::Directory, Vec::new()),
            FileType::Fifo => (EntryType::Fifo, Vec::new()),
            FileType::CharacterDevice => (EntryType::Char, Vec::new()),
            FileType::BlockDevice => (EntryType::Block, Vec::new()),
            // Skip sockets, which tar cannot represent.
            FileType::Socket | FileType::Unknown => return Ok(()),
        };
        let size = if kind == EntryType::Regular { metadata.len() } else { 0 };
        let mut header = Header::new_ustar();
        header.set_mode(metadata.mode() & 0o7777);
        header.set_uid(metadata.uid().into());
        header.set_gid(metadata.gid().into());
        header.set_mtime(metadata.mtime().try_into().unwrap_or_default());
        header.set_device_major(major(metadata.rdev()))?;
        header.set_device_minor(minor(metadata.rdev()))?;

        let mut records = set_text(&mut header.as_old_mut().name, "path", name);
        records.extend(set_text(&mut header.as_old_mut().linkname, "linkpath", &link));
        let mut value = [0; 64];
        if kind == EntryType::Regular
            && let Ok(length) = getxattr(path_of(handle), CAPABILITY, &mut value[..])
        {
            records.extend(record(format!("SCHILY.xattr.{CAPABILITY}"), &value[..length]));
        }
        self.write_records(&header, &records)?;
        self.write_header(header, kind, size)?;
        if size == 0 {
            return Ok(());
        }
        let copied = io::copy(&mut File::open(path_of(handle))?.take(size), &mut self.archive)?;
        // Pad to a whole block. If the file shrank while it was read, also pad it to the size in
        // its header, as tar(1) does.
        self.write_zeros(size - copied + size.wrapping_neg() % BLOCK)
    }

    fn write_empty(&mut self, name: &[u8]) -> io::Result<()> {
        let mut header = Header::new_ustar();
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        let records = set_text(&mut header.as_old_mut().name, "path", name);
        self.write_records(&header, &records)?;
        self.write_header(header, EntryType::Regular, 0)
    }

    fn write_records(&mut self, header: &Header, records: &[u8]) -> io::Result<()> {
        if records.is_empty() {
            return Ok(());
        }
        let length = records.len() as u64;
        self.write_header(header.clone(), EntryType::XHeader, length)?;
        self.archive.write_all(records)?;
        self.write_zeros(length.wrapping_neg() % BLOCK)
    }

    fn earlier_name(&mut self, metadata: &Metadata, name: &[u8]) -> Option<Vec<u8>> {
        if metadata.nlink() < 2 {
            return None;
        }
        let first = self.linked.entry((metadata.dev(), metadata.ino()));
        let first = first.or_insert_with(|| name.to_owned());
        (first != name).then(|| first.clone())
    }

    fn write_header(&mut self, mut header: Header, kind: EntryType, size: u64) -> io::Result<()> {
        header.set_entry_type(kind);
        header.set_size(size);
        header.set_cksum();
        self.archive.write_all(header.as_bytes())
    }

    fn write_zeros(&mut self, count: u64) -> io::Result<()> {
        io::copy(&mut io::repeat(0).take(count), &mut self.archive).map(drop)
    }

    fn finish(mut self) -> io::Result<()> {
        self.write_zeros(2 * BLOCK)?;
        self.archive.flush()
    }
}
