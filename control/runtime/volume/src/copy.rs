//! Copies a directory tree with its owners, modes, timestamps, extended attributes, hard and
//! symbolic links, devices, pipes and holes.

use std::{
    collections::HashMap,
    fs::{self, File},
    io::{self, Read as _, Seek as _, SeekFrom},
    os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt, symlink},
    path::{Path, PathBuf},
};

use nix::sys::stat::{Mode, SFlag, mknod};
use rustix::fs::{ioctl_ficlone, syncfs};

use crate::{
    attributes::{Attributes, Origin, create_root},
    short_path::ShortPath,
    tree::{Node, data_ranges, walk, with_name},
};

/// Copies a volume's files to `to`, which must not exist, and syncs them. The two share their
/// blocks if the file system can do that.
pub fn copy(from: &Path, to: &Path) -> io::Result<()> {
    create_root(to)?;
    copy_tree(from, to, Origin::Volume)
}

/// Copies `from` recursively onto the empty directory `to`, and syncs it. Nothing else may change
/// either tree during the copy.
pub(crate) fn copy_tree(from: &Path, to: &Path, origin: Origin) -> io::Result<()> {
    let disk = File::open(to)?;
    let mut links = HashMap::new();
    let mut directories = Vec::new();
    for node in walk(from) {
        let node = node?;
        let target = to.join(&node.name);
        if !node.metadata.is_dir() {
            let copied = copy_node(&node, target, origin, &mut links);
            copied.map_err(|error| with_name(&node.name, &error))?;
            continue;
        }

        if target != to {
            let created = ShortPath::new(target).and_then(fs::create_dir);
            created.map_err(|error| with_name(&node.name, &error))?;
        }
        directories.push(node.name);
    }

    // Directories get their attributes last, because adding entries changes their timestamps.
    for name in directories.iter().rev() {
        let copied = copy_attributes(&from.join(name), &to.join(name), origin);
        copied.map_err(|error| with_name(&Path::new(".").join(name), &error))?;
    }
    Ok(syncfs(disk)?)
}

/// Copies anything but a directory. `links` has the copies of files with several names.
fn copy_node(
    node: &Node,
    whole_target: PathBuf,
    origin: Origin,
    links: &mut HashMap<(u64, u64), PathBuf>,
) -> io::Result<()> {
    let target = ShortPath::new(&whole_target)?;
    let metadata = &node.metadata;
    let inode = (metadata.dev(), metadata.ino());
    if let Some(first) = links.get(&inode) {
        return fs::hard_link(ShortPath::new(first)?, target);
    }

    let kind = metadata.file_type();
    let is_whiteout = kind.is_char_device() && metadata.rdev() == 0;
    if origin == Origin::Image && (kind.is_socket() || is_whiteout) {
        return Ok(());
    }

    if kind.is_file() {
        copy_file(node, &target)?;
    } else if kind.is_symlink() {
        symlink(node.read_link()?, &target)?;
    } else {
        let kind = SFlag::from_bits_truncate(metadata.mode()) & SFlag::S_IFMT;
        mknod(&*target, kind, Mode::empty(), metadata.rdev())?;
    }
    Attributes::read(&node.path, metadata)?.apply(&target, origin)?;

    if metadata.nlink() > 1 {
        links.insert(inode, whole_target);
    }
    Ok(())
}

fn copy_file(node: &Node, target: &Path) -> io::Result<()> {
    let mut from = node.open()?;
    let mut to = File::options().write(true).create_new(true).mode(0o600).open(target)?;
    if ioctl_ficlone(&to, &from).is_ok() {
        return Ok(());
    }

    let size = node.metadata.len();
    for range in data_ranges(&from, size)? {
        from.seek(SeekFrom::Start(range.start))?;
        to.seek(SeekFrom::Start(range.start))?;
        io::copy(&mut from.by_ref().take(range.end - range.start), &mut to)?;
    }
    to.set_len(size)
}

/// Gives `target` the owner, mode, extended attributes and timestamps of `source`.
pub(crate) fn copy_attributes(source: &Path, target: &Path, origin: Origin) -> io::Result<()> {
    let metadata = ShortPath::new(source)?.symlink_metadata()?;
    let target = ShortPath::new(target)?;
    Attributes::read(source, &metadata)?.apply(&target, origin)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use nix::sys::{
        stat::{UtimensatFlags, utimensat},
        time::TimeSpec,
    };
    use rustix::fs::{XattrFlags, lgetxattr, lsetxattr};

    use super::*;

    #[test]
    fn a_copy_preserves_content_and_metadata() {
        let dir = tempfile::tempdir().unwrap();
        let (from, to) = (dir.path().join("from"), dir.path().join("to"));
        fs::create_dir_all(from.join("sub/empty")).unwrap();
        fs::write(from.join("sub/file"), "text").unwrap();
        fs::hard_link(from.join("sub/file"), from.join("same")).unwrap();
        symlink("/nowhere", from.join("link")).unwrap();
        mknod(&from.join("pipe"), SFlag::S_IFIFO, Mode::from_bits_truncate(0o640), 0).unwrap();
        let value: &[u8] = b"x\0y";
        let has_attributes =
            lsetxattr(from.join("same"), "user.note", value, XattrFlags::empty()).is_ok();
        fs::set_permissions(from.join("same"), fs::Permissions::from_mode(0o4751)).unwrap();
        fs::set_permissions(from.join("sub"), fs::Permissions::from_mode(0o2700)).unwrap();
        let old = TimeSpec::new(1_000_000_000, 5);
        let flags = UtimensatFlags::NoFollowSymlink;
        for name in ["sub", "same", "link", ""] {
            utimensat(nix::fcntl::AT_FDCWD, &from.join(name), &old, &old, flags).unwrap();
        }
        fs::create_dir(&to).unwrap();
        copy_tree(&from, &to, Origin::Image).unwrap();
        for name in ["", "sub", "sub/empty", "sub/file", "same", "link", "pipe"] {
            let attributes = |root: &Path| {
                let metadata = fs::symlink_metadata(root.join(name)).unwrap();
                (
                    metadata.mode(),
                    metadata.uid(),
                    metadata.gid(),
                    metadata.mtime_nsec(),
                    metadata.mtime(),
                )
            };
            assert_eq!(attributes(&from), attributes(&to), "{name}");
        }
        assert_eq!(fs::read(to.join("sub/file")).unwrap(), b"text");
        assert_eq!(fs::read_link(to.join("link")).unwrap(), Path::new("/nowhere"));
        let inode = |name: &str| fs::metadata(to.join(name)).unwrap().ino();
        assert_eq!(inode("same"), inode("sub/file"));
        if has_attributes {
            let mut read = Vec::with_capacity(16);
            let spare = rustix::buffer::spare_capacity(&mut read);
            lgetxattr(to.join("same"), "user.note", spare).unwrap();
            assert_eq!(read, value);
        }
    }
}
