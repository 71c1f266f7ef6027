//! Follows and enters a task's network namespace.

use std::{future::pending, io, path::PathBuf, sync::Arc};

use anyhow::{Context as _, Result, ensure};
use mesh_agent::{AgentHandle, AgentView, TaskView};
use mesh_linux::netns::Netns;
use mesh_types::{TaskId, task::TaskState};
use tokio::{sync::watch, task::spawn_blocking};

pub(super) struct Namespace {
    views: watch::Receiver<Arc<AgentView>>,
    task: TaskId,
    /// The path that was entered. A task that its node restarts gets another.
    entered: Option<PathBuf>,
}

impl Namespace {
    pub(super) fn of(agent: &AgentHandle, task: TaskId) -> Self {
        Self { views: agent.watch(), task, entered: None }
    }

    fn view(&self) -> Option<Arc<TaskView>> {
        let view = self.views.borrow();
        view.tasks.get(&self.task).or_else(|| view.left.get(&self.task)).cloned()
    }

    fn path(&self) -> Option<PathBuf> {
        self.view().filter(|task| !task.status.state.is_final())?.netns.clone()
    }

    /// Whether the task's program may have begun to run.
    pub(super) fn has_started(&self) -> bool {
        self.view().is_none_or(|task| task.status.state >= TaskState::Starting)
    }

    /// Waits for the namespace. Returns false if the task has ended instead.
    pub(super) async fn created(&self) -> bool {
        let has_ended = || self.view().is_some_and(|task| task.status.state.is_final());
        self.until(|| self.path().is_some() || has_ended()).await;
        self.path().is_some()
    }

    /// Waits until the task no longer uses the namespace, which an open socket would keep alive.
    pub(super) async fn abandoned(&self) {
        self.until(|| self.path() != self.entered).await;
    }

    async fn until(&self, holds: impl Fn() -> bool) {
        let mut views = self.views.clone();
        while !holds() {
            if views.changed().await.is_err() {
                // The daemon is stopping, which breaks the stream. The task goes on.
                pending::<()>().await;
            }
        }
    }

    /// Runs `work` inside the namespace.
    pub(super) async fn enter<T: Send + 'static>(
        &mut self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> Result<T> {
        let path = self.path().context("the task is not running")?;
        let is_on_host = self.view().is_some_and(|task| task.assignment.spec.host_network);
        self.entered = Some(path.clone());

        let inside = spawn_blocking(move || -> Result<T> {
            let netns = Netns::open(&path).context("cannot open the task's network namespace")?;
            // The path has a process's number, which may have passed to a process of the host.
            ensure!(is_on_host || netns.id() != Netns::current()?.id(), "the task has ended");
            netns.run(work).context("cannot open a socket in the task")
        });
        inside.await?
    }
}
