//! Tests a service's load balancing labels, and the API's report on its backends.

use std::collections::BTreeSet;

use mesh_control::{
    command::{Command, NewNode, NodeReport, TaskChange},
    level::Level,
    model::{NodeDescription, NodeState, NodeStatus, Role},
    stream::backends,
};
use mesh_server::NodeApi;
use mesh_types::{
    NodeId, NodeNumber,
    load::{Flows, LoadsResponse},
    record::EndpointRecord,
    task::TaskState,
};
use serde_json::{Value, json};

use super::{Server, message, web};

/// Starts a manager at this release's feature level, and creates the network `app`. Tasks change
/// state only when the test calls `tick`.
pub(super) async fn manager(name: &str) -> (Server, NodeId) {
    let server = Server::manager(name).await;
    server.tasks[1].abort();
    server.fake.propose(Command::RaiseLevel(Level::OWN)).await.unwrap();
    let id = server.get("/nodes").await.1[0]["ID"].as_str().unwrap().parse().unwrap();
    report(&server, id, "m1", NodeState::Ready).await;
    let app = json!({"Name": "app", "Driver": "overlay"});
    assert_eq!(server.post("/networks/create", app).await.0, 201);
    (server, id)
}

async fn report(server: &Server, id: NodeId, name: &str, state: NodeState) {
    let description =
        NodeDescription { hostname: name.into(), level: Level::OWN, ..Default::default() };
    let status = Some(NodeStatus { state, ..NodeStatus::default() });
    let report = NodeReport { id, status, description: Some(description) };
    server.fake.propose(Command::ReportNodes(vec![report])).await.unwrap();
}

pub(super) async fn worker(server: &Server, number: u8, state: NodeState) -> NodeId {
    let id = NodeId::from_bits(number.into());
    let new = NewNode::example(id, Role::Worker, ([192, 0, 2, 20 + number], 2377).into());
    server.fake.propose(Command::AddNode(Box::new(new))).await.unwrap();
    report(server, id, &format!("w{number}"), state).await;
    id
}

/// The spec of a service with two tasks, a VIP and a published port.
fn balanced(name: &str, algorithm: &str, weights: &str) -> Value {
    let mut spec = web(name);
    spec["Labels"] = json!({"mesh.lb": algorithm, "mesh.lb-weight": weights});
    spec["Mode"]["Replicated"]["Replicas"] = json!(2);
    spec["TaskTemplate"]["Networks"] = json!([{"Target": "app"}]);
    spec["EndpointSpec"]["Ports"] = json!([{"TargetPort": 80}]);
    spec
}

async fn update(server: &Server, query: &str, spec: Value) -> (u16, Value) {
    let version = server.get("/services/web").await.1["Version"]["Index"].take();
    let answer = server.post(&format!("/services/web/update?version={version}{query}"), spec).await;
    (0..5).for_each(|_| server.fake.tick());
    answer
}

#[tokio::test]
async fn bad_labels_are_refused_and_good_ones_change_no_task() {
    let (server, _) = manager("lb-labels").await;
    for (algorithm, weights, expected) in [
        ("fastest", "1", ["mesh.lb", "fastest", "least-connections"]),
        ("wrr", "web.1=0", ["mesh.lb-weight", "0", "1000"]),
    ] {
        let (status, body) =
            server.post("/services/create", balanced("web", algorithm, weights)).await;
        assert!(
            status == 400 && expected.iter().all(|word| message(&body).contains(word)),
            "{body}"
        );
    }
    let (status, body) = server.post("/services/create", balanced("web", "wrr", "m1=3")).await;
    assert_eq!((status, &body["Warnings"]), (201, &Value::Null));
    (0..5).for_each(|_| server.fake.tick());
    let (_, tasks) = server.get("/tasks").await;
    let ids = |tasks: &Value| -> Vec<_> {
        let key = |task: &Value| (task["ID"].clone(), task["DesiredState"].clone());
        tasks.as_array().unwrap().iter().map(key).collect()
    };
    assert_eq!(update(&server, "", balanced("web", "wrr", "1001")).await.0, 400);
    assert_eq!(update(&server, "", balanced("web", "sh", "web.2=9")).await.0, 200);
    assert_eq!(update(&server, "&rollback=previous", json!({})).await.0, 200);
    let (_, service) = server.get("/services/web").await;
    assert_eq!(service["Spec"]["Labels"], json!({"mesh.lb": "wrr", "mesh.lb-weight": "m1=3"}));
    assert_eq!(ids(&server.get("/tasks").await.1), ids(&tasks));
}

#[tokio::test]
async fn labels_without_effect_are_warned_of_once() {
    let (server, _) = manager("lb-warnings").await;
    let warned = async |spec: Value, expected: &str| {
        let (status, body) = server.post("/services/create", spec).await;
        let warnings = body["Warnings"].as_array().cloned().unwrap_or_default();
        let mentions = |text: &Value| text.as_str().unwrap().contains(expected);
        assert!(status == 201 && warnings.len() == 1 && mentions(&warnings[0]), "{body}");
    };
    warned(balanced("web", "rr", "web.1=3"), "round-robin ignores the weights").await;
    warned(balanced("s_a", "wrr", "a.1=3,s_a.7=2,m1=4,w9=5"), "names a.1, w9, but").await;
    let mut spec = balanced("b", "wlc", "1");
    spec["EndpointSpec"] = json!({"Mode": "dnsrr"});
    warned(spec, "with dnsrr").await;
    let mut spec = web("c");
    spec["Labels"] = json!({"mesh.lb": "sh"});
    warned(spec, "nothing is balanced to it").await;
    let (_, again) = update(&server, "", balanced("web", "rr", "web.1=4")).await;
    assert_eq!(again["Warnings"], Value::Null);
    let (_, new) = update(&server, "", balanced("web", "wrr", "w1=4")).await;
    assert!(new["Warnings"][0].as_str().unwrap().contains("names w1"), "{new}");
}

#[tokio::test]
async fn flows_are_summed_over_networks_and_the_nodes_that_answer() {
    let (server, m1) = manager("lb-flows").await;
    let (_, created) = server.post("/services/create", balanced("web", "wrr", "web.2=5,2")).await;
    (0..5).for_each(|_| server.fake.tick());
    let mut endpoints: Vec<EndpointRecord> = Vec::new();
    let service = created["ID"].as_str().unwrap().parse().unwrap();
    server.fake.read(&mut |store| endpoints = backends(store, service)).unwrap();
    let (first, second): (Vec<_>, Vec<_>) =
        endpoints.iter().partition(|endpoint| endpoint.task_name.starts_with("web.1."));
    assert_eq!(first.len(), 2, "behind the VIP, and behind the port");
    // Builds two samples of a node's flow counts, taken `secs` seconds apart. Between them, `web.1`
    // gets 10 new flows on each network.
    let samples = |secs: u64, unreached: &[NodeNumber]| {
        [(0, 100), (secs, 110)].map(|(secs, total)| {
            let unreached = BTreeSet::from_iter(unreached.iter().copied());
            LoadsResponse {
                outcomes: [].into(),
                ejected: [].into(),
                counts_answers: true,
                at_ns: secs * 1_000_000_000,
                unreached: first.iter().map(|it| (it.network, unreached.clone())).collect(),
                flows: first.iter().map(|it| (it.id, Flows { open: 3, total })).collect(),
            }
        })
    };
    let w1 = worker(&server, 1, NodeState::Ready).await;
    let w2 = worker(&server, 2, NodeState::Ready).await;
    let fetch = async || {
        let (status, report) = server.get("/mesh/service/web/lb").await;
        assert_eq!((status, &report["Algorithm"]), (200, &json!("weighted")), "{report}");
        let keys = ["Name", "State", "Weight", "Flows", "Rate", "Total", "UnreachableFrom"];
        let row = |backend: &Value| json!(keys.map(|key| backend[key].clone()));
        (Value::from_iter(report["Backends"].as_array().unwrap().iter().map(row)), report)
    };

    let on_m1 = [first[0].node];
    server.fake.set_load_answers(m1, &samples(1, &[]));
    server.fake.set_load_answers(w1, &samples(2, &on_m1));
    server.fake.set_load_answers(w2, &samples(4, &[]));
    let (rows, report) = fetch().await;
    let expected = json!([
        ["web.1", "active", 2, 18, 35.0, 660, ["w1"]],
        ["web.2", "active", 5, 0, 0.0, 0, ["w1"]],
    ]);
    assert_eq!((rows, &report["Uncounted"]), (expected, &json!([])));
    let (_, app) = server.get("/networks/app").await;
    let on_app = first.iter().find(|it| app["Id"] == it.network.to_string()).unwrap();
    assert_eq!(report["Backends"][0]["Addresses"], json!([on_app.address]));

    // So far web.1, which runs on m1, was reachable from w2 but not from w1. Now w2 stops
    // responding, so web.1 must be shown as unreachable.
    worker(&server, 4, NodeState::Down).await;
    let stop = TaskChange::Desire { id: second[0].task, state: TaskState::Shutdown };
    server.fake.propose(Command::ChangeTasks(vec![stop])).await.unwrap();
    server.fake.set_load_answers(m1, &samples(1, &[]));
    server.fake.set_load_answers(w1, &samples(2, &on_m1));
    let (rows, report) = fetch().await;
    let expected = json!([
        ["web.1", "unreachable", 2, 12, 30.0, 440, ["w1"]],
        ["web.2", "draining", 5, 0, 0.0, 0, ["w1"]],
    ]);
    let uncounted = json!([
        {"Node": "w2", "TooOld": false, "Reason": "node w2 did not answer within 4s"},
        {"Node": "w4", "TooOld": false, "Reason": "node w4 is down"},
    ]);
    assert_eq!((rows, &report["Uncounted"]), (expected, &uncounted));
    assert_eq!(server.get("/mesh/service/nobody/lb").await.0, 404);
}

#[tokio::test]
async fn places_are_shown_and_their_loss_is_warned_of() {
    let (server, _) = manager("places").await;
    let mut spec = web("web");
    spec["Labels"] = json!({"mesh.publish-on": "[::1]:8080,127.0.0.1:8080"});
    spec["EndpointSpec"]["Ports"] = json!([{"TargetPort": 80, "PublishedPort": 8080},
        {"TargetPort": 9, "PublishedPort": 9, "Protocol": "sctp"}]);
    let (status, body) = server.post("/services/create", spec.clone()).await;
    assert_eq!(status, 201, "{body}");
    let endpoint = server.get("/services/web").await.1["Endpoint"].take();
    let (bound, other) = (&endpoint["Ports"][0], &endpoint["Ports"][1]);
    assert_eq!(bound["PublishOn"], json!(["127.0.0.1", "[::1]"]));
    assert_eq!((&other["Protocol"], &other["PublishOn"]), (&json!("sctp"), &Value::Null));
    assert_eq!(endpoint["Spec"]["Ports"][0]["PublishOn"], Value::Null);
    let mut renumbered = spec.clone();
    renumbered["EndpointSpec"]["Ports"][0]["PublishedPort"] = json!(8081);
    let (_, body) = update(&server, "", renumbered).await;
    assert!(body["Warnings"].to_string().contains("8081:80/tcp on all addresses"), "{body}");
    assert_eq!(update(&server, "", spec.clone()).await.0, 200);
    spec["Labels"] = json!({});
    spec["EndpointSpec"]["Ports"][0]["TargetPort"] = json!(81);
    let (_, body) = update(&server, "", spec).await;
    assert!(body["Warnings"].to_string().contains("8080:81/tcp on all addresses"), "{body}");
}

#[tokio::test]
async fn affinity_and_preference_are_shown_and_checked() {
    let (server, m1) = manager("lb-affinity").await;
    server.fake.set_load_answers(m1, &[LoadsResponse::default(), LoadsResponse::default()]);
    let labelled = |labels: Value| {
        let mut spec = balanced("web", "", "");
        spec["Labels"] = labels;
        spec
    };
    let spec = labelled(json!({"mesh.lb-affinity": "client-ip", "mesh.lb-prefer": "label:zone"}));
    let (_, body) = server.post("/services/create", spec).await;
    assert!(body["Warnings"].to_string().contains("no node has the label zone"), "{body}");
    let (_, inspected) = server.get("/mesh/service/web/lb").await;
    let inspected =
        json!([inspected["Affinity"], inspected["AffinityTimeout"], inspected["Prefer"]]);
    assert_eq!(inspected, json!(["client-ip", 10_800_000_000_000_u64, "label:zone"]));
    let (_, body) = update(&server, "", labelled(json!({"mesh.lb-affinity-timeout": "1m"}))).await;
    assert!(body["Warnings"].to_string().contains("--lb-affinity client-ip"), "{body}");
}

#[tokio::test]
async fn the_advised_node_label_ends_the_warning_of_a_preference() {
    let (server, m1) = manager("prefer-advice").await;
    let warnings = async || {
        let mut spec = balanced("web", "", "");
        spec["Labels"] = json!({"mesh.lb-prefer": "label:zone"});
        let (status, body) = server.post("/services/create", spec).await;
        assert_eq!(status, 201, "{body}");

        server.json("DELETE", "/services/web", None).await;
        body["Warnings"].to_string()
    };
    assert!(warnings().await.contains("`meshctl node update --label-add zone=VALUE NODE`"));

    let (_, mut node) = server.get(&format!("/nodes/{m1}")).await;
    node["Spec"]["Labels"] = json!({"zone": "a"});
    let path = format!("/nodes/{m1}/update?version={}", node["Version"]["Index"]);
    server.post(&path, node["Spec"].take()).await;

    assert!(!warnings().await.contains("zone"));
}
