//! A standalone container as the node stores it, and its conversion into a task for the agent.

use std::{sync::Arc, time::Duration};

use mesh_types::{
    NodeId, TaskId,
    bandwidth::Bandwidth,
    generic::Generic,
    record::NO_SERVICE,
    spec::{Labels, TaskSpec},
    standalone::{RuntimeOptions, Standalone},
    task::{TaskAssignment, TaskState},
};
use serde::{Deserialize, Serialize};

use crate::{
    RestartPolicy,
    networks::{Leased, NetworkRequest},
};

/// The stop grace period that stands for no limit. Unlike [`Duration::MAX`], it can be added to a
/// point in time.
const GRACE_MAX: Duration = Duration::from_secs(u32::MAX as u64);

/// A container that belongs to no service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Container {
    /// The id, which stays the same over all runs.
    pub id: TaskId,
    /// The name, without a leading slash.
    pub name: String,
    /// When the container was created. All times are in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// The user's settings.
    pub spec: Arc<Spec>,
    /// The addresses and ports of the current run. Empty between runs.
    pub leased: Leased,
    /// The container's lifecycle state.
    pub state: State,
}

/// The user's settings for a container.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Spec {
    /// What to run. It names the image by id, because a tag may move.
    pub task: TaskSpec,
    /// The image as the user named it.
    pub image_name: String,
    /// The networks to join and the ports to publish.
    pub networking: NetworkRequest,
    /// The container whose network namespace this container joins.
    pub network_of: Option<TaskId>,
    /// The container whose PID namespace this container joins (`--pid container:X`).
    pub pid_of: Option<TaskId>,
    /// The domain of the container's host name.
    pub domain: Option<String>,
    /// See [`Standalone::open_links`].
    pub open_links: bool,
    /// Whether a host name with a dot resolves on overlays. It does not for a container that is
    /// stored without this field, whose neighbours may rely on the outside host of that name.
    pub resolves_dotted_hostname: bool,
    /// The limit of the label `mesh.bandwidth`. A container that is stored without this field has
    /// none.
    #[serde(skip_serializing_if = "Bandwidth::is_unlimited")]
    pub bandwidth: Bandwidth,
    /// See [`Standalone::runtime`].
    #[serde(skip_serializing_if = "RuntimeOptions::is_default")]
    pub runtime: RuntimeOptions,
    /// The restart policy.
    pub restart: RestartPolicy,
    /// The container and its anonymous volumes are removed when it ends.
    pub auto_remove: bool,
    /// Whether the program's stdin is closed when the first attached client closes its input.
    pub stdin_once: bool,
    /// The initial size of the program's terminal, in columns and rows.
    pub console_size: Option<(u16, u16)>,
    /// The container's settings in the API's JSON form, kept because clients expect to read them
    /// back. The store never looks inside.
    pub request: serde_json::Value,
}

/// The part of a container's record that changes as the container starts and stops.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct State {
    /// The number of the latest run. Zero before the first start.
    pub run: u64,
    /// The phase of the latest run.
    pub phase: Phase,
    /// When the program last started. `None` if it never did.
    pub started_ms: Option<u64>,
    /// How the most recent finished run ended.
    pub exit: Option<Exit>,
    /// How often the policy has restarted the container since a user started it.
    pub restart_count: u32,
    /// The delay before the latest restart. Zero if a user started the latest run.
    pub(crate) delay_ms: u64,
    /// The pending request for the agent to stop the container, if there is one.
    pub(crate) stop: Option<Stop>,
    /// Whether a user stopped or killed the container, in which case the restart policy does not
    /// apply.
    pub(crate) stopped_by_user: bool,
}

/// The phase of a container's latest run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Phase {
    /// The container is not running, and stays so until a user starts it.
    #[default]
    Idle,
    /// The agent is starting the container.
    Starting,
    /// The program runs.
    Running,
    /// The program is frozen.
    Paused,
    /// The run has ended, and the restart policy asks for another.
    Restarting,
    /// The agent is removing the container's files.
    Removing,
}

impl Phase {
    /// Whether the container is starting, running or paused. In these phases it holds its addresses
    /// and ports.
    #[must_use]
    pub fn is_active(self) -> bool {
        matches!(self, Self::Starting | Self::Running | Self::Paused)
    }
}

/// How a run ended.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Exit {
    /// The number of the run.
    pub run: u64,
    /// The exit status. 128 + n means that signal n killed the program.
    pub code: i32,
    /// Whether the container ran out of memory.
    pub oom: bool,
    /// Why the program did not start. `None` if it did.
    pub error: Option<String>,
    /// When the run ended.
    pub at_ms: u64,
}

/// A request to end a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Stop {
    /// The signal to send instead of the container's stop signal.
    pub signal: Option<i32>,
    /// The time until SIGKILL. `None` means no limit.
    pub grace: Option<Duration>,
    /// Whether the stop is part of a restart. If so, `auto_remove` does not remove the container
    /// when this run ends.
    pub restarts: bool,
}

impl Stop {
    /// Sends SIGKILL at once.
    pub const KILL: Self = Self { signal: Some(9), grace: Some(Duration::ZERO), restarts: false };
}

/// A container's state in Docker's terms.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Status {
    /// The program has never run.
    Created,
    /// The program runs.
    Running,
    /// The program is frozen.
    Paused,
    /// The restart policy is about to start the program again.
    Restarting,
    /// The program has ended.
    Exited,
    /// The container is being removed.
    Removing,
}

impl Status {
    /// The name that users see.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Created => "created",
            Self::Running => "running",
            Self::Paused => "paused",
            Self::Restarting => "restarting",
            Self::Exited => "exited",
            Self::Removing => "removing",
        }
    }
}

impl Container {
    /// A container that has never been started.
    #[must_use]
    pub fn new(id: TaskId, name: String, spec: Spec, created_ms: u64) -> Self {
        let spec = Arc::new(spec);
        Self { id, name, created_ms, spec, leased: Leased::default(), state: State::default() }
    }

    /// Stands in for a container whose record is unreadable, so that its files are not removed as
    /// leftovers. It has no image, and cannot start.
    #[must_use]
    pub fn damaged(id: TaskId) -> Self {
        Self::new(id, format!("damaged_{}", id.hostname()), Spec::default(), 0)
    }

    /// The state that users see. A container that is starting keeps its previous status until its
    /// program runs.
    #[must_use]
    pub fn status(&self) -> Status {
        match self.state.phase {
            Phase::Running => Status::Running,
            Phase::Paused => Status::Paused,
            Phase::Removing => Status::Removing,
            Phase::Restarting => Status::Restarting,
            Phase::Starting if self.state.delay_ms > 0 => Status::Restarting,
            Phase::Idle | Phase::Starting if self.state.started_ms.is_some() => Status::Exited,
            Phase::Idle | Phase::Starting => Status::Created,
        }
    }

    /// The task that the agent runs for this container.
    #[must_use]
    pub fn assignment(&self) -> TaskAssignment {
        let Spec { stdin_once, auto_remove, console_size, network_of, pid_of, .. } = *self.spec;
        let State { run, phase, stop, .. } = self.state;
        let mut spec = self.spec.task.clone();
        if let Some(Stop { signal, grace, .. }) = stop {
            spec.stop_signal = signal.map(|signal| signal.to_string()).or(spec.stop_signal);
            spec.stop_grace_period = Some(grace.map_or(GRACE_MAX, |grace| grace.min(GRACE_MAX)));
        }
        let runs = phase.is_active() && stop.is_none();
        TaskAssignment {
            id: self.id,
            name: self.name.clone(),
            service: NO_SERVICE,
            service_name: String::new(),
            service_labels: Labels::new(),
            slot: None,
            // The node id is a placeholder. A node has an id only while it is in a cluster, but a
            // standalone container keeps running when its node joins or leaves one.
            node: NodeId::from_bits(0),
            spec,
            leases: self.leased.leases.clone(),
            desired: if runs { TaskState::Running } else { TaskState::Shutdown },
            drain: Duration::ZERO,
            ports: Vec::new(),
            generic: Generic::default(),
            bandwidth: self.spec.bandwidth,
            standalone: Some(Box::new(Standalone {
                run,
                image_name: Some(self.spec.image_name.clone()),
                links: self.leased.links().collect(),
                stdin_once,
                auto_remove,
                console_size,
                network_of,
                pid_of,
                domain: self.spec.domain.clone(),
                open_links: self.spec.open_links,
                runtime: self.spec.runtime.clone(),
            })),
        }
    }
}
