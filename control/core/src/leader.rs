//! The leader's loops as one pure function over a store view.
//!
//! One round looks at the services that may have something to do ([`rest`]) and asks for what is to
//! change, as one transaction (several when it is a lot): orchestrators ([`replicated`],
//! [`global`], with [`restart`] for what ended) say which tasks there should be and [`update`] how
//! fast, [`stop`] lets draining tasks end, then waiting tasks are let go, leases are tried again,
//! the [`scheduler`] places what is pending, and the [`reaper`] forgets what is over. A chain of
//! steps takes several rounds (a task that follows another one is made in one and placed in the
//! next), so call it again after its commands were applied; it returns nothing once all is as it
//! should be. The cost of a round is that of walking the tasks of the services that it looks at.

mod global;
mod job;
mod reaper;
mod replicated;
mod rest;
mod restart;
mod room;
mod scheduler;
mod stop;
mod update;
mod view;

use std::collections::BTreeMap;

use mesh_types::{NodeId, NodeNumber, Revision, ServiceId, spec::ServiceMode, task::TaskState};

use self::view::{Places, Round, places};
pub use self::{job::JobProgress, restart::attempts_spent};
use crate::{
    command::{Command, TaskChange},
    level::{self, Level},
    model::Task,
    store::Store,
};

/// What the loops ask for.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Decision {
    /// Proposals to make, in order.
    pub commands: Vec<Command>,
    /// Look again then at the latest, even if nothing changes (ms since the epoch).
    pub wake_at_ms: Option<u64>,
}

/// What the leader knows beside the store; lost with leadership, never needed for correctness.
#[derive(Debug, Default)]
pub struct LeaderMemory {
    /// How far each node's kernel is, by its own word: all records up to there are applied.
    pub acked: BTreeMap<NodeId, Revision>,
    /// Nodes that were not heard for two seconds: nobody waits for their word.
    pub silent: std::collections::BTreeSet<NodeId>,
    /// The leader is new: those that are silent to it may have spoken to others, and are waited for
    /// all the same.
    pub listening: bool,
    /// The voters and learners of raft, and what each of them told this leader that it understands.
    pub members: BTreeMap<NodeNumber, Level>,
    rest: rest::Rest,
}

#[cfg(any(test, fuzzing))]
impl LeaderMemory {
    /// Knows of no round before, and looks at everything.
    pub(crate) fn afresh(&self) -> Self {
        let Self { acked, silent, listening, members, rest: _ } = self;
        Self {
            acked: acked.clone(),
            silent: silent.clone(),
            listening: *listening,
            members: members.clone(),
            rest: rest::Rest::default(),
        }
    }
}

/// One round. Level-triggered: called on every change of the store and at `wake_at_ms`; with
/// nothing left to do it returns no commands. `fresh` draws ids.
pub fn decide(
    store: &Store,
    memory: &mut LeaderMemory,
    now_ms: u64,
    fresh: &mut dyn FnMut() -> u128,
) -> Decision {
    let acked = view::acked(store, memory);
    let due = memory.rest.due(store, now_ms, acked).into_iter();
    let all: BTreeMap<ServiceId, Places<'_>> = due.map(|id| (id, places(store, id))).collect();
    let mut round = Round::new(store, &all, memory, now_ms, fresh);
    stop::plan(&mut round, &all);
    for (id, of_service) in &all {
        let Some(service) = store.services.get(id) else { continue };
        round.turn_to(*id);
        job::follow_schedule(&mut round, service);
        match service.spec.mode {
            _ if service.job.is_some_and(|run| run.waits) => {
                job::retire(&mut round, service, of_service)
            }
            ServiceMode::Replicated { replicas } => {
                replicated::plan(&mut round, service, of_service, replicas);
            }
            ServiceMode::Global => global::plan(&mut round, service, of_service),
            ServiceMode::ReplicatedJob { max_concurrent, completions } => {
                job::replicated(&mut round, service, of_service, max_concurrent, completions);
            }
            ServiceMode::GlobalJob => job::global(&mut round, service, of_service),
        }
        for tasks in of_service.values() {
            restart::release(&mut round, tasks);
        }
    }
    allocate(&mut round, &all);
    scheduler::plan(&mut round, &all);
    reaper::plan(&mut round, &all);
    let (mut commands, found) = round.finish();
    memory.rest.settle(all.into_keys(), found);
    let (steps, look_again) = store.key_steps(now_ms);
    commands.extend(steps);
    commands.extend(level::next(store, &memory.members).map(Command::RaiseLevel));
    let wake_at_ms = memory.rest.wake_at_ms().into_iter().chain(look_again).min();
    Decision { commands, wake_at_ms }
}

/// Tries again for tasks without leases, where that would change anything.
fn allocate(round: &mut Round<'_>, all: &BTreeMap<ServiceId, Places<'_>>) {
    let store = round.store;
    for (service, places) in all {
        round.turn_to(*service);
        let waits = |task: &&&Task| {
            task.status.state <= TaskState::Pending && task.desired <= TaskState::Running
        };
        for task in places.values().flatten().filter(waits) {
            // Whatever others give back may be what it waits for.
            round.look_again();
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
mod tests;
