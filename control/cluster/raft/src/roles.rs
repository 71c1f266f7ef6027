//! Watches who leads and who votes. openraft's channel for that also changes with every append.

use openraft::{
    async_runtime::watch::{RecvError, WatchReceiver as _},
    metrics::RaftServerMetrics,
    type_config::alias::WatchReceiverOf,
};

use crate::{state_machine::Core, types::Types};

type Metrics = RaftServerMetrics<Types>;

/// This node's role, its leader, and the members.
pub(crate) struct Roles {
    receiver: WatchReceiverOf<Types, Metrics>,
    seen: Metrics,
}

impl Roles {
    pub(crate) fn watch(core: &Core) -> Self {
        let mut receiver = core.server_metrics();
        let seen = without_contact(&receiver.borrow_and_update());
        Self { receiver, seen }
    }

    /// The roles as of the last return of [`Roles::changed`].
    pub(crate) fn seen(&self) -> &Metrics {
        &self.seen
    }

    /// Waits for a change. Fails once raft has stopped. A cancelled call loses no change.
    pub(crate) async fn changed(&mut self) -> Result<(), RecvError> {
        loop {
            self.receiver.changed().await?;

            let current = without_contact(&self.receiver.borrow_and_update());
            if current != self.seen {
                self.seen = current;
                return Ok(());
            }
        }
    }
}

fn without_contact(metrics: &Metrics) -> Metrics {
    Metrics { last_leader_contact: None, ..metrics.clone() }
}
