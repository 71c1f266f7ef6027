//! `/containers` and `/exec`: the containers of the node that is asked, which are its tasks. They
//! need no manager: what is shown is what the node itself knows.
//!
//! [`Containers`] is what the node is asked; [`show`] puts it into Docker's words, [`list`]
//! chooses.

mod act;
mod attach;
mod exec;
mod list;
mod logs;
mod show;
mod stats;
mod stream;
mod top;

use std::{collections::BTreeSet, path::PathBuf, sync::Arc, time::Duration};

use async_trait::async_trait;
use axum::{
    Extension, Json,
    extract::{Path, State},
};
use mesh_api as api;
use mesh_image::Image;
use mesh_types::{
    NetworkId, TaskId,
    container::LogDriver,
    output::{LogsOutput, LogsRequest},
    task::{EndpointLease, TaskAssignment, TaskStatus},
    usage::Usage,
};
use tokio::sync::mpsc;

pub(super) use self::{
    act::{kill, prune, remove, resize, restart, start, stop, wait},
    attach::attach,
    exec::{
        Execs, create as create_exec, inspect as inspect_exec, resize as resize_exec,
        start as start_exec,
    },
    list::{list, usage},
    logs::logs,
    show::DRIVER,
    stats::stats,
    top::top,
};
use super::{
    ApiError, Shared, convert,
    node_api::{ExecRequest, ExecSession, TerminalSize},
    request::Params,
};

/// The containers of a node that is in a cluster.
#[async_trait]
pub trait Containers: Send + Sync {
    /// All of which there is something, in no order.
    ///
    /// # Errors
    /// 500 when the node cannot read what it keeps.
    async fn list(&self) -> Result<Vec<Container>, ApiError>;

    /// Whether there is still something of one. Cheap.
    async fn is_there(&self, task: TaskId) -> bool;

    /// Runs a command in one. Returns when it has begun.
    ///
    /// # Errors
    /// 409 if the container does not run, or the command cannot.
    async fn exec(&self, task: TaskId, request: ExecRequest) -> Result<ExecSession, ApiError>;

    /// Listens to the program of one, and writes to it if its input stays open. Dropped, the
    /// session ends nothing.
    ///
    /// # Errors
    /// 409 if it does not run.
    async fn attach(&self, task: TaskId) -> Result<ExecSession, ApiError>;

    /// Gives the terminal of one's program another size.
    ///
    /// # Errors
    /// 409 if it has none.
    async fn resize(&self, task: TaskId, size: TerminalSize) -> Result<(), ApiError>;

    /// Sends a signal to one that runs.
    ///
    /// # Errors
    /// 409 if it does not.
    async fn signal(&self, task: TaskId, signal: i32) -> Result<(), ApiError>;

    /// Asks one to end, by a signal or by that of its image, and kills it after `grace`; never
    /// without. Returns at once.
    ///
    /// # Errors
    /// 409 if it does not run.
    async fn stop(
        &self,
        task: TaskId,
        signal: Option<i32>,
        grace: Option<Duration>,
    ) -> Result<(), ApiError>;

    /// Waits until one has ended; its exit status.
    ///
    /// # Errors
    /// 500 if that will not be known.
    async fn exit(&self, task: TaskId) -> Result<i32, ApiError>;

    /// Removes what is left of one that has ended.
    ///
    /// # Errors
    /// 500 with what remains.
    async fn remove(&self, task: TaskId) -> Result<(), ApiError>;

    /// The process ids, on the node, of what runs in one.
    ///
    /// # Errors
    /// 409 if it does not run.
    async fn processes(&self, task: TaskId) -> Result<BTreeSet<u32>, ApiError>;

    /// What one takes of the node.
    ///
    /// # Errors
    /// 409 if it does not run.
    async fn usage(&self, task: TaskId) -> Result<Usage, ApiError>;

    /// Their output; as [`super::NodeApi::task_logs`].
    fn logs(&self, request: LogsRequest) -> mpsc::Receiver<LogsOutput>;
}

/// A container, as its node knows it.
#[derive(Debug, Clone)]
pub struct Container {
    /// The task that it is of.
    pub assignment: TaskAssignment,
    /// How that fares.
    pub status: TaskStatus,
    /// When it was made, in milliseconds since the Unix epoch, as all times here.
    pub created_ms: u64,
    /// When its program was started.
    pub started_ms: Option<u64>,
    /// How it ended.
    pub end: Option<End>,
    /// What runs in it.
    pub program: Program,
    /// Its image; `None` for programs of the host.
    pub image: Option<Image>,
    /// What is mounted into it.
    pub mounts: Vec<api::MountPoint>,
    /// Where its output goes; `None`: to its node alone.
    pub log: Option<LogDriver>,
    /// Its interfaces.
    pub interfaces: Vec<Interface>,
    /// Whether it is well, if that is tested.
    pub health: Option<api::ContainerHealth>,
    /// Its network namespace, while it has one.
    pub netns: Option<PathBuf>,
    /// Where its files are on the node.
    pub dir: PathBuf,
}

/// How a container ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct End {
    /// The exit status; 128 + n: killed by signal n.
    pub code: i32,
    /// It had taken too much memory.
    pub oom: bool,
    /// Why it never ran; empty if it did.
    pub error: String,
    /// When.
    pub at_ms: u64,
}

/// What runs in a container, with what its image says filled in.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Program {
    /// The argument vector.
    pub argv: Vec<String>,
    /// `KEY=value`.
    pub env: Vec<String>,
    /// The working directory.
    pub dir: String,
    /// The host name.
    pub hostname: String,
    /// Who runs it, in the image's words; empty: root.
    pub user: String,
    /// The signal that it ends well by, if its image names one.
    pub stop_signal: Option<String>,
}

/// An interface of a container, and the network that it is on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Interface {
    /// Its address.
    pub lease: EndpointLease,
    /// The network's id.
    pub network: NetworkId,
    /// The network's name, if the node was told.
    pub name: String,
    /// The network's gateway, if the node was told.
    pub gateway: Option<std::net::IpAddr>,
}

impl Container {
    /// The task.
    fn task(&self) -> TaskId {
        self.assignment.id
    }

    /// Whether a program runs in it.
    fn runs(&self) -> bool {
        self.started_ms.is_some() && self.end.is_none() && !self.status.state.is_final()
    }
}

/// A time as every answer of the API has it, from milliseconds since the Unix epoch.
#[must_use]
pub fn time(ms: u64) -> String {
    convert::time(ms)
}

/// What events say of a container: its labels, its image and its name.
#[must_use]
pub fn attributes(task: &TaskAssignment) -> api::Map {
    let mut attributes = show::labels(task);
    let more = [("image", &task.spec.image), ("name", &task.name)];
    attributes.extend(more.map(|(key, value)| (key.to_owned(), value.clone())));
    attributes
}

/// Tells what was done to a container.
fn tell<const N: usize>(
    node_api: &Shared,
    task: &TaskAssignment,
    action: impl Into<String>,
    more: [(&str, String); N],
) {
    let mut attributes = attributes(task);
    attributes.extend(more.map(|(key, value)| (key.to_owned(), value)));
    node_api.local_events().tell("container", action, task.id.container_id(), attributes);
}

/// All containers of this node; outside of a cluster it has none.
async fn all(node_api: &Shared) -> Result<Vec<Container>, ApiError> {
    match node_api.containers() {
        Some(containers) => containers.list().await,
        None => Ok(Vec::new()),
    }
}

/// How many there are, and how many of them run.
pub(super) async fn count(node_api: &Shared) -> (usize, usize) {
    let all = all(node_api).await.unwrap_or_default();
    (all.len(), all.iter().filter(|container| container.runs()).count())
}

/// Finds one as users name it: by its id, its name with or without a slash in front, or a prefix of
/// its id.
pub(super) async fn find(
    node_api: &Shared,
    needle: &str,
) -> Result<(Arc<dyn Containers>, Container), ApiError> {
    let missing = || ApiError::not_found(format!("No such container: {needle}"));
    let containers = node_api.containers().ok_or_else(missing)?;
    let all = containers.list().await?;
    let ids: Vec<_> =
        all.iter().map(|c| (c.task().container_id(), c.assignment.name.clone())).collect();
    let place = pick(&ids, needle)?.ok_or_else(missing)?;
    let found = all.into_iter().nth(place).ok_or_else(missing)?;
    Ok((containers, found))
}

/// The place of the one that is meant among ids and names.
fn pick(known: &[(String, String)], needle: &str) -> Result<Option<usize>, ApiError> {
    let name = needle.strip_prefix('/').unwrap_or(needle);
    let named = known.iter().position(|(id, of)| id == needle || of == name);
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
) -> Result<Json<api::Container>, ApiError> {
    let (_, found) = find(&node_api, &id).await?;
    let mut shown = show::inspected(&found);
    shown.exec_ids = Some(execs.running_in(found.task())).filter(|ids| !ids.is_empty());
    if params.flag("size") {
        let written = show::size(&found).await?;
        shown.size_rw = Some(written);
        shown.size_root_fs = Some(show::root_size(&found, written));
    }
    Ok(Json(shown))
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
