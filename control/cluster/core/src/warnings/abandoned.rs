//! Warnings about a deployer's tasks that are slow to stop after their service or user was removed.

use std::collections::BTreeMap;

use mesh_types::task::TaskState;

use super::{
    text::listed,
    warning::{Kind, Warning},
};
use crate::{
    access::tasks::{STOP_MAX, is_abandoned},
    model::Task,
    store::Store,
};

pub(super) fn all(store: &Store) -> Vec<Warning> {
    let services = store.services.values().filter(|it| it.abandoned.is_some()).map(|it| &it.id);
    let tasks = services.chain(store.removed_services.keys()).flat_map(|id| store.tasks.of(*id));
    let lingers = |task: &&Task| {
        task.desired > TaskState::Running
            && task.status.state == TaskState::Running
            && task.spec.grace_period() > STOP_MAX
            && is_abandoned(store, task)
    };
    let mut by_service: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for task in tasks.filter(lingers) {
        by_service.entry(&task.service_name).or_default().push(task.name());
    }
    let warning = |(service, names): (&str, Vec<String>)| {
        let text = format!(
            "service {service} or its deployer was removed, but {} still has its networks and \
             secrets while it stops; its grace period is cut to {} minutes, and `docker kill` on \
             its node ends it at once",
            listed(&names),
            STOP_MAX.as_secs() / 60
        );
        Warning::new(Kind::TasksStopping, &text)
    };
    by_service.into_iter().map(warning).collect()
}
