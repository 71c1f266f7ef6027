//! Tests what each user role may do, for every route and for every spec field that needs a
//! permission.

mod audit;
mod fields;
mod moves;
mod stacks;
mod volumes;

use axum::{Router, body::Body, http::Request, response::Response};
use http_body_util::BodyExt as _;
use mesh_control::{
    command::{Command, NodeReport, UserChange},
    level::Level,
    model::{NodeDescription, Rights, UserCertificate, UserRole},
};
use mesh_server::{Api, Caller, NodeApi, routes::rules};
use mesh_types::{
    Cause, TaskId, UserId,
    task::{TaskState, TaskStatus},
};
use serde_json::{Value, json};
use tokio::net::TcpListener;

use crate::{Server, message};

const STACK: &str = "com.docker.stack.namespace";
const CONTAINER: &str = "/TaskTemplate/ContainerSpec";

/// The routes that viewers may call; `DEPLOYER` has the additional routes for deployers. Both
/// repeat the router's table on purpose, so that no single edit can open a route to non-admins.
const VIEWER: &[&str] = &[
    "GET /_ping",
    "GET /version",
    "GET /info",
    "GET /events",
    "GET /swarm",
    "GET /nodes",
    "GET /nodes/{id}",
    "GET /networks",
    "GET /networks/{id}",
    "GET /services",
    "GET /services/{id}",
    "GET /tasks",
    "GET /tasks/{id}",
    "GET /metrics",
    "GET /mesh/status",
    "GET /mesh/warnings",
    "GET /mesh/addresses",
    "GET /mesh/swarm/level",
    "GET /mesh/service/{id}/why",
    "GET /mesh/rebalance",
    "GET /mesh/node/stats",
    "GET /mesh/service/{id}/lb",
    "GET /mesh/service/{id}/outcomes",
    "GET /mesh/counters",
    "GET /mesh/flows",
    "GET /mesh/flows/follow",
    "GET /mesh/policy",
    "GET /mesh/policy/check",
    "GET /mesh/policy/suggest",
    "GET /mesh/task/stats",
    "GET /mesh/network-paths",
    "GET /mesh/self",
    "POST /mesh/self/renew",
];
const DEPLOYER: &[&str] = &[
    "GET /distribution/{*image}",
    "POST /networks/create",
    "DELETE /networks/{id}",
    "POST /services/create",
    "DELETE /services/{id}",
    "POST /services/{id}/update",
    "GET /services/{id}/logs",
    "GET /secrets",
    "POST /secrets/create",
    "GET /secrets/{id}",
    "DELETE /secrets/{id}",
    "POST /secrets/{id}/update",
    "GET /configs",
    "POST /configs/create",
    "GET /configs/{id}",
    "DELETE /configs/{id}",
    "POST /configs/{id}/update",
    "GET /tasks/{id}/logs",
    "POST /mesh/service/{id}/rebalance",
    "POST /mesh/service/{id}/promote",
    "POST /mesh/rebalance",
    "GET /mesh/volume/{name}/nodes",
    "POST /mesh/task/{id}/exec",
    "GET /mesh/service/{id}/forward",
    "POST /mesh/service/{id}/forward",
    "POST /mesh/service/{id}/capture",
    "GET /mesh/self/confinement",
];

struct Client {
    api: Api,
    caller: Caller,
}

/// A minimal image manifest for the fake registry to serve.
const MANIFEST: &str = r#"{"schemaVersion": 2, "manifests": []}"#;

/// Runs a fake image registry until `server` is dropped, and returns its address.
async fn registry(server: &mut Server, routes: Router) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    server.tasks.push(tokio::spawn(async { axum::serve(listener, routes).await.unwrap() }));
    address
}

/// Starts a manager whose fake docker.io mirror serves every image without credentials.
async fn cluster(name: &str) -> Server {
    let mut server = Server::manager(name).await;
    let mirror = registry(&mut server, Router::new().fallback(async || MANIFEST)).await;
    server.fake.use_mirror(format!("http://{mirror}"));
    server.fake.propose(Command::RaiseLevel(Level::OWN)).await.unwrap();
    let id = server.get("/info").await.1["ID"].as_str().unwrap().parse().unwrap();
    let description = Some(NodeDescription { level: Level::OWN, ..Default::default() });
    let report = NodeReport { id, status: None, description };
    server.fake.propose(Command::ReportNodes(vec![report])).await.unwrap();
    server
}

impl Client {
    fn new(server: &Server, caller: Caller) -> Self {
        Self { api: Api::new(server.fake.clone()), caller }
    }

    async fn user(server: &Server, rights: Rights) -> Self {
        let id = UserId::from_bits(server.fake.fresh_id());
        let (name, certificate) = (id.to_string(), UserCertificate::default());
        let change = UserChange::Create { name, rights: Box::new(rights), certificate };
        server.fake.propose(Command::ChangeUser { id, change }).await.unwrap();
        Self::new(server, Caller::User(id))
    }

    async fn deployer(server: &Server, stack: &str, grants: &[&str]) -> Self {
        let grants = grants.iter().map(|grant| grant.parse().unwrap()).collect();
        let stacks = [stack.to_owned()].into();
        Self::user(server, Rights { role: UserRole::Deployer, stacks, grants }).await
    }

    async fn send(&self, route: &str, body: &Value) -> Response {
        let (method, path) = route.split_once(' ').unwrap();
        let request = Request::builder().method(method).uri(path);
        let request = request.header("content-type", "application/json").header("upgrade", "tcp");
        let request = request.body(Body::from(body.to_string())).unwrap();
        self.api.clone().answer(self.caller, request).await
    }

    async fn text(&self, route: &str, body: &Value) -> (u16, String) {
        let (parts, body) = self.send(route, body).await.into_parts();
        let body = body.collect().await.unwrap().to_bytes();
        (parts.status.as_u16(), String::from_utf8_lossy(&body).into_owned())
    }

    /// Asserts the status of a request, and returns its answer.
    async fn expect(&self, status: u16, route: &str, body: &Value) -> Value {
        let (got, text) = self.text(route, body).await;
        assert_eq!(got, status, "{route} {body}: {text}");
        serde_json::from_str(&text).unwrap_or_default()
    }

    /// Reads a service, sets one field and sends the spec back, as the CLIs do.
    async fn update(&self, status: u16, name: &str, path: &str, value: Value) {
        let current = self.expect(200, &format!("GET /services/{name}"), &Value::Null).await;
        let route = format!("POST /services/{name}/update?version={}", current["Version"]["Index"]);
        self.expect(status, &route, &with_field(current["Spec"].clone(), path, value)).await;
    }

    async fn roll_back(&self, status: u16, name: &str) {
        let current = self.expect(200, &format!("GET /services/{name}"), &Value::Null).await;
        let version = &current["Version"]["Index"];
        let route = format!("POST /services/{name}/update?rollback=previous&version={version}");
        self.expect(status, &route, &Value::Null).await;
    }
}

fn service(stack: &str, name: &str) -> Value {
    json!({
        "Name": format!("{stack}_{name}"), "Labels": {STACK: stack},
        "TaskTemplate": {"ContainerSpec": {"Image": "nginx", "Args": ["serve"]}},
        "Mode": {"Replicated": {"Replicas": 1}},
    })
}

/// Sets a field. A path without a leading slash is relative to the container spec.
fn with_field(mut spec: Value, path: &str, value: Value) -> Value {
    let path = if path.starts_with('/') { path.to_owned() } else { format!("{CONTAINER}/{path}") };
    *path.split('/').skip(1).fold(&mut spec, |parent, key| &mut parent[key]) = value;
    spec
}

async fn create(server: &Server, kind: &str, spec: Value) -> Value {
    let (status, answer) = server.post(&format!("/{kind}/create"), spec).await;
    assert_eq!(status, 201, "{answer}");
    server.fake.tick();
    answer["ID"].clone()
}

#[tokio::test]
async fn every_route_admits_exactly_its_roles() {
    let server = cluster("roles-routes").await;
    let task = Client::new(&server, Caller::Task(TaskId::from_bits(1)));
    let stranger = Client::new(&server, Caller::User(UserId::from_bits(1)));
    let mut users = Vec::new();
    for role in UserRole::ALL {
        users.push((role, Client::user(&server, role.into()).await));
    }
    let body = json!("no object");
    for rule in rules() {
        let route = format!("{} {}", rule.method, rule.path);
        let min_role = match route.as_str() {
            route if VIEWER.contains(&route) => UserRole::Viewer,
            route if DEPLOYER.contains(&route) => UserRole::Deployer,
            _ => UserRole::Admin,
        };
        assert_eq!(rule.role, min_role, "{route}");
        // Turn a placeholder like `{name}` into `-name-`. That is not a valid image name, so no
        // handler contacts a registry.
        let route = route.replace(['{', '}'], "-").replace('*', "");
        for (role, user) in &users {
            let status = user.send(&route, &body).await.status();
            assert_eq!(status == 403, *role < min_role, "{role}: {route}: {status}");
        }
        let reads = min_role == UserRole::Viewer && rule.method == "GET";
        if !reads {
            task.expect(403, &route, &body).await;
        }
        stranger.expect(401, &route, &body).await;
    }
}

#[tokio::test]
async fn lesser_roles_see_no_confidential_value() {
    let server = cluster("roles-values").await;
    let options = json!({"DriverConfig": {"Options": {
        "type": "cifs", "device": "//files/a", "o": "password=hunter2",
    }}});
    let container = json!({
        "Image": "nginx", "Env": ["PASSWORD=hunter2"], "Command": ["hunter2"], "Args": ["hunter2"],
        "Healthcheck": {"Test": ["CMD", "hunter2"]}, "Unknown": "hunter2",
        "Mounts": [{"Type": "volume", "Source": "data", "Target": "/a", "VolumeOptions": options}],
    });
    create(&server, "services", with_field(service("blog", "db"), CONTAINER, container)).await;
    create(&server, "configs", json!({"Name": "hunter2", "Data": "YQ=="})).await;
    let owner = Client::deployer(&server, "blog", &[]).await;
    owner.update(200, "blog_db", "/Mode/Replicated/Replicas", json!(2)).await;
    let own = owner.expect(200, "GET /services/blog_db", &Value::Null).await;
    assert_eq!(own["Spec"].pointer(CONTAINER).unwrap()["Env"][0], "PASSWORD=hunter2");

    let node = format!("/nodes/{}", server.get("/info").await.1["ID"].as_str().unwrap());
    let events = format!("/events?since=1&until={}", jiff::Timestamp::now().as_second() + 1);
    // Each route gets a request that succeeds, and a word that shows that the answer is not empty.
    let request = |route| match route {
        "/events" => (events.as_str(), ""),
        "/info" => (route, "ControlAvailable"),
        "/swarm" => (route, "TLSInfo"),
        "/services" | "/tasks" => (route, "PASSWORD"),
        "/services/{id}" => ("/services/blog_db?insertDefaults=true", "PreviousSpec"),
        "/tasks/{id}" => ("/tasks/blog_db.1", "nginx"),
        "/nodes/{id}" => (node.as_str(), "Availability"),
        "/networks/{id}" => ("/networks/ingress", "overlay"),
        "/mesh/service/{id}/why" => ("/mesh/service/blog_db/why", ""),
        "/mesh/service/{id}/outcomes" => ("/mesh/service/blog_db/outcomes", ""),
        "/mesh/service/{id}/lb" => ("/mesh/service/blog_db/lb", ""),
        "/mesh/policy/check" => ("/mesh/policy/check?from=blog_db&to=192.0.2.1:80", "blog_db"),
        _ => (route, ""),
    };
    (0..3).for_each(|_| server.fake.tick());
    let (mut task, mirror) = (None, "mirror.example.test");
    server.fake.read(&mut |store| task = store.tasks.values().next().cloned()).unwrap();
    let (task, err) = (task.unwrap(), format!("cannot reach {mirror}"));
    let cause = Some(Cause::ImageDenied);
    let status = TaskStatus { state: TaskState::Rejected, err, cause, ..task.status };
    let report =
        Command::ReportTasks { node: task.node.unwrap(), statuses: vec![(task.id, status)] };
    server.fake.propose(report).await.unwrap();
    server.fake.tick();
    assert!(server.get("/tasks").await.1.to_string().contains(mirror));
    for client in [
        Client::user(&server, UserRole::Viewer.into()).await,
        Client::deployer(&server, "shop", &[]).await,
        Client::new(&server, Caller::Task(TaskId::from_bits(1))),
    ] {
        let is_task = matches!(client.caller, Caller::Task(_));
        let routes = VIEWER.iter().filter_map(|route| route.strip_prefix("GET "));
        // The stream of flows never ends, and a task is no user.
        let skipped = |it: &&str| *it == "/mesh/flows/follow" || (is_task && *it == "/mesh/self");
        for (path, visible) in routes.filter(|it| !skipped(it)).map(request) {
            let (status, text) = client.text(&format!("GET {path}"), &Value::Null).await;
            assert!(status == 200 && text.contains(visible), "{path}: {status} {text}");
            for hidden in ["hunter2", "SWMTKN", "PRIVATE KEY", mirror] {
                assert!(!text.contains(hidden), "{path} shows {hidden}: {text}");
            }
        }
    }
}

#[tokio::test]
async fn changed_rights_apply_to_the_next_request() {
    let server = cluster("roles-change").await;
    let user = Client::user(&server, UserRole::Admin.into()).await;
    let Caller::User(id) = user.caller else { unreachable!() };
    user.expect(200, "GET /secrets", &Value::Null).await;
    let mut version = None;
    server.fake.read(&mut |store| version = Some(store.users[&id].meta.version)).unwrap();
    let rights = Box::new(UserRole::Viewer.into());
    let change = UserChange::SetRights { version: version.unwrap(), rights };
    server.fake.propose(Command::ChangeUser { id, change }).await.unwrap();
    let refusal = user.expect(403, "GET /secrets", &Value::Null).await;
    assert!(message(&refusal).contains("needs the role deployer"), "{refusal}");
    server.fake.propose(Command::ChangeUser { id, change: UserChange::Remove }).await.unwrap();
    user.expect(401, "GET /_ping", &Value::Null).await;
}
