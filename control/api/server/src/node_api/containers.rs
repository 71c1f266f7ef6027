//! The interface to a node's containers, and what the node knows about each.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
    os::fd::AsFd,
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use async_trait::async_trait;
use mesh_api as api;
use mesh_image::{Image, files::Root};
use mesh_local::Status;
use mesh_types::{
    NetworkId, TaskId,
    container::LogDriver,
    output::{LogsOutput, LogsRequest},
    spec::PortSpec,
    task::{EndpointLease, TaskAssignment, TaskStatus},
    usage::Usage,
};
use tokio::sync::mpsc;

use super::{
    exec::{ExecRequest, ExecSession, TerminalSize},
    standalone::Lifecycle,
};
use crate::error::ApiError;

/// The containers of a node.
#[async_trait]
pub trait Containers: Send + Sync {
    /// Lists the containers that still have a record or files on this node, unordered.
    ///
    /// # Errors
    /// 500 if the node cannot read its records.
    async fn list(&self) -> Result<Vec<Container>, ApiError>;

    /// As [`Self::list`], but may omit stopped containers, of which a node can have thousands.
    async fn list_live(&self) -> Result<Vec<Container>, ApiError> {
        self.list().await
    }

    /// Lists the containers whose name is `needle` or whose id begins with it. The result may
    /// include others, so the caller must filter it.
    ///
    /// # Errors
    /// 500 if the node cannot read its records.
    async fn candidates(&self, _needle: &str) -> Result<Vec<Container>, ApiError> {
        self.list().await
    }

    /// The interface that creates, starts and stops standalone containers, if the node runs such
    /// containers.
    fn lifecycle(&self) -> Option<Arc<dyn Lifecycle>> {
        None
    }

    /// Whether a container still has a record or files on this node. The call is cheap.
    async fn is_there(&self, task: TaskId) -> bool;

    /// Runs a command in a container. Returns once the command has started.
    ///
    /// # Errors
    /// 409 if the container is not running, or the command cannot run.
    async fn exec(&self, task: TaskId, request: ExecRequest) -> Result<ExecSession, ApiError>;

    /// As [`Self::exec`], with the command's process id on the host if it is known.
    async fn exec_with_pid(
        &self,
        task: TaskId,
        request: ExecRequest,
    ) -> Result<(Option<u32>, ExecSession), ApiError> {
        Ok((None, self.exec(task, request).await?))
    }

    /// Attaches to the output of a container's main process. It also attaches to stdin, if the
    /// container keeps stdin open. Dropping the session does not stop the process.
    ///
    /// # Errors
    /// 409 if the container is not running.
    async fn attach(&self, task: TaskId) -> Result<ExecSession, ApiError>;

    /// Resizes the terminal of a container's main process.
    ///
    /// # Errors
    /// 409 if the process has no terminal.
    async fn resize(&self, task: TaskId, size: TerminalSize) -> Result<(), ApiError>;

    /// Sends a signal to a running container.
    ///
    /// # Errors
    /// 409 if the container is not running.
    async fn signal(&self, task: TaskId, signal: i32) -> Result<(), ApiError>;

    /// Sends `signal`, which defaults to the image's stop signal, and kills the container after
    /// `grace`. If `grace` is `None`, the container is never killed. Returns without waiting for
    /// the exit.
    ///
    /// # Errors
    /// 409 if the container is not running.
    async fn stop(
        &self,
        task: TaskId,
        signal: Option<i32>,
        grace: Option<Duration>,
    ) -> Result<(), ApiError>;

    /// Waits until a container has exited, and returns its exit status.
    ///
    /// # Errors
    /// 500 if the status cannot be known.
    async fn exit(&self, task: TaskId) -> Result<i32, ApiError>;

    /// Removes the record and files of an exited container.
    ///
    /// # Errors
    /// 500, with a message that says what remains.
    async fn remove(&self, task: TaskId) -> Result<(), ApiError>;

    /// The ids of a container's processes, as the host sees them.
    ///
    /// # Errors
    /// 409 if the container is not running.
    async fn processes(&self, task: TaskId) -> Result<BTreeSet<u32>, ApiError>;

    /// A container's resource usage.
    ///
    /// # Errors
    /// 409 if the container is not running.
    async fn usage(&self, task: TaskId) -> Result<Usage, ApiError>;

    /// Mounts a container's root file system, whether or not it is running. `with_mounts` includes
    /// its bind mounts and volumes.
    ///
    /// # Errors
    /// 409 if another request, such as a `docker cp`, uses the files for too long; 500 if they
    /// cannot be mounted.
    async fn files(&self, _task: TaskId, _with_mounts: bool) -> Result<Files, ApiError> {
        Err(ApiError::not_implemented("docker cp"))
    }

    /// Streams the output of containers, like [`super::NodeApi::task_logs`].
    fn logs(&self, request: LogsRequest) -> mpsc::Receiver<LogsOutput>;
}

/// A container, as its node knows it.
#[derive(Debug, Clone)]
pub struct Container {
    /// The task that the container belongs to.
    pub assignment: TaskAssignment,
    /// The task's status.
    pub status: TaskStatus,
    /// When the container was created. All times here are in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// When the container's program was started.
    pub started_ms: Option<u64>,
    /// How the container ended.
    pub end: Option<End>,
    /// The container's main process.
    pub program: Program,
    /// The container's image; `None` for host programs.
    pub image: Option<Image>,
    /// The container's mounts.
    pub mounts: Vec<api::MountPoint>,
    /// The container's log driver. With `None`, its output is only stored on the node.
    pub log: Option<LogDriver>,
    /// The container's network interfaces.
    pub interfaces: Vec<Interface>,
    /// For each host port of the container, the node's addresses on which it is published. A port
    /// without an entry is published on all IPv4 addresses.
    pub host_addresses: BTreeMap<PortSpec, Vec<IpAddr>>,
    /// The container's health, if it has a health check.
    pub health: Option<api::ContainerHealth>,
    /// The container's network namespace, while it has one.
    pub netns: Option<PathBuf>,
    /// The container's directory on the node.
    pub dir: PathBuf,
    /// The record in the local store, if this is a standalone container.
    pub stored: Option<Arc<mesh_local::Container>>,
}

/// How a container ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct End {
    /// The exit status, or 128 + n if signal n killed the container.
    pub code: i32,
    /// Whether the container ran out of memory.
    pub oom: bool,
    /// Why the container never started; empty if it did.
    pub error: String,
    /// When the container ended.
    pub at_ms: u64,
}

/// A container's main process, with the image's defaults filled in.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Program {
    /// The argument vector.
    pub argv: Vec<String>,
    /// The environment, as `KEY=value` entries.
    pub env: Vec<String>,
    /// The working directory.
    pub dir: String,
    /// The host name.
    pub hostname: String,
    /// The user, written as in a Dockerfile's `USER`. Empty means root.
    pub user: String,
    /// The stop signal, if the image names one.
    pub stop_signal: Option<String>,
}

/// An interface of a container, and the network that it is on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Interface {
    /// The interface's addresses.
    pub lease: EndpointLease,
    /// The network's id.
    pub network: NetworkId,
    /// The network's name, if the node knows it.
    pub name: String,
    /// The gateway in the subnet of the primary address, if the node knows it.
    pub gateway: Option<IpAddr>,
    /// The IPv6 gateway, on a dual-stack network.
    pub gateway6: Option<IpAddr>,
}

impl Container {
    pub(crate) fn task(&self) -> TaskId {
        self.assignment.id
    }

    pub(crate) fn state(&self) -> Status {
        match (&self.stored, self.started_ms, &self.end) {
            (Some(stored), ..) => stored.status(),
            (None, None, None) => Status::Created,
            (None, Some(_), None) if !self.status.state.is_final() => Status::Running,
            (None, ..) => Status::Exited,
        }
    }

    /// Whether the container is running or paused.
    pub(crate) fn runs(&self) -> bool {
        matches!(self.state(), Status::Running | Status::Paused)
    }

    /// Whether Docker would count the container as running. That includes a container that is
    /// paused or waiting to be restarted.
    pub(crate) fn is_up(&self) -> bool {
        self.runs() || self.state() == Status::Restarting
    }

    /// Fails if the container is paused or restarting, since its processes could not respond to a
    /// client.
    pub(crate) fn check_responsive(&self) -> Result<(), ApiError> {
        let reason = match self.state() {
            Status::Paused => "is paused, unpause the container first",
            Status::Restarting => "is restarting, wait until the container is running",
            _ => return Ok(()),
        };
        Err(ApiError::conflict(format!("Container {} {reason}", self.assignment.name)))
    }

    /// The interface that starts and stops this container, if it is standalone. `None` for the
    /// container of a task.
    pub(crate) fn lifecycle(&self, containers: &dyn Containers) -> Option<Arc<dyn Lifecycle>> {
        self.stored.as_ref().and_then(|_| containers.lifecycle())
    }
}

/// A container's file system, mounted so that the daemon can access it.
pub struct Files {
    /// The root directory. Dropping it unmounts the files, which may block.
    pub root: Box<dyn AsFd + Send>,
    /// The uid and gid that the container runs as. `Ok(None)` if it specifies no user, and `Err`
    /// with the reason if the user cannot be resolved.
    pub user: Result<Option<(u32, u32)>, String>,
}

impl fmt::Debug for Files {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Files").field("user", &self.user).finish_non_exhaustive()
    }
}

impl Files {
    pub(crate) fn root(&self) -> Root<'_> {
        Root(self.root.as_fd())
    }
}
