//! Reaches files whose path is longer than system calls accept.
//!
//! A container sees a volume under a short name, and may work in a deep directory. So it can create
//! files that have no valid path on the node.

use std::{
    io,
    ops::Deref,
    os::fd::{AsRawFd as _, OwnedFd},
    path::{Path, PathBuf},
};

use rustix::{
    fs::{Mode, OFlags, open},
    io::Errno,
};

/// The longest path that a system call accepts.
const PATH_BYTES_MAX: usize = 4095;

/// A path that system calls accept. It is valid only until it is dropped.
#[derive(Debug)]
pub(crate) struct ShortPath {
    path: PathBuf,
    /// The open directory at which `path` begins.
    _ancestor: Option<OwnedFd>,
}

impl ShortPath {
    /// Replaces the beginning of a long path by the name of an open directory. Calls relative to a
    /// descriptor would not do, since extended attributes have none before Linux 6.13.
    pub(crate) fn new(path: impl Into<PathBuf>) -> io::Result<Self> {
        let mut short = Self { path: path.into(), _ancestor: None };
        while !fits(&short) {
            let ancestor = short.ancestors().find(|ancestor| fits(ancestor));
            let ancestor = ancestor.ok_or(Errno::NAMETOOLONG)?;
            let rest = short.strip_prefix(ancestor).map_err(io::Error::other)?;

            let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
            let directory = open(ancestor, flags, Mode::empty())?;
            let path = Path::new("/proc/self/fd").join(directory.as_raw_fd().to_string());
            let path = path.join(rest);

            // Nothing is gained if a single component is too long.
            if path.as_os_str().len() >= short.as_os_str().len() {
                return Err(Errno::NAMETOOLONG.into());
            }
            short = Self { path, _ancestor: Some(directory) };
        }
        Ok(short)
    }
}

impl Deref for ShortPath {
    type Target = Path;

    fn deref(&self) -> &Path {
        &self.path
    }
}

impl AsRef<Path> for ShortPath {
    fn as_ref(&self) -> &Path {
        &self.path
    }
}

fn fits(path: &Path) -> bool {
    path.as_os_str().len() <= PATH_BYTES_MAX
}
