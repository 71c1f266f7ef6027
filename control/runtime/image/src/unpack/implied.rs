//! Restores the metadata of implied directories: directories that contain files of a layer, but
//! have no entry in its tar archive.
//!
//! Such a directory should keep its metadata from the layers below, which differ from image to
//! image. Overlayfs shows the metadata of the topmost layer, so each affected image gets an extra
//! top layer that holds only these directories. Without that layer, `/tmp` would stop being
//! writable for users as soon as a layer added a file there.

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
/// The kernel's size limit for a list of attribute names, and for one value.
const XATTR_BYTES_MAX: usize = 64 << 10;

/// An unpacked layer, and the directories in it that had no entry in its tar archive.
pub(crate) struct Layer<'a> {
    pub(crate) path: PathBuf,
    pub(crate) implied: &'a [String],
}

/// The metadata that the image should show for a directory. `source` is the directory's path in the
/// layer that supplies the metadata.
struct DirInfo {
    source: PathBuf,
    metadata: Metadata,
    /// Whether the metadata comes from a layer below the topmost one that contains the directory.
    /// overlayfs shows only the topmost layer's metadata, so such a directory needs correcting.
    inherited: bool,
}

/// Builds, in the empty directory `to`, an extra top layer with the directories that must inherit
/// their metadata from a lower layer. `layers` are ordered lowest first. Returns `false` if no
/// directory needs that.
pub(crate) fn build_top_layer(to: &Path, layers: &[Layer<'_>]) -> io::Result<bool> {
    let mut wanted = BTreeSet::new();
    for path in layers.iter().flat_map(|layer| layer.implied) {
        if find_directory(path, layers)?.is_some_and(|info| info.inherited) {
            // The extra top layer must also contain the directory's ancestors, and overlayfs will
            // show their metadata from there. So copy the ancestors' metadata too.
            let ends = path.match_indices('/').map(|(end, _)| end).chain([path.len()]);
            wanted.extend(ends.map(|end| &path[..end]));
        }
    }
    let mut created = Vec::new();
    // The set is sorted, so parents come before their children.
    for path in &wanted {
        let Some(info) = find_directory(path, layers)? else { continue };
        let new = to.join(path);
        fs::DirBuilder::new().mode(0o700).create(&new)?;
        chown(&new, Some(info.metadata.uid()), Some(info.metadata.gid()))?;
        copy_xattrs(&info.source, &new)?;
        let mode = Mode::from_raw_mode(info.metadata.mode() & 0o7777);
        chmodat(CWD, &new, mode, AtFlags::empty())?;
        created.push((new, info.metadata));
    }
    // Timestamps are set last, because creating a directory changes its parent's timestamps.
    for (new, metadata) in created.iter().rev() {
        let time = Timespec { tv_sec: metadata.mtime(), tv_nsec: metadata.mtime_nsec() };
        let times = Timestamps { last_access: time, last_modification: time };
        utimensat(CWD, new, &times, AtFlags::SYMLINK_NOFOLLOW)?;
    }
    Ok(!created.is_empty())
}

/// Finds the metadata that the image should show for the directory `path`. It comes from the
/// topmost layer whose archive has an entry for the directory. Without such an entry, it comes from
/// the topmost layer that has the directory at all. Symlinks are not followed, because they lead to
/// a different path.
fn find_directory(path: &str, layers: &[Layer<'_>]) -> io::Result<Option<DirInfo>> {
    let mut highest = None;
    for layer in layers.iter().rev() {
        let (mut source, mut found, mut is_opaque) = (layer.path.clone(), None, false);
        for part in path.split('/') {
            source.push(part);
            found = match fs::symlink_metadata(&source) {
                Ok(metadata) if metadata.is_dir() => Some(metadata),
                // A file or a whiteout hides the layers below.
                Ok(_) => return Ok(highest),
                Err(error) if error.kind() == io::ErrorKind::NotFound => None,
                Err(error) => return Err(error),
            };
            if found.is_none() {
                break;
            }
            is_opaque |= lgetxattr(&source, OPAQUE, &mut [0; 1][..]).is_ok();
        }
        if let Some(metadata) = found {
            let inherited = highest.is_some();
            if !layer.implied.iter().any(|implied| implied == path) {
                return Ok(Some(DirInfo { source, metadata, inherited }));
            }
            highest = highest.or(Some(DirInfo { source, metadata, inherited }));
        }
        if is_opaque {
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
