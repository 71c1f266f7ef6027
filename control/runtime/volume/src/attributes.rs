//! Reads and sets what a file has besides its content: owner, mode, times and extended attributes.

use std::{
    collections::BTreeMap,
    fs::{self, Metadata, Permissions},
    io,
    os::unix::fs::{MetadataExt as _, PermissionsExt as _, lchown},
    path::Path,
};

use rustix::{
    buffer::spare_capacity,
    fs::{
        AtFlags, CWD, Timespec, Timestamps, XattrFlags, lgetxattr, llistxattr, lremovexattr,
        lsetxattr, utimensat,
    },
    io::Errno,
};

use crate::short_path::ShortPath;

/// The kernel's size limit for a list of attribute names, and for one value (xattr(7)).
const XATTR_MAX: usize = 64 * 1024;
/// The attribute that each machine's own policy decides, so that a copy may differ in it.
pub const SELINUX: &[u8] = b"security.selinux";
pub(crate) const ACCESS_ACL: &[u8] = b"system.posix_acl_access";
pub(crate) const DEFAULT_ACL: &[u8] = b"system.posix_acl_default";

/// Extended attributes by name. ACLs and capabilities are among them.
pub type Xattrs = BTreeMap<Vec<u8>, Vec<u8>>;

/// Where files come from, which decides what a copy may leave out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    /// A copy leaves out sockets, what belongs to overlayfs, and the extended attributes that its
    /// file system does not support.
    Image,
    /// A copy keeps everything, or fails.
    Volume,
}

pub(crate) struct Attributes {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    /// A symbolic link has none.
    pub(crate) mode: Option<u32>,
    pub(crate) times: Timestamps,
    pub(crate) xattrs: Xattrs,
}

impl Attributes {
    pub(crate) fn read(path: &Path, metadata: &Metadata) -> io::Result<Self> {
        let times = Timestamps {
            last_access: Timespec { tv_sec: metadata.atime(), tv_nsec: metadata.atime_nsec() },
            last_modification: Timespec {
                tv_sec: metadata.mtime(),
                tv_nsec: metadata.mtime_nsec(),
            },
        };
        let mode = if metadata.is_symlink() { None } else { Some(metadata.mode() & 0o7777) };
        Ok(Self { uid: metadata.uid(), gid: metadata.gid(), mode, times, xattrs: xattrs(path)? })
    }

    pub(crate) fn apply(&self, target: &Path, origin: Origin) -> io::Result<()> {
        // The order matters: a new owner clears capabilities and setuid bits, and a new mode
        // changes the ACL.
        lchown(target, Some(self.uid), Some(self.gid))?;
        if let Some(mode) = self.mode {
            fs::set_permissions(target, Permissions::from_mode(mode))?;
        }

        for (name, value) in &self.xattrs {
            if origin == Origin::Image && name.starts_with(b"trusted.overlay.") {
                continue;
            }
            match lsetxattr(target, name.as_slice(), value, XattrFlags::empty()) {
                Ok(()) => {}
                Err(Errno::NOTSUP) if origin == Origin::Image => {}
                Err(_) if name == SELINUX => {}
                Err(error) => {
                    let name = name.escape_ascii();
                    let reason = format!("cannot set its extended attribute {name}: {error}");
                    return Err(io::Error::new(error.kind(), reason));
                }
            }
        }

        Ok(utimensat(CWD, target, &self.times, AtFlags::SYMLINK_NOFOLLOW)?)
    }
}

/// Reads a file's extended attributes. A symbolic link is not followed.
pub fn xattrs(path: &Path) -> io::Result<Xattrs> {
    let path = ShortPath::new(path)?;
    let mut names = Vec::<u8>::with_capacity(XATTR_MAX);
    match llistxattr(&*path, spare_capacity(&mut names)) {
        Ok(_) | Err(Errno::NOTSUP) => {}
        Err(error) => return Err(error.into()),
    }

    let mut all = Xattrs::new();
    for name in names.split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
        let mut value = Vec::<u8>::with_capacity(XATTR_MAX);
        lgetxattr(&*path, name, spare_capacity(&mut value))?;
        value.shrink_to_fit();
        all.insert(name.to_vec(), value);
    }
    Ok(all)
}

/// Creates the root of a copy, without the ACLs that it would inherit and pass on to every file.
pub(crate) fn create_root(path: &Path) -> io::Result<()> {
    fs::create_dir(path)?;
    for name in [ACCESS_ACL, DEFAULT_ACL] {
        match lremovexattr(path, name) {
            Ok(()) | Err(Errno::NODATA | Errno::NOTSUP) => {}
            Err(error) => return Err(error.into()),
        }
    }
    fs::set_permissions(path, Permissions::from_mode(0o700))
}
