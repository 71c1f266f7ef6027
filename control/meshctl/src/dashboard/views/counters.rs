//! What the kernels count for one service's tasks or for all nodes, as in `meshctl task stats
//! --counters`.

use anyhow::Result;
use mesh_api as api;
use mesh_types::ServiceId;
use serde::Serialize;

use crate::{client::Client, output::natural_key};

const SUBJECTS_MAX: usize = 200;
const NAMES_MAX: usize = 50;

#[derive(Serialize)]
pub(super) struct Counters {
    /// Those with a symptom come first.
    subjects: Vec<Subject>,
    omitted: usize,
    missed: Vec<MissedName>,
    notes: Vec<String>,
}

/// A task or a node.
#[derive(Serialize)]
struct Subject {
    /// The task's id. Empty for a node.
    id: String,
    name: String,
    /// In percent of one CPU for a task, and of all CPUs for a node.
    cpu: Option<f64>,
    memory: Option<f64>,
    readings: Vec<Reading>,
}

#[derive(Serialize)]
struct Reading {
    name: String,
    text: String,
    symptom: String,
}

#[derive(Serialize)]
struct MissedName {
    name: String,
    count: u64,
    age: u64,
    nearest: String,
    network: String,
    joined: bool,
}

/// Reads the counters of a service's tasks, or without a service those of the nodes.
pub(super) async fn read(client: &Client, service: Option<ServiceId>) -> Result<Counters> {
    let query = service.map(|id| format!("?service={id}")).unwrap_or_default();
    let all: api::Counters = client.get(&format!("/mesh/counters{query}")).await?;
    let (mut subjects, missed): (Vec<_>, _) = match service {
        Some(_) => (all.tasks.into_iter().map(task).collect(), all.missed_names),
        None => (all.nodes.into_iter().map(node).collect(), Vec::new()),
    };
    subjects.sort_by_cached_key(|it| {
        (it.readings.iter().all(|it| it.symptom.is_empty()), natural_key(&it.name))
    });
    let omitted = subjects.len().saturating_sub(SUBJECTS_MAX);
    subjects.truncate(SUBJECTS_MAX);
    let name = |api::MissedName { name, count, age, nearest, network, joined, .. }| MissedName {
        name,
        count,
        age,
        nearest,
        network,
        joined,
    };
    let missed = missed.into_iter().filter(|it| it.server.is_empty());
    let missed = missed.take(NAMES_MAX).map(name).collect();
    Ok(Counters { subjects, omitted, missed, notes: super::uncounted(&all.uncounted) })
}

fn task(task: api::TaskCounters) -> Subject {
    Subject {
        id: task.id,
        name: format!("{} on {}", task.name, task.node),
        cpu: Some(task.cpu_percent),
        memory: Some(task.memory as f64),
        readings: task.counters.into_iter().map(reading).collect(),
    }
}

fn node(node: api::NodeCounters) -> Subject {
    let counter = |name: &str| node.counters.iter().find(|it| it.name == name);
    Subject {
        id: String::new(),
        name: node.name,
        cpu: counter("cpu").and_then(|it| it.percent),
        memory: counter("memory_bytes").map(|it| it.value),
        readings: node.counters.into_iter().map(reading).collect(),
    }
}

fn reading(api::CounterReading { name, text, symptom, .. }: api::CounterReading) -> Reading {
    Reading { name, text, symptom }
}
