//! `/containers` and `/exec`: the tasks and the standalone containers of this node. These routes
//! need no manager, since they show only what the node itself knows.
//!
//! [`Containers`] is the interface to the node, [`mod@inspect`] converts to Docker's format, and
//! [`list`] filters.

mod attach;
mod create_update;
mod detach;
mod exec;
pub(super) mod files;
mod inspect;
mod lifecycle;
mod list;
mod logs;
pub mod standalone;
mod stats;
mod stream;
mod top;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use async_trait::async_trait;
use axum::{
    Extension, Json,
    extract::{Path, State},
};
use mesh_api as api;
use mesh_image::Image;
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

pub use self::files::Files;
use self::standalone::Lifecycle;
pub(super) use self::{
    attach::attach,
    create_update::{create, rename, set_paused, update},
    exec::{
        Execs, create as create_exec, inspect as inspect_exec, resize as resize_exec,
        start as start_exec,
    },
    inspect::DRIVER,
    lifecycle::{kill, prune, remove, resize, restart, start, stop, wait},
    list::{list, usage},
    logs::logs,
    stats::stats,
    top::top,
};
use super::{
    ApiError, Shared, convert,
    node_api::{ExecRequest, ExecSession, TerminalSize},
    request::Params,
};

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
    fn task(&self) -> TaskId {
        self.assignment.id
    }

    fn state(&self) -> Status {
        match (&self.stored, self.started_ms, &self.end) {
            (Some(stored), ..) => stored.status(),
            (None, None, None) => Status::Created,
            (None, Some(_), None) if !self.status.state.is_final() => Status::Running,
            (None, ..) => Status::Exited,
        }
    }

    /// Whether the container is running or paused.
    fn runs(&self) -> bool {
        matches!(self.state(), Status::Running | Status::Paused)
    }

    /// Whether Docker would count the container as running. That includes a container that is
    /// paused or waiting to be restarted.
    fn is_up(&self) -> bool {
        self.runs() || self.state() == Status::Restarting
    }

    /// Fails if the container is paused or restarting, since its processes could not respond to a
    /// client.
    fn check_responsive(&self) -> Result<(), ApiError> {
        let reason = match self.state() {
            Status::Paused => "is paused, unpause the container first",
            Status::Restarting => "is restarting, wait until the container is running",
            _ => return Ok(()),
        };
        Err(ApiError::conflict(format!("Container {} {reason}", self.assignment.name)))
    }

    /// The interface that starts and stops this container, if it is standalone. `None` for the
    /// container of a task.
    fn lifecycle(&self, containers: &dyn Containers) -> Option<Arc<dyn Lifecycle>> {
        self.stored.as_ref().and_then(|_| containers.lifecycle())
    }
}

/// Formats milliseconds since the Unix epoch as a timestamp of the API.
#[must_use]
pub fn time(ms: u64) -> String {
    convert::time(ms)
}

/// The attributes of a container's events: its labels, its image and its name.
#[must_use]
pub fn attributes(task: &TaskAssignment) -> api::Map {
    let mut attributes = inspect::labels(task);
    let extra = [("image", &task.spec.image), ("name", &task.name)];
    attributes.extend(extra.map(|(key, value)| (key.to_owned(), value.clone())));
    attributes
}

/// Records an event about a container.
fn record_event<const N: usize>(
    node_api: &Shared,
    task: &TaskAssignment,
    action: impl Into<String>,
    extra: [(&str, String); N],
) {
    let mut attributes = attributes(task);
    attributes.extend(extra.map(|(key, value)| (key.to_owned(), value)));
    node_api.local_events().record("container", action, task.id.container_id(), attributes);
}

/// All containers of this node.
async fn all(node_api: &Shared) -> Result<Vec<Container>, ApiError> {
    let Some(containers) = node_api.containers() else { return Ok(Vec::new()) };
    containers.list().await
}

/// Returns three container counts: total, running and paused.
pub(super) async fn count(node_api: &Shared) -> (usize, usize, usize) {
    let all = all(node_api).await.unwrap_or_default();
    let count = |state| all.iter().filter(|container| container.state() == state).count();
    (all.len(), count(Status::Running), count(Status::Paused))
}

/// Finds a container by its id, by its name with or without a leading slash, or by a prefix of its
/// id.
pub(super) async fn find(
    node_api: &Shared,
    needle: &str,
) -> Result<(Arc<dyn Containers>, Container), ApiError> {
    let missing = || ApiError::not_found(format!("No such container: {needle}"));
    let containers = node_api.containers().ok_or_else(missing)?;
    let all = containers.candidates(needle.strip_prefix('/').unwrap_or(needle)).await?;
    let ids: Vec<_> =
        all.iter().map(|c| (c.task().container_id(), c.assignment.name.clone())).collect();
    let index = pick(&ids, needle)?.ok_or_else(missing)?;
    let found = all.into_iter().nth(index).ok_or_else(missing)?;
    Ok((containers, found))
}

/// Returns the index of the (id, name) pair that `needle` refers to.
fn pick(known: &[(String, String)], needle: &str) -> Result<Option<usize>, ApiError> {
    let name = needle.strip_prefix('/').unwrap_or(needle);
    // A full id takes precedence over a name, because a user may give one container another's id as
    // its name.
    let named = known.iter().position(|(id, _)| id == needle);
    let named = named.or_else(|| known.iter().position(|(_, candidate)| candidate == name));
    if named.is_some() || needle.is_empty() {
        return Ok(named);
    }
    let mut prefixed = (0..known.len()).filter(|at| known[*at].0.starts_with(needle));
    match (prefixed.next(), prefixed.next()) {
        (_, Some(_)) => {
            Err(ApiError::bad_request(format!("multiple IDs found with provided prefix: {needle}")))
        }
        (found, None) => Ok(found),
    }
}

/// `GET /containers/{id}/json`.
pub(super) async fn inspect(
    State(node_api): State<Shared>,
    Extension(execs): Extension<Arc<Execs>>,
    Path(id): Path<String>,
    params: Params,
) -> Result<Json<serde_json::Value>, ApiError> {
    let (_, found) = find(&node_api, &id).await?;
    let mut view = inspect::inspected(&found);
    view.exec_ids = Some(execs.running_in(found.task())).filter(|ids| !ids.is_empty());
    if params.flag("size") {
        let written = inspect::size(&found).await?;
        view.size_rw = Some(written);
        view.size_root_fs = Some(inspect::root_size(&found, written));
    }
    let mut view = serde_json::json!(view);
    if let Some(stored) = &found.stored {
        inspect::stored::add_request(&mut view, &stored.spec.request);
    }
    Ok(Json(view))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn containers_are_found_as_users_name_them() {
        let known = [("ab12", "web.1.x"), ("ab34", "web.2.y"), ("cd56", "ab1")];
        let known = known.map(|(id, name)| (id.to_owned(), name.to_owned()));
        let find = |needle| pick(&known, needle).map_err(|error| error.message);
        assert_eq!(find("web.2.y"), Ok(Some(1)));
        assert_eq!(find("/web.2.y"), Ok(Some(1)));
        assert_eq!(find("ab3"), Ok(Some(1)));
        assert_eq!(find("ab1"), Ok(Some(2)), "a name comes before a prefix");
        assert_eq!(find("ab").unwrap_err(), "multiple IDs found with provided prefix: ab");
        assert_eq!((find(""), find("/"), find("web")), (Ok(None), Ok(None), Ok(None)));
    }
}
