//! What a task keeps when its node starts it again under the same id: its output and its anonymous
//! volumes. Its writable layer starts empty, unless it is a standalone container.

use std::{collections::BTreeMap, fs, io, path::PathBuf};

use crate::{
    contract::{ContainerMountSource, ShimSpec, TaskDir},
    persist::{write_atomic, write_unsynced},
    remove_tree,
};

/// Writes a task's spec, and syncs it to disk only in these cases:
///
/// - The task has volumes. Only the spec records which anonymous volumes belong to the task, so it
///   must be as durable as the volumes' own records.
/// - The task is a standalone container that is kept after it exits. A restarted daemon reads the
///   spec to learn which image the container still needs.
///
/// # Errors
/// File system errors.
pub(crate) fn write_spec(dir: &TaskDir, spec: &ShimSpec) -> io::Result<()> {
    let bytes = serde_json::to_vec(spec)?;
    let is_new = !dir.spec().exists();
    let mut mounts = spec.container.iter().flat_map(|container| &container.mounts);
    let is_durable = spec.standalone.is_some() && !spec.is_volatile();
    if !is_durable
        && !mounts.any(|mount| matches!(mount.source, ContainerMountSource::Volume { .. }))
    {
        return write_unsynced(&dir.spec(), &bytes);
    }
    write_atomic(&dir.spec(), &bytes)?;
    // Sync the parent of a new task directory too. If a power cut lost the directory, the restarted
    // daemon would remove the task's anonymous volumes.
    dir.path().parent().filter(|_| is_new).map_or(Ok(()), |tasks| fs::File::open(tasks)?.sync_all())
}

/// Maps each mount point to the name of the volume that was mounted there in the task's last run.
///
/// # Errors
/// When the spec of that run cannot be read.
pub(crate) fn volumes(dir: &TaskDir) -> io::Result<BTreeMap<PathBuf, String>> {
    let container = TaskDir::read_json::<ShimSpec>(&dir.spec())?.and_then(|spec| spec.container);
    let mounts = container.into_iter().flat_map(|container| container.mounts);
    let volumes = mounts.filter_map(|mount| match mount.source {
        ContainerMountSource::Volume { name, .. } => Some((mount.target, name)),
        _ => None,
    });
    Ok(volumes.collect())
}

/// Removes the files of a task's last run. Keeps the output, the spec that names the task's
/// volumes, and a standalone container's writable layer.
///
/// The directory itself stays, because a restarted daemon releases the volumes of any task without
/// a directory.
///
/// # Errors
/// File system errors.
pub(crate) fn clear(dir: &TaskDir) -> io::Result<()> {
    let retained = [dir.version(), dir.spec(), dir.log(), dir.log_old(), dir.standalone_marker()];
    let layer = dir.is_standalone().then(|| dir.upper());
    for entry in fs::read_dir(dir.path())? {
        let entry = entry?;
        let path = entry.path();
        if layer.as_ref() == Some(&path) {
            continue;
        }
        if entry.file_type()?.is_dir() {
            remove_tree(&path)?;
        } else if !retained.contains(&path) {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}
