//! Lets a draining task stop once nodes send it no new connections. Also marks tasks as orphaned
//! when their node has been lost for 24 hours.

use std::collections::BTreeMap;

use mesh_types::{ServiceId, task::TaskState};

use super::{places::Places, round::Round, succession};
use crate::{
    command::TaskChange,
    model::{Stop, Task},
};

/// Once a node has been lost for this long, its tasks are orphaned and their leases are released.
/// The value matches Swarm's.
const ORPHAN_AFTER_MS: u64 = 24 * 60 * 60 * 1000;

pub(super) fn plan(round: &mut Round<'_>, all: &BTreeMap<ServiceId, Places<'_>>) {
    for (service, places) in all {
        round.select_service(*service);
        for task in places.values().flatten().filter(|task| !task.status.state.is_final()) {
            if let Stop::Draining { at, since_ms } = task.stop
                && (!may_have_connections(round, task) || round.is_applied(at, since_ms))
            {
                round.push(TaskChange::Release { id: task.id });
            }
            orphan(round, task);
            let deadline_ms = succession::leave_deadline_ms(round.store, task);
            if let Some(deadline_ms) = deadline_ms.filter(|at_ms| *at_ms > round.now_ms) {
                round.wake(deadline_ms);
            }
        }
    }
}

/// Whether a draining task may still have connections.
fn may_have_connections(round: &Round<'_>, task: &Task) -> bool {
    round.store.services.contains_key(&task.service)
        && task.node.is_some_and(|node| !round.lost(node))
}

fn orphan(round: &mut Round<'_>, task: &Task) {
    let assigned_node = task.node.filter(|_| task.status.state >= TaskState::Assigned);
    let Some(node) = assigned_node.and_then(|node| round.store.nodes.get(&node)) else { return };
    // A node also counts as lost if only its data path is unreachable. Do not orphan such a node's
    // tasks, because its daemon is still connected and reports their state.
    let Some(since_ms) = node.lost_since_ms.filter(|_| !node.is_cut_off()) else { return };
    if succession::may_still_write(round.store, task) {
        return;
    }

    let deadline = since_ms.saturating_add(ORPHAN_AFTER_MS);
    if round.now_ms >= deadline {
        let err = format!("node {} is lost for 24 hours", node.name());
        round.push(TaskChange::Conclude { id: task.id, state: TaskState::Orphaned, err });
    } else {
        round.wake(deadline);
    }
}
