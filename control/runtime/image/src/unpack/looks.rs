//! Directories that a layer has only for what is in them. Their builder did not describe them, so
//! they are to look as in the layers below, which differ from image to image: each image that needs
//! it gets a layer on top that has these directories and nothing else. In overlayfs, its looks
//! count. Without it, `/tmp` is closed to users once a layer adds a file there.

use std::{
    collections::BTreeSet,
    fs::{self, Metadata},
    io,
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _, chown},
    path::{Path, PathBuf},
};

use rustix::{
    fs::{
        AtFlags, CWD, Mode, Timespec, Timestamps, XattrFlags, chmodat, lgetxattr, llistxattr,
        lsetxattr, utimensat,
    },
    io::Errno,
};

use super::tree::OVERLAY;

const OPAQUE: &str = "trusted.overlay.opaque";
/// The kernel's own limit.
const XATTR_BYTES_MAX: usize = 64 << 10;

/// A layer, and the directories that it does not describe.
pub(crate) struct Layer<'a> {
    pub(crate) path: PathBuf,
    pub(crate) implied: &'a [String],
}

/// A directory as the stack shows it.
struct Look {
    at: PathBuf,
    about: Metadata,
    /// It is not what the highest layer that has it says.
    inherited: bool,
}

/// Fills an empty directory with those that look otherwise than the layers say, the lowest of
/// which is the first. `false` if there is none.
pub(crate) fn complete(to: &Path, layers: &[Layer<'_>]) -> io::Result<bool> {
    let mut wanted = BTreeSet::new();
    for path in layers.iter().flat_map(|layer| layer.implied) {
        if look(path, layers)?.is_some_and(|look| look.inherited) {
            // On the way there, too, it is this layer that counts.
            let ends = path.match_indices('/').map(|(end, _)| end).chain([path.len()]);
            wanted.extend(ends.map(|end| &path[..end]));
        }
    }
    let mut made = Vec::new();
    // Those above come first.
    for path in &wanted {
        let Some(look) = look(path, layers)? else { continue };
        let new = to.join(path);
        fs::DirBuilder::new().mode(0o700).create(&new)?;
        chown(&new, Some(look.about.uid()), Some(look.about.gid()))?;
        copy_xattrs(&look.at, &new)?;
        let mode = Mode::from_raw_mode(look.about.mode() & 0o7777);
        chmodat(CWD, &new, mode, AtFlags::empty())?;
        made.push((new, look.about));
    }
    // What is made in a directory changes its time.
    for (new, about) in made.iter().rev() {
        let time = Timespec { tv_sec: about.mtime(), tv_nsec: about.mtime_nsec() };
        let times = Timestamps { last_access: time, last_modification: time };
        utimensat(CWD, new, &times, AtFlags::SYMLINK_NOFOLLOW)?;
    }
    Ok(!made.is_empty())
}

/// The directory of this name, if the stack has one. No link is followed: what is behind one has
/// another name.
fn look(path: &str, layers: &[Layer<'_>]) -> io::Result<Option<Look>> {
    let mut highest = None;
    for layer in layers.iter().rev() {
        let (mut at, mut found, mut hides) = (layer.path.clone(), None, false);
        for part in path.split('/') {
            at.push(part);
            found = match fs::symlink_metadata(&at) {
                Ok(about) if about.is_dir() => Some(about),
                // A file or a deletion: what is below does not count.
                Ok(_) => return Ok(highest),
                Err(error) if error.kind() == io::ErrorKind::NotFound => None,
                Err(error) => return Err(error),
            };
            if found.is_none() {
                break;
            }
            hides |= lgetxattr(&at, OPAQUE, &mut [0; 1][..]).is_ok();
        }
        if let Some(about) = found {
            let inherited = highest.is_some();
            if !layer.implied.iter().any(|implied| implied == path) {
                return Ok(Some(Look { at, about, inherited }));
            }
            highest = highest.or(Some(Look { at, about, inherited }));
        }
        if hides {
            break;
        }
    }
    Ok(highest)
}

fn copy_xattrs(from: &Path, to: &Path) -> io::Result<()> {
    let mut names = vec![0; XATTR_BYTES_MAX];
    let length = match llistxattr(from, &mut names[..]) {
        Err(Errno::NOTSUP) => return Ok(()),
        length => length?,
    };
    let names = names[..length].split(|byte| *byte == 0);
    for name in names.filter(|name| !name.is_empty() && !name.starts_with(OVERLAY)) {
        let mut value = vec![0; XATTR_BYTES_MAX];
        let length = lgetxattr(from, name, &mut value[..])?;
        lsetxattr(to, name, &value[..length], XattrFlags::empty())?;
    }
    Ok(())
}
