//! Creating and listing networks, the removal of those that tasks still use, subnets that overlap
//! the nodes' own subnets, and the addresses of dual-stack networks.

use std::time::Duration;

use mesh_control::{
    command::{Command, NodeReport},
    level::Level,
    model::{NodeDescription, NodeState, NodeStatus},
};
use mesh_server::NodeApi;
use serde_json::json;
use tokio::time::timeout;

use super::{Server, message, web};

/// Removing a network may wait for its tasks to stop. This timeout is far shorter than that wait,
/// so an answer within it shows that the server did not wait.
const SHORT_TIMEOUT: Duration = Duration::from_secs(10);

/// Starts a manager with one running task on the network `app`. The task changes state only when
/// the test calls `tick`.
async fn with_network_in_use(name: &str) -> Server {
    let server = Server::manager(name).await;
    server.tasks[1].abort();
    let network = json!({"Name": "app", "Driver": "overlay"});
    assert_eq!(server.post("/networks/create", network).await.0, 201);
    let mut spec = web("web");
    spec["TaskTemplate"]["Networks"] = json!([{"Target": "app"}]);
    assert_eq!(server.post("/services/create", spec).await.0, 201);
    (0..5).for_each(|_| server.fake.tick());
    server
}

async fn refused_at_once(server: &Server) {
    let removed = timeout(SHORT_TIMEOUT, server.json("DELETE", "/networks/app", None)).await;
    let (status, answer) = removed.expect("an answer at once");
    assert!(status == 400 && message(&answer).contains("in use by task web.1"), "{answer}");
}

#[tokio::test]
async fn a_removal_waits_for_tasks_of_removed_services() {
    let server = with_network_in_use("ending").await;
    let (_, service) = server.get("/services/web").await;
    let mut spec = service["Spec"].clone();
    spec["TaskTemplate"]["Networks"] = json!([]);
    let update = format!("/services/web/update?version={}", service["Version"]["Index"]);
    assert_eq!(server.post(&update, spec).await.0, 200);
    refused_at_once(&server).await;

    assert_eq!(server.json("DELETE", "/services/web", None).await.0, 200);
    let removed = server.json("DELETE", "/networks/app", None);
    tokio::pin!(removed);
    let early = timeout(Duration::from_millis(100), &mut removed).await;
    assert!(early.is_err(), "its task has not ended: {early:?}");
    server.fake.tick();
    assert_eq!(timeout(SHORT_TIMEOUT, removed).await.expect("it is free").0, 204);
}

#[tokio::test]
async fn a_removal_does_not_wait_for_a_node_that_is_down() {
    let server = with_network_in_use("down").await;
    let (_, nodes) = server.get("/nodes").await;
    let id = nodes[0]["ID"].as_str().unwrap().parse().unwrap();
    let status = Some(NodeStatus { state: NodeState::Down, ..NodeStatus::default() });
    let report = NodeReport { id, status, description: None };
    server.fake.propose(Command::ReportNodes(vec![report])).await.unwrap();
    assert_eq!(server.json("DELETE", "/services/web", None).await.0, 200);
    refused_at_once(&server).await;
}

#[tokio::test]
async fn a_subnet_that_a_node_uses_gets_a_warning() {
    let server = Server::manager("overlaps").await;
    server.fake.propose(Command::RaiseLevel(Level::OWN)).await.unwrap();
    let id = server.get("/nodes").await.1[0]["ID"].as_str().unwrap().parse().unwrap();
    let description = NodeDescription {
        hostname: "m1".into(),
        host_routes: ["0.0.0.0/1", "10.7.0.0/16"].map(|it| it.parse().unwrap()).into(),
        dns_servers: ["10.8.0.53".parse().unwrap()].into(),
        ..NodeDescription::default()
    };
    let report = NodeReport { id, status: None, description: Some(description) };
    server.fake.propose(Command::ReportNodes(vec![report])).await.unwrap();
    for (name, subnet, overlap) in [
        ("lan", "10.7.1.0/24", Some("10.7.0.0/16, a route of m1")),
        ("dns", "10.8.0.0/24", Some("10.8.0.53, a DNS server of m1")),
        ("free", "10.9.0.0/24", None),
    ] {
        let ipam = json!({"Config": [{"Subnet": subnet}]});
        let network = json!({"Name": name, "Driver": "overlay", "IPAM": ipam});
        let (status, created) = server.post("/networks/create", network).await;
        assert_eq!(status, 201, "{created}");
        let warning = created["Warning"].as_str().unwrap();
        assert!(overlap.map_or(warning.is_empty(), |it| warning.contains(it)), "{warning}");
        let mut spec = web(name);
        spec["TaskTemplate"]["Networks"] = json!([{"Target": name}]);
        spec["EndpointSpec"] = json!({});
        let (status, created) = server.post("/services/create", spec).await;
        assert_eq!(status, 201, "{created}");
        assert_eq!(created["Warnings"], json!(overlap.map(|_| [warning])));
    }
}

#[tokio::test]
async fn an_overlap_of_ingress_names_the_pool() {
    let server = Server::manager("ingress-overlap").await;
    assert_eq!(server.get("/mesh/warnings?network=ingress").await.1, json!([]));
    let id = server.get("/nodes").await.1[0]["ID"].as_str().unwrap().parse().unwrap();
    let host_routes = ["10.0.0.0/24".parse().unwrap()].into();
    let description = Some(NodeDescription { host_routes, ..NodeDescription::default() });
    let report = NodeReport { id, status: None, description };
    server.fake.propose(Command::ReportNodes(vec![report])).await.unwrap();
    let found = server.get("/mesh/warnings?network=ingress").await.1;
    let text = found[0]["Text"].as_str().unwrap();
    assert!(
        text.contains("overlaps 10.0.0.0/24") && text.contains("--default-addr-pool"),
        "{text}"
    );
}

#[tokio::test]
async fn both_families_are_shown() {
    let server = Server::manager("dual-stack").await;
    server.tasks[1].abort();
    server.fake.propose(Command::RaiseLevel(Level::OWN)).await.unwrap();
    let id = server.get("/nodes").await.1[0]["ID"].as_str().unwrap().parse().unwrap();
    let description = NodeDescription { level: Level::OWN, ipv6: true, ..Default::default() };
    let report = NodeReport { id, status: None, description: Some(description) };
    server.fake.propose(Command::ReportNodes(vec![report])).await.unwrap();
    let configs = json!([
        {"Subnet": "10.8.0.0/24", "Gateway": "10.8.0.1"},
        {"Subnet": "fd00::/64", "IPRange": "fd00::/120", "Gateway": "fd00::1",
            "AuxiliaryAddresses": {"a": "fd00::5"}},
    ]);
    let network = json!({"Name": "app", "Driver": "overlay", "IPAM": {"Config": configs}});
    let (status, created) = server.post("/networks/create", network).await;
    assert_eq!(status, 201, "{created}");
    let (_, empty) = server.get("/networks/app").await;
    assert_eq!((&empty["IPAM"]["Config"], &empty["EnableIPv6"]), (&configs, &json!(true)));
    let usage = json!({
        "10.8.0.0/24": {"IPsInUse": 3, "DynamicIPsAvailable": 253},
        "fd00::/64": {"IPsInUse": 3, "DynamicIPsAvailable": 253},
    });
    assert_eq!(empty["Status"]["IPAM"]["Subnets"], usage);

    let mut spec = web("web");
    spec["TaskTemplate"]["Networks"] = json!([{"Target": "app"}]);
    assert_eq!(server.post("/services/create", spec).await.0, 201);
    (0..5).for_each(|_| server.fake.tick());
    let (_, service) = server.get("/services/web").await;
    let (_, tasks) = server.get("/tasks").await;
    let (_, app) = server.get("/networks/app?verbose=true").await;
    let vips = &service["Endpoint"]["VirtualIPs"];
    let addresses = &tasks[0]["NetworksAttachments"][0]["Addresses"];
    let container = app["Containers"].as_object().unwrap().values().next().unwrap();
    let verbose = &app["Services"]["web"];
    for (ipv4, ipv6, ends) in [
        (&vips[0]["Addr"], &vips[1]["Addr"], "/64"),
        (&addresses[0], &addresses[1], "/64"),
        (&container["IPv4Address"], &container["IPv6Address"], "/64"),
        (&verbose["VIP"], &verbose["VIP6"], ""),
        (&verbose["Tasks"][0]["EndpointIP"], &verbose["Tasks"][0]["EndpointIP6"], ""),
    ] {
        let (ipv4, ipv6) = (ipv4.as_str().unwrap(), ipv6.as_str().unwrap());
        assert!(ipv4.starts_with("10.8.0.") && ipv6.starts_with("fd00::"), "{ipv4} {ipv6}");
        assert!(ipv6.ends_with(ends), "{ipv6}");
    }
}

#[tokio::test]
async fn a_prune_keeps_the_network_that_an_update_may_roll_back_to() {
    let server = Server::manager("way-back").await;
    // Without the leader's rounds no task holds the network, and the update never completes.
    server.tasks[1].abort();
    let network = json!({"Name": "app", "Driver": "overlay"});
    assert_eq!(server.post("/networks/create", network).await.0, 201);
    let mut spec = web("web");
    spec["TaskTemplate"]["Networks"] = json!([{"Target": "app"}]);
    assert_eq!(server.post("/services/create", spec).await.0, 201);

    let (_, service) = server.get("/services/web").await;
    let update = format!("/services/web/update?version={}", service["Version"]["Index"]);
    assert_eq!(server.post(&update, web("web")).await.0, 200);

    assert_eq!(server.post("/networks/prune", json!({})).await.0, 200);
    assert_eq!(server.get("/networks/app").await.0, 200);
}

#[tokio::test]
async fn networks_are_leased_shown_and_protected() {
    let server = Server::manager("networks").await;
    let create = |body| server.post("/networks/create", body);
    let (status, created) =
        create(json!({"Name": "app", "Driver": "overlay", "CheckDuplicate": true, "IPAM": null}))
            .await;
    assert_eq!(status, 201, "{created}");
    let (status, answer) = create(json!({"Name": "app", "Driver": "overlay"})).await;
    assert_eq!((status, message(&answer)), (409, "network with name app already exists"));
    let (_, found) = server.get("/networks/app").await;
    let by_default = mesh_control::ENCRYPTED_BY_DEFAULT;
    assert_eq!(found["Options"]["encrypted"].is_string(), by_default);
    assert_eq!(found["Encryption"].is_object(), by_default);
    for (name, value, encrypted) in [("s1", "", true), ("s2", "true", true), ("c", "false", false)]
    {
        let body = json!({"Name": name, "Driver": "overlay", "Options": {"encrypted": value}});
        assert_eq!(create(body).await.0, 201);
        let (_, found) = server.get(&format!("/networks/{name}")).await;
        assert_eq!(found["Options"]["encrypted"], value);
        assert_eq!(found["Encryption"].is_object(), encrypted, "{found}");
        let rotate = format!("/mesh/network-keys/rotate?network={name}");
        let (status, answer) = server.post(&rotate, json!({})).await;
        assert_eq!(status == 200, encrypted, "{answer}");
    }
    let (_, encrypted_network) = server.get("/networks/s1").await;
    let expected = json!({"Backend": "user", "Cipher": "auto", "Epoch": null, "MTU": 1408});
    assert_eq!(encrypted_network["Encryption"], expected, "no task is on it");
    assert_eq!(server.post("/mesh/network-keys/rotate", json!({})).await.0, 200);
    let missing = server.post("/mesh/network-keys/rotate?network=nosuch", json!({})).await;
    assert_eq!(missing.0, 404);
    let odd = json!({"Name": "e", "Driver": "overlay", "Options": {"encrypted": "maybe"}});
    assert_eq!(create(odd).await.0, 400);
    let (status, answer) = create(json!({"Name": "x", "Driver": "weave"})).await;
    assert_eq!((status, message(&answer)), (404, "plugin \"weave\" not found"));

    for (filter, count) in [("name%22:%5B%22^a.p$", 1), ("name%22:%5B%22^pp", 0)] {
        let path = format!("/networks?filters=%7B%22{filter}%22%5D%7D").replace('^', "%5E");
        let (_, found) = server.get(&path).await;
        assert_eq!(found.as_array().map(Vec::len), Some(count), "{filter}");
    }
    assert_eq!(server.get("/networks/APP").await.1["Id"], created["Id"]);
    let (_, network) = server.get("/networks/app?verbose=true").await;
    assert_eq!(network["Id"], created["Id"]);
    assert_eq!(network["Scope"], "swarm");
    let subnet = network["IPAM"]["Config"][0]["Subnet"].as_str().unwrap();
    assert!(subnet.ends_with("/24"), "{subnet}");
    let overlap =
        json!({"Name": "o", "Driver": "overlay", "IPAM": {"Config": [{"Subnet": subnet}]}});
    assert_eq!(create(overlap).await.0, 400);

    let mut spec = web("web");
    spec["TaskTemplate"]["Networks"] = json!([{"Target": "app", "Aliases": ["w"]}]);
    assert_eq!(server.post("/services/create", spec).await.0, 201);
    let (_, service) = server.get("/services/web").await;
    assert_eq!(service["Spec"]["TaskTemplate"]["Networks"][0]["Target"], created["Id"]);
    let vip = &service["Endpoint"]["VirtualIPs"][0];
    assert_eq!(vip["NetworkID"], created["Id"]);
    assert!(vip["Addr"].as_str().unwrap().ends_with("/24"));

    let (status, answer) = server.json("DELETE", "/networks/app", None).await;
    assert_eq!(status, 400);
    assert!(message(&answer).contains("is in use by"), "{answer}");
    let (status, answer) = server.json("DELETE", "/networks/bridge", None).await;
    assert_eq!(status, 403);
    assert_eq!(message(&answer), "bridge is a pre-defined network and cannot be removed");
    let (status, answer) = server.get("/networks/nosuch").await;
    assert_eq!((status, message(&answer)), (404, "network nosuch not found"));
    assert_eq!(server.get("/networks/host").await.1["Driver"], "host");
    let (status, answer) = server.get("/networks/none?scope=swarm").await;
    let text = "--network none is not implemented by mesh: use a network";
    assert!(status == 501 && message(&answer).starts_with(text), "{answer}");
}
