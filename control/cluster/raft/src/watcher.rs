//! Watches openraft's metrics, and sends changes of the leader or quorum to the [`Leadership`]
//! channel. It also triggers a snapshot when the log has grown by `snapshot_bytes`, and when the
//! level has risen. After a rise, it has the log purged too.

use std::{sync::Arc, time::Duration};

use openraft::{RaftMetrics, async_runtime::watch::WatchReceiver as _};
use tokio::sync::watch;

use crate::{
    clock::Clock,
    disk::Disk,
    leadership::{LastContact, Leadership, current_leadership, stop_reason},
    reverted::Followers,
    roles::Roles,
    state_machine::{Core, Shared},
    types::Types,
};

pub(crate) struct Watcher {
    pub(crate) core: Core,
    pub(crate) shared: Arc<Shared>,
    pub(crate) followers: Arc<Followers>,
    pub(crate) last_contact: Arc<LastContact>,
    pub(crate) clock: Clock,
    pub(crate) disk: Arc<Disk>,
    pub(crate) stepped: Arc<tokio::sync::Notify>,
    pub(crate) sender: watch::Sender<Leadership>,
    pub(crate) time_limit: Duration,
    pub(crate) snapshot_bytes: u64,
}

impl Watcher {
    pub(crate) async fn run(self) {
        let mut metrics = self.core.metrics();
        let mut roles = Roles::watch(&self.core);
        let mut revision = self.shared.watch();
        loop {
            self.publish(&metrics.borrow_and_update());
            // `metrics` changes with every heartbeat response, so wake on it only while there is no
            // quorum. With a quorum, two cheaper signals are enough: `roles` reports a new leader
            // or new voters, and `tick` detects peers that stop answering.
            let settled = self.sender.borrow().has_quorum;
            let is_log_long = self.disk.bytes_since_snapshot() > self.snapshot_bytes
                && self.disk.is_snapshot_worthwhile();
            if (is_log_long || self.disk.has_risen())
                && let Err(error) = self.core.trigger().snapshot().await
            {
                tracing::warn!(%error, "cannot trigger a snapshot");
            }
            self.purge_former_level().await;
            self.followers.resend_unless_removable(&self.core).await;
            // The quorum is also lost when peers stop answering. That changes no metric, so check
            // with each heartbeat, and on a timer if there is none.
            let tick = tokio::time::sleep(self.time_limit / 4);
            tokio::select! {
                changed = metrics.changed(), if !settled => if changed.is_err() { break },
                changed = roles.changed() => if changed.is_err() { break },
                _ = revision.changed() => {}
                () = self.stepped.notified() => {}
                () = tick => {}
            }
        }
        // Raft has stopped, so publish that this node knows no leader.
        let stopped = Some(stop_reason(&metrics.borrow_watched()));
        self.sender.send_replace(Leadership { stopped, ..Leadership::default() });
    }

    /// Purges the log up to a rise of the level, once a snapshot includes that.
    async fn purge_former_level(&self) {
        let Some(rise) = self.disk.unpurged_rise() else { return };

        let snapshot = self.core.metrics().borrow_watched().snapshot;
        if snapshot.is_some_and(|last| last.index >= rise)
            && let Err(error) = self.core.trigger().purge_log(rise).await
        {
            tracing::warn!(%error, "cannot purge the log");
        }
    }

    fn publish(&self, metrics: &RaftMetrics<Types>) {
        let current =
            current_leadership(metrics, &self.last_contact, self.clock.now(), self.time_limit);
        self.sender.send_if_modified(|known| {
            let changed = *known != current;
            *known = current;
            changed
        });
    }
}
