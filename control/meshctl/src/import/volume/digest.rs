//! The digest of a volume. It covers names, owners, modes, extended attributes and content, but
//! not times.

use std::{
    fs::File,
    io::{self, Read as _, Seek as _, SeekFrom},
    os::unix::fs::MetadataExt as _,
    path::Path,
};

use anyhow::{Context as _, Result};
use mesh_volume::tree::{self, Node};
use ring::digest::{Context, SHA256, SHA256_OUTPUT_LEN};

const BLOCK: usize = 4096;
const CHUNK: usize = 1 << 20;
static ZEROS: [u8; BLOCK] = [0; BLOCK];

/// How the content of files is hashed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    /// Every byte. Stored records may have such digests.
    Dense,
    /// Each block that is not all zeros, with its offset. Holes are not read, and it makes no
    /// difference which zeros a file system stores. Such a digest begins with a version byte.
    Sparse,
}

impl Format {
    pub(super) fn of(digest: &[u8]) -> Self {
        if digest.len() == SHA256_OUTPUT_LEN { Self::Dense } else { Self::Sparse }
    }

    /// Skips what vanishes meanwhile, since the checks run before the writers stop.
    pub(super) fn digest(self, root: &Path) -> Result<Vec<u8>> {
        // Unlike a file in it, the root must exist.
        super::is_empty(root)?;

        let mut hasher =
            Hasher { format: self, all: Context::new(&SHA256), buffer: Vec::with_capacity(CHUNK) };
        for node in tree::walk(root) {
            let node = match node {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                node => node.context("cannot read a file")?,
            };
            match hasher.add_node(&node) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                added => added.with_context(|| format!("cannot read {}", node.path.display()))?,
            }
        }

        let mut digest = if self == Self::Sparse { vec![2_u8] } else { Vec::new() };
        digest.extend_from_slice(hasher.all.finish().as_ref());
        Ok(digest)
    }
}

struct Hasher {
    format: Format,
    all: Context,
    buffer: Vec<u8>,
}

impl Hasher {
    fn add_node(&mut self, node: &Node) -> io::Result<()> {
        let Node { name, path, metadata } = node;
        let size = metadata.is_file().then_some(metadata.len());
        let link = metadata.is_symlink().then(|| node.read_link()).transpose()?;
        let facts = (name, link, metadata.mode(), metadata.uid(), metadata.gid(), size);
        self.all.update(format!("{facts:?}").as_bytes());

        for (key, value) in tree::xattrs(path)? {
            if key != tree::SELINUX {
                self.all.update(format!("{key:?}{value:?}").as_bytes());
            }
        }

        let Some(size) = size else { return Ok(()) };
        let file = node.open()?;
        if self.format == Format::Dense {
            return self.add_range(&file, 0, size);
        }

        let mut end = 0;
        for range in tree::data_ranges(&file, size)? {
            // A file system with smaller blocks can have several ranges in one of ours.
            let start = (range.start - range.start % BLOCK as u64).max(end);
            end = range.end.next_multiple_of(BLOCK as u64);
            self.add_range(&file, start, end)?;
        }
        // No block has this offset, so it marks the end of the file.
        self.all.update(&u64::MAX.to_le_bytes());
        Ok(())
    }

    fn add_range(&mut self, mut file: &File, start: u64, end: u64) -> io::Result<()> {
        file.seek(SeekFrom::Start(start))?;
        for offset in (start..end).step_by(CHUNK) {
            self.buffer.clear();
            file.take((end - offset).min(CHUNK as u64)).read_to_end(&mut self.buffer)?;
            if self.format == Format::Dense {
                self.all.update(&self.buffer);
                continue;
            }

            for (index, block) in self.buffer.chunks(BLOCK).enumerate() {
                if !ZEROS.starts_with(block) {
                    self.all.update(&(offset + (index * BLOCK) as u64).to_le_bytes());
                    self.all.update(block);
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::FileExt as _};

    use super::*;

    #[test]
    fn holes_are_not_read_and_count_as_zeros() {
        let dir = tempfile::tempdir().unwrap();
        let digest = |offset: u64, stored_zeros: usize| {
            let file = File::create(dir.path().join("disk")).unwrap();
            file.set_len(1 << 40).unwrap();
            file.write_all_at(&vec![0; stored_zeros], 0).unwrap();
            file.write_all_at(b"row", offset).unwrap();
            Format::Sparse.digest(dir.path()).unwrap()
        };

        assert_eq!(digest(20_000, 0), digest(20_000, 50_000));
        assert_ne!(digest(20_000, 0), digest(20_000 + 4096, 0));
    }

    #[test]
    fn the_dense_format_never_changes() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("b")).unwrap();
        fs::write(dir.path().join("b/c"), "\0").unwrap();
        fs::write(dir.path().join("a"), "x").unwrap();

        let ends = [("", "None)"), ("b", "None)"), ("b/c", "Some(1))\0"), ("a", "Some(1))x")];
        let hashed = ends.map(|(name, end)| {
            let file = fs::metadata(dir.path().join(name)).unwrap();
            format!("({name:?}, None, {}, {}, {}, {end}", file.mode(), file.uid(), file.gid())
        });
        let expected = ring::digest::digest(&SHA256, hashed.concat().as_bytes());
        assert_eq!(Format::Dense.digest(dir.path()).unwrap(), expected.as_ref().to_vec());
    }
}
