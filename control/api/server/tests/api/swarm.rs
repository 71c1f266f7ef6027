//! A node's membership and settings, the cluster's nodes and tokens, and the paths between nodes.

use mesh_control::{
    command::{Command, NewNode, NodeReport},
    model::{NodeStatus, Role},
};
use mesh_server::NodeApi;
use mesh_types::NodeId;
use serde_json::json;

use super::{Server, fake, http, message};

#[tokio::test]
async fn a_node_outside_a_cluster_returns_dockers_errors() {
    let server = Server::start("outside");
    for path in ["/nodes", "/services", "/tasks", "/swarm", "/services/x", "/nodes/x"] {
        let (status, answer) = server.get(path).await;
        assert_eq!(status, 503, "{path}");
        assert!(message(&answer).starts_with("This node is not a swarm manager. Use"), "{path}");
    }
    assert_eq!(server.get("/networks").await, (200, json!([])));
    let overlay = json!({"Name": "app", "Driver": "overlay"});
    assert_eq!(server.post("/networks/create", overlay).await.0, 403);
    assert_eq!(server.post("/networks/prune", json!({})).await.0, 200);
    let (status, answer) = server.post("/swarm/leave", json!({})).await;
    assert_eq!((status, message(&answer)), (503, "This node is not part of a swarm"));
    let (_, info) = server.get("/info").await;
    let swarm = json!({"NodeID": "", "NodeAddr": "", "LocalNodeState": "inactive",
        "ControlAvailable": false, "Error": "", "RemoteManagers": null});
    assert_eq!(info["Swarm"], swarm);
    let (_, status) = server.get("/mesh/status").await;
    assert_eq!(status["State"], "inactive");
    assert!(status["DaemonLevel"].as_u64() >= Some(3), "{status}");
}

#[tokio::test]
async fn a_node_shows_its_settings() {
    let (_, info) = Server::start("settings").get("/info").await;
    assert_eq!((&info["LoggingDriver"], &info["Labels"]), (&json!("local"), &json!(["disk=ssd"])));
    let registries = &info["RegistryConfig"];
    let networks = json!(["::1/128", "127.0.0.0/8", "10.0.0.0/8"]);
    assert_eq!(registries["InsecureRegistryCIDRs"], networks);
    assert_eq!(registries["IndexConfigs"]["reg.test:5000"]["Secure"], false);
    assert_eq!(registries["Mirrors"], json!(["https://mirror.test"]));
    assert_eq!(info["HttpsProxy"], "http://xxxxx:xxxxx@proxy.test:3128");
    assert_eq!(info["NoProxy"], ".test");
}

#[tokio::test]
async fn joining_takes_the_right_token() {
    let server = Server::start("join");
    let join = |token: &str| json!({"RemoteAddrs": ["192.0.2.11:2377"], "JoinToken": token});
    let (status, answer) = server.post("/swarm/join", join("SWMTKN-1-wrong")).await;
    assert_eq!((status, message(&answer)), (500, "invalid join token"));
    let (status, _) = server.post("/swarm/join", json!({"JoinToken": fake::TOKEN})).await;
    assert_eq!(status, 400);
    assert_eq!(server.post("/swarm/join", join(fake::TOKEN)).await.0, 200);
    let (status, answer) = server.post("/swarm/join", join(fake::TOKEN)).await;
    assert_eq!(status, 503);
    assert!(message(&answer).starts_with("This node is already part of a swarm."));
    let (status, answer) = server.get("/nodes").await;
    assert_eq!(status, 503);
    assert!(message(&answer).contains("Worker nodes can't be used to view"));
    assert_eq!(server.get("/networks").await, (200, json!([])));
    assert_eq!(server.post("/networks/prune", json!({})).await.0, 200);
    let overlay = json!({"Name": "app", "Driver": "overlay"});
    let (status, answer) = server.post("/networks/create", overlay).await;
    assert!(status == 403 && message(&answer).contains("from a manager node"), "{answer}");
    assert_eq!(server.post("/swarm/leave", json!({})).await.0, 200);
}

#[tokio::test]
async fn a_missing_leader_is_reported() {
    let server = Server::manager("leaderless").await;
    server.fake.set_leaderless(true);
    for (method, path) in [("GET", "/services"), ("GET", "/swarm"), ("DELETE", "/services/x")] {
        let (status, answer) = server.json(method, path, None).await;
        assert_eq!(status, 503, "{path}");
        assert!(message(&answer).starts_with("The swarm does not have a leader."), "{path}");
    }
    let (status, info) = server.get("/info").await;
    assert_eq!((status, &info["Swarm"]["LocalNodeState"]), (200, &json!("active")));
    assert!(info["Swarm"]["Error"].as_str().unwrap().contains("does not have a leader"));
    assert_eq!(server.get("/mesh/network-paths").await.0, 200, "`doctor network` needs it");
    server.fake.set_leaderless(false);
    assert_eq!(server.get("/services").await, (200, json!([])));
}

#[tokio::test]
async fn a_backup_without_a_quorum_is_marked_stale() {
    let server = Server::manager("backup").await;
    for stale in [false, true] {
        let answer = http::send(&server.dir, "GET", "/mesh/swarm/backup", "", Vec::new()).await;
        assert_eq!((answer.status, &answer.body[..]), (200, &b"a backup"[..]));
        assert_eq!(answer.headers.contains_key(mesh_api::BACKUP_STALE), stale);
        server.fake.fall_behind();
    }
}

#[tokio::test]
async fn encrypted_paths_are_reported_with_their_faults() {
    let server = Server::manager("paths").await;
    let (status, report) = server.get("/mesh/network-paths?probe=true").await;
    assert_eq!(status, 200, "{report}");
    let node = &report["Nodes"][0];
    assert_eq!((&node["Name"], &node["Error"]), (&json!("m1"), &json!("")));
    let path = &node["Paths"][0];
    assert_eq!((&path["Name"], &path["State"]), (&json!("w7"), &json!("silent")));
    assert_eq!(path["Reason"], "large packets are lost");
    assert_eq!((&path["MTU"], &path["ProbedMTU"]), (&json!(1300), &json!(1408)));
    assert_eq!((&path["Cipher"], &path["ReplayDrops"]), (&json!("aes-256-gcm"), &json!(1)));
    assert_eq!((&path["Route"], &path["Relay"]), (&json!("relayed"), &json!("m9")));
    assert_eq!(path["ForwardedPackets"], 4);
    assert_eq!(node["Advice"], json!(["a firewall drops it: let it pass"]));
    let (_, found) = server.get("/mesh/doctor").await;
    assert_eq!(found[0]["Result"], "failed", "the node runs no checks: {found}");
    assert_eq!(server.get("/mesh/doctor?service=web&port=0").await.0, 400);
    let (_, unprobed) = server.get("/mesh/network-paths").await;
    assert_eq!(unprobed["Nodes"][0]["Paths"][0]["ProbedMTU"], 0);

    // A node that has left the cluster must not appear in the path report, even though other nodes
    // still try to reach it.
    let id = NodeId::from_bits(77);
    let new = NewNode::example(id, Role::Worker, ([192, 0, 2, 77], 7946).into());
    server.fake.propose(Command::AddNode(Box::new(new))).await.unwrap();
    let left = NodeReport { id, status: Some(NodeStatus::left()), description: None };
    server.fake.propose(Command::ReportNodes(vec![left])).await.unwrap();
    let (_, report) = server.get("/mesh/network-paths").await;
    let nodes = report["Nodes"].as_array().unwrap();
    assert!(nodes.len() == 1 && nodes[0]["Paths"] == json!([]), "{report}");

    let (_, info) = server.get("/info").await;
    let expected = json!({"Backend": "user", "Cipher": "aes-256-gcm", "Epoch": 0, "MTU": 1408});
    assert_eq!(info["Encryption"], expected);
    let option = "name=overlay-encryption,profile=aes-256-gcm by a process of meshd; MTU 1408";
    assert_eq!(info["SecurityOptions"], json!(["name=apparmor", option]));

    let (_, swarm) = server.get("/swarm").await;
    let mut spec = swarm["Spec"].clone();
    assert_eq!(spec["EncryptionConfig"]["DataPathCipher"], "auto");
    spec["EncryptionConfig"]["KeyRotation"] = json!(2_000_000_000_u64);
    let version = &swarm["Version"]["Index"];
    let update = format!("/swarm/update?version={version}");
    assert_eq!(server.post(&update, spec).await.0, 200);
    let (_, swarm) = server.get("/swarm").await;
    assert_eq!(swarm["Spec"]["EncryptionConfig"]["KeyRotation"], 2_000_000_000_u64);
}

#[tokio::test]
async fn nodes_and_tokens_change_by_version() {
    let server = Server::manager("nodes").await;
    let (_, nodes) = server.get("/nodes").await;
    let node = &nodes[0];
    assert_eq!(node["ManagerStatus"]["Leader"], true);
    let (id, version) = (node["ID"].as_str().unwrap(), node["Version"]["Index"].as_u64().unwrap());
    let update = format!("/nodes/{id}/update?version={version}");
    let spec = |role| json!({"Labels": {"a": "b"}, "Role": role, "Availability": "drain"});
    let refused = server.post(&update, spec("worker")).await;
    assert_eq!(refused.0, 400);
    assert!(message(&refused.1).contains("attempting to demote the last manager"));
    assert_eq!(server.post(&update, spec("manager")).await.0, 200);
    let (_, node) = server.get("/nodes/m1").await;
    assert_eq!(node["Description"]["Engine"]["Labels"], json!({"disk": "ssd"}));
    for (filter, found) in [("label", "disk"), ("node.label", "a"), ("label", "a")] {
        let path = format!("/nodes?filters=%7B%22{filter}%22:%5B%22{found}%22%5D%7D");
        let (_, nodes) = server.get(&path).await;
        let count = usize::from((filter, found) != ("label", "a"));
        assert_eq!(nodes.as_array().map(Vec::len), Some(count), "{filter}={found}");
    }
    assert_eq!(node["Description"]["Platform"], json!({"Architecture": "x86_64", "OS": "linux"}));
    assert_eq!(node["Spec"], spec("manager"));

    let (_, before) = server.get("/swarm").await;
    let version = before["Version"]["Index"].as_u64().unwrap();
    let rotate = format!("/swarm/update?version={version}&rotateWorkerToken=true");
    assert_eq!(server.post(&rotate, before["Spec"].clone()).await.0, 200);
    let (_, after) = server.get("/swarm").await;
    assert_ne!(before["JoinTokens"]["Worker"], after["JoinTokens"]["Worker"]);
    assert_eq!(before["JoinTokens"]["Manager"], after["JoinTokens"]["Manager"]);
    assert_eq!(server.post(&rotate, before["Spec"].clone()).await.0, 500);
}
