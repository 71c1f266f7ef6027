//! Stops the node's tasks when its machine shuts down: through the running agent, or through the
//! shims alone when no daemon runs.

use std::{collections::BTreeMap, path::Path, sync::Arc, time::Duration};

use anyhow::Context as _;
use mesh_executor::{Executor, FoundState, contract::StopPolicy};
use mesh_types::{TaskId, error_chain, task::TaskState};
use tokio::{
    sync::oneshot,
    time::{Instant, timeout},
};

use super::{
    AgentHandle, AgentView, TaskView, input::Input, reachability::UNREACHABLE_AFTER,
    state_file::StateFile,
};
use crate::config::STATE_FILE;

/// How long tasks keep serving while the managers start their replacements.
const REPLACE_TIMEOUT: Duration = Duration::from_secs(15);
/// The time allowed for killing a task and detaching it from its networks, on top of its drain
/// timeout and grace period. Only a hung task takes this long.
const KILL_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the managers may take to confirm that tasks have ended.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

impl AgentHandle {
    /// Waits until the managers have replaced this node's tasks, and so want all of them stopped.
    /// The node must already have stopped accepting tasks. Gives up after `REPLACE_TIMEOUT`, or if
    /// no manager is reachable.
    pub async fn wait_for_replacements(&self) {
        let is_wanted = |task: &TaskView| {
            task.assignment.desired <= TaskState::Running && !task.status.state.is_final()
        };
        self.wait_for_managers(REPLACE_TIMEOUT, is_wanted).await;
    }

    /// Drains and stops every task that still runs, and starts no more tasks. When the daemon next
    /// starts, it restarts the tasks that the managers still want.
    ///
    /// # Errors
    /// When a task outlives its drain timeout, its grace period and SIGKILL.
    pub async fn shut_down(&self) -> anyhow::Result<()> {
        let view = self.snapshot();
        let stop_times = view
            .tasks
            .values()
            .chain(view.left.values())
            .map(|task| task.assignment.longest_stop());
        let limit = stop_times.max().unwrap_or_default().saturating_add(KILL_TIMEOUT);
        let (waiter, stopped) = oneshot::channel();
        self.inputs.send(Input::ShutDown(waiter));
        let stopped = timeout(limit, stopped).await;
        stopped.context("a task still runs after SIGKILL")?.context("the agent has ended")?;
        // Wait until the managers know that the tasks have ended, and have withdrawn their
        // assignments. With the update order `stop-first`, a replacement starts only then.
        self.wait_for_managers(REPORT_TIMEOUT, |task| task.status.state.is_final()).await;
        Ok(())
    }

    /// Waits until `pending` is false for all of the cluster's assigned tasks. Gives up after
    /// `limit`, or when the managers are unreachable.
    async fn wait_for_managers(&self, limit: Duration, pending: impl Fn(&TaskView) -> bool) {
        if !*self.member.borrow() {
            return;
        }
        let (mut view, mut managed) = (self.watch(), self.managed.subscribe());
        let settled = |view: &Arc<AgentView>| !view.cluster_tasks().any(|(_, task)| pending(task));
        let managers_lost = async {
            while managed.wait_for(|managed| !managed).await.is_ok()
                && timeout(UNREACHABLE_AFTER, managed.wait_for(|managed| *managed)).await.is_ok()
            {
            }
        };
        tokio::select! {
            _ = timeout(limit, view.wait_for(settled)) => {}
            () = managers_lost => {}
        }
    }
}

/// Whether a task's directory marks it as stopped for the machine's shutdown. The task's shim and
/// [`stop_remaining_tasks`] set this mark, but the agent does not.
pub(super) fn is_interrupted(executor: &dyn Executor, task: TaskId) -> bool {
    executor.files(task).is_some_and(|dir| dir.is_interrupted())
}

/// Stops the tasks that still run when no daemon is running, and returns their number.
///
/// Each task gets its stop signal and grace period, and this waits until all have ended. The daemon
/// restarts them at its next start. Shims of every release understand the stop request.
///
/// # Errors
/// When the tasks cannot be listed.
pub async fn stop_remaining_tasks(
    state_dir: &Path,
    executor: &dyn Executor,
) -> anyhow::Result<usize> {
    let policies: BTreeMap<TaskId, StopPolicy> = match StateFile::open(state_dir.join(STATE_FILE)) {
        Ok(state_file) => {
            let tasks = state_file.tasks().map(|persisted| &persisted.assignment);
            tasks.map(|task| (task.id, StopPolicy::of(&task.spec))).collect()
        }
        Err(error) => {
            tracing::warn!(error = error_chain(&error), "tasks get the default grace period");
            BTreeMap::new()
        }
    };
    let mut stopping = Vec::new();
    for (task, state) in executor.list().await.context("cannot list this node's tasks")? {
        if !matches!(state, FoundState::Running { .. }) {
            continue;
        }
        if let Some(Err(error)) = executor.files(task).map(|dir| dir.mark_interrupted()) {
            tracing::warn!(%task, %error, "the task's restart policy will apply after the boot");
        }
        let StopPolicy { signal, grace } = policies.get(&task).copied().unwrap_or_default();
        match executor.stop(task, signal, grace).await {
            Ok(()) => stopping.push((task, Instant::now(), grace.saturating_add(KILL_TIMEOUT))),
            Err(error) => tracing::warn!(%task, %error, "cannot stop a task"),
        }
    }
    for &(task, since, limit) in &stopping {
        match timeout(limit.saturating_sub(since.elapsed()), executor.wait(task)).await {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => tracing::warn!(%task, %error, "cannot wait for a task"),
            Err(_) => tracing::warn!(%task, "a task still runs after SIGKILL"),
        }
    }
    Ok(stopping.len())
}
