//! Tells the managers whether a task's named volumes have data.
//!
//! They let a task leave a blank volume behind. So such a volume is inspected for as long as the
//! program runs, and once more after its exit, since some programs write only when they stop.

use std::{collections::BTreeMap, future::pending, time::Duration};

use mesh_types::{TaskId, container::MountSource, task::Content};
use tokio::time::{Instant, sleep};

use super::StepRunner;
use crate::core::Outcome;

/// If the node fails within this time after the first write, the managers do not know of the data.
const INTERVAL: Duration = Duration::from_millis(500);
/// An image may have brought many files, so a pause is at least this many times an inspection.
const PAUSE_FACTOR: u32 = 50;

impl StepRunner {
    /// Reports the task's volumes until `exit` has come.
    pub(super) async fn with_volumes_inspected(
        &self,
        task: TaskId,
        exit: impl Future<Output = Outcome>,
    ) -> Outcome {
        let names = self.named_volumes(task);
        if names.is_empty() {
            return exit.await;
        }

        let inspections = async {
            self.inspect_while_blank(task, &names).await;
            pending().await
        };
        let outcome = tokio::select! {
            outcome = exit => outcome,
            outcome = inspections => outcome,
        };

        self.send(task, Outcome::Volumes(self.executor.volume_contents(names).await));
        outcome
    }

    async fn inspect_while_blank(&self, task: TaskId, names: &[String]) {
        let mut reported = BTreeMap::new();
        let mut pause = INTERVAL;
        loop {
            sleep(pause).await;

            let began = Instant::now();
            let contents = self.executor.volume_contents(names.to_vec()).await;
            pause = INTERVAL.max(began.elapsed() * PAUSE_FACTOR);

            if contents != reported {
                self.send(task, Outcome::Volumes(contents.clone()));
                reported = contents;
            }
            if !reported.values().any(|content| *content == Content::Blank) {
                return;
            }
        }
    }

    /// Only a replica can change nodes, so the volumes of other tasks do not matter.
    fn named_volumes(&self, task: TaskId) -> Vec<String> {
        let assignment = match self.view.borrow().tasks.get(&task) {
            Some(task) if task.assignment.slot.is_some() => task.assignment.clone(),
            _ => return Vec::new(),
        };
        let Ok(assignment) = self.expand_templates(assignment) else { return Vec::new() };

        let mounts = assignment.spec.container.mounts.into_iter();
        let names = mounts.filter_map(|mount| match mount.source {
            MountSource::Volume { name, .. } => name,
            MountSource::Bind { .. } | MountSource::Tmpfs { .. } => None,
        });
        names.collect()
    }
}
