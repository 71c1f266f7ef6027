//! Presents the cluster's tasks and the standalone containers to this node's API.

use std::{collections::BTreeSet, io, sync::Arc, time::Duration};

use async_trait::async_trait;
use mesh_agent::TaskView;
use mesh_executor::{Executor, ExecutorError, contract::TaskDir, usage};
use mesh_local::Phase;
use mesh_server::{
    ApiError,
    node_api::{
        ExecRequest, ExecSession, TerminalSize,
        containers::{Container, Containers, Files},
        standalone::Lifecycle,
    },
};
use mesh_types::{
    Cause, TaskId,
    output::{LogsOutput, LogsRequest},
    usage::Usage,
};
use tokio::{sync::mpsc, time::timeout};

use super::describe::Sources;
use crate::node::workloads::{
    engine::Engine, exec, images::NodeImages, logs, standalone::Standalone,
};

/// How long to wait for an exited task to be detached from its networks, before its container is
/// removed. After that the removal fails.
const UNPLUG_TIMEOUT: Duration = Duration::from_secs(10);

/// The containers of this node.
pub(in crate::node) struct NodeContainers {
    pub(in crate::node) engine: Arc<Engine>,
    /// `None` while the local store cannot be read. The cluster's tasks are still served.
    pub(in crate::node) standalone: Option<Arc<Standalone>>,
    pub(in crate::node) images: Arc<NodeImages>,
}

#[async_trait]
impl Containers for NodeContainers {
    async fn list(&self) -> Result<Vec<Container>, ApiError> {
        self.select(|_, _, _| true).await
    }

    async fn list_live(&self) -> Result<Vec<Container>, ApiError> {
        self.select(|_, _, phase| phase != Some(Phase::Idle)).await
    }

    async fn candidates(&self, needle: &str) -> Result<Vec<Container>, ApiError> {
        self.select(|id, name, _| name == needle || id.container_id().starts_with(needle)).await
    }

    fn lifecycle(&self) -> Option<Arc<dyn Lifecycle>> {
        Some(self.standalone.clone()?)
    }

    async fn is_there(&self, task: TaskId) -> bool {
        let view = self.engine.agent().snapshot();
        let known = view.tasks.contains_key(&task) || view.left.contains_key(&task);
        let Some(dir) = self.executor().files(task).filter(|_| known) else { return false };
        tokio::fs::try_exists(dir.path()).await.unwrap_or(true)
    }

    async fn exec(&self, task: TaskId, request: ExecRequest) -> Result<ExecSession, ApiError> {
        Ok(self.exec_with_pid(task, request).await?.1)
    }

    async fn exec_with_pid(
        &self,
        task: TaskId,
        request: ExecRequest,
    ) -> Result<(Option<u32>, ExecSession), ApiError> {
        let session = self.executor().exec(task, exec::spec(request)).await;
        let mut session = session.map_err(conflict)?;
        session.control.started().await.map_err(|error| match error.cause() {
            Cause::FileNotFound => ApiError::bad_request(error.to_string()),
            _ => conflict(error),
        })?;
        Ok((session.control.pid(), exec::spawn_relay(session)))
    }

    async fn attach(&self, task: TaskId) -> Result<ExecSession, ApiError> {
        let session = self.executor().attach(task).await.map_err(conflict)?;
        Ok(exec::spawn_relay(session))
    }

    async fn resize(&self, task: TaskId, size: TerminalSize) -> Result<(), ApiError> {
        self.executor().resize(task, (size.columns, size.rows)).await.map_err(conflict)
    }

    async fn signal(&self, task: TaskId, signal: i32) -> Result<(), ApiError> {
        self.executor().signal(task, signal).await.map_err(conflict)
    }

    async fn stop(
        &self,
        task: TaskId,
        signal: Option<i32>,
        grace: Option<Duration>,
    ) -> Result<(), ApiError> {
        tracing::info!(%task, "stopping a task on request");
        let stopped = self.executor().stop(task, signal, grace.unwrap_or(Duration::MAX));
        stopped.await.map_err(conflict)
    }

    async fn exit(&self, task: TaskId) -> Result<i32, ApiError> {
        let exit = self.executor().wait(task).await;
        exit.map(|exit| exit.code).map_err(|error| ApiError::internal(error.to_string()))
    }

    async fn remove(&self, task: TaskId) -> Result<(), ApiError> {
        // Before removing the task, wait until the agent has disconnected it from its networks. The
        // agent reports the task's exit to the managers only after that.
        let mut view = self.engine.agent().watch();
        let finished = view
            .wait_for(|view| view.tasks.get(&task).is_none_or(|task| task.status.state.is_final()));
        let timed_out = || ApiError::internal(format!("task {task} is still being taken down"));
        let finished = timeout(UNPLUG_TIMEOUT, finished).await.map_err(|_| timed_out())?;
        finished.map_err(|_| timed_out())?;
        let removed = self.executor().remove(task).await;
        removed.map_err(|error| ApiError::internal(error.to_string()))
    }

    async fn processes(&self, task: TaskId) -> Result<BTreeSet<u32>, ApiError> {
        self.read_files(task, usage::processes).await
    }

    async fn usage(&self, task: TaskId) -> Result<Usage, ApiError> {
        self.read_files(task, usage::usage).await
    }

    async fn files(&self, task: TaskId, with_mounts: bool) -> Result<Files, ApiError> {
        let view = self.executor().view(task, with_mounts).await;
        let view = view.map_err(|error| match &error {
            ExecutorError::Io { source, .. } if source.kind() == io::ErrorKind::ResourceBusy => {
                ApiError::conflict(error.to_string())
            }
            _ => ApiError::internal(error.to_string()),
        })?;
        Ok(Files { user: view.user(), root: Box::new(view) })
    }

    fn logs(&self, request: LogsRequest) -> mpsc::Receiver<LogsOutput> {
        let (sender, receiver) = mpsc::channel(4);
        let agent = self.engine.agent().clone();
        let recorded = match (&self.standalone, request.tasks.as_slice()) {
            (Some(standalone), [(task, _)]) if request.follow => standalone.exit_recorded(*task),
            _ => None,
        };

        tokio::spawn(async move {
            if let Err(why) = logs::serve(&agent, &request, &sender).await {
                let _ = sender.send(LogsOutput::Failed(why)).await;
            } else if let Some(recorded) = recorded
                && !sender.is_closed()
            {
                recorded.await;
            }
        });
        receiver
    }
}

impl NodeContainers {
    fn executor(&self) -> &Arc<dyn Executor> {
        self.engine.agent().executor()
    }

    /// Describes the containers that `is_wanted` accepts, and reads no other container's files.
    /// `is_wanted` gets the id, the name and, for a standalone container, the phase.
    async fn select(
        &self,
        is_wanted: impl Fn(TaskId, &str, Option<Phase>) -> bool,
    ) -> Result<Vec<Container>, ApiError> {
        // Read the local store first, and the agent's snapshot second. The store learns of each
        // start from the agent. So if the store lists a container as running, the snapshot has its
        // process id.
        let mut stored = self.standalone.as_ref().map(|it| it.containers()).unwrap_or_default();
        let view = self.engine.agent().snapshot();
        stored.retain(|container| {
            is_wanted(container.id, &container.name, Some(container.state.phase))
        });
        let tasks: Vec<Arc<TaskView>> = view
            .tasks
            .values()
            .chain(view.left.values())
            .filter(|task| task.assignment.standalone.is_none())
            .filter(|task| is_wanted(task.assignment.id, &task.assignment.name, None))
            .cloned()
            .collect();
        let sources = Sources {
            executor: Arc::clone(self.executor()),
            images: Arc::clone(&self.images),
            records: self.engine.records(),
        };
        let describe = move || {
            let tasks = tasks.iter().filter_map(|task| sources.task(task));
            tasks.chain(stored.into_iter().map(|it| sources.standalone(it, &view))).collect()
        };
        tokio::task::spawn_blocking(describe).await.map_err(|error| {
            ApiError::internal(format!("cannot read this node's task records: {error}"))
        })
    }

    /// Reads from the files of a running task, on a blocking thread.
    async fn read_files<T: Send + 'static>(
        &self,
        task: TaskId,
        read_files: fn(&TaskDir) -> io::Result<T>,
    ) -> Result<T, ApiError> {
        let not_running =
            |error| ApiError::conflict(format!("task {task} is not running here: {error}"));
        let dir = self.executor().files(task);
        let dir = dir.ok_or_else(|| not_running(io::ErrorKind::NotFound.into()))?;
        let result = tokio::task::spawn_blocking(move || read_files(&dir)).await;
        result.map_err(io::Error::other).flatten().map_err(not_running)
    }
}

fn conflict(error: ExecutorError) -> ApiError {
    ApiError::conflict(error.to_string())
}
