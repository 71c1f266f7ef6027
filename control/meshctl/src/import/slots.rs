//! On which node each replica of a service has its data. Nothing here does IO.

use std::{cmp::Reverse, collections::BTreeMap};

use serde_json::Value;

use super::inventory::text;

/// The name of each slot's node.
pub(super) type Slots = BTreeMap<u64, String>;

/// A task that waits for its restart delay has the desired state `ready`.
fn is_wanted(task: &Value) -> bool {
    matches!(text(&task["DesiredState"]), "running" | "ready")
}

/// A container alone does not tell: Swarm creates it during the restart delay, on any node.
fn has_run(task: &Value) -> bool {
    let status = &task["Status"];
    let states = ["starting", "running", "complete", "failed", "shutdown", "orphaned"];
    states.contains(&text(&status["State"]))
        && !text(&status["ContainerStatus"]["ContainerID"]).is_empty()
}

/// The task that ran last in each slot of a service. The slots of a global service are its nodes.
pub(super) fn last_tasks<'a>(
    tasks: impl Iterator<Item = &'a Value>,
    replicas: Option<u64>,
) -> Vec<&'a Value> {
    let mut newest_first = Vec::from_iter(tasks);
    newest_first.sort_by_key(|&task| Reverse(text(&task["CreatedAt"])));

    let key = if replicas.is_some() { "Slot" } else { "NodeID" };
    let mut histories: Vec<Vec<&Value>> = Vec::new();
    for task in newest_first {
        match histories.iter_mut().find(|history| history[0][key] == task[key]) {
            Some(history) => history.push(task),
            None => histories.push(vec![task]),
        }
    }

    // A slot whose tasks have all ended still has its data, unless it was scaled away.
    let (live, ended): (Vec<_>, Vec<_>) =
        histories.into_iter().partition(|history| history.iter().copied().any(is_wanted));
    let count = live.len().max(replicas.unwrap_or(0) as usize).max(1);
    let histories = live.into_iter().chain(ended).take(count);
    histories.filter_map(|history| history.into_iter().find(|task| has_run(task))).collect()
}

/// Whether the slots differ from those of a new service, which count from 1.
pub(super) fn has_gaps(slots: &Slots, replicas: u64) -> bool {
    slots.keys().any(|slot| *slot > replicas.max(1))
}

/// Whether Swarm puts each slot on its node if it gets one replica after the other, and may use
/// only the nodes of the slots so far. It takes the lowest free number, and the emptiest node.
pub(super) fn can_steer(slots: &Slots) -> bool {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for node in slots.values() {
        let own = counts.remove(node.as_str()).unwrap_or(0);
        if counts.values().any(|other| *other <= own) {
            return false;
        }
        counts.insert(node.as_str(), own + 1);
    }
    !slots.is_empty() && !has_gaps(slots, slots.len() as u64)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_slot_has_its_data_where_it_last_ran() {
        let tasks = [
            ("1", 4, "scaled away", "shutdown", "shutdown"),
            ("2", 1, "earlier", "shutdown", "shutdown"),
            ("3", 3, "gave up", "shutdown", "failed"),
            ("4", 2, "crashed", "shutdown", "failed"),
            ("5", 1, "runs", "running", "running"),
            ("6", 2, "waits", "ready", "ready"),
        ]
        .map(|(time, slot, node, desired, state)| {
            json!({"CreatedAt": time, "Slot": slot, "NodeID": node, "DesiredState": desired,
                "Status": {"State": state, "ContainerStatus": {"ContainerID": "c"}}})
        });

        let last = last_tasks(tasks.iter(), Some(3));
        let nodes = Vec::from_iter(last.into_iter().map(|task| text(&task["NodeID"])));
        assert_eq!(nodes, ["crashed", "runs", "gave up"]);
    }

    #[test]
    fn swarm_is_steered_only_where_it_has_no_choice() {
        let slots = |nodes: &str| Slots::from_iter((1..).zip(nodes.chars().map(String::from)));

        assert!(["a", "ba", "abc", "aabb"].map(slots).iter().all(can_steer));
        assert!(!["", "aba", "abb"].map(slots).iter().any(can_steer));
        assert!(!can_steer(&Slots::from([(2, "a".to_owned())])));
    }
}
