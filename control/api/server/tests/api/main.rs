//! Tests the API end to end: the real HTTP server on a unix socket, over a store without raft. The
//! clients are a plain HTTP client and, if it is installed, the stock `docker` CLI. The tests check
//! the API's formats and messages, not the behaviour of the daemon behind it.

#![allow(clippy::unwrap_used, reason = "test helpers fail by panicking")]

mod autoscale;
mod balancing;
mod containers;
mod fake;
mod flows;
mod http;
mod images;
mod limits;
mod logs;
mod networks;
mod policy;
mod roles;
mod round_trip;
mod secrets;
mod standalone;
mod stock;
mod tasks;
mod volume_copies;
mod volumes;

use std::{path::PathBuf, sync::Arc, time::Duration};

use fake::Fake;
use mesh_control::{
    command::{Command, NewNode, NodeReport},
    level::Level,
    model::{NodeDescription, NodeState, NodeStatus, Role},
};
use mesh_server::NodeApi;
use mesh_types::NodeId;
use serde_json::{Value, json};
use tokio::net::UnixListener;

/// A server in its own directory. Dropping it stops the server and removes the directory.
struct Server {
    fake: Arc<Fake>,
    dir: PathBuf,
    tasks: Vec<tokio::task::JoinHandle<()>>,
}

impl Server {
    fn start(name: &str) -> Self {
        Self::limited(name, mesh_server::Limits::default())
    }

    fn limited(name: &str, limits: mesh_server::Limits) -> Self {
        let dir = std::env::temp_dir().join(format!("mesh-api-{}-{name}", std::process::id()));
        std::fs::create_dir_all(&dir).unwrap();
        let listener = UnixListener::bind(dir.join("sock")).unwrap();
        let fake = Arc::new(Fake::new(&dir));
        let (server, ticker) = (fake.clone(), fake.clone());
        let serve = tokio::spawn(async move {
            mesh_server::serve(listener, limits, server).await.unwrap();
        });
        let tick = tokio::spawn(async move {
            let mut interval = tokio::time::interval(Duration::from_millis(20));
            loop {
                interval.tick().await;
                ticker.tick();
            }
        });
        Self { fake, dir, tasks: vec![serve, tick] }
    }

    /// A server whose node has created a cluster.
    async fn manager(name: &str) -> Self {
        let server = Self::start(name);
        let (status, _) = server.post("/swarm/init", json!({"ListenAddr": "0.0.0.0:2377"})).await;
        assert_eq!(status, 200);
        server
    }

    async fn get(&self, path: &str) -> (u16, Value) {
        self.json("GET", path, None).await
    }

    async fn post(&self, path: &str, body: Value) -> (u16, Value) {
        self.json("POST", path, Some(body)).await
    }

    async fn json(&self, method: &str, path: &str, body: Option<Value>) -> (u16, Value) {
        let body = body.map(|body| body.to_string().into_bytes()).unwrap_or_default();
        let answer = http::send(&self.dir, method, path, "application/json", body).await;
        (answer.status, serde_json::from_slice(&answer.body).unwrap_or_default())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.tasks.iter().for_each(tokio::task::JoinHandle::abort);
        let _ = std::fs::remove_dir_all(&self.dir);
    }
}

/// The spec of a service that runs a host program instead of an image, in the form that the Docker
/// CLI sends.
fn web(name: &str) -> Value {
    json!({
        "Name": name, "Labels": {"tier": "front"},
        "TaskTemplate": {
            "ContainerSpec": {
                "Image": "host", "Labels": {"mesh.runtime": "process"},
                "Args": ["meshctl", "whoami"], "DNSConfig": {},
            },
            "Resources": {"Limits": {}, "Reservations": {}}, "Placement": {}, "ForceUpdate": 0,
        },
        "Mode": {"Replicated": {}},
        "EndpointSpec": {"Mode": "vip"},
    })
}

fn message(answer: &Value) -> &str {
    answer["message"].as_str().unwrap_or_default()
}

#[tokio::test]
async fn ping_names_versions_and_membership() {
    let server = Server::start("ping");
    for method in ["GET", "HEAD"] {
        let answer = http::send(&server.dir, method, "/_ping", "", Vec::new()).await;
        assert_eq!(answer.status, 200);
        assert_eq!(answer.header("api-version"), "1.54");
        assert_eq!(answer.header("ostype"), "linux");
        assert_eq!(answer.header("swarm"), "inactive");
        assert_eq!(answer.header("docker-experimental"), "false");
        assert_eq!(answer.header("content-type").split(';').next(), Some("text/plain"));
        assert_eq!(answer.body, if method == "GET" { b"OK".to_vec() } else { Vec::new() });
    }
    server.post("/swarm/init", json!({})).await;
    let answer = http::send(&server.dir, "HEAD", "/_ping", "", Vec::new()).await;
    assert_eq!(answer.header("swarm"), "active/manager");
}

#[tokio::test]
async fn every_supported_version_prefix_works() {
    let server = Server::start("versions");
    for path in ["/info", "/v1.24/info", "/v1.51/info", "/v1.50/version", "/version"] {
        assert_eq!(server.get(path).await.0, 200, "{path}");
    }
    let (status, answer) = server.get("/v1.99/info").await;
    let expected = "client version 1.99 is too new. Maximum supported API version is 1.54";
    assert_eq!((status, message(&answer)), (400, expected));
    for path in ["/v1.12/info", "/v1/info"] {
        let old = http::send(&server.dir, "GET", path, "", Vec::new()).await;
        assert_eq!(old.status, 400, "{path}");
        assert!(old.header("content-type").starts_with("text/plain"));
        assert!(old.text().contains("Minimum supported API version is 1.24"), "{path}");
    }
    for (method, path) in [("GET", "/nosuch"), ("DELETE", "/info"), ("PUT", "/v1.51/services")] {
        let (status, answer) = server.json(method, path, None).await;
        assert_eq!((status, message(&answer)), (404, "page not found"), "{method} {path}");
        assert_eq!(answer["cause"], "unknown_route");
    }
}

/// A user may pass an image name like `library/nginx` where a container name is expected. Despite
/// the slash, the error must report an unknown object and not an unknown route.
#[tokio::test]
async fn names_with_slashes_are_unknown_names() {
    let server = Server::start("slashes");
    server.post("/swarm/init", json!({})).await;
    for (method, path, expected) in [
        ("GET", "/v1.51/containers/a/b/json?size=1", "No such container: a/b"),
        ("GET", "/containers/a/b/c/logs?stdout=1", "No such container: a/b/c"),
        ("POST", "/containers/library/nginx/exec", "No such container: library/nginx"),
        ("POST", "/containers/a/b/stop", "No such container: a/b"),
        ("DELETE", "/containers/a/b", "No such container: a/b"),
        ("GET", "/services/a/b", "service a/b not found"),
        ("GET", "/networks/a/b", "network a/b not found"),
        ("GET", "/volumes/a/b", "get a/b: no such volume"),
        ("GET", "/containers/a/b/nosuch", "page not found"),
        ("PUT", "/services/a/b", "page not found"),
    ] {
        let body = (method == "POST").then(|| json!({"Cmd": ["ls"]}));
        let (status, answer) = server.json(method, path, body).await;
        assert_eq!((status, message(&answer)), (404, expected), "{method} {path}");
    }
}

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
async fn invalid_bodies_are_refused() {
    let server = Server::manager("bodies").await;
    let path = "/services/create";
    let send =
        |content: &'static str, body: Vec<u8>| http::send(&server.dir, "POST", path, content, body);
    for body in ["{", "[]", "\"x\"", "{\"Name\": 1}", "nul", "{}x"] {
        let answer = send("application/json", body.into()).await;
        assert_eq!(answer.status, 400, "{body}");
        assert!(answer.text().contains("invalid JSON: "), "{body}: {}", answer.text());
    }
    let answer = send("application/json", Vec::new()).await;
    // An empty body is parsed as `{}`, so the error is about a missing field.
    assert!(answer.status == 400 && answer.text().contains("ContainerSpec is missing"));
    let answer = send("text/plain", b"{}".to_vec()).await;
    assert_eq!(answer.status, 400);
    assert!(answer.text().contains("unsupported Content-Type header (text/plain)"));
    let answer = send("application/json", vec![b' '; (4 << 20) + 1]).await;
    assert_eq!(answer.status, 413);
    assert!(answer.text().contains("request body too large"));
    let deep = "[".repeat(100_000);
    let answer = send("application/json", format!("{{\"Name\":{deep}").into_bytes()).await;
    assert_eq!(answer.status, 400);
    assert_eq!(server.get("/services").await, (200, json!([])));
}

#[tokio::test]
async fn a_service_is_created_updated_and_removed() {
    let server = Server::manager("life").await;
    let (status, created) = server.post("/v1.50/services/create", web("web")).await;
    assert_eq!(status, 201, "{created}");
    let id = created["ID"].as_str().unwrap().to_owned();
    assert_eq!(id.len(), 25);

    let (status, answer) = server.post("/services/create", web("web")).await;
    assert_eq!(status, 409);
    let expected = "name conflicts with an existing object: service web already exists";
    assert!(message(&answer).ends_with(expected));

    let (_, service) = server.get("/services/web?insertDefaults=false").await;
    let mut echoed = web("web");
    echoed["Mode"]["Replicated"]["Replicas"] = json!(1);
    echoed["TaskTemplate"]["Runtime"] = json!("container");
    echoed["TaskTemplate"]["ContainerSpec"]["Isolation"] = json!("default");
    assert_eq!(service["Spec"], echoed);
    assert_eq!(service["Endpoint"], json!({"Spec": {}}));
    let (_, full) = server.get(&format!("/services/{}?insertDefaults=true", &id[..8])).await;
    assert_eq!(full["Spec"]["TaskTemplate"]["RestartPolicy"]["Condition"], "any");

    let version = service["Version"]["Index"].as_u64().unwrap();
    let mut spec = echoed.clone();
    spec["Mode"]["Replicated"]["Replicas"] = json!(3);
    let update = |version: String| format!("/services/{id}/update?version={version}");
    let (status, answer) = server.post(&update(String::new()), spec.clone()).await;
    assert_eq!(status, 400);
    assert!(message(&answer).starts_with("invalid service version ''"));
    let (status, answer) = server.post(&update("1".into()), spec.clone()).await;
    assert_eq!(status, 500);
    assert_eq!(message(&answer), "rpc error: code = Unknown desc = update out of sequence");
    assert_eq!(answer["cause"], "out_of_sequence");
    assert_eq!(server.post(&update(version.to_string()), spec).await.0, 200);

    let up = || async {
        let (_, list) = server.get("/services?status=true").await;
        list[0]["ServiceStatus"].clone()
    };
    let deadline = tokio::time::Instant::now() + Duration::from_secs(10);
    while up().await != json!({"RunningTasks": 3, "DesiredTasks": 3, "CompletedTasks": 0}) {
        assert!(tokio::time::Instant::now() < deadline, "{}", up().await);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }

    let (_, service) = server.get("/services/web").await;
    let index = &service["Version"]["Index"];
    for (key, value) in [("Name", json!("other")), ("Mode", json!({"Global": {}}))] {
        let mut spec = service["Spec"].clone();
        spec[key] = value;
        let path = format!("/services/{id}/update?version={index}&rollback=none");
        let (status, answer) = server.post(&path, spec).await;
        assert!(status == 501 && message(&answer).contains("Unimplemented"), "{key}: {answer}");
    }
    assert_eq!(server.json("DELETE", "/services/web", None).await.0, 200);
    let (status, answer) = server.json("DELETE", "/services/nosuch", None).await;
    assert_eq!((status, message(&answer)), (404, "service nosuch not found"));
}

/// docker-py sends a lower-case key when it scales a service.
#[tokio::test]
async fn json_keys_are_case_insensitive() {
    let server = Server::manager("keys").await;
    server.post("/services/create", web("web")).await;
    let (_, service) = server.get("/services/web").await;
    let mut spec = service["Spec"].clone();
    spec["Mode"] = json!({"replicated": {"Replicas": 5}});
    let path = format!("/services/web/update?version={}", service["Version"]["Index"]);
    assert_eq!(server.post(&path, spec).await.0, 200);
    let (_, service) = server.get("/services/web").await;
    assert_eq!(service["Spec"]["Mode"], json!({"Replicated": {"Replicas": 5}}));
    let mut spec = web("b");
    spec["TaskTemplate"]["ContainerSpec"]["mounts"] = json!([{"Target": "/x"}]);
    assert_eq!(server.post("/services/create", spec).await.0, 400, "not ignored either");
    let (status, network) =
        server.post("/networks/create", json!({"name": "app", "driver": "overlay"})).await;
    assert_eq!(status, 201, "{network}");
    assert_eq!(server.get("/networks/app").await.0, 200);
}

#[tokio::test]
async fn a_service_without_a_name_gets_one() {
    let server = Server::manager("nameless").await;
    let mut spec = web("");
    let (status, _) = server.post("/services/create", spec.clone()).await;
    assert_eq!(status, 201);
    spec.as_object_mut().unwrap().remove("Name");
    let (status, created) = server.post("/services/create", spec).await;
    assert_eq!(status, 201, "{created}");
    let (_, service) = server.get(&format!("/services/{}", created["ID"].as_str().unwrap())).await;
    let name = service["Spec"]["Name"].as_str().unwrap();
    assert!(name.contains('_'), "{name}");
    assert_eq!(server.get(&format!("/services/{name}")).await.1["ID"], created["ID"]);
}

#[tokio::test]
async fn an_unrunnable_spec_is_not_stored() {
    let server = Server::manager("never").await;
    let mut spec = web("web");
    spec["TaskTemplate"]["ContainerSpec"]["StopSignal"] = json!("SIGFOO");
    let (status, answer) = server.post("/services/create", spec).await;
    assert!(status == 400 && message(&answer).contains("`SIGFOO`"), "{status} {answer}");
    assert_eq!(server.get("/services").await.1, json!([]));
}

#[tokio::test]
async fn tasks_are_filtered_by_the_server() {
    let server = Server::manager("tasks").await;
    server.post("/services/create", web("a")).await;
    server.post("/services/create", web("b")).await;
    let tasks = |filters: Value| {
        let text = filters.to_string().replace('"', "%22").replace('{', "%7B").replace('}', "%7D");
        let path = format!("/tasks?filters={text}");
        let server = &server;
        async move { server.get(&path).await }
    };
    let deadline = tokio::time::Instant::now() + Duration::from_secs(10);
    let all = loop {
        let (_, all) = tasks(json!({})).await;
        let running = |all: &Value| {
            all.as_array().unwrap().iter().filter(|t| t["Status"]["State"] == "running").count()
        };
        if running(&all) == 2 {
            break all;
        }
        assert!(tokio::time::Instant::now() < deadline, "{all}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    };
    assert_eq!(all[0]["Spec"]["ContainerSpec"]["Image"], "host");
    assert_eq!(all[0]["Status"]["ContainerStatus"]["PID"], 4711);
    let (_, tasks_of_a) = tasks(json!({"service": {"a": true}})).await;
    assert_eq!(tasks_of_a.as_array().map(Vec::len), Some(1));
    let (_, fresh) = tasks(json!({"service": ["a"], "_up-to-date": {"true": true}})).await;
    assert_eq!(fresh, tasks_of_a);
    let (_, stale) = tasks(json!({"service": ["a"], "_up-to-date": {"false": true}})).await;
    assert_eq!(stale, json!([]));
    let (status, answer) = tasks(json!({"service": ["nosuch"]})).await;
    assert_eq!((status, message(&answer)), (404, "service nosuch not found"));
    let (status, answer) = tasks(json!({"desired-state": ["x"]})).await;
    assert_eq!((status, message(&answer)), (500, "Invalid desired-state filter: 'x'"));
    assert_eq!(tasks(json!({"desired-state": ["running"]})).await.1, all);
    assert_eq!(tasks(json!({"desired-state": ["pending", "orphaned"]})).await, (200, json!([])));
    // The label filter must match the service's labels, not the container's.
    assert_eq!(tasks(json!({"label": ["tier=front"]})).await.1, all);
    assert_eq!(tasks(json!({"label": ["mesh.runtime"]})).await.1, json!([]));
    assert_eq!(tasks(json!({"bogus": ["x"]})).await.0, 400);
    let (status, task) = server.get("/tasks/a.1").await;
    assert_eq!((status, &task["ID"]), (200, &tasks_of_a[0]["ID"]));
}

#[tokio::test]
async fn tasks_that_a_rollback_keeps_are_up_to_date() {
    let server = Server::manager("kept").await;
    let converged = async || {
        let wanted = "%7B%22_up-to-date%22:[%22true%22],%22desired-state%22:[%22running%22]%7D";
        let deadline = tokio::time::Instant::now() + Duration::from_secs(10);
        loop {
            let (_, tasks) = server.get(&format!("/tasks?filters={wanted}")).await;
            let running = |task: &&Value| task["Status"]["State"] == "running";
            if tasks.as_array().unwrap().iter().filter(running).count() == 2 {
                break;
            }
            assert!(tokio::time::Instant::now() < deadline, "{tasks}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let mut spec = web("a");
    spec["Mode"]["Replicated"]["Replicas"] = json!(2);
    spec["UpdateConfig"] = json!({"Parallelism": 1});
    server.post("/services/create", spec.clone()).await;
    converged().await;
    // No node meets this constraint, so the update stalls at its first new task and never replaces
    // the second old task. After the rollback, that old task must count as up to date.
    spec["TaskTemplate"]["Placement"]["Constraints"] = json!(["node.hostname==nosuch"]);
    for query in ["", "&rollback=previous"] {
        let (_, service) = server.get("/services/a").await;
        let version = &service["Version"]["Index"];
        let path = format!("/services/a/update?version={version}{query}");
        assert_eq!(server.post(&path, spec.clone()).await.0, 200);
    }
    converged().await;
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
    assert_eq!(found[0]["Result"], "skipped", "a node that is too old is not broken: {found}");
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

#[tokio::test]
async fn a_global_task_is_found_by_the_name_that_ps_shows() {
    let server = Server::manager("global-name").await;
    let mut spec = web("each");
    spec["Mode"] = json!({"Global": {}});
    assert_eq!(server.post("/services/create", spec).await.0, 201);
    let (_, nodes) = server.get("/nodes").await;
    let path = format!("/tasks/each.{}", nodes[0]["ID"].as_str().unwrap());
    let deadline = tokio::time::Instant::now() + Duration::from_secs(10);
    while server.get(&path).await.0 != 200 {
        assert!(tokio::time::Instant::now() < deadline);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test]
async fn exec_carries_streams_and_status() {
    let server = Server::manager("exec").await;
    server.post("/services/create", web("web")).await;
    let deadline = tokio::time::Instant::now() + Duration::from_secs(10);
    while server.get("/tasks/web.1").await.1["Status"]["State"] != "running" {
        assert!(tokio::time::Instant::now() < deadline);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let (status, answer) = server.get("/tasks/web").await;
    let expected = "`web` is a service: name a task, like `web.1`";
    assert_eq!((status, message(&answer)), (404, expected));
    let path = "/mesh/task/web.1/exec";
    let frames = http::exec(&server.dir, path, json!({"Cmd": ["cat"]}), &[b"hello", b""]).await;
    assert_eq!(frames, [(1, b"hello".to_vec()), (4, 0i32.to_be_bytes().to_vec())]);
    let frames = http::exec(&server.dir, path, json!({"Cmd": ["id", "-u"]}), &[]).await;
    let text = b"id -u\n".to_vec();
    assert_eq!(frames, [(1, text.clone()), (2, text), (4, 3i32.to_be_bytes().to_vec())]);
    for (why, status) in [("no such file", 127_i32), ("no permission", 126)] {
        let frames = http::exec(&server.dir, path, json!({"Cmd": [why]}), &[]).await;
        assert_eq!(frames, [(3, why.into()), (4, status.to_be_bytes().to_vec())]);
    }
    let (status, _) = server.post(path, json!({"Cmd": ["id"]})).await;
    assert_eq!(status, 400, "without an upgrade");
    assert_eq!(server.post(path, json!({"Cmd": []})).await.0, 400);
    let (status, answer) = server.post("/mesh/task/nosuch/exec", json!({"Cmd": ["id"]})).await;
    assert_eq!(status, 400, "{answer}");

    let (_, stats) = server.get("/mesh/node/stats").await;
    let guard = json!({"Name": "source_guard", "Value": 7, "Drop": true});
    assert_eq!(stats["Counters"][1], guard);
    let (_, status) = server.get("/mesh/status").await;
    assert_eq!((&status["State"], &status["Nodes"][0]["Name"]), (&json!("active"), &json!("m1")));
}

/// Idle connections do not block a scraper for long.
#[tokio::test]
async fn metrics_are_served_despite_idle_clients() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let listener = mesh_server::metrics::listen(([127, 0, 0, 1], 0).into()).await.unwrap();
    let address = listener.local_addr().unwrap();
    let dir = std::env::temp_dir().join(format!("mesh-api-{}-scraped", std::process::id()));
    let fake = Arc::new(Fake::new(&dir));
    let serve = tokio::spawn(mesh_server::metrics::serve(listener, fake));
    let mut silent = Vec::new();
    for _ in 0..24 {
        silent.push(tokio::net::TcpStream::connect(address).await.unwrap());
    }
    let mut scraper = tokio::net::TcpStream::connect(address).await.unwrap();
    scraper.write_all(b"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
    let mut answer = String::new();
    let read = scraper.read_to_string(&mut answer);
    tokio::time::timeout(Duration::from_secs(60), read).await.unwrap().unwrap();
    assert!(answer.starts_with("HTTP/1.1 200 OK\r\n"), "{answer}");
    assert!(answer.contains("openmetrics-text") && answer.ends_with("# EOF\n"), "{answer}");
    serve.abort();
}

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

/// The node loses its leader right after the update is committed. The request must succeed: after
/// an error the client would retry with an outdated version, and be refused.
#[tokio::test]
async fn a_committed_update_succeeds_despite_losing_the_leader() {
    let server = Server::manager("done").await;
    server.post("/services/create", web("web")).await;
    let (_, mut service) = server.get("/services/web").await;
    service["Spec"]["Mode"]["Replicated"]["Replicas"] = json!(3);
    let path = format!("/services/web/update?version={}", service["Version"]["Index"]);
    server.fake.lose_leader_after_command();
    let (status, answer) = server.post(&path, service["Spec"].take()).await;
    assert_eq!(status, 200, "{answer}");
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
        balancing::worker(&server, number, NodeState::Ready, Level::OWN).await;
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
