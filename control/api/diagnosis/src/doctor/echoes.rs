//! Measures loss and delay between the nodes of clients and servers, with many echoes at once. The
//! nodes' own probes are few, so their warning comes much later.

use std::collections::BTreeSet;

use mesh_api::{Finding, Verdict};
use mesh_control::store::Store;
use mesh_types::doctor::{CheckKind, NodeCheck, Outcome};

use super::{
    causes::Callee,
    finding::{finding, note},
    neighbours::Neighbourhood,
    plan::{Plan, Purpose, Step, Tolerance},
    policy::may_call,
    results::PlanResults,
    state::{callable_tasks, is_on},
    tasks::{BACKENDS_MAX, add, label},
};
use crate::policy::workloads::Workloads;

/// How many echoes show loss. They delay one another on a busy node, so one alone confirms a delay.
pub const BURST: usize = 40;
const PAIRS_MAX: usize = 6;
/// A round trip that no LAN has, in microseconds.
const DISTANT_US: u64 = 20_000;

/// Plans `count` echoes between one pair of tasks for each pair of nodes.
pub fn plan(store: &Store, near: &Neighbourhood, count: usize) -> Plan {
    let (mut plan, mut pairs) = (Plan::default(), BTreeSet::new());
    let workloads = Workloads::from_store(store);
    let tasks = |service| callable_tasks(store, service).take(BACKENDS_MAX);
    for (client, server) in near.calls().filter(|it| may_call(&workloads, it.0, it.1, &[])) {
        for (from, to) in tasks(client).flat_map(|from| tasks(server).map(move |to| (from, to))) {
            let is_shared = |id| is_on(from, id);
            let shared = to.leases.iter().filter(|it| it.kind.network().is_some_and(is_shared));
            let Some(address) = shared.flat_map(|it| it.addresses()).next() else { continue };
            let nodes = (from.node.min(to.node), from.node.max(to.node));
            if nodes.0 == nodes.1 || pairs.len() == PAIRS_MAX || !pairs.insert(nodes) {
                continue;
            }

            let what = if count > 1 {
                CheckKind::PingOnce(address.ip())
            } else {
                CheckKind::ping(address.ip())
            };
            for _ in 0..count {
                let step = Step {
                    tried: NodeCheck { from: Some(from.id), what: what.clone() },
                    from: label(store, from),
                    to: label(store, to),
                    callee: Callee::any_task(server),
                    purpose: Purpose::Nothing,
                    tolerance: Tolerance::None,
                };
                add(store, &mut plan, from, step);
            }
        }
    }
    plan
}

/// Evaluates the results of [`plan`].
pub fn findings(results: &PlanResults) -> Vec<Finding> {
    let pairs = results.tried.chunk_by(|a, b| a.0.tried == b.0.tried);
    let report = |echoes: &[(Step, Outcome)]| {
        let Step { from, to, .. } = &echoes.first()?.0;
        let times = echoes.iter().filter_map(|(_, outcome)| match outcome {
            Outcome::Answered(us) => Some(*us),
            Outcome::Silent => Some(u64::MAX),
            _ => None,
        });
        evaluate((from, to), &Vec::from_iter(times))
    };
    pairs.filter_map(report).collect()
}

/// If no echo is answered there is no finding, because a task may ignore echoes.
fn evaluate(ends: (&str, &str), times_us: &[u64]) -> Option<Finding> {
    let fastest = times_us.iter().copied().min().filter(|us| *us < u64::MAX)?;
    let lost = times_us.iter().filter(|us| **us == u64::MAX).count();
    let all = times_us.len();

    if lost > 1 {
        let detail = format!(
            "{lost} of {all} echoes were lost or very late; check both nodes for overloaded CPUs, \
             and their links for errors, overload and rate limits, or drain one of them"
        );
        return Some(finding("loss", ends, Verdict::Warning, detail));
    }
    let detail = format!(
        "each round trip between these nodes takes {} ms or more; check their links, or keep \
         clients near their servers with --lb-prefer or --constraint",
        fastest / 1000
    );
    (fastest >= DISTANT_US).then(|| note("delay", ends, &detail))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_answer_is_no_loss() {
        let check = |times: &[u64]| evaluate(("", ""), times).map(|it| it.check);
        assert_eq!(check(&[300, 801_000, 2_000_000, u64::MAX]), None);
        assert_eq!(check(&[300, u64::MAX, u64::MAX]).unwrap(), "loss");
    }

    #[test]
    fn loss_differs_from_distance_and_from_a_task_that_ignores_echoes() {
        let check = |times: &[u64]| evaluate(("", ""), times).map(|it| it.check);
        assert_eq!(check(&[900_000, 901_000, 950_000]).unwrap(), "delay");
        assert_eq!(check(&[300, 90_000, 801_000]), None);
        assert_eq!(check(&[u64::MAX; 3]), None);
    }
}
