//! Names the services and containers that take most of something that the resolver is short of.

use mesh_control::warnings::Kind;
use mesh_types::traffic::Identity;

use super::{finding::Finding, sources::Sources};

/// One busy window of the resolver is over by then.
const POLLS: u64 = 4;

const FORWARDS: &str = "its look-ups of outside names fill the node's resolver, so some of them \
    are dropped; check that its DNS servers answer, or have it ask for fewer names at once";
const CONNECTIONS: &str = "its TCP connections fill the node's resolver, so its oldest are \
    closed; have its program close or reuse them";
const CPU: &str = "its DNS queries keep the node's resolver busy, so they wait behind those of \
    others; cache names in its program";

pub(super) fn poll(sources: &Sources<'_>) -> Vec<Finding> {
    let status = sources.resolver.status();
    let greedy = status.borrow().as_ref().map(|status| status.greedy.clone()).unwrap_or_default();
    let view = sources.agent.snapshot();

    let mut found = Vec::new();
    for (workloads, text) in
        [(greedy.forwards, FORWARDS), (greedy.connections, CONNECTIONS), (greedy.cpu, CPU)]
    {
        for workload in workloads {
            let mut tasks = view.tasks.values().map(|task| &task.assignment);
            let task = tasks.find(|task| Identity::of_task(task.service, task.id) == workload);
            let Some(task) = task else { continue };

            if task.standalone.is_some() {
                let text = format!("container {}: {text}", task.name);
                found.push(Finding::new(Kind::Share, POLLS, &text, &text));
            } else {
                let service = Some((task.service, task.service_name.clone()));
                found.push(Finding::new(Kind::Share, POLLS, text, text).with_service(service));
            }
        }
    }
    found
}
