//! Holds an update back while its new tasks would wait for an outgoing address, so that it stops
//! no task that works.

use std::net::IpAddr;

use mesh_types::spec::FailureAction;

use super::round::Round;
use crate::model::{Service, UpdateState};

/// How long an update may wait for its first task's holders. It outlasts an election, and a
/// restart of a daemon.
const HOLDER_TIMEOUT_MS: u64 = 30_000;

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

/// The next state and the message of an update that `obstacle` has kept from beginning in time.
/// A rollback, or an update that is under way, goes on waiting.
pub(super) fn failure(
    round: &mut Round<'_>,
    service: &Service,
    obstacle: &str,
) -> Option<(UpdateState, String)> {
    let update = service.update.as_ref().filter(|update| update.state == UpdateState::Updating)?;
    let store = round.store;
    let mut tasks = store.tasks.of(service.id);
    if tasks.any(|task| task.spec_version == service.spec_version && task.running.is_some()) {
        return None;
    }

    let deadline_ms = round.wait_end_ms(update.started_ms, HOLDER_TIMEOUT_MS);
    if round.now_ms < deadline_ms {
        round.wake(deadline_ms);
        return None;
    }

    let (_, policy) = service.active_rollout()?;
    match policy.on_failure {
        FailureAction::Continue => None,
        FailureAction::Rollback if service.previous_spec.is_some() => {
            Some((UpdateState::RollbackStarted, format!("update rolled back because {obstacle}")))
        }
        FailureAction::Pause | FailureAction::Rollback => {
            Some((UpdateState::Paused, format!("update paused because {obstacle}")))
        }
    }
}
