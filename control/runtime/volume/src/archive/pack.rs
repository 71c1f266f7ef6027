//! Writes a volume's files as an archive. Only a whole one gets its last entry and end marker.

use std::{
    collections::HashMap,
    fs::Metadata,
    io::{self, BufWriter, Write},
    ops::Range,
    os::unix::{
        ffi::OsStrExt as _,
        fs::{FileExt as _, MetadataExt as _},
    },
    path::{Path, PathBuf},
};

use mesh_tar::{BLOCK, EXTENSION_BYTES_MAX, SPARSE_RANGES_MAX, record, set_text};
use rustix::fs::{FileType, major, minor};
use tar::{EntryType, Header};

use super::{CHUNK_BYTES, END_MARKER, Summary, checkpoint::Checkpoint, chunks, stream::Summed};
use crate::tree::{Node, data_ranges, walk, with_name, xattrs};

pub(crate) fn pack(root: &Path, archive: &mut dyn Write) -> io::Result<Summary> {
    let mut packer = Packer::new(BufWriter::with_capacity(CHUNK_BYTES, archive));
    let packed = packer.add_tree(root);
    let summary = packer.archive.summary();

    // Dropping the writer instead would send what a failure has left in its buffer.
    let _ = packer.archive.into_inner().into_parts();
    packed.map(|()| summary)
}

struct Packer<W> {
    archive: Summed<W>,
    entries: u64,
    /// The names under which files with hard links were packed, by device and inode.
    first_names: HashMap<(u64, u64), PathBuf>,
    buffer: Vec<u8>,
}

impl<W: Write> Packer<W> {
    fn new(archive: W) -> Self {
        Self {
            archive: Summed::new(archive),
            entries: 0,
            first_names: HashMap::new(),
            buffer: vec![0; CHUNK_BYTES],
        }
    }

    fn add_tree(&mut self, root: &Path) -> io::Result<()> {
        let mut stamps = Vec::new();
        for node in walk(root) {
            let node = node?;
            self.add_node(&node).map_err(|error| with_name(&entry_name(&node), &error))?;
            stamps.push(stamp(&node.metadata));
        }

        // A freeze cannot keep out a new writer on the host, or behind a bind mount.
        let mut stamps = stamps.into_iter();
        for node in walk(root) {
            let node = node?;
            if stamps.next() != Some(stamp(&node.metadata)) {
                return Err(with_name(&entry_name(&node), &changed()));
            }
        }
        if stamps.next().is_some() {
            return Err(changed());
        }

        self.close(root)
    }

    /// The last checkpoint needs an entry, and one that repeats the root adds no file.
    fn close(&mut self, root: &Path) -> io::Result<()> {
        let node = walk(root).next().ok_or_else(changed)??;
        let head = Head { is_last: true, ..Head::of(&node, EntryType::Directory)? };
        self.write_head(head, &entry_name(&node), 0)?;

        self.archive.write_all(&END_MARKER)?;
        self.archive.flush()
    }

    fn add_node(&mut self, node: &Node) -> io::Result<()> {
        let metadata = &node.metadata;
        let kind = match FileType::from_raw_mode(metadata.mode()) {
            FileType::Directory => EntryType::Directory,
            FileType::RegularFile => EntryType::Regular,
            FileType::Symlink => EntryType::Symlink,
            FileType::CharacterDevice => EntryType::Char,
            FileType::BlockDevice => EntryType::Block,
            FileType::Fifo => EntryType::Fifo,
            // A socket holds no data, and tar has no entry for one.
            FileType::Socket | FileType::Unknown => return Ok(()),
        };
        let name = entry_name(node);
        let mut head = Head::of(node, kind)?;

        if metadata.nlink() > 1 && !metadata.is_dir() {
            let inode = (metadata.dev(), metadata.ino());
            let first = self.first_names.entry(inode).or_insert_with(|| name.clone());
            if *first != name {
                head.header.set_entry_type(EntryType::Link);
                head.set_link(first);
                return self.write_head(head, &name, 0);
            }
        }

        if metadata.is_file() {
            return self.add_file(node, head, &name);
        }
        if metadata.is_symlink() {
            head.set_link(&node.read_link()?);
        }
        self.write_head(head, &name, 0)
    }

    fn add_file(&mut self, node: &Node, mut head: Head, name: &Path) -> io::Result<()> {
        let file = node.open()?;
        if stamp(&file.metadata()?) != stamp(&node.metadata) {
            return Err(changed());
        }

        let size = node.metadata.len();
        let mut data = data_ranges(&file, size)?;
        // The map has one more range, which gives the size.
        limit_ranges(&mut data, SPARSE_RANGES_MAX - 1);
        let data_bytes: u64 = data.iter().map(|range| range.end - range.start).sum();
        if data_bytes == size {
            self.write_head(head, name, size)?;
        } else {
            head.set_sparse(name, size);
            let map = sparse_map(&data, size);
            // A program that does not know the format then unpacks no wrong content under the name.
            let stand_in = Path::new("./GNUSparseFile.0").join(&node.name);
            self.write_head(head, &stand_in, map.len() as u64 + data_bytes)?;
            self.archive.write_all(&map)?;
        }

        for (offset, length) in chunks(&data) {
            let chunk = &mut self.buffer[..length];
            match file.read_exact_at(chunk, offset) {
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Err(changed()),
                read => read?,
            }
            self.archive.write_all(chunk)?;
        }
        self.pad(data_bytes)
    }

    fn write_head(&mut self, head: Head, name: &Path, size: u64) -> io::Result<()> {
        let mut header = head.header;
        let name = name.as_os_str().as_bytes();
        let mut records = set_text(&mut header.as_old_mut().name, "path", name);
        records.extend(head.records);

        let record_bytes = records.len() as u64;
        if record_bytes > EXTENSION_BYTES_MAX {
            return Err(io::Error::other(
                "its extended attributes exceed the 1 MiB that a restore accepts: remove some",
            ));
        }

        header.set_size(size);
        header.set_cksum();
        let mut blocks = records;
        blocks.resize(record_bytes.next_multiple_of(BLOCK) as usize, 0);
        blocks.extend_from_slice(header.as_bytes());

        let checkpoint = Checkpoint {
            entries: self.entries,
            archive_crc32: self.archive.summary().crc32,
            head_crc32: crc32fast::hash(&blocks),
            record_bytes,
            content_bytes: if head.is_last { None } else { Some(size.next_multiple_of(BLOCK)) },
        };
        self.entries += 1;
        self.archive.write_all(checkpoint.header().as_bytes())?;
        self.archive.write_all(&blocks)
    }

    fn pad(&mut self, written: u64) -> io::Result<()> {
        self.archive.write_all(&END_MARKER[..(written.wrapping_neg() % BLOCK) as usize])
    }
}

/// An entry's header and PAX records, without its name and size.
struct Head {
    header: Header,
    records: Vec<u8>,
    /// Whether the entry closes the archive.
    is_last: bool,
}

impl Head {
    fn of(node: &Node, kind: EntryType) -> io::Result<Self> {
        let metadata = &node.metadata;
        let mut header = Header::new_ustar();
        header.set_entry_type(kind);
        header.set_mode(metadata.mode() & 0o7777);
        header.set_uid(metadata.uid().into());
        header.set_gid(metadata.gid().into());
        header.set_mtime(metadata.mtime().try_into().unwrap_or_default());
        header.set_device_major(major(metadata.rdev()))?;
        header.set_device_minor(minor(metadata.rdev()))?;

        let mut records = record("mtime", mtime(metadata).as_bytes());
        for (name, value) in xattrs(&node.path)? {
            records.extend(record(xattr_key(&name), &value));
        }
        Ok(Self { header, records, is_last: false })
    }

    fn set_link(&mut self, target: &Path) {
        let field = &mut self.header.as_old_mut().linkname;
        self.records.extend(set_text(field, "linkpath", target.as_os_str().as_bytes()));
    }

    fn set_sparse(&mut self, name: &Path, size: u64) {
        self.records.extend(record("GNU.sparse.major", b"1"));
        self.records.extend(record("GNU.sparse.minor", b"0"));
        self.records.extend(record("GNU.sparse.name", name.as_os_str().as_bytes()));
        self.records.extend(record("GNU.sparse.realsize", size.to_string().as_bytes()));
    }
}

/// Every name begins with `./`, and that of a directory ends with a slash.
fn entry_name(node: &Node) -> PathBuf {
    let name = Path::new(".").join(&node.name);
    if node.metadata.is_dir() { name.join("") } else { name }
}

/// Joins the last ranges so that at most `limit` remain. The holes between them are sent as zeros.
fn limit_ranges(data: &mut Vec<Range<u64>>, limit: usize) {
    let end = data.last().map_or(0, |range| range.end);
    data.truncate(limit);
    if let Some(last) = data.last_mut() {
        last.end = end;
    }
}

/// The map ends with an empty range, from which GNU tar takes the file's size.
fn sparse_map(data: &[Range<u64>], size: u64) -> Vec<u8> {
    let mut map = format!("{}\n", data.len() + 1).into_bytes();
    for range in data {
        map.extend(format!("{}\n{}\n", range.start, range.end - range.start).into_bytes());
    }
    map.extend(format!("{size}\n0\n").into_bytes());
    map.resize(map.len().next_multiple_of(BLOCK as usize), 0);
    map
}

fn mtime(metadata: &Metadata) -> String {
    const SECOND: i128 = 1_000_000_000;

    let time = i128::from(metadata.mtime()) * SECOND + i128::from(metadata.mtime_nsec());
    let sign = if time < 0 { "-" } else { "" };
    format!("{sign}{}.{:09}", time.abs() / SECOND, time.abs() % SECOND)
}

/// Escapes only the two bytes that GNU tar unescapes.
fn xattr_key(name: &[u8]) -> Vec<u8> {
    let mut key = b"SCHILY.xattr.".to_vec();
    for byte in name {
        match *byte {
            b'%' => key.extend_from_slice(b"%25"),
            b'=' => key.extend_from_slice(b"%3D"),
            other => key.push(other),
        }
    }
    key
}

/// Differs once a file has been changed or replaced.
fn stamp(metadata: &Metadata) -> (u64, u64, i64, i64) {
    (metadata.ino(), metadata.len(), metadata.ctime(), metadata.ctime_nsec())
}

fn changed() -> io::Error {
    io::Error::other("it changed during the copy: stop the program that writes to it")
}

#[cfg(test)]
mod tests {
    use mesh_tar::Entries;

    use super::*;

    #[test]
    fn attributes_are_packed_only_if_they_can_be_read_again() {
        let write = |value_bytes: usize| {
            let records = record("SCHILY.xattr.user.a", &vec![7; value_bytes]);
            let head = Head { header: Header::new_ustar(), records, is_last: false };
            let mut packer = Packer::new(Vec::new());
            packer.write_head(head, Path::new("./a"), 0).map(|()| packer.archive.into_inner())
        };
        let largest = EXTENSION_BYTES_MAX as usize - "1048576 SCHILY.xattr.user.a=\n".len();

        let archive = write(largest).unwrap();
        assert!(Entries::new(archive.as_slice()).next_entry().unwrap().is_some());
        assert!(write(largest + 1).is_err());
    }

    #[test]
    fn holes_beyond_the_limit_become_data() {
        let mut data = vec![0..1, 2..3, 4..5, 6..7];
        limit_ranges(&mut data, 4);
        assert_eq!(data, [0..1, 2..3, 4..5, 6..7]);

        limit_ranges(&mut data, 2);
        assert_eq!(data, [0..1, 2..7]);
    }
}
