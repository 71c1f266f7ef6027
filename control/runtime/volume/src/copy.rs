//! Copies a tree as it is: owners, modes, times, extended attributes, hard and symbolic links,
//! holes left out, devices and pipes.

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

/// The kernel's own limits of a list of names and of a value (xattr(7)).
const XATTR_MAX: usize = 64 * 1024;

/// Copies `from` with all that is in it to `to`, which must not exist. Nobody else may change
/// either meanwhile.
pub(crate) fn copy_tree(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir(to)?;
    let mut links: HashMap<(u64, u64), PathBuf> = HashMap::new();
    // Below both roots. Directories get their own looks last: what comes into them changes these.
    let mut directories = vec![PathBuf::new()];
    let mut at = 0;
    while let Some(directory) = directories.get(at).cloned() {
        at += 1;
        for entry in fs::read_dir(from.join(&directory))? {
            let entry = entry?;
            let name = directory.join(entry.file_name());
            let (source, target) = (entry.path(), to.join(&name));
            let about = entry.metadata()?;
            if about.is_dir() {
                fs::create_dir(&target)?;
                directories.push(name);
                continue;
            }
            let inode = (about.dev(), about.ino());
            if let Some(first) = links.get(&inode) {
                fs::hard_link(first, &target)?;
                continue;
            }
            if copy_one(&source, &about, &target)? {
                copy_looks(&source, &about, &target)?;
                if about.nlink() > 1 {
                    links.insert(inode, target);
                }
            }
        }
    }
    for directory in directories.iter().rev() {
        let source = from.join(directory);
        copy_looks(&source, &fs::symlink_metadata(&source)?, &to.join(directory))?;
    }
    Ok(())
}

/// Makes a file that is no directory; `false` if there is nothing to make.
fn copy_one(source: &Path, about: &Metadata, target: &Path) -> io::Result<bool> {
    let kind = about.file_type();
    if kind.is_file() {
        let mut to = OpenOptions::new().write(true).create_new(true).mode(0o600).open(target)?;
        io::copy(&mut File::open(source)?, &mut to)?;
    } else if kind.is_symlink() {
        symlink(fs::read_link(source)?, target)?;
    } else if kind.is_socket() || (kind.is_char_device() && about.rdev() == 0) {
        // Nobody listens there any more; the other is how overlayfs says that there is nothing.
        return Ok(false);
    } else {
        let kind = SFlag::from_bits_truncate(about.mode()) & SFlag::S_IFMT;
        mknod(target, kind, Mode::empty(), about.rdev())?;
    }
    Ok(true)
}

/// Gives `target` the owner, mode, attributes and times of `source`.
pub(crate) fn copy_looks(source: &Path, about: &Metadata, target: &Path) -> io::Result<()> {
    lchown(target, Some(about.uid()), Some(about.gid()))?;
    // A change of the owner takes away capabilities and the bits of setuid.
    copy_attributes(source, target)?;
    if !about.file_type().is_symlink() {
        fs::set_permissions(target, fs::Permissions::from_mode(about.mode() & 0o7777))?;
    }
    let time = |seconds, nanoseconds| TimeSpec::new(seconds, nanoseconds);
    let accessed = time(about.atime(), about.atime_nsec());
    let modified = time(about.mtime(), about.mtime_nsec());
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
        // Those are for overlayfs alone.
        if name.starts_with(b"trusted.overlay.") {
            continue;
        }
        let mut value = Vec::with_capacity(XATTR_MAX);
        lgetxattr(source, name, rustix::buffer::spare_capacity(&mut value))?;
        match lsetxattr(target, name, &value, XattrFlags::empty()) {
            // Not every file system keeps them.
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
    fn a_copy_is_what_the_tree_was() {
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
            let looks = |root: &Path| {
                let about = fs::symlink_metadata(root.join(name)).unwrap();
                (about.mode(), about.uid(), about.gid(), about.mtime_nsec(), about.mtime())
            };
            assert_eq!(looks(&from), looks(&to), "{name}");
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
