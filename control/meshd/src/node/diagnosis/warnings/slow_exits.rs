//! Lists the tasks that are slow to exit. The managers know whether clients have another task
//! meanwhile, but not when a drain ends.

use std::collections::{BTreeMap, BTreeSet};

use mesh_control::model::NodeDescription;
use mesh_types::{TaskId, task::TaskState};

use super::sources::Sources;

/// Most tasks have exited by then, and so cost no entry in the raft log.
const POLLS: u64 = 3;

/// The poll that first found each task exiting.
#[derive(Debug, Default)]
pub(super) struct SlowExits(BTreeMap<TaskId, u64>);

impl SlowExits {
    /// Brings the node's description up to date.
    pub(super) fn report(&mut self, sources: &Sources<'_>, poll: u64) {
        let before = std::mem::take(&mut self.0);
        let view = sources.agent.snapshot();
        for (id, task) in &view.tasks {
            let is_replaced = task.assignment.desired == TaskState::Shutdown
                && task.assignment.standalone.is_none();
            if task.is_exiting && is_replaced {
                self.0.insert(*id, before.get(id).copied().unwrap_or(poll));
            }
        }

        let slow = self.0.iter().filter(|(_, first)| poll >= **first + POLLS).map(|(id, _)| *id);
        let slow: BTreeSet<TaskId> = slow.take(NodeDescription::SLOW_EXITS_MAX).collect();

        sources.description.send_if_modified(|reported| {
            let differs = reported.slow_exits != slow;
            reported.slow_exits = slow;
            differs
        });
    }
}
