//! Reads the files of the Container Device Interface (CDI). In them a vendor lists the device
//! files, libraries, variables and hooks that a container needs for a device.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, Read as _},
    path::{Path, PathBuf},
};

use mesh_types::host_access::{DeviceAccess, DeviceKind};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{DeviceFile, metadata, yaml};

/// The size limit of one file.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// The keys whose values are numbers.
const NUMBERS: &[&str] = &["additionalGids", "fileMode", "gid", "major", "minor", "timeout", "uid"];

/// One CDI file. Its `containerEdits` stay raw JSON until they are used, so an unsupported edit of
/// one device does not break the file's other devices.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Spec {
    kind: String,
    devices: Vec<Device>,
    /// The edits that all devices of this file share. They are applied once if the container uses
    /// any of the devices.
    container_edits: Option<Value>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Device {
    name: String,
    container_edits: Option<Value>,
}

/// The changes that a CDI file makes to a container so that it can use a device. An unknown field
/// is an error, since the device may not work without it.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Edits {
    pub(super) env: Vec<String>,
    pub(super) device_nodes: Vec<DeviceNode>,
    pub(super) mounts: Vec<Mount>,
    pub(super) hooks: Vec<Hook>,
    pub(super) additional_gids: Vec<u32>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct DeviceNode {
    pub(super) path: PathBuf,
    host_path: Option<PathBuf>,
    #[serde(rename = "type")]
    kind: Option<String>,
    major: Option<u32>,
    minor: Option<u32>,
    file_mode: Option<u32>,
    permissions: Option<String>,
    uid: Option<u32>,
    gid: Option<u32>,
}

/// A mount that a CDI device needs. It is made before the CDI hooks run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Mount {
    pub(crate) host_path: PathBuf,
    pub(crate) container_path: PathBuf,
    #[serde(rename = "type")]
    pub(crate) kind: Option<String>,
    #[serde(default)]
    pub(crate) options: Vec<String>,
}

/// A CDI hook: a host program that runs while the container is created.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Hook {
    #[serde(rename = "hookName")]
    pub(crate) stage: Stage,
    pub(crate) path: PathBuf,
    pub(crate) args: Option<Vec<String>>,
    pub(crate) env: Option<Vec<String>>,
    pub(crate) timeout: Option<u32>,
}

/// The supported OCI hooks.
///
/// Two hooks are not supported: `startContainer` would run a program of the image before the
/// container is confined, and `poststop` needs a runtime that outlives the shim.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Stage {
    Prestart,
    CreateRuntime,
    CreateContainer,
    Poststart,
}

impl DeviceNode {
    /// The device file to create in the container. If this CDI entry lacks the device's type or
    /// major number, the type and numbers are read from the device file on the host.
    pub(super) fn file(&self) -> Result<DeviceFile, String> {
        let source = self.host_path.as_ref().unwrap_or(&self.path);
        let unsupported = || format!("{} is not a block or character device", source.display());
        let access = match self.permissions.as_deref() {
            None | Some("") => DeviceAccess::ALL,
            Some("none") => DeviceAccess::default(),
            Some(letters) => letters.parse()?,
        };
        let kind = match self.kind.as_deref() {
            None | Some("") => None,
            Some("b") => Some(DeviceKind::Block),
            Some("c" | "u") => Some(DeviceKind::Character),
            Some(_) => return Err(unsupported()),
        };
        let file = match (kind, self.major) {
            (Some(kind), Some(major @ 1..)) => {
                let minor = self.minor.unwrap_or(0);
                DeviceFile { kind, major, minor, mode: 0o666, uid: 0, gid: 0, access }
            }
            _ => DeviceFile::from_metadata(&metadata(source)?, access).ok_or_else(unsupported)?,
        };
        Ok(DeviceFile {
            mode: self.file_mode.map_or(file.mode, |mode| mode & 0o777),
            uid: self.uid.unwrap_or(file.uid),
            gid: self.gid.unwrap_or(file.gid),
            ..file
        })
    }
}

/// The edits for the named devices, in the order in which they apply.
///
/// # Errors
/// A message for the user.
pub(super) fn edits(dirs: &[PathBuf], names: &[&str]) -> Result<Vec<Edits>, String> {
    if names.is_empty() {
        return Ok(Vec::new());
    }
    let registry = Registry::read(dirs);
    let (mut used_names, mut used_files) = (BTreeSet::new(), BTreeSet::new());
    let mut all = Vec::new();
    for name in names.iter().filter(|name| used_names.insert(**name)) {
        let (path, spec, device) = registry.find(name)?;
        let common = spec.container_edits.as_ref().filter(|_| used_files.insert(path));
        for edits in common.into_iter().chain(&device.container_edits) {
            all.push(Edits::deserialize(edits).map_err(|error| {
                format!("cannot use CDI device {name} of {}: {error}", path.display())
            })?);
        }
    }
    Ok(all)
}

/// The CDI files of all configured directories. One vendor's broken file does not affect another
/// vendor's devices.
struct Registry {
    files: Vec<(PathBuf, Result<Spec, String>)>,
}

impl Registry {
    fn read(dirs: &[PathBuf]) -> Self {
        let entries = dirs.iter().flat_map(fs::read_dir).flatten().flatten();
        let paths = entries.map(|entry| entry.path());
        let paths =
            paths.filter(|file| file.extension().is_some_and(|e| e == "json" || e == "yaml"));
        Self { files: paths.map(|path| (path.clone(), read(&path))).collect() }
    }

    /// Finds a CDI device by name. A later directory overrides an earlier one. Within a directory a
    /// name must be unique.
    fn find(&self, name: &str) -> Result<(&Path, &Spec, &Device), String> {
        let mut found = self.files.iter().rev().filter_map(|(path, spec)| {
            let spec = spec.as_ref().ok()?;
            let own = name.strip_prefix(&spec.kind)?.strip_prefix('=')?;
            Some((path.as_path(), spec, spec.devices.iter().find(|device| device.name == own)?))
        });
        match (found.next(), found.next()) {
            (Some((first, ..)), Some((second, ..))) if first.parent() == second.parent() => {
                Err(format!(
                    "CDI device {name} is defined in both {} and {}: remove one",
                    first.display(),
                    second.display()
                ))
            }
            (Some(found), _) => Ok(found),
            (None, _) => {
                let broken = self.files.iter().find_map(|(path, spec)| {
                    Some(format!(" (cannot read {}: {})", path.display(), spec.as_ref().err()?))
                });
                Err(format!(
                    "no CDI device {name} on this node{}: install its vendor's CDI file. \
                     See /usr/share/doc/mesh/docs/devices.md#gpus",
                    broken.unwrap_or_default()
                ))
            }
        }
    }
}

fn read(path: &Path) -> Result<Spec, String> {
    let text = File::open(path).and_then(|file| io::read_to_string(file.take(FILE_BYTES_MAX + 1)));
    let text = text.map_err(|error| error.to_string())?;
    if text.len() as u64 > FILE_BYTES_MAX {
        return Err(format!("the file is larger than {FILE_BYTES_MAX} bytes"));
    }
    // Editors on Windows begin a file with a byte order mark.
    let text = text.trim_start_matches('\u{feff}');
    let mut spec = if path.extension().is_some_and(|extension| extension == "json") {
        serde_json::from_str(text).map_err(|error| error.to_string())?
    } else {
        yaml::to_json(text, NUMBERS)?
    };
    drop_nulls(&mut spec);
    serde_json::from_value(spec).map_err(|error| error.to_string())
}

/// Removes the keys whose value is `null`, so that they count as absent. Generators written in Go
/// emit `null` for an empty list.
fn drop_nulls(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(drop_nulls),
        Value::Object(fields) => {
            fields.retain(|_, value| !value.is_null());
            fields.values_mut().for_each(drop_nulls);
        }
        _ => {}
    }
}
