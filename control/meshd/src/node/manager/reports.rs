//! Stores what nodes report. The task reports that arrive during one write share the next.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use futures::future::join_all;
use mesh_control::{
    command::Command,
    model::Role,
    timing::{HEARTBEAT, METERED_HEARTBEAT},
};
use mesh_metrics::list;
use mesh_raft::ProposeError;
use mesh_types::{
    NodeId, TaskId,
    task::{TaskState, TaskStatus},
};
use tokio::{sync::oneshot, time::sleep};

use super::Manager;
use crate::{
    node::base::{
        calls::{proposal_error, unavailable},
        clock,
    },
    rpc::RpcError,
};

/// A batch takes no further report once it has this many statuses.
const BATCH_STATUSES: usize = 1024;
/// The most reports that wait for a batch. A node sends one at a time.
const WAITING_MAX: usize = 16_384;
/// Two batches that are not full are this far apart for each node of the cluster.
const PAUSE_PER_NODE: Duration = Duration::from_micros(50);

type Statuses = Vec<(TaskId, TaskStatus)>;

struct Report {
    node: NodeId,
    statuses: Statuses,
    stored: oneshot::Sender<Result<(), RpcError>>,
}

/// The reports that wait for a write.
#[derive(Default)]
pub(super) struct Queue {
    waiting: VecDeque<Report>,
    has_writer: bool,
}

impl Queue {
    /// Takes the next batch. If there is none, the writer must end.
    fn next_batch(&mut self) -> Option<Vec<Report>> {
        let mut batch = Vec::new();
        let mut statuses = 0;
        while statuses < BATCH_STATUSES
            && let Some(report) = self.waiting.pop_front()
        {
            // A node that has given up may have told another manager something newer.
            if !report.stored.is_closed() {
                statuses += report.statuses.len();
                batch.push(report);
            }
        }

        self.has_writer = !batch.is_empty();
        self.has_writer.then_some(batch)
    }
}

impl Manager {
    /// Whether `node` may take [`METERED_HEARTBEAT`] for its next heartbeat. If so, its last one,
    /// in which it `reached` these peers, counts until then.
    pub(crate) fn allow_slow_heartbeat(&self, node: NodeId, reached: &[NodeId]) -> bool {
        let is_slow = self.raft.read(|store| {
            let node = store.nodes.get(&node);
            node.is_some_and(|node| node.is_metered() && node.spec.role == Role::Worker)
        });

        if is_slow {
            let reached = self.retain_known_nodes(reached.to_vec(), |peer| *peer);
            let until = clock::monotonic() + METERED_HEARTBEAT.saturating_sub(HEARTBEAT);
            self.liveness.lock().prolong(node, &reached, until);
        }
        is_slow
    }

    /// Stores the task statuses that a node reports.
    pub(crate) async fn tasks_reported(
        self: &Arc<Self>,
        node: NodeId,
        mut statuses: Statuses,
    ) -> Result<(), RpcError> {
        // A node repeats all its statuses in each new session.
        self.raft.read(|store| {
            statuses.retain(|(id, status)| store.new_status(node, *id, status).is_some());
        });
        if statuses.is_empty() {
            return Ok(());
        }

        // The creation times of the tasks that are reported as running for the first time.
        let created_times: Vec<u64> = self.raft.read(|store| {
            let running = statuses.iter().filter(|(_, status)| status.state == TaskState::Running);
            let tasks = running.filter_map(|(id, _)| store.tasks.get(id));
            tasks.filter(|task| task.running.is_none()).map(|task| task.meta.created_ms).collect()
        });

        let (stored, result) = oneshot::channel();
        self.enqueue(Report { node, statuses, stored })?;
        result.await.map_err(|_| unavailable("this manager is stopping"))??;

        let now = clock::wall_ms();
        for created in created_times {
            let delay = Duration::from_millis(now.saturating_sub(created));
            list::SWARM_SCHEDULING.observe(&[], delay);
        }
        Ok(())
    }

    fn enqueue(self: &Arc<Self>, report: Report) -> Result<(), RpcError> {
        let mut queue = self.reports.lock();
        if queue.waiting.len() >= WAITING_MAX {
            return Err(unavailable("too many reports wait for this manager's store"));
        }

        queue.waiting.push_back(report);
        if !std::mem::replace(&mut queue.has_writer, true) {
            tokio::spawn(Arc::clone(self).write_batches());
        }
        Ok(())
    }

    async fn write_batches(self: Arc<Self>) {
        loop {
            let Some(batch) = self.reports.lock().next_batch() else { return };
            let statuses: usize = batch.iter().map(|report| report.statuses.len()).sum();
            self.write_batch(batch).await;

            if statuses < BATCH_STATUSES
                && let Some(pause) = self.pause(PAUSE_PER_NODE)
            {
                sleep(pause).await;
            }
        }
    }

    /// Writes one entry. Each report gets its own if their size requires that.
    async fn write_batch(&self, batch: Vec<Report>) {
        if batch.len() > 1 {
            let reports =
                batch.iter().map(|report| (report.node, report.statuses.clone())).collect();
            let written = self.propose(Command::ReportManyTasks(reports)).await;
            if !matches!(written, Err(ProposeError::TooLarge { .. })) {
                for report in batch {
                    let _ =
                        report.stored.send(written.as_ref().map(|_| ()).map_err(proposal_error));
                }
                return;
            }
        }

        let writes = Vec::from_iter(batch.into_iter().map(|report| self.write_report(report)));
        join_all(writes).await;
    }

    async fn write_report(&self, report: Report) {
        let Report { node, statuses, stored } = report;
        let written = self.propose(Command::ReportTasks { node, statuses }).await;
        let _ = stored.send(written.map(drop).map_err(|error| proposal_error(&error)));
    }
}
