//! Resolves a container's requested devices into device files, mounts and hooks. This happens at
//! every start, because device numbers and CDI files change with reboots and drivers.

mod cdi;
#[cfg(test)]
mod tests;
mod yaml;

use std::{
    collections::BTreeMap,
    fs::{self, Metadata},
    os::unix::fs::{FileTypeExt as _, MetadataExt as _},
    path::{Component, Path, PathBuf},
};

use mesh_types::{
    host_access::{AllowedAccess, Device, DeviceAccess, DeviceKind, DeviceRule},
    task::TaskAssignment,
};
use serde::{Deserialize, Serialize};

use crate::contract::ContainerSpec;

/// These paths are private to each container, so a copy of the node's `/dev` omits them.
const NOT_COPIED: [&str; 5] = ["/dev/console", "/dev/mqueue", "/dev/ptmx", "/dev/pts", "/dev/shm"];

/// The files, mounts and hooks that a container needs for its devices.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Grants {
    /// The device files, by their path in the container.
    pub(crate) files: BTreeMap<PathBuf, DeviceFile>,
    pub(crate) mounts: Vec<cdi::Mount>,
    pub(crate) hooks: Vec<cdi::Hook>,
}

impl Grants {
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// A device file to create in a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DeviceFile {
    pub(crate) kind: DeviceKind,
    pub(crate) major: u32,
    pub(crate) minor: u32,
    pub(crate) mode: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    access: DeviceAccess,
}

impl DeviceFile {
    /// Describes a device file of the node from its metadata. Returns `None` if the file is not a
    /// device.
    fn from_metadata(file: &Metadata, access: DeviceAccess) -> Option<Self> {
        let kind = match file.file_type() {
            kind if kind.is_block_device() => DeviceKind::Block,
            kind if kind.is_char_device() => DeviceKind::Character,
            _ => return None,
        };
        let (major, minor) = (libc::major(file.rdev()), libc::minor(file.rdev()));
        let (mode, uid, gid) = (file.mode() & 0o777, file.uid(), file.gid());
        Some(Self { kind, major, minor, mode, uid, gid, access })
    }

    /// The rule that lets the container open the device.
    pub(crate) fn rule(&self) -> DeviceRule {
        let Self { kind, major, minor, access, .. } = *self;
        DeviceRule { kind: Some(kind), major: Some(major), minor: Some(minor), access }
    }
}

/// Refuses a task that asks for more access to the host than the node allows.
///
/// The scheduler checks this too, but its copy of the node's configuration may be stale. Standalone
/// containers are exempt, because the node's own operator creates them.
pub(crate) fn check(task: &TaskAssignment, allowed: &AllowedAccess) -> Result<(), String> {
    match allowed.denies(&task.spec.container.host_access) {
        Some(denied) if task.standalone.is_none() => Err(format!(
            "this node refuses the task ({denied}): change its meshd.toml. \
             See /usr/share/doc/mesh/docs/devices.md#services"
        )),
        _ => Ok(()),
    }
}

/// Fills in `container.grants` with the files, mounts and hooks that the container's devices need.
/// Also adds the environment variables and groups of its CDI devices.
///
/// # Errors
/// A message for the user.
pub(crate) fn resolve(
    container: &mut ContainerSpec,
    env: &mut Vec<String>,
    cdi_dirs: &[PathBuf],
) -> Result<(), String> {
    let ContainerSpec { host_access, grants, groups, .. } = container;
    if host_access.privileged {
        let dev = Path::new("/dev");
        grants.files.extend(files_below(dev, dev, DeviceAccess::ALL));
    }
    let mut names = Vec::new();
    for device in &host_access.devices {
        match device {
            Device::Path { source, target, access } => {
                grants.files.extend(files_at(Path::new(source), Path::new(target), *access)?);
            }
            Device::Cdi(name) => names.push(name.as_str()),
        }
    }
    for edits in cdi::edits(cdi_dirs, &names)? {
        for node in &edits.device_nodes {
            grants.files.insert(node.path.clone(), node.file()?);
        }
        crate::env::merge_env(env, &edits.env);
        // CDI says that the group 0 is ignored.
        groups.extend(edits.additional_gids.iter().filter(|gid| **gid != 0).map(u32::to_string));
        grants.mounts.extend(edits.mounts);
        grants.hooks.extend(edits.hooks);
    }
    // Outermost first, so that no mount hides a nested mount.
    grants.mounts.sort_by_key(|mount| mount.container_path.components().count());
    match grants.files.keys().find(|path| !is_below_dev(path)) {
        Some(path) => Err(format!("cannot put a device at {}: use a path in /dev", path.display())),
        None => Ok(()),
    }
}

fn is_below_dev(path: &Path) -> bool {
    path.parent().is_some_and(|parent| parent.starts_with("/dev"))
        && path.components().all(|part| part != Component::ParentDir)
}

/// Reads a device's metadata. It follows symbolic links, such as those in `/dev/serial/by-id`.
fn metadata(source: &Path) -> Result<Metadata, String> {
    fs::metadata(source)
        .map_err(|error| format!("cannot find device {} on this node: {error}", source.display()))
}

/// The device at `source`, or the devices in that directory.
fn files_at(
    source: &Path,
    target: &Path,
    access: DeviceAccess,
) -> Result<Vec<(PathBuf, DeviceFile)>, String> {
    let files = match DeviceFile::from_metadata(&metadata(source)?, access) {
        Some(file) => vec![(target.to_owned(), file)],
        None => files_below(source, target, access),
    };
    if files.is_empty() {
        let source = source.display();
        return Err(format!("{source} is not a device or a directory of devices: use --mount"));
    }
    Ok(files)
}

/// Lists the device files below `source`, without following symbolic links. Devices come and go, so
/// a file that cannot be read is skipped.
fn files_below(source: &Path, target: &Path, access: DeviceAccess) -> Vec<(PathBuf, DeviceFile)> {
    let mut files = Vec::new();
    for entry in fs::read_dir(source).into_iter().flatten().flatten() {
        let target = target.join(entry.file_name());
        match entry.metadata() {
            _ if NOT_COPIED.iter().any(|own| target == Path::new(own)) => {}
            Ok(dir) if dir.is_dir() => files.extend(files_below(&entry.path(), &target, access)),
            Ok(file) => {
                files.extend(DeviceFile::from_metadata(&file, access).map(|file| (target, file)))
            }
            Err(_) => {}
        }
    }
    files
}
