//! Resumes the cluster membership that is saved in the state directory. An obstacle may be
//! temporary, such as an interface that is not up yet, a port that another program has bound, or a
//! full disk. So the attempt is repeated until it succeeds or the operator makes the node leave.

use std::{
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use anyhow::Result;

use super::{
    base::persist,
    membership::{
        address::{self, Resume},
        machine::Machine,
        member::Member,
        recovery,
    },
    state::{Node, State},
};
use mesh_types::error_chain;

/// The first and the longest delay between attempts.
const PAUSE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(15));

/// Tries once to resume the membership. `waited` is the time since the first attempt.
async fn try_resume(machine: &Machine, waited: Duration) -> Result<Arc<Member>> {
    let dir = &machine.options.state_dir;
    loop {
        let identity = machine.load_identity()?;
        persist::settle(dir, identity.voter)?;
        let persisted = persist::settings(dir)?;
        match address::current(&machine.options, identity.role, persisted.clone(), waited).await? {
            Resume::With(settings) => {
                if settings != persisted {
                    persist::save_settings(dir, &settings)?;
                }
                return Member::start(machine, identity, settings, None).await;
            }
            Resume::Recovering(moved) => {
                recovery::follow_address(machine, &identity, &moved).await?;
            }
        }
    }
}

/// Tries once to resume the membership, and returns the node's new state. A failure does not end
/// the daemon, but becomes a state that `docker info` shows.
pub(super) async fn attempt(machine: &Machine, waited: Duration) -> State {
    match try_resume(machine, waited).await {
        Ok(member) => State::Active(member),
        Err(error) => {
            // A data plane without the local store's records would remove its containers' state.
            if let Some(engine) = machine.engine.get().filter(|_| machine.standalone.initialized())
            {
                engine.network.stall(machine.load_identity().ok().map(|it| it.number)).await;
            }
            State::Error(error_chain(&error))
        }
    }
}

/// Retries until the node has resumed its membership or has left.
pub(super) async fn retry(node: Weak<Node>) {
    let (began, mut pause) = (Instant::now(), PAUSE.0);
    let mut logged = String::new();
    loop {
        {
            let Some(node) = node.upgrade() else { return };
            let State::Error(error) = node.state() else { return };
            if logged != error {
                tracing::error!(error, "this node cannot resume its membership; retrying");
            }
            logged = error;
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(PAUSE.1);
        let Some(node) = node.upgrade() else { return };
        let _changing = node.changing.lock().await;
        // The node may have left in the meantime.
        if matches!(node.state(), State::Error(_)) {
            let state = attempt(&node.machine, began.elapsed()).await;
            if matches!(state, State::Active(_)) {
                tracing::info!("this node has resumed its membership");
            }
            node.set_state(state);
        }
    }
}
