//! Checks the files that a node keeps beside the cluster's store.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
};

use mesh_control::{
    store::Store,
    stream::{self, RecordLog},
};
use mesh_executor::{TaskMetadata, contract::TaskDir};
use mesh_types::{
    Revision,
    record::{RecordSet, Scope},
    task::TaskAssignment,
};
use serde::Serialize;
use serde_json::{Map, Value, json};

use super::{FrozenNode, Moment, api::FrozenApi, findings::Findings, read_json};
use crate::{
    installation::{self, Switch},
    node::{
        base::{damaged, persist},
        workloads::{attachments::state_file, standalone},
    },
};

pub(super) async fn check(
    findings: &mut Findings,
    moment: &Moment,
    node: &FrozenNode,
    store: &Store,
) {
    let title = moment.title(node.name);
    let answers = read_json(&moment.dir.join(format!("{}.json", node.name)));
    assert_eq!(answers["/info"]["Swarm"]["NodeID"], json!(node.identity.node));

    check_defaults(node, moment.levels.first);
    check_settings(findings, &title, node);
    check_tasks(findings, &title, node);
    check_attachments(findings, &title, node);
    check_containers(findings, &title, node, &answers);
    check_networks(findings, &title, node, &answers);

    let api = FrozenApi::new(node, store);
    for path in ["/volumes", "/images/json"] {
        findings.kept(&title, path, &answers[path], &api.get(path).await);
    }

    let trail = own_records(&api.get("/mesh/audit").await, node);
    findings.kept(&title, "audit", &own_records(&answers["/mesh/audit"], node), &trail);
}

/// A manager lists the audit records of all nodes, but stores only its own.
fn own_records(answer: &Value, node: &FrozenNode) -> Value {
    let records = answer["Records"].as_array().into_iter().flatten();
    let own = records.filter(|record| record["Node"] == node.name);

    own.cloned().collect()
}

/// An upgrade must not turn on what was off in the release that the node began with.
fn check_defaults(node: &FrozenNode, first_level: u8) {
    let mut options = node.options.clone();
    installation::resolve(&mut options).unwrap();
    assert_eq!(options.container_ports_ipv6 == Switch::On, first_level >= 4);

    let settings = persist::settings(node.state_dir()).unwrap();
    assert_eq!(settings.publishes_everywhere, first_level >= 2);
    assert_eq!(settings.publishes_at_routes, first_level >= 3);
}

fn check_settings(findings: &mut Findings, title: &str, node: &FrozenNode) {
    let settings = persist::settings(node.state_dir()).unwrap();
    check_file(findings, title, &node.state_dir().join(persist::SETTINGS), &settings);
}

/// Checks that reading a JSON file has lost nothing.
fn check_file(findings: &mut Findings, title: &str, path: &Path, read: &impl Serialize) {
    let name = path.file_name().unwrap().to_str().unwrap();
    findings.kept(title, name, &read_json(path), &json!(read));
}

fn check_tasks(findings: &mut Findings, title: &str, node: &FrozenNode) {
    for entry in fs::read_dir(node.options.tasks_dir()).into_iter().flatten() {
        let dir = TaskDir::new(entry.unwrap().path());
        let metadata = TaskMetadata::read(&dir).unwrap().unwrap();

        check_file(findings, title, &dir.spec(), &metadata.spec);
        if dir.exit().exists() {
            check_file(findings, title, &dir.exit(), &metadata.exit);
        }
    }

    if let Some(leased) = mesh_driver::dataplane::leased(node.state_dir()) {
        let file = read_json(&node.state_dir().join("leases.json"));
        assert_eq!(leased.len(), file.as_object().unwrap().len(), "{title}: leases.json");
    }
}

fn check_attachments(findings: &mut Findings, title: &str, node: &FrozenNode) {
    for path in damaged::json_files(&node.state_dir().join(state_file::DIR)) {
        let record: state_file::Record = damaged::read_json(&path).unwrap();
        check_file(findings, title, &path, &record);
    }
}

fn check_containers(findings: &mut Findings, title: &str, node: &FrozenNode, answers: &Value) {
    let dir = node.state_dir().join(standalone::RECORDS_DIR);
    let disk = standalone::disk::Disk(dir);

    let mut found = Vec::new();
    for container in disk.load_expecting(BTreeSet::new()).unwrap() {
        let versions = fs::read_to_string(disk.path(container.id)).unwrap();
        let latest = serde_json::from_str(versions.lines().last().unwrap()).unwrap();
        findings.kept(title, &container.name, &latest, &json!(container));

        found.push(json!({
            "Name": format!("/{}", container.name),
            "Image": container.spec.task.image,
            "ExitCode": container.state.exit.map_or(0, |exit| exit.code),
        }));
    }

    let mut reported = Vec::new();
    for (path, answer) in answers.as_object().unwrap() {
        if path.starts_with("/containers/") && path.ends_with("/json") {
            let code = &answer["State"]["ExitCode"];
            reported
                .push(json!({"Name": answer["Name"], "Image": answer["Image"], "ExitCode": code}));
        }
    }
    findings.same(title, "containers", &json!(reported), &json!(found));
}

fn check_networks(findings: &mut Findings, title: &str, node: &FrozenNode, answers: &Value) {
    let dir = node.state_dir().join(standalone::networks::DIR);

    let mut found = Vec::new();
    for network in standalone::networks::files::Files(dir.clone()).load() {
        check_file(findings, title, &dir.join(format!("{}.json", network.id)), &network);
        found.push(network.spec.common.name);
    }

    let listed = answers["/networks"].as_array().into_iter().flatten();
    let local = listed.filter(|network| network["Scope"] == "local");
    let mut reported = BTreeSet::from_iter(local.filter_map(|network| network["Name"].as_str()));
    reported.retain(|name| !["bridge", "host", "none"].contains(name));

    findings.same(title, "networks", &json!(reported), &json!(BTreeSet::from_iter(found)));
}

/// Compares the records that the release had sent to a node with those that the store yields now.
/// They show each lease, and which labels are in effect.
pub(super) fn check_records(
    findings: &mut Findings,
    title: &str,
    node: &FrozenNode,
    store: &Store,
) {
    let persisted = persist::records(node.state_dir());
    assert!(!persisted.nodes.is_empty(), "{title}: the records cannot be read");

    let derived = records_of(store, &persisted.scopes);
    findings.same(title, "records", &describe(&persisted), &derived);
}

/// The records that a store yields for these scopes, by name.
pub(super) fn records_of(store: &Store, scopes: &BTreeSet<Scope>) -> Value {
    let mut log = RecordLog::default();
    log.update(store);

    let mut derived = RecordSet::default();
    derived.apply(log.delta(Revision::MIN, &BTreeSet::new(), scopes));
    describe(&derived)
}

fn describe(records: &RecordSet) -> Value {
    let mut all = Map::new();
    let network = |id| records.networks.get(id).map_or("?", |network| &network.name);

    for (number, record) in &records.nodes {
        all.insert(format!("node {number}"), json!(record));
    }
    for record in records.networks.values() {
        all.insert(format!("network {}", record.name), json!(record));
    }
    for ((on, _), record) in &records.services {
        all.insert(format!("service {} on {}", record.name, network(on)), json!(record));
    }
    for ((on, id), record) in &records.endpoints {
        all.insert(format!("endpoint {id} on {}", network(on)), json!(record));
    }
    for (workload, record) in &records.policies {
        all.insert(format!("policy of {workload:?}"), json!(record));
    }
    all.into()
}

/// Compares the tasks that the release had given to a node with those that the store yields now.
/// Unlike the API, which repeats the client's JSON, they show the parsed settings.
pub(super) fn check_assignments(
    findings: &mut Findings,
    title: &str,
    node: &FrozenNode,
    store: &Store,
) {
    let persisted = persisted_assignments(node.state_dir());

    for derived in stream::assignments(store, node.identity.node) {
        let path = format!("task {}", derived.name);
        let written = persisted.get(&derived.id.to_string()).unwrap_or_default();
        findings.kept(title, &path, written, &json!(derived));

        // This finds the settings that the task did not have before.
        let read = serde_json::from_value::<Option<TaskAssignment>>(written.clone()).unwrap();
        findings.same(title, &path, &json!(read), &json!(derived));
    }
}

/// Reads the agent's file as plain JSON: a list of tasks, and then their changes.
fn persisted_assignments(state_dir: &Path) -> BTreeMap<String, Value> {
    let bytes = fs::read(state_dir.join("agent.json")).unwrap_or_default();

    let mut assignments = BTreeMap::new();
    for value in serde_json::Deserializer::from_slice(&bytes).into_iter() {
        let tasks = match value.unwrap() {
            Value::Array(tasks) => tasks,
            change => vec![change["kept"].clone()],
        };

        for task in tasks {
            if let Some(id) = task["assignment"]["id"].as_str() {
                assignments.insert(id.to_owned(), task["assignment"].clone());
            }
        }
    }
    assignments
}
