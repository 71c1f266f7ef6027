//! The namespaces that are attached, in memory and on disk.

use std::{collections::BTreeMap, fs, os::unix::fs::MetadataExt as _, path::Path};

use mesh_linux::Lease;
use mesh_net_types::{TaskId, task::InterfaceSpec};

use super::state_file::{LEASES, StateFile, read_persisted};
use crate::Config;

pub(super) struct Leases {
    pub(super) held: BTreeMap<TaskId, Lease>,
    /// The leases of detached tasks whose interfaces are not removed yet. If the node has lost its
    /// persisted records, the removal waits until a manager sends them again.
    pub(super) leaving: Vec<Lease>,
    pub(super) file: StateFile,
}

impl Leases {
    pub(super) fn read(config: &Config) -> Self {
        // A power cut also destroys the interfaces that the file describes.
        let file = StateFile::new(config, LEASES).unsynced();
        Self { held: read_persisted(&file.path), leaving: Vec::new(), file }
    }

    pub(super) fn persist(&mut self) {
        self.file.write(&self.held);
    }

    pub(super) fn interfaces(&self) -> impl Iterator<Item = &InterfaceSpec> {
        self.held.values().flat_map(|lease| &lease.interfaces)
    }

    /// Whether any task is on the cluster's networks.
    pub(super) fn need_cluster(&self) -> bool {
        self.held.values().any(|lease| need_cluster(&lease.interfaces))
    }
}

/// Lists the tasks that were still attached to networks when the data plane's driver last ran.
/// Returns `None` if no task has been attached since the data plane was last torn down.
pub fn leased(state_dir: &Path) -> Option<Vec<TaskId>> {
    let file = state_dir.join(LEASES);
    file.exists().then(|| read_persisted::<BTreeMap<TaskId, Lease>>(&file).into_keys().collect())
}

/// Whether a namespace that still exists has an interface that the managers leased. If the file
/// of leases is damaged, there may be one.
pub fn serves_cluster(state_dir: &Path) -> bool {
    let file = state_dir.join(LEASES);
    let bytes = fs::read(&file).unwrap_or_default();
    let Ok(leases) = serde_json::from_slice::<BTreeMap<TaskId, Lease>>(&bytes) else {
        return file.metadata().is_ok_and(|file| file.len() > 0);
    };

    let exists = |lease: &Lease| {
        let file = fs::metadata(&lease.path);
        file.is_ok_and(|file| (file.dev(), file.ino()) == (lease.netns.dev, lease.netns.ino))
    };
    leases.values().any(|lease| need_cluster(&lease.interfaces) && exists(lease))
}

/// Whether any of these interfaces is leased by the managers.
pub(super) fn need_cluster(interfaces: &[InterfaceSpec]) -> bool {
    interfaces.iter().any(|interface| !interface.endpoint.is_local())
}
