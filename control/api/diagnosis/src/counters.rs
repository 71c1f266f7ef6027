//! Turns two samples of the nodes' [counters](mesh_types::counters) into rates and symptoms.

use std::{collections::BTreeMap, net::SocketAddr};

use mesh_api as api;
use mesh_control::{model::Holder, store::Store};
use mesh_types::{
    ServiceId,
    counters::{Counter, Reading},
    usage::UsageResponse,
};

use crate::missed_names;

/// Evaluates each node's name with its earlier and its later sample. Missed names are listed only
/// for the services that `shows_names` accepts.
pub fn report(
    store: &Store,
    samples: &[(String, [UsageResponse; 2])],
    shows_names: impl Fn(ServiceId) -> bool,
    now_ms: u64,
) -> api::Counters {
    let (mut all, mut tasks, mut missed) = (api::Counters::default(), Vec::new(), Vec::new());
    for (node, [before, after]) in samples {
        let Some((earlier, later)) = before.counters.as_ref().zip(after.counters.as_ref()) else {
            continue;
        };
        let readings = later.node.since(&earlier.node);
        let sent = readings.iter().find(|it| it.row.counter == Counter::SentBytes);
        let rate = sent.map(|it| format!(", at {:.1} Mbit/s", it.value() * 8e-6));
        let is_queue = |it| matches!(it, Counter::Shaped | Counter::Backlog | Counter::UplinkDrops);
        let counters =
            describe(store, &readings, |counter| rate.clone().filter(|_| is_queue(counter)));
        all.nodes.push(api::NodeCounters { name: node.clone(), counters });
        tasks.extend(later.tasks.iter().filter_map(|(id, sample)| {
            let (task, usage) = (store.tasks.get(id)?, after.tasks.get(id)?);
            let slot = task.slot.map(|slot| format!(".{slot}")).unwrap_or_default();
            let view = api::TaskCounters {
                id: id.to_string(),
                name: format!("{}{slot}", task.service_name),
                service: task.service_name.clone(),
                node: node.clone(),
                cpu_percent: usage.cpu_percent(before.tasks.get(id)?),
                memory: usage.memory.saturating_sub(usage.inactive_file),
                counters: Vec::new(),
            };
            Some((task, view, sample, sample.since(earlier.tasks.get(id)?)))
        }));
        missed.extend(&later.missed);
    }
    let mut well = BTreeMap::<(ServiceId, Counter), usize>::new();
    for (task, _, _, readings) in &tasks {
        for reading in readings.iter().filter(|it| !it.is_symptom()) {
            *well.entry((task.service, reading.row.counter)).or_default() += 1;
        }
    }
    tasks.sort_by_key(|&(task, ..)| (&task.service_name, task.slot));
    for (task, view, sample, readings) in tasks {
        let context = |counter| {
            let mount = sample.mount(counter).map(|mount| format!(", at {mount}"));
            let siblings = well.get(&(task.service, counter));
            let siblings = siblings.map(|count| format!(", unlike {count} of its siblings"));
            Some(mount.into_iter().chain(siblings).collect())
        };
        all.tasks.push(api::TaskCounters { counters: describe(store, &readings, context), ..view });
    }
    missed.retain(|it| store.tasks.get(&it.task).is_some_and(|task| shows_names(task.service)));
    all.missed_names = missed_names::summarize(store, missed.into_iter(), now_ms);
    all
}

/// `context` may add a clause to a counter's symptom.
fn describe(
    store: &Store,
    readings: &[Reading],
    context: impl Fn(Counter) -> Option<String>,
) -> Vec<api::CounterReading> {
    let describe = |reading: &Reading| {
        let row = reading.row;
        let symptom = reading.is_symptom().then(|| {
            let context = context(row.counter).unwrap_or_default();
            let peer = reading
                .peer
                .map(|peer| format!(", to {peer}{}", owner(store, peer).unwrap_or_default()))
                .unwrap_or_default();
            format!("{} ({reading}{peer}){context}; {}", row.meaning, row.remedy)
        });
        api::CounterReading {
            name: row.name.to_owned(),
            value: reading.value(),
            percent: reading.percent(),
            text: match reading.peer.filter(|_| row.counter == Counter::Clients) {
                Some(peer) => {
                    let owner = owner(store, peer).unwrap_or_default();
                    format!("{reading}, the most from {}{owner}", peer.ip())
                }
                None => reading.to_string(),
            },
            symptom: symptom.unwrap_or_default(),
        }
    };
    readings.iter().map(describe).collect()
}

/// Says who has an address, if it is on an overlay.
fn owner(store: &Store, peer: SocketAddr) -> Option<String> {
    let network =
        store.networks.values().find(|it| it.subnets().any(|it| it.range.contains(peer.ip())))?;
    Some(match network.leases.get(&peer.ip()) {
        None => {
            format!(", which nobody on network {} has any more", network.spec.name)
        }
        Some(Holder::Vip(id)) => format!(", the VIP of {}", store.services.get(id)?.spec.name),
        Some(Holder::Endpoint(id, _)) => format!(", task {}", store.tasks.get(id)?.name()),
        Some(Holder::Gateway | Holder::Auxiliary) => return None,
    })
}
