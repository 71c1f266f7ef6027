//! The limits that a task gets with its assignment, because of what deployers control.

use std::{collections::BTreeSet, path::Path, time::Duration};

use mesh_types::{
    container::{Mount, MountSource},
    spec::TaskSpec,
    stop::DRAIN_DEFAULT,
    task::TaskAssignment,
};

use super::confinement::excluding;
use crate::{
    model::{GrantKind, Task},
    store::Store,
};

/// How long a deployer's task may take to stop, once its service or its deployer is gone, or its
/// confinement excludes its node.
pub(crate) const STOP_MAX: Duration = Duration::from_secs(600);

/// Whether the task's stop is limited to [`STOP_MAX`]: see [`crate::model::Service::abandoned`].
pub(crate) fn is_abandoned(store: &Store, task: &Task) -> bool {
    let removed = || store.removed_services.get(&task.service)?.abandoned;
    let since = store.services.get(&task.service).map_or_else(removed, |it| it.abandoned);
    since.is_some_and(|since| task.spec_version <= since)
}

fn is_on_excluded_node(store: &Store, task: &Task) -> bool {
    let node = task.node.and_then(|node| store.nodes.get(&node));
    node.is_some_and(|node| excluding(store, task.service, node).next().is_some())
}

/// Adds the limits to a task's assignment.
pub(crate) fn limit(store: &Store, task: &Task, mut assignment: TaskAssignment) -> TaskAssignment {
    let is_limited = || is_abandoned(store, task) || is_on_excluded_node(store, task);
    if assignment.longest_stop() > STOP_MAX && is_limited() {
        assignment.drain = assignment.drain.min(DRAIN_DEFAULT);
        let grace = assignment.spec.grace_period().min(STOP_MAX - DRAIN_DEFAULT);
        assignment.spec.stop_grace_period = Some(grace);
    }
    if binds(&assignment.spec).next().is_some() {
        assignment.spec.container.deployer_dirs = deployer_dirs(store, task);
    }
    assignment
}

/// The directories in which some deployer can write, and that may lie above the task's bind mounts.
/// The node decides that for paths with templates.
fn deployer_dirs(store: &Store, task: &Task) -> BTreeSet<String> {
    let is_above_a_bind = |dir: &&str| {
        let is_below = |path: &str| Path::new(path).parent().is_some_and(|it| it.starts_with(dir));
        binds(&task.spec)
            .any(|(path, _)| dir.contains("{{") || path.contains("{{") || is_below(path))
    };
    let grants = store.users.values().flat_map(|user| &user.rights.grants);
    let granted = grants.filter(|it| it.kind == GrantKind::Bind).map(|it| it.value.as_str());
    // A service keeps its mounts when the grant or the user is gone, and an admin may add some.
    let mounted = store.services.values().flat_map(|service| {
        let writable = binds(&service.spec.task).filter(|(_, mount)| !mount.read_only);
        let above = writable.map(|(path, _)| path).filter(is_above_a_bind);
        above.filter(move |_| store.is_deployers(service))
    });
    granted.filter(is_above_a_bind).chain(mounted).map(str::to_owned).collect()
}

fn binds(spec: &TaskSpec) -> impl Iterator<Item = (&str, &Mount)> {
    spec.container.mounts.iter().filter_map(|mount| match &mount.source {
        MountSource::Bind { path, .. } => Some((path.as_str(), mount)),
        MountSource::Volume { .. } | MountSource::Tmpfs { .. } => None,
    })
}
