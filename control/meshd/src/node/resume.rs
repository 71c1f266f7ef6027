//! Takes up the membership that the state directory keeps. What is in the way may pass: an address
//! of a link that is still coming up, a port that another program has, a disk that is full. So it
//! is tried again until it can be done, or the operator lets the node leave.

use std::{
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use anyhow::Result;

use super::{Machine, Node, State, address, member::Member, persist};
use mesh_types::whole;

/// Between attempts: the first pause, and the longest.
const PAUSE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(15));

/// One attempt. `waited`: since the first one.
async fn take_up(machine: &Machine, waited: Duration) -> Result<Arc<Member>> {
    let dir = &machine.options.state_dir;
    let identity = machine.load_identity()?;
    persist::settle(dir, identity.voter)?;
    let kept = persist::settings(dir)?;
    let settings = address::current(&machine.options, identity.role, kept.clone(), waited).await?;
    if settings != kept {
        persist::save_settings(dir, &settings)?;
    }
    Member::start(machine, identity, settings, None).await
}

/// What an attempt comes to: what keeps the node from its membership is its state, for `docker
/// info` to show, not the daemon's end.
pub(super) async fn attempt(machine: &Machine, waited: Duration) -> State {
    match take_up(machine, waited).await {
        Ok(member) => State::Active(member),
        Err(error) => State::Error(whole(&error)),
    }
}

/// Tries again until the node has its membership, or has none any more.
pub(super) async fn again(node: Weak<Node>) {
    let (began, mut pause) = (Instant::now(), PAUSE.0);
    let mut said = String::new();
    loop {
        {
            let Some(node) = node.upgrade() else { return };
            let State::Error(error) = node.state() else { return };
            if said != error {
                tracing::error!(error, "this node cannot resume its membership; it is tried again");
            }
            said = error;
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(PAUSE.1);
        let Some(node) = node.upgrade() else { return };
        let _changing = node.changing.lock().await;
        // It may have left meanwhile.
        if matches!(node.state(), State::Error(_)) {
            let state = attempt(&node.machine, began.elapsed()).await;
            if matches!(state, State::Active(_)) {
                tracing::info!("this node has resumed its membership");
            }
            node.set_state(state);
        }
    }
}
