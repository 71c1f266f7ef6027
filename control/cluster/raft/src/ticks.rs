//! Sends the leader's heartbeats, and lets openraft tick only when an election may be near.
//!
//! openraft looks at its timers five times in each heartbeat interval, which would be most of an
//! idle manager's wake-ups.

use std::sync::Arc;

use mesh_control::timing::Timers;
use openraft::{ServerState, async_runtime::watch::WatchReceiver as _};

use crate::{
    clock::{Clock, sleep},
    handle::Core,
    leadership::LastContact,
};

/// Runs until raft stops.
pub(crate) async fn run(core: Core, clock: Clock, contact: Arc<LastContact>, timers: Timers) {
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
        core.runtime_config().tick(!is_leader && lease.is_zero());
        if is_leader && core.trigger().heartbeat().await.is_err() {
            return;
        }

        let pause = if is_leader || lease.is_zero() {
            interval
        } else {
            // The clock may speed up meanwhile.
            clock.real(lease).min(timers.election_max)
        };
        tokio::select! {
            changed = server.changed() => if changed.is_err() { return },
            () = sleep(pause) => {}
        }
    }
}
