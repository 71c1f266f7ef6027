//! The settings that a standalone container has in addition to those of a service's task.
//!
//! Such a container keeps its [`TaskId`] for life, and may be started many times. Each start is a
//! *run*. Within a run, the container's task state only moves forward. The next run resets it.

pub use mesh_net_types::standalone::Link;
use serde::{Deserialize, Serialize};

use crate::{
    ids::{NetworkId, TaskId},
    task::TaskAssignment,
};

/// The life cycle and the namespaces of a container that belongs to no service.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Standalone {
    /// Counts the container's starts. Zero means that it was never started. Changing the number
    /// starts the container again, with its writable layer, output and volumes intact.
    pub run: u64,
    /// The image as the user named it. The spec has its id.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image_name: Option<String>,
    /// Whether the program's standard input is closed when the first attached client closes its
    /// input.
    pub stdin_once: bool,
    /// The container is removed when it ends, so its files need not survive a power cut.
    pub auto_remove: bool,
    /// The initial size of the container's terminal, as columns and rows.
    pub console_size: Option<(u16, u16)>,
    /// The running container whose network namespace this one joins (`--network container:X`).
    pub network_of: Option<TaskId>,
    /// The aliases under which this container finds other containers (`--link`), each with its
    /// network.
    pub links: Vec<(NetworkId, Link)>,
    /// The container whose PID namespace this container joins (`--pid container:X`).
    pub pid_of: Option<TaskId>,
    /// The domain of the container's host name.
    pub domain: Option<String>,
    /// Whether the container gets more than [`LinkUse::Plain`](crate::task::LinkUse::Plain). It
    /// does not if an older release created it, so that an upgrade alone opens nothing.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub open_links: bool,
    /// Further settings of the container's runtime.
    #[serde(skip_serializing_if = "RuntimeOptions::is_default")]
    pub runtime: RuntimeOptions,
}

/// The settings of `docker run` that only the container's runtime reads.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RuntimeOptions {
    /// The container whose IPC namespace and `/dev/shm` this one joins (`--ipc container:X`).
    pub ipc_of: Option<TaskId>,
    /// The container has no `/dev/shm` (`--ipc none`).
    pub no_shm: bool,
    /// The paths that are hidden, in place of the default ones.
    pub masked_paths: Option<Vec<String>>,
    /// The paths that are read-only, in place of the default ones.
    pub readonly_paths: Option<Vec<String>>,
    /// What OCI hooks get to read (`--annotation`).
    pub annotations: crate::labels::Labels,
}

impl RuntimeOptions {
    /// Whether nothing is set.
    #[must_use]
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

impl TaskAssignment {
    /// The number that identifies a standalone container's latest start. `None` for a task of the
    /// cluster.
    #[must_use]
    pub fn run(&self) -> Option<u64> {
        self.standalone.as_ref().map(|standalone| standalone.run)
    }
}
