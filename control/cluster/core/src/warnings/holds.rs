//! Says which tasks their data [holds](Hold) against the operator's wish, and how to free them.

use std::collections::BTreeSet;

use mesh_types::{Cause, task::TaskState};

use super::{
    text::{command_argument, shell_word},
    warning::{Kind, Warning},
};
use crate::{
    model::{Availability, Node, Service, Task, local_data::VolumePolicy},
    store::{Hold, Store},
};

/// How long after an upgrade the services that it has affected are listed.
const LISTED_MS: u64 = 24 * 60 * 60 * 1000;
const MANUAL: &str = "See /usr/share/doc/mesh/docs/volumes.md#a-task-stays-with-its-data";

/// What `service ps` says of a task that waits for its data, or stays with it on a drained node.
#[must_use]
pub fn of_task(store: &Store, task: &Task) -> Option<String> {
    if task.status.cause == Some(Cause::AwaitsData) {
        return Some(format!("{}; {}", task.status.err, wait_advice(store, task)?));
    }
    if !task.status.err.is_empty() {
        return None;
    }

    let (node, hold) = drained_home(store, task)?;
    Some(format!("stays with its data {}", drain_advice(store, node, &hold)))
}

/// How to end the wait of a task for its data.
pub(super) fn wait_advice(store: &Store, task: &Task) -> Option<String> {
    let hold = store.hold_of(task)?;
    let Some(node) = store.nodes.get(&hold.node).filter(|node| !node.status.has_left()) else {
        let way_back = match hold.source.is_movable() {
            true => "join that machine again, restore a backup",
            false => "copy the data to a node and choose it with `meshctl volume use`",
        };
        return Some(format!("{way_back}, or {}", abandon(store, &hold)));
    };

    if node.is_daemon_silent() || node.description.is_shutting_down() {
        return Some(format!("bring that node back, or {}", abandon(store, &hold)));
    }

    let repair = if node.is_down() || node.is_stalled() {
        "see the warning of that node".to_owned()
    } else if node.spec.availability == Availability::Pause {
        format!("run `meshctl node update --availability active {}`", command_argument(store, node))
    } else {
        "change that node or the service so that the task fits".to_owned()
    };
    Some(format!("{repair}, or {}", relocate(store, &hold)))
}

/// Continues "a task waits", if its predecessor on a lost node may still write to a file server.
#[must_use]
pub fn writer_advice(store: &Store, node: &Node) -> String {
    format!(
        "for node {}, where the old task may still write to the file server; bring that node back, \
         or switch it off and run `meshctl node confirm-off {}`",
        node.name(),
        command_argument(store, node),
    )
}

/// The drained nodes on which tasks of a service stay.
pub(super) fn of_service(store: &Store, service: &Service) -> BTreeSet<String> {
    let staying = store.tasks.of(service.id).filter_map(|task| drained_home(store, task));
    let line = |(node, hold): (&Node, Hold)| {
        format!("a task stays with its {} {}", hold.source, drain_advice(store, node, &hold))
    };
    staying.map(line).collect()
}

/// Lists the services that an upgrade has made wait for their data, until each names its policy.
pub(super) fn since_upgrade(store: &Store, now_ms: u64) -> Option<Warning> {
    let since_ms = store.holds_since_ms?;
    if now_ms.abs_diff(since_ms) >= LISTED_MS {
        return None;
    }

    let is_held = |service: &Service| {
        let mut rows = store.homes.of_service(&service.spec.name);
        rows.any(|(key, home)| home.has_data() && service.writes(key))
            || store.tasks.of(service.id).any(|task| store.hold_of(task).is_some())
    };
    let affected = store.services.values().filter(|service| {
        service.meta.created_ms <= since_ms
            && VolumePolicy::of(&service.spec).is_none()
            && is_held(service)
    });

    let mut names: Vec<&str> = affected.map(|service| service.spec.name.as_str()).collect();
    if names.is_empty() {
        return None;
    }
    names.sort_unstable();

    let text = format!(
        "since the upgrade, the tasks of these services wait for the node with their data, and no \
         longer start without it: {}. Give a cache the label mesh.volumes=any. This warning ends \
         a day after the upgrade. To take a service off this list sooner and let it keep waiting, \
         give it the label mesh.volumes=stay. {MANUAL}",
        names.join(", ")
    );
    Some(Warning::new(Kind::VolumesDefault, &text))
}

/// The drained node on which a task runs because its data is there.
fn drained_home<'a>(store: &'a Store, task: &Task) -> Option<(&'a Node, Hold)> {
    let node = store.nodes.get(&task.node?)?;
    let is_live = task.desired <= TaskState::Running && !task.status.state.is_final();
    if !is_live || node.spec.availability != Availability::Drain {
        return None;
    }

    let hold = store.hold_of(task)?;
    (hold.node == node.id).then_some((node, hold))
}

fn drain_advice(store: &Store, node: &Node, hold: &Hold) -> String {
    let remedy = if has_spare_copy(store, hold) {
        let arguments = arguments(store, hold);
        format!("choose another node's copy with `meshctl volume use {arguments} NODE`")
    } else if hold.source.is_movable() {
        let argument = command_argument(store, node);
        format!("run `meshctl node update --availability drain --move-volumes {argument}`")
    } else {
        relocate(store, hold)
    };
    format!("on the drained node {}; {remedy}", node.name())
}

/// Whether a volume is only read, and another node has files in it. A move would refuse that node.
fn has_spare_copy(store: &Store, hold: &Hold) -> bool {
    let rows = || store.homes.of_source(&hold.source);

    !rows().any(|(key, _)| store.has_writer(key))
        && rows().any(|(_, home)| home.node != hold.node && home.has_data())
}

fn relocate(store: &Store, hold: &Hold) -> String {
    let arguments = arguments(store, hold);
    if hold.source.is_movable() {
        format!("move the data with `meshctl volume move {arguments} NODE`")
    } else {
        format!("copy the data to another node and run `meshctl volume use {arguments} NODE`")
    }
}

fn abandon(store: &Store, hold: &Hold) -> String {
    format!("go on without the data: `meshctl volume use --empty {}`", arguments(store, hold))
}

/// Names the copy for a `meshctl volume` command.
fn arguments(store: &Store, hold: &Hold) -> String {
    let name = shell_word(hold.source.as_str());
    if store.homes.of_source(&hold.source).all(|(_, home)| home.node == hold.node) {
        return name;
    }

    let from = match store.nodes.get(&hold.node) {
        Some(node) => command_argument(store, node),
        None => hold.node_name(store),
    };
    format!("--from {from} {name}")
}
