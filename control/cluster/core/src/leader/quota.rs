//! Counts what the tasks of each confined deployer amount to, so that the scheduler assigns none
//! beyond the quota. A task counts until it has ended, because a slow stop holds resources too.

use std::collections::BTreeMap;

use mesh_types::{ServiceId, UserId, spec::TaskSpec};

use super::placement::assigned_node;
use crate::{
    model::{Amount, Task},
    store::Store,
};

/// The amounts of those deployers whose tasks one scheduling pass has looked at.
#[derive(Default)]
pub(super) struct Quotas(BTreeMap<UserId, Amount>);

impl Quotas {
    /// Says why one more task of a service would exceed a quota, if it would.
    pub(super) fn refusal(
        &mut self,
        store: &Store,
        service: ServiceId,
        spec: &TaskSpec,
    ) -> Option<String> {
        let confinements = store.services.get(&service)?.confinements.iter();
        confinements.filter(|(_, it)| it.quota != Amount::default()).find_map(|(user, it)| {
            let used = *self.0.entry(*user).or_insert_with(|| used_by(store, *user));
            let limit = it.quota.exceeded(used, used.with(1, spec))?;
            Some(format!("the deployer's stacks are confined to {limit} together"))
        })
    }

    /// Counts a task that is being assigned, after [`Self::refusal`] has found nothing.
    pub(super) fn take(&mut self, store: &Store, task: &Task) {
        let service = store.services.get(&task.service);
        for user in service.iter().flat_map(|it| it.confinements.keys()) {
            self.0.entry(*user).and_modify(|used| *used = used.with(1, &task.spec));
        }
    }
}

fn used_by(store: &Store, user: UserId) -> Amount {
    let current = store.services.values().map(|it| (it.id, &it.confinements));
    let removed = store.removed_services.values().map(|it| (it.id, &it.confinements));
    let services = current.chain(removed).filter(|(_, it)| it.contains_key(&user));
    // The tasks of a lost node must not keep their own replacements waiting.
    let runs = |task: &&Task| {
        let node = assigned_node(task).and_then(|node| store.nodes.get(&node));
        node.is_some_and(|node| !node.is_presumed_dead())
    };
    let tasks = services.flat_map(|(id, _)| store.tasks.of(id)).filter(runs);
    tasks.fold(Amount::default(), |sum, task| sum.with(1, &task.spec))
}
