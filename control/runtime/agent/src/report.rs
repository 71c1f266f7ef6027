//! Tracks the statuses that a manager has not confirmed yet.

use std::{collections::BTreeMap, sync::Arc};

use mesh_types::{TaskId, task::TaskStatus};
use tokio::sync::watch;

use super::AgentView;

/// Yields the statuses that this node must report to a manager, for tasks that the cluster assigned
/// to it. A status is yielded repeatedly until it is confirmed. Only a task's latest status is
/// yielded, so intermediate ones may be skipped.
#[derive(Debug)]
pub struct StatusFeed {
    view: watch::Receiver<Arc<AgentView>>,
    confirmed: BTreeMap<TaskId, TaskStatus>,
}

impl StatusFeed {
    pub(super) fn new(view: watch::Receiver<Arc<AgentView>>) -> Self {
        Self { view, confirmed: BTreeMap::new() }
    }

    /// Waits for statuses to report, or returns `None` when the agent is gone. The next call
    /// immediately returns the same statuses again, unless they were [confirmed](Self::confirm).
    /// This method is cancel-safe.
    pub async fn next(&mut self) -> Option<Vec<(TaskId, TaskStatus)>> {
        loop {
            let pending = self.pending();
            if !pending.is_empty() {
                return Some(pending);
            }
            self.view.changed().await.ok()?;
        }
    }

    /// Records that a manager has stored these statuses.
    pub fn confirm(&mut self, statuses: Vec<(TaskId, TaskStatus)>) {
        self.confirmed.extend(statuses);
    }

    /// Forgets all confirmations, so that every status is reported again to a manager that may lack
    /// it.
    pub fn restart(&mut self) {
        self.confirmed.clear();
    }

    fn pending(&mut self) -> Vec<(TaskId, TaskStatus)> {
        let view = Arc::clone(&self.view.borrow_and_update());
        self.confirmed.retain(|id, _| view.tasks.contains_key(id));
        let unconfirmed =
            view.cluster_tasks().filter(|(id, task)| self.confirmed.get(id) != Some(&task.status));
        unconfirmed.map(|(id, task)| (*id, task.status.clone())).collect()
    }
}
