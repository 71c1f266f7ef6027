//! Says where the load of an overloaded task or node comes from. That is often not the client that
//! suffers from it.

use std::collections::BTreeMap;

use mesh_api::{Counters, Finding, Flow, NodeCounters, TaskCounters};
use mesh_types::counters::Counter::{self, *};

use super::{
    finding::{note, on_node},
    symptoms::{is_repeat, reading, shows},
};
use crate::listed::listed;

/// How many tasks, nodes or clients are named.
const NAMED_MAX: usize = 3;
/// The use of its CPUs, in percent, from which a node counts as busy.
const BUSY_PERCENT: f64 = 90.0;

/// Names the clients of the tasks that do not keep up.
pub fn clients(counters: &Counters, flows: &[Flow]) -> Vec<Finding> {
    let signs = [AcceptOverflows, SlowAnswers, Descriptors, Throttled, UdpDrops];
    let report = |task: &TaskCounters| {
        signs.iter().find(|it| shows(&task.counters, **it) && !is_repeat(**it, &task.counters))?;
        let inward = flows.iter().filter(|it| it.destination.name == task.service && it.rate > 0.0);
        let mut rates = BTreeMap::<&str, f64>::new();
        for Flow { source, rate, .. } in inward {
            let name = if source.name.is_empty() { "others" } else { &source.name };
            *rates.entry(name).or_default() += rate;
        }
        let mut inward = Vec::from_iter(rates);
        inward.sort_by(|a, b| b.1.total_cmp(&a.1));
        inward.truncate(NAMED_MAX);
        let mut detail = format!("open connections: {}", reading(&task.counters, Clients)?.text);
        if !inward.is_empty() {
            let rates = inward.iter().map(|(name, rate)| format!("{rate:.1}/s from {name}"));
            detail += &format!("; new ones to its service in the last minute: {}", listed(rates));
        }
        detail += &format!("; it uses {:.0}% of a CPU", task.cpu_percent);
        Some(note("load", ("", &on_node(task)), &detail))
    };
    counters.tasks.iter().filter_map(report).take(NAMED_MAX).collect()
}

/// The resource that a node is short of.
fn shortage(NodeCounters { counters, .. }: &NodeCounters) -> Option<Counter> {
    if [Shaped, Backlog].into_iter().any(|it| shows(counters, it)) {
        Some(SentBytes)
    } else if shows(counters, MemoryPressure) {
        Some(Memory)
    } else {
        (reading(counters, Cpu)?.value >= BUSY_PERCENT).then_some(Cpu)
    }
}

/// The names of the nodes whose other tasks are worth a look.
pub fn crowded(counters: &Counters) -> Vec<&str> {
    let short = counters.nodes.iter().filter(|node| shortage(node).is_some());
    short.map(|node| node.name.as_str()).take(NAMED_MAX).collect()
}

/// Names the task that uses most of what its node is short of, given the counters of all tasks on
/// the [`crowded`] nodes.
pub fn hogs(counters: &Counters) -> impl Iterator<Item = Finding> {
    counters.nodes.iter().filter_map(|node| {
        // The host's own programs may be the cause, so a task must have a real share.
        let short = shortage(node)?;
        let quarter = reading(&node.counters, short)?.value / 4.0;
        let (what, unit, least, used): (_, _, _, fn(&TaskCounters) -> f64) = match short {
            Cpu => ("CPU time", "% of a CPU", 50.0, |it| it.cpu_percent),
            Memory => {
                ("memory", " MiB", quarter / f64::from(1 << 20), |it| (it.memory >> 20) as f64)
            }
            _ => ("bandwidth", " Mbit/s", quarter * 8e-6, |it| {
                reading(&it.counters, SentBytes).map_or(0.0, |it| it.value * 8e-6)
            }),
        };
        let tasks = counters.tasks.iter().filter(|it| it.node == node.name && used(it) >= least);
        let task = tasks.max_by(|a, b| used(a).total_cmp(&used(b)))?;
        let (name, used) = (&task.name, used(task));
        let detail = format!(
            "it is short of {what}, and of its tasks {name} uses the most ({used:.1}{unit}); limit \
             or move that task"
        );
        Some(note("load", ("", &node.name), &detail))
    })
}

#[cfg(test)]
mod tests {
    use mesh_api::CounterReading;

    use super::*;

    #[test]
    fn a_hog_is_named_only_on_a_busy_node() {
        let found = |value| {
            let cpu = CounterReading { name: "cpu".into(), value, ..CounterReading::default() };
            let nodes = vec![NodeCounters { name: String::new(), counters: vec![cpu] }];
            let tasks = [("web.1", 60.0), ("batch.1", 130.0)].map(|(name, cpu_percent)| {
                TaskCounters { name: name.into(), cpu_percent, ..TaskCounters::default() }
            });
            hogs(&Counters { nodes, tasks: tasks.into(), ..Counters::default() }).next()
        };
        assert!(found(99.0).unwrap().detail.contains("batch.1 uses the most"));
        assert_eq!(found(40.0), None);
    }
}
