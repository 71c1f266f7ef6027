//! Lists how a container's writable layer changes the files of its image.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsStr,
    fs::{self, File, Metadata},
    io,
    os::unix::fs::{FileTypeExt as _, MetadataExt as _},
    path::{Path, PathBuf},
};

use rustix::fs::getxattr;

use super::{child, names, path_of};

/// What happened to a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    /// Both the image and the writable layer have the path. A directory counts as modified if
    /// anything below it has changed.
    Modified,
    /// The image lacks the path.
    Added,
    /// Only the image has the path.
    Deleted,
}

/// Compares the overlayfs directory `upper` with `layers`, which are listed lowest first. A
/// container without that directory has changed nothing.
///
/// # Errors
/// If a directory cannot be read.
pub fn changes(upper: &Path, layers: &[PathBuf]) -> io::Result<BTreeMap<PathBuf, Change>> {
    let mut found = BTreeMap::new();
    let lower = Lower(layers.iter().rev().cloned().collect());
    match File::open(upper) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        upper => compare(&upper?, &lower, Path::new("/"), false, &mut found)?,
    }
    Ok(found)
}

/// Adds the changes in and below one directory to `found`. `opaque` means that this directory or an
/// ancestor is an opaque overlayfs directory, which hides the image's entries.
fn compare(
    upper: &File,
    lower: &Lower,
    directory: &Path,
    opaque: bool,
    found: &mut BTreeMap<PathBuf, Change>,
) -> io::Result<()> {
    let mut all = BTreeSet::from_iter(names(upper, directory.iter().count())?);
    if opaque {
        for layer in &lower.0 {
            all.extend(names(&File::open(layer)?, 0)?);
        }
    }
    for name in all {
        let (path, before) = (directory.join(&name), lower.find(&name)?);
        match child(upper, &name)? {
            Some(handle) if !is_whiteout(&handle.metadata()?) => {
                let change = if before.is_some() { Change::Modified } else { Change::Added };
                if handle.metadata()?.is_dir() {
                    let opaque = opaque || is_opaque(&path_of(&handle));
                    compare(&handle, &before.unwrap_or_default(), &path, opaque, found)?;
                }
                found.insert(path, change);
            }
            _ => found.extend(before.map(|_| (path, Change::Deleted))),
        }
    }
    Ok(())
}

/// One directory of the image, as the list of layer directories that overlayfs would merge into it,
/// topmost first.
///
/// Access by path is safe here: each component was checked to be a directory, and layers never
/// change, so none can have become a symlink.
#[derive(Default)]
struct Lower(Vec<PathBuf>);

impl Lower {
    /// Looks a name up as overlayfs does. Returns `None` if the image lacks it, and an empty list
    /// if it is not a directory.
    fn find(&self, name: &OsStr) -> io::Result<Option<Self>> {
        let mut merged = Vec::new();
        for path in self.0.iter().map(|directory| directory.join(name)) {
            let metadata = match fs::symlink_metadata(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                metadata => metadata?,
            };
            if is_whiteout(&metadata) {
                break;
            }
            if !metadata.is_dir() {
                return Ok(Some(Self(merged)));
            }
            let hides_the_rest = is_opaque(&path);
            merged.push(path);
            if hides_the_rest {
                break;
            }
        }
        Ok((!merged.is_empty()).then_some(Self(merged)))
    }
}

fn is_whiteout(metadata: &Metadata) -> bool {
    metadata.file_type().is_char_device() && metadata.rdev() == 0
}

fn is_opaque(directory: &Path) -> bool {
    let mut value = [0];
    getxattr(directory, "trusted.overlay.opaque", &mut value[..]).is_ok() && value == *b"y"
}
