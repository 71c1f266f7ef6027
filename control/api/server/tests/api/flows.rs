//! The sums and the stream of the connections that the nodes report.

use std::time::Duration;

use jiff::Timestamp;
use mesh_control::{level::Level, model::NodeState};
use mesh_types::{
    Protocol,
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

const SOON: Duration = Duration::from_secs(20);

/// Creates the service `web` in the stack `shop`.
async fn create_web(server: &Server) -> Identity {
    let mut spec = web("web");
    spec["Labels"] = json!({"com.docker.stack.namespace": "shop"});
    let (_, created) = server.post("/services/create", spec).await;
    Identity::of_service(created["ID"].as_str().unwrap().parse().unwrap())
}

fn row(source: Peer, to: Identity) -> TrafficRow {
    let destination = Peer::Workload(to);
    let key = TrafficKey { source, destination, protocol: Protocol::Tcp, port: Some(80) };
    let counts = Counts { connections: 5, refused: 1 };
    TrafficRow { key, counts, last_minute: 3, idle: Duration::ZERO }
}

#[tokio::test]
async fn the_reports_of_all_nodes_are_summed_and_named() {
    let (server, m1) = manager("flows-sum").await;
    let w1 = worker(&server, 1, NodeState::Ready, Level::OWN).await;
    let (web, job) = (create_web(&server).await, Identity::from_bits(7));
    // Both nodes have seen the host of w1, but m1 knows only its address.
    for (node, host) in [(m1, Peer::Outside([192, 0, 2, 21].into())), (w1, Peer::Node)] {
        let sources = [Peer::Workload(job), host, Peer::Outside([198, 51, 100, 7].into())];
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
            {"Kind": "node", "Name": "w1", "ID": w1.to_string()},
            {"Kind": "outside", "Name": "198.51.100.7"},
        ])
    );
    for it in flows {
        let shown =
            json!([it["Destination"]["Stack"], it["Connections"], it["Refused"], it["Rate"]]);
        assert_eq!(shown, json!(["shop", 10, 2, 0.1]));
    }
    assert!(answer["Nodes"][1]["Watched"] == 900 && answer["Empty"].is_null(), "{answer}");
    let request = server.fake.traffic_of(w1, |it| it.request.clone());
    assert_eq!(request.selector.unwrap().identity, Some(web));
    assert!((600..660).contains(&request.window.unwrap().as_secs()));
    assert_eq!(server.get("/mesh/flows?service=job").await.0, 200);
}

#[tokio::test]
async fn an_empty_answer_says_why() {
    let (server, m1) = manager("flows-empty").await;
    for (filtered, why) in [(0, "no_traffic"), (1, "filtered")] {
        server.fake.traffic_of(m1, |it| it.report.filtered = filtered);
        assert_eq!(server.get("/mesh/flows").await.1["Empty"], why);
    }
    worker(&server, 1, NodeState::Ready, Level::FIRST).await;
    worker(&server, 2, NodeState::Down, Level::OWN).await;
    let (_, answer) = server.get("/mesh/flows").await;
    assert_eq!(answer["Empty"], "uncounted");
    assert_eq!(answer["Uncounted"][0]["TooOld"], true);
    assert_eq!(answer["Uncounted"][1]["Reason"], "node w2 is down");
    for (rest, status, words) in [
        ("?service=nosuch", 404, "nosuch not found"),
        ("?service=nosuch", 404, "node w2 is down"),
        ("?since=yesterday", 400, "not a Unix time"),
        ("?since=9000000000", 400, "in the future"),
        ("/follow?service=nosuch", 404, "nosuch not found"),
        ("/follow?since=1", 400, "not stored"),
    ] {
        let (got, answer) = server.get(&format!("/mesh/flows{rest}")).await;
        assert!(got == status && message(&answer).contains(words), "{rest}: {answer}");
    }
}

/// Returns the next event, and skips the headers and the sizes of chunks.
async fn next(lines: &mut Lines<BufReader<UnixStream>>) -> Value {
    loop {
        let line = timeout(SOON, lines.next_line()).await.unwrap().unwrap().unwrap();
        if line.starts_with('{') {
            return serde_json::from_str(&line).unwrap();
        }
    }
}

#[tokio::test]
async fn a_stream_reports_its_gaps_and_ends_with_its_client() {
    let (server, m1) = manager("flows-follow").await;
    worker(&server, 1, NodeState::Down, Level::OWN).await;
    let follower = || server.fake.traffic_of(m1, |it| it.follower.take());
    assert!(follower().is_none());
    let mut socket = UnixStream::connect(server.dir.join("sock")).await.unwrap();
    socket.write_all(b"GET /mesh/flows/follow HTTP/1.1\r\nHost: mesh\r\n\r\n").await.unwrap();
    let mut lines = BufReader::new(socket).lines();
    let following = json!({"Type": "following", "Nodes": ["m1"]});
    assert_eq!(next(&mut lines).await, following);
    assert_eq!(next(&mut lines).await["Reason"], "node w1 is down");

    // The service is newer than the stream.
    let key = row(Peer::Node, create_web(&server).await).key;
    let client = "127.0.0.1:8080".parse().unwrap();
    let event = Connection { at_ms: 0, key, client, server: client, outcome: Outcome::Opened };
    let node = follower().unwrap();
    for lost in [0, 3] {
        let batch = ConnectionBatch { connections: vec![event], lost, ..Default::default() };
        node.send(batch).await.unwrap();
        let shown = next(&mut lines).await;
        assert!(shown["Destination"]["Name"] == "web" && shown["Port"] == 80, "{shown}");
    }
    assert_eq!(next(&mut lines).await, json!({"Type": "lost", "Node": "m1", "Count": 3}));

    drop(node);
    assert_eq!(next(&mut lines).await["Reason"], "the connection to node m1 broke");
    assert_eq!(next(&mut lines).await, following);
    drop(lines);
    timeout(SOON, follower().unwrap().closed()).await.unwrap();
}
