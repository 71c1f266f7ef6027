//! Watches the routing daemon's BGP sessions, while this node has routed addresses.

use std::time::Duration;

use mesh_linux::floating::BgpSession;
use mesh_types::{
    NodeNumber,
    floating::{BGP_LABEL, needs_bgp},
    record::RecordSet,
};
use tokio::{
    sync::watch,
    task::spawn_blocking,
    time::{Instant, sleep},
};

use crate::gossip::update;

const PAUSE_MIN: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// A search is slow on a host with many connections, so the pause is this many times as long.
const PAUSE_FACTOR: u32 = 50;
/// By then the router has either refused a new session, or received its routes.
const PROBATION: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Session {
    Absent,
    /// It is new, or has not been looked for yet. No peer may rely on it.
    #[default]
    Unproven,
    Stable,
}

/// Only the operator can tell a router with static routes from a routing daemon that is down.
pub(super) fn uses_bgp(records: &RecordSet, node: NodeNumber) -> bool {
    let label = records.nodes.get(&node).and_then(|node| node.labels.get(BGP_LABEL));
    needs_bgp(label.map(String::as_str))
}

pub(super) async fn run(mut is_needed: watch::Receiver<bool>, session: watch::Sender<Session>) {
    let mut last: Option<BgpSession> = None;
    let mut stable_at = Instant::now();
    let mut is_first = true;

    while is_needed.wait_for(|is_needed| *is_needed).await.is_ok() {
        let started = Instant::now();
        let Ok(found) = spawn_blocking(move || BgpSession::find(last)).await else { return };

        // A kernel that cannot list its sockets is no reason to withdraw anything.
        let is_absent = matches!(found, Ok(None));
        let current = found.unwrap_or_default();
        if current != last && !is_first {
            stable_at = started + PROBATION;
        }
        last = current;
        is_first = false;

        let present = if started < stable_at { Session::Unproven } else { Session::Stable };
        update(&session, if is_absent { Session::Absent } else { present });

        let pause = if is_absent { started.elapsed() * PAUSE_FACTOR } else { PAUSE_MIN };
        sleep(pause.clamp(PAUSE_MIN, PAUSE_MAX)).await;

        if !*is_needed.borrow() {
            update(&session, Session::Unproven);
        }
    }
}
