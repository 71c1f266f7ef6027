//! Tells the mounts whose files stay on one node from those that are the same on every node.

use std::path::Path;

use mesh_types::{
    container::{Mount, MountSource},
    spec::{Labels, TaskSpec},
};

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

/// The first mount through which a task writes files that only its node has, and that the next
/// task of its slot needs.
pub(super) fn local_data(spec: &TaskSpec) -> Option<&Mount> {
    local_mounts(spec).next()
}

/// Whether a template gives each slot local data of its own, even on one node.
pub(super) fn is_per_slot(spec: &TaskSpec) -> bool {
    let names_slot = |source: &String| source.contains(".Task.Slot");
    local_mounts(spec).any(|mount| match &mount.source {
        MountSource::Bind { path, .. } => names_slot(path),
        MountSource::Volume { name, options, .. } => {
            name.iter().chain(options.values()).any(names_slot)
        }
        MountSource::Tmpfs { .. } => false,
    })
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
