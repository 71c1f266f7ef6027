//! Counts what the tasks of each confined deployer amount to, so that the scheduler assigns none
//! beyond the quota. A task counts until it has ended, because a slow stop holds resources too.
//!
//! A place keeps the share of its last task for the replacement. Otherwise a restart would lose it
//! to any task that waits, such as one that the autoscaler has added.

use std::collections::BTreeMap;

use mesh_types::{
    ServiceId, UserId,
    spec::{ServiceMode, TaskSpec},
    task::TaskState,
};

use super::placement::assigned_node;
use crate::{
    model::{Amount, Place, Task},
    store::Store,
};

/// What one deployer uses.
#[derive(Default)]
struct Usage {
    /// The sum of its assigned tasks and of the `kept` shares.
    total: Amount,
    kept: BTreeMap<(ServiceId, Place), Amount>,
}

/// The usage of those deployers whose tasks one scheduling pass has looked at.
#[derive(Default)]
pub(super) struct Quotas(BTreeMap<UserId, Usage>);

impl Quotas {
    /// Says why one more task of a service would exceed a quota, if it would.
    pub(super) fn refusal(
        &mut self,
        store: &Store,
        (service, place): (ServiceId, Option<Place>),
        spec: &TaskSpec,
    ) -> Option<String> {
        let confinements = store.services.get(&service)?.confinements.iter();
        confinements.filter(|(_, it)| it.quota != Amount::default()).find_map(|(user, it)| {
            let usage = self.0.entry(*user).or_insert_with(|| Usage::of(store, *user));
            let kept = place.and_then(|place| usage.kept.get(&(service, place)));
            let others = usage.total.without(kept.copied().unwrap_or_default());
            // A slot may stay above a lowered quota. A global service may not, because its deployer
            // could collect the shares of all nodes by running it on each in turn.
            let before = if matches!(place, Some(Place::Slot(_))) { usage.total } else { others };
            let limit = it.quota.exceeded(before, others.with(1, spec))?;
            Some(format!("the deployer's stacks are confined to {limit} together"))
        })
    }

    /// Counts a task that is being assigned, after [`Self::refusal`] has found nothing.
    pub(super) fn take(&mut self, store: &Store, task: &Task) {
        let service = store.services.get(&task.service);
        for user in service.iter().flat_map(|it| it.confinements.keys()) {
            self.0.entry(*user).and_modify(|usage| {
                let kept = task.place().and_then(|it| usage.kept.remove(&(task.service, it)));
                usage.total = usage.total.without(kept.unwrap_or_default()).with(1, &task.spec);
            });
        }
    }
}

/// What counts against the limits of a confined deployer now.
#[must_use]
pub fn usage(store: &Store, user: UserId) -> Amount {
    Usage::of(store, user).total
}

impl Usage {
    fn of(store: &Store, user: UserId) -> Self {
        let current = store.services.values().map(|it| (it.id, &it.confinements));
        let removed = store.removed_services.values().map(|it| (it.id, &it.confinements));
        // The tasks of a lost node must not keep their own replacements waiting.
        let runs = |task: &&&Task| {
            let node = assigned_node(task).and_then(|node| store.nodes.get(&node));
            node.is_some_and(|node| !node.is_presumed_dead())
        };
        let mut usage = Self::default();
        for (id, _) in current.chain(removed).filter(|(_, it)| it.contains_key(&user)) {
            let mut places: BTreeMap<Place, Vec<&Task>> = BTreeMap::new();
            for (place, task) in store.tasks.of(id).filter_map(|it| Some((it.place()?, it))) {
                places.entry(place).or_default().push(task);
            }
            let mode = store.services.get(&id).map(|it| it.spec.mode);
            for (place, tasks) in places {
                let mut counted = Vec::from_iter(tasks.iter().filter(runs).copied());
                if let Some(last) = last_to_keep(mode, &tasks).filter(|_| counted.is_empty()) {
                    usage.kept.insert((id, place), Amount::default().with(1, &last.spec));
                    counted.push(last);
                }
                usage.total = counted.iter().fold(usage.total, |sum, it| sum.with(1, &it.spec));
            }
        }
        usage
    }
}

/// The task whose share a place keeps while none of its `tasks` runs.
fn last_to_keep<'a>(mode: Option<ServiceMode>, tasks: &[&'a Task]) -> Option<&'a Task> {
    let is_wanted = match mode? {
        ServiceMode::Replicated { .. } => tasks.iter().all(|it| it.desired != TaskState::Remove),
        ServiceMode::Global => tasks.iter().any(|it| it.desired <= TaskState::Running),
        ServiceMode::ReplicatedJob { .. } | ServiceMode::GlobalJob => false,
    };
    let was_placed = |it: &&Task| it.node.is_some() && it.status.state >= TaskState::Assigned;
    tasks.iter().copied().filter(was_placed).max_by_key(|it| it.made).filter(|_| is_wanted)
}
