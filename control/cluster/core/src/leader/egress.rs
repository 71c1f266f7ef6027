//! Holds an update back while its new tasks would wait for an outgoing address, so that it stops
//! no task that works.

use std::net::IpAddr;

use mesh_types::spec::FailureAction;

use super::round::Round;
use crate::{
    model::{Service, UpdateState},
    timing::HOLDER_TIMEOUT_MS,
};

/// Why a new task of the service could not start now.
pub(super) fn obstacle(round: &Round<'_>, service: &Service) -> Option<String> {
    round.store.wanted_egress(service)?.addresses.iter().find_map(|address| {
        let why = holder_obstacle(round, service, *address)?;
        Some(format!("its outgoing address {address} is not ready: {why}"))
    })
}

fn holder_obstacle(round: &Round<'_>, service: &Service, address: IpAddr) -> Option<String> {
    if let Some(why) = round.store.holder_obstacle(address) {
        return Some(why);
    }

    let holders = round.store.outgoing_holders(address);
    let Some(holder) = holders.first() else { return Some("no node holds it".to_owned()) };

    let has_applied = round.memory.acked.get(&holder.id) >= Some(&service.spec_version);
    if has_applied && !round.is_silent(holder.id) {
        return None;
    }
    Some(format!("its holder {} has not applied the update", holder.name()))
}

/// The next state and the message of a rollout whose next step, due since `due_ms`, `obstacle` has
/// delayed for too long. One that is set to continue pauses too, since it could only stop tasks.
pub(super) fn failure(
    round: &mut Round<'_>,
    service: &Service,
    obstacle: &str,
    due_ms: u64,
) -> Option<(UpdateState, String)> {
    let deadline_ms = round.wait_end_ms(due_ms, HOLDER_TIMEOUT_MS);
    if round.now_ms < deadline_ms {
        round.wake(deadline_ms);
        return None;
    }

    let (state, policy) = service.active_rollout()?;
    let (next, summary) = match (state, policy.on_failure) {
        (UpdateState::RollbackStarted, _) => (UpdateState::RollbackPaused, "rollback paused"),
        (_, FailureAction::Rollback) if service.previous_spec.is_some() => {
            (UpdateState::RollbackStarted, "update rolled back")
        }
        _ => (UpdateState::Paused, "update paused"),
    };
    Some((next, format!("{summary} because {obstacle}")))
}
