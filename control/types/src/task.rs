//! Task states, leases, and the assignments that managers send to nodes.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

pub use mesh_net_types::task::{
    EndpointLease, GATEWAY_IFNAME, InterfaceKind, InterfaceSpec, LinkUse,
};
use serde::{Deserialize, Serialize};

pub use crate::task_state::TaskState;
use crate::{
    bandwidth::{Bandwidth, LimitStatus},
    cause::{Cause, Failure},
    generic::Generic,
    ids::{NodeId, ServiceId, TaskId},
    labels::Labels,
    net::Protocol,
    plain_text::plain_line,
    spec::TaskSpec,
    standalone::Standalone,
};

/// The limits of the lists of sources in a [`TaskStatus`]. One beyond them counts as local data.
const SOURCES_MAX: usize = 128;
const SOURCE_LENGTH_MAX: usize = 1024;

/// The status that a task's node reports.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct TaskStatus {
    /// The task's current state.
    pub state: TaskState,
    /// When the state was reported, in milliseconds since the Unix epoch.
    pub since_ms: u64,
    /// The current activity in a few words (`started`, `preparing network`). It is never empty for
    /// a state that is not final.
    pub message: String,
    /// Why the task is waiting or has failed. Empty if there is no problem.
    pub err: String,
    /// The machine-readable cause of `err`, or [`Cause::Pulling`] while the image is pulled. Stored
    /// statuses of levels 1 and 2 have none, so the store derives it from their text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<Cause>,
    /// The process id on the node, while the task runs.
    pub pid: Option<u32>,
    /// The exit status, once the task has ended. 128 + n means that signal n killed it.
    pub exit_code: Option<i32>,
    /// Whether the task is running but has failed its health check. It then gets no new
    /// connections.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub unhealthy: bool,
    /// Whether the container has a writable volume, declared by either the spec or the image.
    ///
    /// It is `None` until the container is prepared, and always for a task that runs a host
    /// program.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub writes_volume: Option<bool>,
    /// The names of the writable volumes and the bind sources that keep no data on the node, since
    /// they are sockets, in memory or on a file server. Nodes before release 0.5 report none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub portable_sources: Vec<String>,
    /// Whether one of the task's writable mounts is on a file server, where other nodes reach it.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub writes_file_server: bool,
    /// What the node has found in the task's named volumes, once its program has started. Volumes
    /// with mount options are not listed.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub volumes: BTreeMap<String, Content>,
    /// The bandwidth limit on the node. It is `None` if the task has no limit there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bandwidth: Option<Box<LimitStatus>>,
}

/// What a volume holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Content {
    /// Nothing, or only the unchanged files of an image. Any node could make the same volume.
    Blank,
    /// Anything else.
    Data,
}

impl TaskStatus {
    /// Removes what the managers of release 0.5 would not store.
    pub fn drop_new_fields(&mut self) {
        self.writes_file_server = false;
        self.volumes.clear();
    }

    /// Returns the status with `err` and `cause` set from `failure`.
    #[must_use]
    pub fn with_error(self, failure: Failure) -> Self {
        Self { err: failure.text, cause: Some(failure.cause), ..self }
    }

    /// Whether exactly this bandwidth limit is in force.
    #[must_use]
    pub fn has_limit(&self, limit: Bandwidth) -> bool {
        match &self.bandwidth {
            Some(status) => status.limit == limit && status.failure.is_none(),
            None => limit.is_unlimited(),
        }
    }

    /// Sanitizes `message` and `err` into one plain line each. They quote untrusted text from
    /// health checks, images and registries, and every client prints them. Also limits the sources.
    pub fn clean(&mut self) {
        self.message = plain_line(&self.message);
        self.err = plain_line(&self.err);
        if let Some(status) = &mut self.bandwidth {
            status.failure = status.failure.as_deref().map(plain_line);
        }

        self.portable_sources.retain(|source| source.len() <= SOURCE_LENGTH_MAX);
        self.portable_sources.truncate(SOURCES_MAX);

        self.volumes.retain(|name, _| name.len() <= SOURCE_LENGTH_MAX);
        while self.volumes.len() > SOURCES_MAX {
            self.volumes.pop_last();
        }
    }
}

/// An update that tells a node which tasks it has. The node keeps an ended task's output until an
/// update removes that task from the set.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TaskSet {
    /// The tasks that are assigned to the node, including tasks that it should stop.
    pub assigned: Vec<TaskAssignment>,
    /// The tasks that have ended on the node.
    pub ended: BTreeSet<TaskId>,
    /// `None` if this is the complete set. Otherwise this is an incremental update: the node no
    /// longer has the tasks in `gone`, and tasks that are not mentioned are unchanged.
    pub gone: Option<BTreeSet<TaskId>>,
}

/// Everything that a node needs to run a task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskAssignment {
    /// The task.
    pub id: TaskId,
    /// The task's name: `<service>.<slot>.<task id>`. In a global service, the node id replaces the
    /// slot.
    pub name: String,
    /// The task's service.
    pub service: ServiceId,
    /// The service's name.
    pub service_name: String,
    /// The service's labels, for expanding the templates in `spec`. Empty if the task does not have
    /// templates enabled.
    #[serde(default)]
    pub service_labels: Labels,
    /// The task's slot. `None` for global services.
    pub slot: Option<u64>,
    /// The node.
    pub node: NodeId,
    /// What to run.
    pub spec: TaskSpec,
    /// The leases of the task's interfaces.
    pub leases: Vec<EndpointLease>,
    /// The desired state: `Ready`, `Running`, `Shutdown` or `Remove`. When a task is to stop, this
    /// stays at `Running` until the nodes' load balancers have stopped sending it new connections.
    pub desired: TaskState,
    /// How long open connections may take to end before the task gets its stop signal.
    #[serde(default)]
    pub drain: Duration,
    /// The target ports of the service's published ports. The task counts as running once it
    /// listens on them.
    #[serde(default)]
    pub ports: Vec<(Protocol, u16)>,
    /// The generic resources that the task was assigned on its node.
    #[serde(default)]
    pub generic: Generic,
    /// The task's bandwidth limit, which may change while it runs.
    #[serde(default, skip_serializing_if = "Bandwidth::is_unlimited")]
    pub bandwidth: Bandwidth,
    /// Set for a container that belongs to no service. Managers never set it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standalone: Option<Box<Standalone>>,
}
