//! Tests standalone containers with the Docker CLI and a plain HTTP client. The fake node only
//! simulates their commands: `echo` prints its arguments and exits with 3, and any other command
//! keeps running.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use async_trait::async_trait;
use mesh_local::{Phase, Spec, Stop};
use mesh_server::{
    ApiError,
    node_api::{
        ExecOutput, ExecSession,
        containers::{Container, Program},
        standalone::{Change, Lifecycle, Until, Waiting},
    },
};
use mesh_types::{TaskId, task::TaskStatus};
use serde_json::json;
use tokio::sync::{mpsc, oneshot};

use crate::{
    Server, http, images, message,
    stock::{Cli, installed},
};

#[derive(Debug, Default)]
pub(crate) struct Local(Mutex<BTreeMap<TaskId, Entry>>);

#[derive(Debug)]
struct Entry {
    stored: mesh_local::Container,
    attached: Vec<mpsc::Sender<ExecOutput>>,
    waiting: Vec<oneshot::Sender<i32>>,
}

impl Local {
    pub(crate) fn list(&self) -> Vec<Container> {
        let to_container = |Entry { stored, .. }: &Entry| Container {
            assignment: stored.assignment(),
            status: TaskStatus::default(),
            created_ms: stored.created_ms,
            started_ms: stored.state.started_ms,
            end: None,
            program: Program::default(),
            image: None,
            mounts: Vec::new(),
            log: None,
            interfaces: Vec::new(),
            host_addresses: BTreeMap::new(),
            health: None,
            netns: None,
            dir: "/nowhere".into(),
            stored: Some(Arc::new(stored.clone())),
        };
        self.0.lock().unwrap().values().map(to_container).collect()
    }

    fn with_entry<T>(
        &self,
        task: TaskId,
        change: impl FnOnce(&mut Entry) -> T,
    ) -> Result<T, ApiError> {
        self.0.lock().unwrap().get_mut(&task).map(change).ok_or_else(|| ApiError::not_found("gone"))
    }

    fn enter(&self, task: TaskId, phase: Phase) -> Result<bool, ApiError> {
        self.with_entry(task, |entry| {
            std::mem::replace(&mut entry.stored.state.phase, phase) != phase
        })
    }
}

#[async_trait]
impl Lifecycle for Local {
    async fn create(&self, name: Option<String>, spec: Spec) -> Result<TaskId, ApiError> {
        let mut all = self.0.lock().unwrap();
        let task = (1..).map(TaskId::from_bits).find(|id| !all.contains_key(id)).unwrap();
        let stored = mesh_local::Container::new(task, name.unwrap_or_default(), spec, 1);
        all.insert(task, Entry { stored, attached: Vec::new(), waiting: Vec::new() });
        Ok(task)
    }

    async fn start(&self, task: TaskId) -> Result<bool, ApiError> {
        self.with_entry(task, |entry| {
            entry.stored.state.started_ms = Some(2);
            let line = entry.stored.spec.task.command.join(" ");
            let Some(text) = line.strip_prefix("echo ") else { return };
            for client in entry.attached.drain(..) {
                client.try_send(ExecOutput::Stdout(text.to_owned().into())).unwrap();
                client.try_send(ExecOutput::Exit(3)).unwrap();
            }
            entry.waiting.drain(..).for_each(|client| client.send(3).unwrap());
        })?;
        self.enter(task, Phase::Running)
    }

    async fn stop(&self, task: TaskId, _: Stop) -> Result<bool, ApiError> {
        self.enter(task, Phase::Idle)
    }

    async fn restart(&self, task: TaskId, _: Stop) -> Result<(), ApiError> {
        self.start(task).await.map(drop)
    }

    async fn kill(&self, task: TaskId, _: i32) -> Result<(), ApiError> {
        self.enter(task, Phase::Idle).map(drop)
    }

    async fn set_paused(&self, task: TaskId, paused: bool) -> Result<(), ApiError> {
        self.enter(task, if paused { Phase::Paused } else { Phase::Running }).map(drop)
    }

    async fn rename(&self, task: TaskId, name: String) -> Result<(), ApiError> {
        self.with_entry(task, |entry| entry.stored.name = name)
    }

    async fn update(&self, task: TaskId, change: Change) -> Result<(), ApiError> {
        self.with_entry(task, |entry| change(Arc::make_mut(&mut entry.stored.spec)))?
    }

    async fn remove(&self, task: TaskId, _: bool, _: bool) -> Result<(), ApiError> {
        self.0.lock().unwrap().remove(&task);
        Ok(())
    }

    async fn wait(&self, task: TaskId, _: Until) -> Result<Waiting, ApiError> {
        let (sender, code) = oneshot::channel();
        self.with_entry(task, |entry| entry.waiting.push(sender))?;
        Ok(Box::pin(async move { Ok(code.await.unwrap()) }))
    }

    async fn attach(&self, task: TaskId, _: bool) -> Result<ExecSession, ApiError> {
        let ((input, _), (sender, output)) = (mpsc::channel(1), mpsc::channel(2));
        self.with_entry(task, |entry| entry.attached.push(sender))?;
        Ok(ExecSession { input, output })
    }
}

/// A node outside any cluster, with the image `web:1`.
async fn with_image(name: &str) -> Server {
    let server = Server::start(name);
    images::load(&server, images::archive(&["web:1"])).await;
    server
}

#[tokio::test]
async fn only_a_missing_image_makes_a_client_pull() {
    let server = with_image("create").await;
    for (query, body, status, expected) in [
        ("", json!({}), 400, "config cannot be empty"),
        ("", json!({"Image": "web"}), 404, "No such image: web:latest"),
        ("", json!({"Image": "a b"}), 400, "a b"),
        (
            "",
            json!({"Image": "web:1", "HostConfig": {"VolumesFrom": ["db"]}}),
            400,
            "container: db",
        ),
        ("?platform=linux/s390x", json!({"Image": "web:1"}), 404, "does not match"),
    ] {
        let (got, answer) = server.post(&format!("/containers/create{query}"), body).await;
        assert!(got == status && message(&answer).contains(expected), "{got} {answer}");
    }
}

#[tokio::test]
async fn each_verb_answers_as_in_docker() {
    let server = with_image("verbs").await;
    let (status, created) =
        server.post("/containers/create?name=db", json!({"Image": "web:1"})).await;
    assert_eq!((status, &created["Warnings"]), (201, &json!([])), "{created}");
    assert_eq!(server.post("/containers/db/start", json!({"Binds": []})).await.0, 400);
    for (verb, status, state) in [
        ("stop", 304, "created"),
        ("start", 204, "running"),
        ("start", 304, "running"),
        ("pause", 204, "paused"),
        ("attach?stream=1", 409, "paused"),
        ("unpause", 204, "running"),
        ("kill", 204, "exited"),
        ("restart", 204, "running"),
        ("stop?t=-1", 204, "exited"),
    ] {
        let (got, _) = server.json("POST", &format!("/containers/db/{verb}"), None).await;
        let (_, inspected) = server.get("/containers/db/json").await;
        assert_eq!((got, &inspected["State"]["Status"]), (status, &json!(state)), "{verb}");
        let (_, listed) = server.get("/containers/json").await;
        assert_eq!(inspected["State"]["Running"], listed != json!([]), "{verb}");
    }
    let replay = "/containers/db/attach?logs=1&stdout=1";
    let replay = http::send(&server.dir, "POST", replay, "", Vec::new()).await;
    assert!(replay.text().ends_with("line 3\n"), "{}", replay.text());
    let (_, pruned) = server.json("POST", "/containers/prune", None).await;
    assert_eq!(pruned["ContainersDeleted"], json!([created["Id"]]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_stock_cli_runs_and_changes_containers() {
    if !installed().await {
        return;
    }
    let server = with_image("stock-run").await;
    let cli = Cli(&server);
    let (code, out, err) = cli.run("run --pull never --rm web:1 echo hello").await;
    assert_eq!((code, &*out), (3, "hello"), "{err}");
    cli.ok("create --pull never --name old -p 8080:80 -v data:/data:ro -m 64m web:1").await;
    cli.ok("rename old new").await;
    cli.ok("update --cpu-shares 512 --restart on-failure:2 new").await;
    for (field, value) in [
        ("Config.Image", "web:1"),
        ("Config.Cmd", "[true]"),
        ("Config.Labels", "map[tier:web]"),
        ("HostConfig.Binds", "[data:/data:ro]"),
        ("HostConfig.Memory", "67108864"),
        ("HostConfig.NetworkMode", "bridge"),
        ("HostConfig.RestartPolicy.MaximumRetryCount", "2"),
    ] {
        assert_eq!(cli.ok(&format!("container inspect -f {{{{.{field}}}}} new")).await, value);
    }
    let filters = "-f is-task=false -f status=created -f network=bridge";
    assert_eq!(cli.ok(&format!("ps {filters} --format {{{{.Names}}}}")).await, "new");
}
