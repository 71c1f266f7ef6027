//! The warnings about published ports that a host program already uses.

use std::time::Duration;

use mesh_control::{
    command::{Command, NewNode, NodeReport},
    level::Level,
    model::{NodeDescription, NodeState, NodeStatus, Role},
};
use mesh_server::NodeApi;
use mesh_types::NodeId;
use serde_json::{Value, json};

use super::{Server, balancing, web};

/// A service that publishes a port which a host program already uses.
fn on_a_held_port() -> Value {
    let mut spec = web("web");
    let port = |published| json!({"Protocol": "tcp", "TargetPort": 80, "PublishedPort": published});
    spec["EndpointSpec"]["Ports"] = json!([port(22), port(8080)]);
    spec
}

/// If a host program already uses a published port, both the creation and a later inspection of the
/// service show a warning.
#[tokio::test]
async fn a_port_held_by_a_host_program_gets_a_warning() {
    let server = Server::manager("held").await;
    let (status, created) = server.post("/services/create", on_a_held_port()).await;
    assert_eq!(status, 201, "{created}");
    let warning = created["Warnings"][0].as_str().unwrap();
    assert!(["sshd", "22/tcp", "m1"].iter().all(|word| warning.contains(word)), "{warning}");
    assert!(!warning.contains("8080") && warning.contains("nor anywhere else"), "{warning}");
    let (_, service) = server.get("/services/web").await;
    assert_eq!(service["PortWarnings"], created["Warnings"]);
    let (_, other) = server.post("/services/create", web("other")).await;
    assert_eq!(other["Warnings"], Value::Null);
}

/// The warning about an occupied port can add that the service still answers on other nodes. It
/// must do so only while another node is up.
#[tokio::test]
async fn a_port_warning_reports_whether_other_nodes_answer() {
    let server = Server::manager("free").await;
    server.post("/services/create", on_a_held_port()).await;
    let id = NodeId::from_bits(7);
    let node = NewNode::example(id, Role::Worker, ([192, 0, 2, 12], 2377).into());
    server.fake.propose(Command::AddNode(Box::new(node))).await.unwrap();
    for (state, expected) in
        [(NodeState::Ready, "but on other nodes"), (NodeState::Down, "nor anywhere else")]
    {
        let status = Some(NodeStatus { state, ..NodeStatus::default() });
        let report = NodeReport { id, status, description: None };
        server.fake.propose(Command::ReportNodes(vec![report])).await.unwrap();
        let (_, service) = server.get("/services/web").await;
        assert!(service["PortWarnings"][0].as_str().unwrap().contains(expected), "{service}");
    }
}

/// The node does not answer the query for its occupied ports. The creation must still return
/// quickly, with a port warning from the node's last report.
#[tokio::test]
async fn an_unresponsive_node_does_not_stall_service_creation() {
    let server = Server::manager("silent").await;
    server.fake.stop_responding();
    let create = server.post("/services/create", on_a_held_port());
    let (_, created) = tokio::time::timeout(Duration::from_millis(2900), create).await.unwrap();
    assert!(created["Warnings"][0].as_str().unwrap().contains("sshd"), "{created}");
}

#[tokio::test]
async fn a_large_cluster_warns_of_a_conflict_on_a_node_that_is_not_asked() {
    let server = Server::manager("large").await;
    server.fake.propose(Command::RaiseLevel(Level::OWN)).await.unwrap();
    for number in 1..=140 {
        balancing::worker(&server, number, NodeState::Ready).await;
    }

    let report = async {
        let mut is_created = false;
        while !is_created {
            tokio::time::sleep(Duration::from_millis(1)).await;
            server.fake.read(&mut |store| is_created = !store.services.is_empty()).unwrap();
        }

        let description = Some(NodeDescription {
            hostname: "last".into(),
            held_ports: [("8080/tcp".to_owned(), "nginx".to_owned())].into(),
            ..NodeDescription::default()
        });
        let report = NodeReport { id: NodeId::from_bits(140), status: None, description };
        server.fake.propose(Command::ReportNodes(vec![report])).await.unwrap();
    };
    let ((_, created), ()) =
        tokio::join!(server.post("/services/create", on_a_held_port()), report);

    assert!(created.to_string().contains("nginx had port 8080/tcp first on last"), "{created}");
}
