//! Names the replica that gets most of a service's traffic, and the setting that causes it.

use mesh_api::{Counters, Finding, TaskCounters, Verdict};
use mesh_types::{
    balance::{Algorithm, Balancing, Weights},
    counters::Counter,
    spec::{EndpointMode, ServiceSpec},
};

use super::{
    finding::{finding, note, on_node},
    symptoms::reading,
};

/// The packets a second that a replica must get, so that the shares are no chance.
const RATE_MIN: f64 = 20.0;
/// How many times the mean of its siblings a replica must get.
const FACTOR: f64 = 4.0;

/// Uneven traffic may be intended, so it is a note unless the replica has a symptom.
pub fn uneven(spec: &ServiceSpec, counters: &Counters) -> Option<Finding> {
    busiest(counters.tasks.iter().filter(|task| task.service == spec.name), why(spec))
}

fn busiest<'a>(tasks: impl Iterator<Item = &'a TaskCounters>, why: &str) -> Option<Finding> {
    let rate = |task: &TaskCounters| Some(reading(&task.counters, Counter::Received)?.value);
    let mut rates = Vec::from_iter(tasks.filter_map(|task| Some((rate(task)?, task))));
    rates.sort_by(|a, b| a.0.total_cmp(&b.0));
    let ((most, task), siblings) = rates.split_last()?;
    let rest: f64 = siblings.iter().map(|it| it.0).sum();
    if *most < RATE_MIN || most * siblings.len() as f64 <= rest * FACTOR {
        return None;
    }
    let (share, count) = (most * 100.0 / (most + rest), rates.len());
    let detail = format!("it gets {share:.0}% of the packets of {count} replicas: {why}");
    let ends = ("", &*on_node(task));
    Some(match task.counters.iter().all(|it| it.symptom.is_empty()) {
        true => note("balance", ends, &detail),
        false => finding("balance", ends, Verdict::Warning, detail),
    })
}

fn why(spec: &ServiceSpec) -> &'static str {
    let balancing = Balancing::in_effect(&spec.labels);
    if spec.endpoint_mode != EndpointMode::Vip {
        "with dnsrr, a client may keep to one address; use --endpoint-mode vip"
    } else if balancing.algorithm == Algorithm::SourceHash {
        "source-hash sends all of a client to one replica; use another --lb"
    } else if balancing.affinity.is_some() {
        "mesh.lb-affinity keeps a client at one replica; remove it if clients are few"
    } else if !balancing.prefer.is_none() {
        "mesh.lb-prefer chooses the replicas near the client; remove it, or add replicas there"
    } else if balancing.weights != Weights::default() {
        "mesh.lb-weight gives the replicas different shares; see `meshctl service lb`"
    } else if balancing.eject.is_some() {
        "mesh.lb-eject may have ejected its siblings, or clients keep a few connections open; see \
         `meshctl service lb`"
    } else {
        "clients may keep a few connections open, or call it directly; let them reconnect by name"
    }
}

#[cfg(test)]
mod tests {
    use mesh_api::CounterReading;

    use super::*;

    #[test]
    fn only_much_and_uneven_traffic_is_reported() {
        let detail = |rates: &[f64]| {
            let task = |&value: &f64| {
                let name = Counter::Received.row().name.into();
                let counters = vec![CounterReading { name, value, ..CounterReading::default() }];
                TaskCounters { counters, ..TaskCounters::default() }
            };
            busiest(Vec::from_iter(rates.iter().map(task)).iter(), "").map(|it| it.detail)
        };
        assert!(detail(&[5.0, 90.0, 5.0]).unwrap().contains("90% of the packets of 3 replicas"));
        for rates in [&[90.0][..], &[9.0, 0.0], &[90.0, 30.0, 40.0]] {
            assert_eq!(detail(rates), None);
        }
    }
}
