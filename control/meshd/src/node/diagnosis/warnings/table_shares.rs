//! Names the services and containers that have used up their share of a table of connections.

use mesh_control::warnings::Kind;
use mesh_linux::SharedTable;
use mesh_types::{ServiceId, record::NO_SERVICE, traffic::Identity};

use super::{finding::Finding, sources::Sources};

const POLLS: u64 = 2;

pub(super) fn poll(sources: &Sources<'_>) -> Vec<Finding> {
    let used_up = sources.dataplane.activity.borrow().used_up_shares.clone();

    let mut found = Vec::new();
    for (table, workload) in used_up {
        let Some((service, name)) = owner(sources, workload) else { continue };
        let subject = format!("{table:?} {name}");
        let mut text = format!("it has used up its share of {}, {}", table.name(), advice(table));
        if service.is_none() {
            text = format!("container {name}: {text}");
        }

        let finding = Finding::new(Kind::Share, POLLS, &subject, &text);
        found.push(finding.with_service(service.map(|id| (id, name))));
    }
    found
}

fn advice(table: SharedTable) -> &'static str {
    match table {
        SharedTable::Flows => {
            "so its further connections may break; look for a leak or a flood with `meshctl \
             flows`, or raise `conntrack_entries` in meshd.toml"
        }
        SharedTable::Conntrack => {
            "so its outgoing connections may fail; look for a leak with `meshctl flows`, or raise \
             the sysctl net.netfilter.nf_conntrack_max"
        }
        SharedTable::Affinity => {
            "so its clients may change their backend; shorten its affinity, or spread the clients \
             over more nodes"
        }
        _ => "so it may lose late replies; look for a scan or a flood with `meshctl flows`",
    }
}

/// The workload's service, if it is one, and its name.
fn owner(sources: &Sources<'_>, workload: Identity) -> Option<(Option<ServiceId>, String)> {
    for task in sources.agent.snapshot().tasks.values() {
        let task = &task.assignment;
        if task.standalone.is_none() && Identity::of_service(task.service) == workload {
            return Some((Some(task.service), task.service_name.clone()));
        }
        if Identity::of_task(NO_SERVICE, task.id) == workload {
            return Some((None, task.name.clone()));
        }
    }

    // The service of a published port may have no task here, and an attached container is none.
    let records = (sources.with_local_records)();
    for ((_, id), service) in &records.services {
        if Identity::of_service(*id) == workload {
            return Some((Some(*id), service.name.clone()));
        }
    }
    let mut endpoints = records.endpoints.values();
    let attached = endpoints.find(|endpoint| Identity::of_endpoint(endpoint) == workload)?;
    Some((None, attached.task_name.clone()))
}
