//! `/mesh/flows` and `/mesh/flows/follow`: the totals and the live stream of the connections that
//! the nodes report.

use std::time::Duration;

use jiff::Timestamp;
use mesh_control::model::NodeState;
use mesh_types::{
    Protocol,
    policy::{
        Direction::{self, Inbound, Outbound},
        Mode::{self, Audit, Enforce},
        Violation,
    },
    traffic::{Identity, Outcome, Peer, TrafficKey},
    traffic_report::{Connection, ConnectionBatch, Counts, TrafficRow, WorkloadName},
};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines},
    net::UnixStream,
    time::timeout,
};

use super::{
    Server,
    balancing::{manager, worker},
    message, web,
};

const TIMEOUT: Duration = Duration::from_secs(20);

/// Creates the service `web` in the stack `shop`.
async fn create_web(server: &Server) -> Identity {
    let mut spec = web("web");
    spec["Labels"] = json!({"com.docker.stack.namespace": "shop"});
    let (_, created) = server.post("/services/create", spec).await;
    Identity::of_service(created["ID"].as_str().unwrap().parse().unwrap())
}

fn row(source: Peer, to: Identity) -> TrafficRow {
    let destination = Peer::Workload(to);
    let key = TrafficKey {
        source,
        destination,
        protocol: Protocol::Tcp,
        port: Some(80),
        violation: None,
    };
    let counts = Counts { connections: 5, refused: 1 };
    TrafficRow { key, counts, last_minute: 3, idle: Duration::ZERO }
}

#[tokio::test]
async fn the_reports_of_all_nodes_are_summed_and_named() {
    let (server, m1) = manager("flows-sum").await;
    let w1 = worker(&server, 1, NodeState::Ready).await;
    let (web, job) = (create_web(&server).await, Identity::from_bits(7));
    for node in [m1, w1] {
        let addresses =
            [[192, 0, 2, 21], [198, 51, 100, 7]].map(|it: [u8; 4]| Peer::Outside(it.into()));
        let sources = [Peer::Workload(job), addresses[0], addresses[1]];
        server.fake.traffic_of(node, |it| {
            it.report.rows = sources.map(|source| row(source, web)).into();
            it.report.names.insert(job, WorkloadName { name: "job".into(), ..Default::default() });
            it.report.watched = Duration::from_nanos(900);
        });
    }
    let since = Timestamp::now().as_second() - 600;
    let (_, answer) = server.get(&format!("/mesh/flows?service=web&since={since}")).await;
    let flows = answer["Flows"].as_array().unwrap();
    assert_eq!(
        Value::from_iter(flows.iter().map(|flow| flow["Source"].clone())),
        json!([
            {"Kind": "service", "Name": "job", "Removed": true},
            {"Kind": "node", "Name": "w1", "ID": w1.to_string(), "Address": "192.0.2.21"},
            {"Kind": "outside", "Name": "198.51.100.7"},
        ])
    );
    for it in flows {
        let inspected =
            json!([it["Destination"]["Stack"], it["Connections"], it["Refused"], it["Rate"]]);
        assert_eq!(inspected, json!(["shop", 10, 2, 0.1]));
    }
    assert!(answer["Nodes"][1]["Watched"] == 900 && answer["Empty"].is_null(), "{answer}");
    let request = server.fake.traffic_of(w1, |it| it.request.clone());
    assert_eq!(request.selector.unwrap().identity, Some(web));
    assert!((600..660).contains(&request.window.unwrap().as_secs()));
    assert_eq!(server.get("/mesh/flows?service=job").await.0, 200);
}

/// Queries `/mesh/flows`, and returns the fields of each flow that the JSON `pointers` select.
async fn fields(server: &Server, query: &str, pointers: &[&str]) -> Value {
    let (_, answer) = server.get(&format!("/mesh/flows?{query}")).await;
    let pick = |flow: &Value| Value::from_iter(pointers.iter().map(|it| flow.pointer(it).cloned()));
    answer["Flows"].as_array().unwrap().iter().map(pick).collect()
}

#[tokio::test]
async fn another_node_has_an_address_and_the_own_node_has_none() {
    let (server, m1) = manager("flows-nodes").await;
    let w1 = worker(&server, 1, NodeState::Ready).await;
    let web = create_web(&server).await;
    let [second, shared] = ["2001:db8::21", "172.17.0.1"].map(|it| it.parse().unwrap());
    server.fake.traffic_of(m1, |it| {
        it.report.rows = vec![row(Peer::Outside(second), web), row(Peer::Outside(shared), web)];
        it.report.addresses = vec![shared];
    });
    server.fake.traffic_of(w1, |it| {
        it.report.rows = vec![row(Peer::Node, web)];
        it.report.addresses = vec![second, shared];
    });
    assert_eq!(
        fields(&server, "", &["/Source/Name", "/Source/Address"]).await,
        json!([["w1", null], ["w1", "2001:db8::21"], ["172.17.0.1", null]])
    );
}

fn forbidden(mut row: TrafficRow, direction: Direction, mode: Mode) -> TrafficRow {
    row.key.violation = Some(Violation { direction, mode });
    row
}

#[tokio::test]
async fn each_violation_counts_once_and_names_its_label() {
    let (server, m1) = manager("flows-denied").await;
    let w1 = worker(&server, 1, NodeState::Ready).await;
    let (web, job) = (create_web(&server).await, Identity::from_bits(7));
    let passed = row(Peer::Workload(job), web);
    let client = |mode| forbidden(passed, Outbound, mode);
    let callee = |mode| forbidden(passed, Inbound, mode);
    let pointers =
        ["/Connections", "/Denied", "/Audited", "/ForbiddenBy/0/Workload", "/ForbiddenBy/1/Label"];
    let from = "mesh.allow-from";
    for (at_client, at_server, expected) in [
        (vec![], vec![passed], json!([])),
        (vec![client(Enforce)], vec![], json!([[5, 5, 0, "job", null]])),
        (vec![client(Audit)], vec![], json!([[5, 0, 5, "job", null]])),
        (vec![], vec![passed, callee(Enforce)], json!([[10, 5, 0, "web", null]])),
        (vec![client(Audit)], vec![passed, callee(Audit)], json!([[5, 0, 5, "job", from]])),
        (vec![client(Audit)], vec![callee(Enforce)], json!([[5, 5, 5, "job", from]])),
    ] {
        for (node, rows) in [(m1, at_client), (w1, at_server)] {
            let name = WorkloadName { name: "job".into(), ..Default::default() };
            server.fake.traffic_of(node, |it| it.report.rows = rows);
            server.fake.traffic_of(node, |it| it.report.names.insert(job, name));
        }
        assert_eq!(fields(&server, "denied=true", &pointers).await, expected);
    }
}

#[tokio::test]
async fn a_response_without_violations_has_a_reason() {
    let (server, m1) = manager("flows-allowed").await;
    let w1 = worker(&server, 1, NodeState::Ready).await;
    let why = async || server.get("/mesh/flows?denied=true").await.1["Empty"].clone();
    server.fake.traffic_of(m1, |it| it.report.rows.clear());
    assert_eq!(why().await, "no_rules");
    let mut spec = web("db");
    spec["Labels"] = json!({"mesh.allow-from": "own-node"});
    let (status, created) = server.post("/services/create", spec).await;
    assert_eq!(status, 201, "{created}");
    assert_eq!(why().await, "uncounted");
    server.fake.traffic_of(w1, |it| it.report.rows.clear());
    assert_eq!(why().await, "no_traffic");
    server.fake.traffic_of(m1, |it| it.report.rows = vec![row(Peer::Node, Identity::UNKNOWN)]);
    assert_eq!(why().await, "all_allowed");
}

#[tokio::test]
async fn an_empty_response_has_a_reason() {
    let (server, m1) = manager("flows-empty").await;
    for (filtered, why) in [(0, "no_traffic"), (1, "filtered")] {
        server.fake.traffic_of(m1, |it| it.report.filtered = filtered);
        assert_eq!(server.get("/mesh/flows").await.1["Empty"], why);
    }
    worker(&server, 1, NodeState::Ready).await;
    worker(&server, 2, NodeState::Down).await;
    let (_, answer) = server.get("/mesh/flows").await;
    assert_eq!(answer["Empty"], "uncounted");
    assert_eq!(answer["Uncounted"][0]["Reason"], "the node does not answer");
    assert_eq!(answer["Uncounted"][1]["Reason"], "node w2 is down");
    for (rest, status, expected) in [
        ("?service=nosuch", 404, "nosuch not found"),
        ("?service=nosuch", 404, "node w2 is down"),
        ("?since=yesterday", 400, "not a Unix time"),
        ("?since=9000000000", 400, "in the future"),
        ("/follow?service=nosuch", 404, "nosuch not found"),
        ("/follow?since=1", 400, "not stored"),
    ] {
        let (got, answer) = server.get(&format!("/mesh/flows{rest}")).await;
        assert!(got == status && message(&answer).contains(expected), "{rest}: {answer}");
    }
}

/// Returns the next event of the stream, skipping HTTP headers and chunk sizes.
async fn next(lines: &mut Lines<BufReader<UnixStream>>) -> Value {
    loop {
        let line = timeout(TIMEOUT, lines.next_line()).await.unwrap().unwrap().unwrap();
        if line.starts_with('{') {
            return serde_json::from_str(&line).unwrap();
        }
    }
}

#[tokio::test]
async fn a_stream_reports_its_gaps_and_ends_with_its_client() {
    let (server, m1) = manager("flows-follow").await;
    worker(&server, 1, NodeState::Down).await;
    let follower = || server.fake.traffic_of(m1, |it| it.follower.take());
    assert!(follower().is_none());
    let mut socket = UnixStream::connect(server.dir.join("sock")).await.unwrap();
    socket.write_all(b"GET /mesh/flows/follow HTTP/1.1\r\nHost: mesh\r\n\r\n").await.unwrap();
    let mut lines = BufReader::new(socket).lines();
    let following = json!({"Type": "following", "Nodes": ["m1"]});
    assert_eq!(next(&mut lines).await, following);
    assert_eq!(next(&mut lines).await["Reason"], "node w1 is down");

    // The service is created after the stream was opened. The events must still show its name.
    let key = row(Peer::Node, create_web(&server).await).key;
    let client = "127.0.0.1:8080".parse().unwrap();
    let event = Connection { at_ms: 0, key, client, server: client, outcome: Outcome::Opened };
    let node = follower().unwrap();
    for lost in [0, 3] {
        let batch = ConnectionBatch { connections: vec![event], lost, ..Default::default() };
        node.send(batch).await.unwrap();
        let inspected = next(&mut lines).await;
        assert!(
            inspected["Destination"]["Name"] == "web" && inspected["Port"] == 80,
            "{inspected}"
        );
    }
    assert_eq!(next(&mut lines).await, json!({"Type": "lost", "Node": "m1", "Count": 3}));
    let violation = Some(Violation { direction: Inbound, mode: Enforce });
    let denied =
        Connection { key: TrafficKey { violation, ..key }, outcome: Outcome::Denied, ..event };
    node.send(ConnectionBatch { connections: vec![denied], ..Default::default() }).await.unwrap();
    let inspected = next(&mut lines).await;
    assert!(
        inspected["Outcome"] == "denied" && inspected["ForbiddenBy"]["Workload"] == "web",
        "{inspected}"
    );

    drop(node);
    assert_eq!(next(&mut lines).await["Reason"], "the connection to node m1 was lost");
    assert_eq!(next(&mut lines).await, following);
    drop(lines);
    timeout(TIMEOUT, follower().unwrap().closed()).await.unwrap();
}

#[tokio::test]
async fn a_node_is_asked_only_for_the_services_that_matter() {
    let (server, _) = manager("flows-list").await;
    let w1 = worker(&server, 1, NodeState::Ready).await;
    let web = create_web(&server).await;

    for path in ["/mesh/policy/suggest?stack=shop", "/mesh/doctor?service=web"] {
        server.fake.traffic_of(w1, |traffic| traffic.request.selector = None);
        let (_, answer) = server.get(path).await;

        server.fake.traffic_of(w1, |traffic| {
            let first = traffic.request.selector.as_ref().and_then(|list| list.entries().next());
            assert_eq!(first, Some(("web", Some(web))), "{path}: {answer}");
        });
    }
}
