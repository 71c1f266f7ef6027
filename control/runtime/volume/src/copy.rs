//! Copies a directory tree with its owners, modes, timestamps, extended attributes, hard and
//! symbolic links, devices and pipes. Holes in sparse files get no special treatment.

use std::{
    collections::HashMap,
    fs::{self, File, Metadata, OpenOptions},
    io,
    os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt, lchown, symlink},
    path::{Path, PathBuf},
};

use nix::sys::{
    stat::{Mode, SFlag, UtimensatFlags, mknod, utimensat},
    time::TimeSpec,
};
use rustix::{
    fs::{XattrFlags, lgetxattr, llistxattr, lsetxattr},
    io::Errno,
};

/// The kernel's size limit for a list of attribute names, and for one value (xattr(7)).
const XATTR_MAX: usize = 64 * 1024;

/// Copies `from` recursively to `to`, which must not exist. Nothing else may change either tree
/// during the copy.
pub(crate) fn copy_tree(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir(to)?;
    let mut links: HashMap<(u64, u64), PathBuf> = HashMap::new();
    // The directories found so far, relative to `from` and `to`. They get their metadata last,
    // because adding entries changes their timestamps.
    let mut directories = vec![PathBuf::new()];
    let mut next = 0;
    while let Some(directory) = directories.get(next).cloned() {
        next += 1;
        for entry in fs::read_dir(from.join(&directory))? {
            let entry = entry?;
            let name = directory.join(entry.file_name());
            let (source, target) = (entry.path(), to.join(&name));
            let metadata = entry.metadata()?;
            if metadata.is_dir() {
                fs::create_dir(&target)?;
                directories.push(name);
                continue;
            }
            let inode = (metadata.dev(), metadata.ino());
            if let Some(first) = links.get(&inode) {
                fs::hard_link(first, &target)?;
                continue;
            }
            if copy_entry(&source, &metadata, &target)? {
                copy_metadata(&source, &metadata, &target)?;
                if metadata.nlink() > 1 {
                    links.insert(inode, target);
                }
            }
        }
    }
    for directory in directories.iter().rev() {
        let source = from.join(directory);
        copy_metadata(&source, &fs::symlink_metadata(&source)?, &to.join(directory))?;
    }
    Ok(())
}

/// Copies anything but a directory. Returns `false` if the entry was skipped.
fn copy_entry(source: &Path, metadata: &Metadata, target: &Path) -> io::Result<bool> {
    let kind = metadata.file_type();
    if kind.is_file() {
        let mut to = OpenOptions::new().write(true).create_new(true).mode(0o600).open(target)?;
        io::copy(&mut File::open(source)?, &mut to)?;
    } else if kind.is_symlink() {
        symlink(fs::read_link(source)?, target)?;
    } else if kind.is_socket() || (kind.is_char_device() && metadata.rdev() == 0) {
        // Skip sockets, since nothing would listen on a copy. Skip device 0/0 too, which is an
        // overlayfs whiteout.
        return Ok(false);
    } else {
        let kind = SFlag::from_bits_truncate(metadata.mode()) & SFlag::S_IFMT;
        mknod(target, kind, Mode::empty(), metadata.rdev())?;
    }
    Ok(true)
}

/// Gives `target` the owner, mode, extended attributes and timestamps of `source`.
pub(crate) fn copy_metadata(source: &Path, metadata: &Metadata, target: &Path) -> io::Result<()> {
    lchown(target, Some(metadata.uid()), Some(metadata.gid()))?;
    // Changing the owner clears file capabilities and setuid bits, so those are set afterwards.
    copy_attributes(source, target)?;
    if !metadata.file_type().is_symlink() {
        fs::set_permissions(target, fs::Permissions::from_mode(metadata.mode() & 0o7777))?;
    }
    let time = |seconds, nanoseconds| TimeSpec::new(seconds, nanoseconds);
    let accessed = time(metadata.atime(), metadata.atime_nsec());
    let modified = time(metadata.mtime(), metadata.mtime_nsec());
    let flags = UtimensatFlags::NoFollowSymlink;
    Ok(utimensat(nix::fcntl::AT_FDCWD, target, &accessed, &modified, flags)?)
}

fn copy_attributes(source: &Path, target: &Path) -> io::Result<()> {
    let mut names = Vec::with_capacity(XATTR_MAX);
    match llistxattr(source, rustix::buffer::spare_capacity(&mut names)) {
        Err(Errno::NOTSUP) => return Ok(()),
        listed => listed?,
    };
    for name in names.split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
        // These attributes are internal to overlayfs.
        if name.starts_with(b"trusted.overlay.") {
            continue;
        }
        let mut value = Vec::with_capacity(XATTR_MAX);
        lgetxattr(source, name, rustix::buffer::spare_capacity(&mut value))?;
        match lsetxattr(target, name, &value, XattrFlags::empty()) {
            // Not every file system supports extended attributes.
            Ok(()) | Err(Errno::NOTSUP) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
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
        copy_tree(&from, &to).unwrap();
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
