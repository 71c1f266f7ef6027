//! Tells the mounts whose files stay on one node from those that are the same on every node.

use std::{
    fmt,
    path::{Path, PathBuf},
};

pub use mesh_types::label_keys::VOLUMES_LABEL;
use mesh_types::{
    container::{Mount, MountSource},
    spec::{Labels, ServiceSpec, TaskSpec},
    template::{self, NODE_FIELDS, SlotFacts},
};
use serde::{Deserialize, Serialize};

use super::node::Node;

/// Paths that describe or control a host. Stacks often mount them without `readonly`, but no task
/// keeps data there.
const HOST_INTERFACES: &[&str] = &[
    "/dev",
    "/etc/localtime",
    "/etc/timezone",
    "/proc",
    "/run",
    "/sys",
    "/var/lib/docker/containers",
    "/var/run",
];

/// Removable disks are mounted here, below one of the [`HOST_INTERFACES`].
const REMOVABLE_DISKS: &str = "/run/media";

/// Where programs keep files that they can do without. These are paths inside a container.
const SCRATCH_PATHS: &[&str] = &["/run", "/tmp", "/var/cache", "/var/log", "/var/tmp"];

/// The name of a volume, or the absolute path of a host directory. Templates are expanded, except
/// for the fields of the node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Source(String);

impl Source {
    /// Surplus slashes and dots in a path are dropped.
    #[must_use]
    pub fn new(name: &str) -> Self {
        let normalized: PathBuf = Path::new(name).components().collect();
        Self(normalized.to_string_lossy().into_owned())
    }

    /// The name or the path.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether this is a volume, and not a host directory.
    #[must_use]
    pub fn is_volume(&self) -> bool {
        !self.0.starts_with('/')
    }

    /// Whether this is a volume that has the same name on every node.
    #[must_use]
    pub fn is_movable(&self) -> bool {
        self.is_volume() && !self.0.contains("{{")
    }

    /// The source's name on a node.
    #[must_use]
    pub fn on(&self, node: &Node) -> Self {
        if !self.0.contains("{{") {
            return self.clone();
        }

        let id = node.id.to_string();
        let values = [&id, &node.description.hostname, &node.description.architecture];
        let fields = NODE_FIELDS.into_iter().zip(values);
        Self(fields.fold(self.0.clone(), |name, (field, value)| name.replace(field, value)))
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if self.is_volume() { "volume" } else { "host path" };
        write!(f, "{kind} {}", self.0)
    }
}

/// The values of the label `mesh.volumes`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum VolumePolicy {
    /// A task waits for its data.
    Stay,
    /// A task that cannot run with its data starts without it.
    Any,
}

impl VolumePolicy {
    pub(crate) fn parse(value: &str) -> Option<Self> {
        match value {
            "stay" => Some(Self::Stay),
            "any" => Some(Self::Any),
            _ => None,
        }
    }

    /// The policy that a service names, if it names one.
    pub(crate) fn of(spec: &ServiceSpec) -> Option<Self> {
        Self::of_labels(&spec.labels)
    }

    pub(crate) fn of_labels(labels: &Labels) -> Option<Self> {
        Self::parse(labels.get(VOLUMES_LABEL)?)
    }
}

/// The sources of all [`local_data`] of a slot.
pub(crate) fn sources(spec: &TaskSpec, facts: SlotFacts<'_>) -> impl Iterator<Item = Source> {
    local_mounts(spec).filter_map(move |mount| source(spec, mount, facts))
}

/// The named local volumes that a slot only reads.
pub(crate) fn read_volumes(spec: &TaskSpec, facts: SlotFacts<'_>) -> impl Iterator<Item = Source> {
    let mounts = spec.container.mounts.iter().filter(|it| it.read_only && is_local(&it.source));
    mounts.filter_map(move |mount| source(spec, mount, facts)).filter(Source::is_volume)
}

/// Whether a slot writes to a source only through binds at or below the [`SCRATCH_PATHS`]. A volume
/// is never scratch space, and nor is anything with `mesh.volumes=stay`.
pub(crate) fn is_scratch(spec: &TaskSpec, facts: SlotFacts<'_>, written: &Source) -> bool {
    if VolumePolicy::of_labels(facts.service_labels) == Some(VolumePolicy::Stay) {
        return false;
    }

    let is_scratch_bind = |mount: &Mount| {
        matches!(mount.source, MountSource::Bind { .. })
            && SCRATCH_PATHS.iter().any(|path| Path::new(&mount.target).starts_with(path))
    };
    let mut mounts = local_mounts(spec)
        .filter(|mount| source(spec, mount, facts).as_ref() == Some(written))
        .peekable();
    mounts.peek().is_some() && mounts.all(is_scratch_bind)
}

/// The source that a mount has in a slot, unless each task gets a new one.
pub(crate) fn source(spec: &TaskSpec, mount: &Mount, facts: SlotFacts<'_>) -> Option<Source> {
    let text = match &mount.source {
        MountSource::Bind { path, .. } => path,
        MountSource::Volume { name, options, .. } => name.as_ref().or(options.get("device"))?,
        MountSource::Tmpfs { .. } => return None,
    };

    if spec.container.templates && text.contains("{{") {
        return template::expand_for_slot(text, facts).map(|name| Source::new(&name));
    }
    Some(Source::new(text))
}

/// The first mount through which a task writes files that only its node has, and that the next
/// task of its slot needs.
pub(crate) fn local_data(spec: &TaskSpec) -> Option<&Mount> {
    local_mounts(spec).next()
}

/// Whether a template gives each slot local data of its own, even on one node.
pub(crate) fn is_per_slot(spec: &TaskSpec) -> bool {
    local_mounts(spec).any(names_slot)
}

/// Like [`is_per_slot`], but for any writable mount, also one on a file server.
pub(crate) fn writes_per_slot(spec: &TaskSpec) -> bool {
    spec.container.mounts.iter().filter(|mount| !mount.read_only).any(names_slot)
}

fn names_slot(mount: &Mount) -> bool {
    let has_slot = |source: &String| source.contains(".Task.Slot");
    match &mount.source {
        MountSource::Bind { path, .. } => has_slot(path),
        MountSource::Volume { name, options, .. } => {
            name.iter().chain(options.values()).any(has_slot)
        }
        MountSource::Tmpfs { .. } => false,
    }
}

fn local_mounts(spec: &TaskSpec) -> impl Iterator<Item = &Mount> {
    spec.container.mounts.iter().filter(|mount| !mount.read_only && is_local(&mount.source))
}

fn is_local(source: &MountSource) -> bool {
    match source {
        MountSource::Bind { path, .. } => holds_data(path),
        MountSource::Volume { name: Some(name), options, .. } if options.is_empty() => {
            !is_for_one_task(name)
        }
        MountSource::Volume { options, .. } => mounts_local_device(options),
        MountSource::Tmpfs { .. } => false,
    }
}

/// Whether a volume's options name a directory or a disk of the node, and not a file server.
fn mounts_local_device(options: &Labels) -> bool {
    let Some(device) = options.get("device") else { return false };

    let mut flags = options.get("o").into_iter().flat_map(|flags| flags.split(','));
    if flags.any(|flag| matches!(flag, "bind" | "rbind")) {
        return holds_data(device);
    }
    device.starts_with("/dev/")
}

fn holds_data(source: &str) -> bool {
    let path = Path::new(source);

    // The managers cannot look at the file, so only its name shows that it is a socket.
    let is_socket = path.extension().is_some_and(|ending| ending == "sock" || ending == "socket");
    let is_interface = HOST_INTERFACES.iter().any(|interface| path.starts_with(interface))
        && !path.starts_with(REMOVABLE_DISKS);

    !is_socket && !is_interface && !is_for_one_task(source)
}

/// Whether a template expands to another source for each task, so that no successor finds it.
fn is_for_one_task(source: &str) -> bool {
    source.contains("{{") && (source.contains(".Task.ID") || source.contains(".Task.Name"))
}
