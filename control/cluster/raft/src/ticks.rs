//! Sends the leader's heartbeats, and lets openraft tick only when an election may be near.
//!
//! openraft looks at its timers five times in each heartbeat interval, which would be most of an
//! idle manager's wake-ups.

use std::sync::Arc;

use mesh_control::timing::Timers;
use openraft::{ServerState, async_runtime::watch::WatchReceiver as _};
use tokio::{runtime::Handle, sync::Notify, task::JoinHandle};

use crate::{
    clock::{Clock, sleep},
    leadership::LastContact,
    state_machine::Core,
};

/// The workers are tested once in this many steps of [`run`]. Steps are counted instead of time, so
/// that a pause of the whole machine is no hang.
const TEST_STEPS: u32 = 20;
/// Workers hang if they run no task for this many steps, which take a leader 15 s.
const HANG_STEPS: u32 = 62;

/// The runtime that does a leader's work. Raft's own would keep a leader in office whose workers
/// hang.
pub(crate) struct Workers {
    runtime: Handle,
    test: JoinHandle<()>,
    steps: u32,
}

impl Workers {
    pub(crate) fn new(runtime: Handle) -> Self {
        Self { test: runtime.spawn(async {}), runtime, steps: 0 }
    }

    /// Counts a step, and returns whether the workers still run.
    fn step(&mut self) -> bool {
        self.steps = self.steps.saturating_add(1);
        if self.steps >= TEST_STEPS && self.test.is_finished() {
            *self = Self::new(self.runtime.clone());
        }

        if self.steps == HANG_STEPS {
            tracing::error!("this manager hangs, and lets others lead: restart meshd if it lasts");
        }
        self.steps < HANG_STEPS
    }
}

/// Runs until raft stops. Each step signals `stepped`, so that other checks can share its wake-up.
pub(crate) async fn run(
    core: Core,
    clock: Clock,
    contact: Arc<LastContact>,
    stepped: Arc<Notify>,
    timers: Timers,
    mut workers: Workers,
) {
    // This is the longest interval of openraft's own heartbeats, which wait for a tick. A slow
    // clock does not stretch it, because a follower's timeouts may be stretched less.
    let interval = timers.heartbeat * 6 / 5;
    let mut server = core.server_metrics();

    loop {
        let (state, leader) = {
            let server = server.borrow_and_update();
            (server.state, server.current_leader)
        };

        // No follower stands for election during its leader's lease.
        let lease_end = leader.and(contact.get()).map(|heard| heard + timers.election_max);
        let lease = lease_end.map(|end| end - clock.now()).unwrap_or_default();

        let is_leader = state == ServerState::Leader;
        let may_lead = workers.step();
        core.runtime_config().tick(may_lead && !is_leader && lease.is_zero());
        if may_lead && is_leader && core.trigger().heartbeat().await.is_err() {
            return;
        }

        stepped.notify_one();

        let pause = if is_leader || lease.is_zero() {
            interval
        } else {
            // The clock may speed up meanwhile.
            clock.real(lease).min(timers.election_max)
        };
        tokio::select! {
            changed = server.changed() => if changed.is_err() { return },
            // The thread is awake now, and need not wake for a lease that has been renewed.
            () = contact.after_pause.notified() => {}
            () = sleep(pause) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn workers_hang_only_while_they_run_no_task() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let mut workers = Workers::new(runtime.handle().clone());
        assert!((1..HANG_STEPS).all(|_| workers.step()));
        assert!(!workers.step());

        runtime.block_on(runtime.spawn(async {})).unwrap();
        assert!(workers.step());
    }
}
