//! Warns of data that has, or may have, another copy than the one that a service uses.

use std::collections::{BTreeMap, BTreeSet};

use mesh_types::{NodeId, task::TaskState};

use super::{
    text::{command_argument, listed, shell_word},
    warning::{Kind, Warning},
};
use crate::{
    model::{Home, HomeKey, HomeRow, Service, Source, local_data::read_volumes},
    schedule::utc,
    store::Store,
    volumes::PassedOver,
};

/// How many lines one service gets.
const LINES_MAX: usize = 8;
const MANUAL: &str = "See /usr/share/doc/mesh/docs/volumes.md#two-copies";

pub(super) fn of(store: &Store, service: &Service) -> Vec<String> {
    let mut lines = lines(store, store.homes.of_service(&service.spec.name));
    lines.extend(passed_over(store, service));
    lines.extend(unsearched(store, service).into_iter().take(LINES_MAX));
    lines.extend(stale_reader(store, service).or_else(|| blank_reader(store, service)));
    lines
}

fn unsearched(store: &Store, service: &Service) -> Vec<String> {
    let name = &service.spec.name;
    let first = HomeKey { service: name.clone(), source: Source::new(""), slot: 0 };
    let searches = store.volume_searches.range((first, NodeId::from_bits(0))..);

    let mut silent: BTreeMap<&Source, BTreeSet<String>> = BTreeMap::new();
    for (key, node) in searches.take_while(|(key, _)| key.service == *name) {
        let is_elsewhere = store.homes.get(key).is_some_and(|home| {
            // A silent namesake of the home is most likely that machine, before it joined again.
            !home.has_copy_on(*node) && store.node_name(home.node) != store.node_name(*node)
        });
        if is_elsewhere && service.writes(key) {
            silent.entry(&key.source).or_default().insert(store.node_name(*node));
        }
    }

    let line = |(volume, nodes): (&Source, BTreeSet<String>)| {
        format!(
            "{} did not say whether it has files in {volume}, so the service may run without them; \
             bring it back with a current meshd, or keep the copy in use with `meshctl volume use \
             {} NODE`",
            listed(&Vec::from_iter(nodes)),
            volume.as_str(),
        )
    };
    silent.into_iter().map(line).collect()
}

/// Warns of a replica that has not followed a move or a choice of a volume that it only reads.
fn stale_reader(store: &Store, service: &Service) -> Option<String> {
    let mut replicas = store.tasks.of(service.id).filter(|task| {
        task.slot.is_some()
            && task.status.state == TaskState::Running
            && task.desired <= TaskState::Running
    });

    replicas.find_map(|task| {
        let node = task.node?;
        let mut volumes = read_volumes(&task.spec, store.slot_facts(task));
        volumes.find_map(|volume| {
            let home = missed_home(store, service, &volume, node)?;
            Some(format!(
                "it reads {volume} on {}, but since a move or a choice the copy in use is on {}; \
                 constrain the service to that node, and move its own volumes there",
                store.node_name(node),
                store.node_name(home),
            ))
        })
    })
}

/// Warns of a replica that reads a blank volume, although another node has files in it.
fn blank_reader(store: &Store, service: &Service) -> Option<String> {
    store.tasks.of(service.id).find_map(|task| {
        let files = store.forgone_data(task)?;
        Some(format!(
            "it reads {} on {}, where it is empty, because its other mounts keep it from the files \
             on {}; bring its data to one node with `meshctl volume move`, or fill that volume",
            files.source,
            store.node_name(task.node?),
            files.node_name(store),
        ))
    })
}

/// The node to which a volume has gone without its reader on `node`.
fn missed_home(store: &Store, reader: &Service, volume: &Source, node: NodeId) -> Option<NodeId> {
    let homes = || store.homes.of_source(volume).map(|(_, home)| home);
    if homes().any(|home| home.has_copy_on(node)) {
        return None;
    }

    // An only replica was with the old copy if it was allowed there. It may be on a third node now.
    let has_read = |old: &NodeId| {
        let constraints = &reader.spec.task.constraints;
        let was_allowed = store.nodes.get(old).is_some_and(|old| old.satisfies(constraints));
        *old == node || reader.has_one_slot() && was_allowed
    };
    homes().find(|home| home.given_up.iter().any(has_read)).map(|home| home.node)
}

fn passed_over(store: &Store, service: &Service) -> Option<String> {
    let PassedOver { idle, stand_in: (key, home) } = PassedOver::of(store, service)?;
    let describe = |(key, home): HomeRow<'_>| {
        let node = node_name(store, home, home.node);
        format!("{} on {node} ({})", key.source, last_use(home.used_ms))
    };
    let is_older = idle.iter().any(|(_, other)| other.made < home.made);
    let replaced = if is_older { "one with older data" } else { "an earlier one" };
    let copies = Vec::from_iter(idle.into_iter().map(describe));

    Some(format!(
        "since a scale-down, replica {} runs in place of {replaced}, so nothing serves \
         {}; to go back to that data, scale up until its replica runs, and then down again; to go \
         on without it, run `meshctl volume use {} {}`. See \
         /usr/share/doc/mesh/docs/volumes.md#scaling-down",
        key.slot,
        listed(&copies),
        shell_word(key.source.as_str()),
        node_name(store, home, home.node),
    ))
}

/// The warnings for removed services. A service that has inherited their copies names them itself.
pub(super) fn without_service(store: &Store) -> Vec<Warning> {
    let has_service = |(key, _): &HomeRow<'_>| store.services.named(&key.service).is_some();
    let is_named_elsewhere = |(key, home): &HomeRow<'_>| {
        let mut current = store.homes.of_source(&key.source).filter(has_service);
        current.any(|(_, other)| other.is_undecided() && other.has_copy_on(home.node))
    };

    let undecided = store.homes.iter().filter(|(_, home)| home.is_undecided());
    let lines = lines(store, undecided.filter(|row| !has_service(row) && !is_named_elsewhere(row)));
    lines.iter().map(|text| Warning::new(Kind::VolumeCopies, text)).collect()
}

fn lines<'a>(store: &Store, rows: impl Iterator<Item = HomeRow<'a>>) -> Vec<String> {
    // Replicas that have moved between the same nodes share a line.
    let distinct: BTreeMap<_, HomeRow<'a>> = rows
        .filter(|(_, home)| home.is_undecided())
        .map(|row @ (key, home)| {
            ((&key.source, home.node, Vec::from_iter(home.others.keys())), row)
        })
        .collect();

    let mut lines: Vec<_> =
        distinct.values().take(LINES_MAX).map(|row| line(store, *row)).collect();
    if distinct.len() > LINES_MAX {
        lines.push(format!(
            "{} more choices between copies are open; see `meshctl volume ls --cluster`",
            distinct.len() - LINES_MAX
        ));
    }
    lines
}

fn line(store: &Store, (key, home): HomeRow<'_>) -> String {
    let name = |id: &NodeId| node_name(store, home, *id);
    let usage = match store.runs_at_home(key, home) {
        true => format!("in use since {}, without what was written elsewhere", utc(home.since_ms)),
        false => format!("{}; the next task takes it", last_use(home.used_ms)),
    };

    let mut copies = vec![format!("on {} ({usage})", name(&home.node))];
    for (node, used_ms) in &home.others {
        copies.push(format!("on {} ({})", name(node), last_use(*used_ms)));
    }

    format!(
        "{} has {} copies that may differ: {}; choose one with `meshctl volume use {} NODE`, which \
         deletes none. {MANUAL}",
        key.source,
        copies.len(),
        copies.join(" and "),
        shell_word(key.source.as_str()),
    )
}

fn node_name(store: &Store, home: &Home, id: NodeId) -> String {
    if let Some(node) = store.nodes.get(&id) {
        return command_argument(store, node);
    }
    format!("the removed node {}", home.removed_nodes.get(&id).map_or("", String::as_str))
}

fn last_use(used_ms: u64) -> String {
    match used_ms {
        0 => "last use unknown".to_owned(),
        _ => format!("last used {}", utc(used_ms)),
    }
}
