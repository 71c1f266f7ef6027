//! The leader's orchestration and scheduling, as one pure function of the store: [`decide`].
//!
//! Each call is a *round*. It examines the services that the [`work_queue`] reports as due, and
//! proposes its changes as one transaction, or several if there are many. Its cost is linear in the
//! number of those services' tasks.
//!
//! The orchestrators ([`replicated`], [`global`], [`restart`]) decide which tasks should exist, and
//! [`update`] decides how fast they are replaced. [`stop`] ends tasks that have drained. The round
//! then starts tasks whose delay has passed, and retries failed address allocations. Finally the
//! [`scheduler`] assigns pending tasks, and the [`reaper`] deletes old tasks.
//!
//! Steps that depend on each other take several rounds, so call [`decide`] again after its commands
//! are applied. It returns no commands once the store has converged.
//!
//! The modules form layers, and each imports only from those before it: [`mod@places`] and
//! [`placement`], [`homes`], [`succession`], [`capacity`], [`work_queue`], [`memory`], [`round`],
//! [`restart`], [`host_ports`], then all the others.

mod canary;
mod capacity;
mod egress;
mod explain;
mod global;
mod homes;
mod host_ports;
mod job;
mod lock_expiry;
mod memory;
mod placement;
mod places;
mod quota;
mod reaper;
mod rebalance;
mod replicated;
mod restart;
mod round;
mod scheduler;
mod stop;
mod succession;
mod update;
mod work_queue;

use std::collections::{BTreeMap, BTreeSet};

use mesh_types::{ServiceId, spec::ServiceMode, task::TaskState};

pub(crate) use self::{
    explain::lacks,
    homes::{Fallback, HomeNode},
    succession::node_of_unstopped_writer,
};
pub use self::{
    explain::{Fit, why},
    homes::{departure_warning, stop_first_warning},
    job::JobProgress,
    memory::LeaderMemory,
    quota::usage,
    rebalance::{Immovable, plan_moves},
    restart::attempts_spent,
    succession::{awaited_node, confirm_off, replacement_deferred},
};
use self::{
    places::{Places, places},
    round::Round,
};
use crate::{
    command::{Command, TaskChange},
    level,
    model::Task,
    store::Store,
};

/// The result of one call of [`decide`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Decision {
    /// Proposals to make, in order.
    pub commands: Vec<Command>,
    /// When to call [`decide`] again even if the store has not changed, in ms since the epoch.
    pub wake_at_ms: Option<u64>,
}

/// Computes the commands that bring the cluster closer to its desired state. One call is a *round*.
///
/// The function is level-triggered: call it on every change of the store and at `wake_at_ms`. It
/// returns no commands if nothing is left to do. `new_id` generates the ids of new tasks.
pub fn decide(
    store: &Store,
    memory: &mut LeaderMemory,
    now_ms: u64,
    new_id: &mut dyn FnMut() -> u128,
) -> Decision {
    if store.is_below_oldest() {
        let rise = level::next(store, &memory.members).map(Command::RaiseLevel);
        return Decision { commands: Vec::from_iter(rise), wake_at_ms: None };
    }

    let acked = round::acked(store, memory);
    let due = memory.work_queue.due(store, now_ms, acked).into_iter();
    let all: BTreeMap<ServiceId, Places<'_>> = due.map(|id| (id, places(store, id))).collect();
    let mut round = Round::new(store, &all, memory, now_ms, new_id);
    stop::plan(&mut round, &all);
    for (id, places) in &all {
        let Some(service) = store.services.get(id) else { continue };
        round.select_service(*id);
        if places.is_empty() && round.is_full() {
            round.requeue();
            continue;
        }

        // A volume that a task reads can get files elsewhere without any change of this service.
        if places.values().flatten().any(|task| store.blank_reads(task).next().is_some()) {
            round.requeue();
        }

        job::follow_schedule(&mut round, service);
        match service.spec.mode {
            _ if service.job.is_some_and(|run| run.waits) => {
                job::retire(&mut round, service, places)
            }
            ServiceMode::Replicated { replicas } => {
                match service.stable() {
                    Some(stable) => canary::plan(&mut round, [&stable, service], places, replicas),
                    None => replicated::plan(
                        &mut round,
                        service,
                        places,
                        replicas,
                        &mut BTreeSet::new(),
                    ),
                }
                rebalance::advance(&mut round, service, places);
            }
            ServiceMode::Global => global::plan(&mut round, service, places),
            ServiceMode::ReplicatedJob { max_concurrent, completions } => {
                job::replicated(&mut round, service, places, max_concurrent, completions);
            }
            ServiceMode::GlobalJob => job::global(&mut round, service, places),
        }
        for tasks in places.values() {
            restart::release(&mut round, tasks);
        }
    }
    allocate(&mut round, &all);
    scheduler::plan(&mut round, &all);
    reaper::plan(&mut round, &all);
    let (mut commands, follow_ups) = round.finish();
    memory.work_queue.settle(all.into_keys(), follow_ups);
    let (steps, keys_wake_ms) = store.key_steps(now_ms);
    commands.extend(steps);
    let (plans, plans_wake_ms) = rebalance::start_due(store, now_ms);
    commands.extend(plans);
    commands.extend(store.failed_joins(now_ms).map(|id| Command::RemoveNode { id, force: true }));
    commands.extend(level::next(store, &memory.members).map(Command::RaiseLevel));
    let mut tokens_wake_ms = store.next_token_expiry_ms();
    commands.extend(tokens_wake_ms.take_if(|it| *it <= now_ms).map(|_| Command::ExpireJoinTokens));
    let (removals, benches_wake_ms) = store.abandoned_benches(now_ms);
    commands.extend(removals);
    let (unlocks, locks_wake_ms) = memory.lock_renewals.expire(store, now_ms);
    commands.extend(unlocks);
    let (expiry, logins_wake_ms) = store.logins.expiry(now_ms);
    commands.extend(expiry);
    let wakes = [
        locks_wake_ms,
        memory.work_queue.wake_at_ms(),
        keys_wake_ms,
        plans_wake_ms,
        tokens_wake_ms,
        logins_wake_ms,
        benches_wake_ms,
    ];
    Decision { commands, wake_at_ms: wakes.into_iter().flatten().min() }
}

/// Retries the allocation for tasks that have no addresses yet. A retry is skipped if it would fail
/// with the same error as before.
fn allocate(round: &mut Round<'_>, all: &BTreeMap<ServiceId, Places<'_>>) {
    let store = round.store;
    for (service, places) in all {
        round.select_service(*service);
        let is_waiting = |task: &&&Task| {
            task.status.state <= TaskState::Pending && task.desired <= TaskState::Running
        };
        for task in places.values().flatten().filter(is_waiting) {
            // A change to any other service may free an address or port that this task needs. So
            // examine this service again in the next call of `decide`.
            round.requeue();
            if task.status.state == TaskState::New
                && !round.ends(task.id)
                && store.choose_leases(task).err().is_none_or(|reason| reason != task.status.err)
            {
                round.push(TaskChange::Allocate { id: task.id });
            }
        }
    }
}

#[cfg(test)]
mod shutdown_tests;
#[cfg(test)]
mod stall_tests;
#[cfg(test)]
mod tests;
