//! Watches the routing daemon's BGP sessions, while this node has routed addresses.

use std::time::Duration;

use mesh_linux::floating::BgpSession;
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

pub(super) async fn run(mut is_needed: watch::Receiver<bool>, lacks_session: watch::Sender<bool>) {
    let mut last = None;

    while is_needed.wait_for(|is_needed| *is_needed).await.is_ok() {
        let started = Instant::now();
        let Ok(found) = spawn_blocking(move || BgpSession::find(last)).await else { return };

        // A kernel that cannot list its sockets is no reason to withdraw anything.
        update(&lacks_session, matches!(found, Ok(None)));
        last = found.unwrap_or_default();

        let pause = if last.is_some() { PAUSE_MIN } else { started.elapsed() * PAUSE_FACTOR };
        sleep(pause.clamp(PAUSE_MIN, PAUSE_MAX)).await;
    }
}
