//! Sends the leader's heartbeats, and decides whether this manager stands for election.
//!
//! openraft's own heartbeats would slow down with its clock, and go on while the workers hang.

use std::sync::Arc;

use mesh_control::timing::Timers;
use openraft::ServerState;
use tokio::{
    runtime::Handle,
    sync::{Notify, watch},
    task::JoinHandle,
};

use crate::{clock::sleep, leadership::LastContact, roles::Roles, state_machine::Core};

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
    mut electable: watch::Receiver<bool>,
    contact: Arc<LastContact>,
    stepped: Arc<Notify>,
    timers: Timers,
    mut workers: Workers,
) {
    // A slow clock does not stretch this, because a follower's timeouts may be stretched less.
    let interval = timers.heartbeat * 6 / 5;
    let mut roles = Roles::watch(&core);
    let mut stood = true;

    loop {
        let may_lead = workers.step();
        let stands = may_lead && *electable.borrow_and_update();
        // Each call wakes openraft.
        if stands != stood {
            core.runtime_config().elect(stands);
            stood = stands;
        }

        let is_leader = roles.seen().state == ServerState::Leader;
        if may_lead && is_leader && core.trigger().heartbeat().await.is_err() {
            return;
        }

        stepped.notify_one();

        let is_follower = !is_leader && roles.seen().current_leader.is_some();
        let pause = if is_follower { timers.election_max } else { interval };
        tokio::select! {
            changed = roles.changed() => if changed.is_err() { return },
            changed = electable.changed() => if changed.is_err() { return },
            // The thread is awake now, and need not wake again for this step.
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
