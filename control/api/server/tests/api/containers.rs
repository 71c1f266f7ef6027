//! The containers of a node, as the stock CLI and plain clients see them. The fake node derives its
//! containers from the store, one for each assigned task.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use mesh_api::MountPoint;
use mesh_control::{store::Store, stream::assignments};
use mesh_image::{Config, Digest, Image};
use mesh_server::{
    ApiError,
    node_api::{
        ExecInput, ExecOutput, ExecRequest, ExecSession, TerminalSize,
        containers::{Container, Containers, End, Program},
        standalone::Lifecycle,
    },
};
use mesh_types::{
    TaskId,
    output::{LogLine, LogsOutput, LogsRequest},
    task::TaskState,
    usage::{Traffic, Usage},
};
use serde_json::json;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::UnixStream,
    sync::{Notify, mpsc},
};

use crate::{Server, message, standalone::Local, stock::Cli, web};

/// Notified when a client's attachment to a container ends.
static DETACHED: Notify = Notify::const_new();

pub(crate) struct StoreContainers(pub(crate) Store, pub(crate) Arc<Local>);

#[async_trait]
impl Containers for StoreContainers {
    async fn list(&self) -> Result<Vec<Container>, ApiError> {
        let nodes = self.0.nodes.keys();
        let all = nodes.flat_map(|node| assignments(&self.0, *node));
        let containers = all.map(|assignment| {
            let status = self.0.tasks[&assignment.id].status.clone();
            let has_started = status.state >= TaskState::Running;
            let end = End { code: 0, oom: false, error: String::new(), at_ms: status.since_ms };
            Container {
                created_ms: status.since_ms,
                started_ms: has_started.then_some(status.since_ms),
                end: status.state.is_final().then_some(end),
                program: Program {
                    argv: assignment.spec.args.clone(),
                    env: vec!["A=1".into()],
                    ..Program::default()
                },
                image: Some(image()),
                mounts: vec![MountPoint {
                    kind: "volume".into(),
                    name: "data".into(),
                    source: "/volumes/data".into(),
                    destination: "/data".into(),
                    rw: true,
                    ..MountPoint::default()
                }],
                log: None,
                interfaces: Vec::new(),
                host_addresses: Default::default(),
                health: None,
                netns: None,
                stored: None,
                dir: "/nowhere".into(),
                assignment,
                status,
            }
        });
        Ok(containers.chain(self.1.list()).collect())
    }

    fn lifecycle(&self) -> Option<Arc<dyn Lifecycle>> {
        Some(self.1.clone())
    }

    async fn is_there(&self, _: TaskId) -> bool {
        false
    }

    /// Fakes an exec. `cat` echoes its input, and `nosuch` is not found. Any other command prints
    /// its command line and user, and exits with 3. With a terminal, that output is in capitals.
    async fn exec(&self, _: TaskId, request: ExecRequest) -> Result<ExecSession, ApiError> {
        let (input, mut received) = mpsc::channel(4);
        let (send, output) = mpsc::channel(4);
        tokio::spawn(async move {
            if request.argv[0] == "cat" {
                while let Some(ExecInput::Stdin(bytes)) = received.recv().await {
                    let _ = send.send(ExecOutput::Stdout(bytes)).await;
                }
                return send.send(ExecOutput::Exit(0)).await;
            }
            if request.argv[0] == "nosuch" {
                return send.send(ExecOutput::NotFound("nosuch: not found".into())).await;
            }
            let mut text = format!("{} by {:?}\n", request.argv.join(" "), request.user);
            if request.tty.is_some() {
                text = text.to_uppercase();
            } else {
                let _ = send.send(ExecOutput::Stderr(Bytes::from_static(b"oops\n"))).await;
            }
            let _ = send.send(ExecOutput::Stdout(text.into())).await;
            send.send(ExecOutput::Exit(3)).await
        });
        Ok(ExecSession { input, output })
    }

    /// Sends no output, and notifies [`DETACHED`] when the session is dropped.
    async fn attach(&self, _: TaskId) -> Result<ExecSession, ApiError> {
        let ((input, inputs), (send, output)) = (mpsc::channel(4), mpsc::channel(4));
        tokio::spawn(async move {
            send.closed().await;
            drop(inputs);
            DETACHED.notify_one();
        });
        Ok(ExecSession { input, output })
    }

    async fn resize(&self, _: TaskId, _: TerminalSize) -> Result<(), ApiError> {
        Err(ApiError::conflict("the task has no terminal"))
    }

    async fn signal(&self, _: TaskId, signal: i32) -> Result<(), ApiError> {
        assert_eq!(signal, 1);
        Ok(())
    }

    async fn stop(
        &self,
        _: TaskId,
        signal: Option<i32>,
        grace: Option<Duration>,
    ) -> Result<(), ApiError> {
        assert_eq!((signal, grace), (Some(2), Some(Duration::from_secs(7))));
        Ok(())
    }

    async fn exit(&self, _: TaskId) -> Result<i32, ApiError> {
        Ok(130)
    }

    async fn remove(&self, _: TaskId) -> Result<(), ApiError> {
        Ok(())
    }

    async fn processes(&self, _: TaskId) -> Result<BTreeSet<u32>, ApiError> {
        Ok([std::process::id()].into())
    }

    async fn usage(&self, _: TaskId) -> Result<Usage, ApiError> {
        let traffic = Traffic { received: [1000, 1, 0, 0], sent: [2000, 1, 0, 0] };
        Ok(Usage {
            cpus: 2,
            memory: 3 << 20,
            inactive_file: 1 << 20,
            memory_limit: 4 << 20,
            tasks: 5,
            network: [("eth0".to_owned(), traffic)].into(),
            ..Usage::default()
        })
    }

    fn logs(&self, request: LogsRequest) -> mpsc::Receiver<LogsOutput> {
        let (send, output) = mpsc::channel(4);
        let line = |second: i64| LogLine {
            task: request.tasks[0].0,
            stderr: second == 2,
            at_ns: second * 1_000_000_000,
            text: format!("line {second}\n").into(),
        };
        let lines = (1..4).filter(|second| second * 1_000_000_000 >= request.tasks[0].1).map(line);
        send.try_send(LogsOutput::Lines(lines.collect())).unwrap();
        output
    }
}

/// An image with exposed ports and a health check.
fn image() -> Image {
    let config = json!({
        "architecture": "amd64", "os": "linux", "rootfs": {"type": "layers", "diff_ids": []},
        "config": {
            "ExposedPorts": {"9000/tcp": {}, "53/udp": {}},
            "Healthcheck": {"Test": ["CMD", "true"], "Interval": 5_000_000_000_u64, "Retries": 2},
        },
    });
    Image {
        id: Digest::of(b"image"),
        config: Config::parse(config.to_string()).unwrap().into(),
        repo_tags: Vec::new(),
        repo_digests: Vec::new(),
        size: 0,
        layer_sizes: Vec::new(),
        layers: Vec::new(),
    }
}

/// Returns a manager with one running task, and the id of that task's container.
async fn with_running_task(name: &str) -> (Server, String) {
    let server = Server::manager(name).await;
    server.post("/services/create", web("web")).await;
    let id = running(&server).await;
    (server, id)
}

/// The id of the container of `web.1`, once it runs.
async fn running(server: &Server) -> String {
    let deadline = tokio::time::Instant::now() + Duration::from_secs(10);
    loop {
        let (_, task) = server.get("/tasks/web.1").await;
        if task["Status"]["State"] == "running" {
            return task["Status"]["ContainerStatus"]["ContainerID"].as_str().unwrap().to_owned();
        }
        assert!(tokio::time::Instant::now() < deadline, "{task}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test]
async fn ids_and_names_agree_with_the_tasks() {
    let (server, id) = with_running_task("containers").await;
    let (_, listed) = server.get("/containers/json").await;
    assert_eq!((listed[0]["Id"].as_str(), &listed[0]["State"]), (Some(&*id), &json!("running")));
    let name = listed[0]["Names"][0].as_str().unwrap().to_owned();
    assert!(name.starts_with("/web.1."), "{name}");
    assert_eq!(listed[0]["Labels"]["com.docker.swarm.service.name"], "web");
    for needle in [&id, &id[..12], &name[1..]] {
        let (status, found) = server.get(&format!("/containers/{needle}/json")).await;
        assert_eq!((status, &found["Id"]), (200, &json!(id)), "{needle}");
    }
    let (status, answer) = server.get("/containers/nosuch/json").await;
    assert_eq!((status, message(&answer)), (404, "No such container: nosuch"));
    let count = async |filters: &str| {
        let (status, found) = server.get(&format!("/containers/json?filters={filters}")).await;
        (status, found.as_array().map_or(0, Vec::len))
    };
    assert_eq!(count("%7B%22name%22%3A%5B%22%5Eweb%22%5D%7D").await, (200, 1));
    assert_eq!(count("%7B%22status%22%3A%5B%22exited%22%5D%7D").await, (200, 0));
    assert_eq!(count("%7B%22status%22%3A%5B%22odd%22%5D%7D").await.0, 400);
}

#[tokio::test]
async fn a_container_merges_image_and_service_settings() {
    let server = Server::manager("config").await;
    let mut spec = web("web");
    spec["EndpointSpec"]["Ports"] =
        json!([{"TargetPort": 80, "PublishedPort": 8080}, {"TargetPort": 80}]);
    let (status, answer) = server.post("/services/create", spec).await;
    assert_eq!(status, 201, "{answer}");
    let id = running(&server).await;
    let (_, listed) = server.get("/containers/json").await;
    let port = |number: u16, kind: &str| json!({"PrivatePort": number, "Type": kind});
    assert_eq!(listed[0]["Ports"], json!([port(53, "udp"), port(80, "tcp"), port(9000, "tcp")]));
    let (_, found) = server.get(&format!("/containers/{id}/json")).await;
    let check = json!({"Test": ["CMD", "true"], "Interval": 5_000_000_000_u64, "Retries": 2});
    assert_eq!(found["Config"]["Healthcheck"], check);
    let ports = json!({"53/udp": {}, "80/tcp": {}, "9000/tcp": {}});
    assert_eq!(found["Config"]["ExposedPorts"], ports);
    assert_eq!(found["Mounts"][0]["Source"], "/volumes/data");
}

#[tokio::test]
async fn nodes_without_containers_have_an_empty_list() {
    let server = Server::start("no-containers");
    assert_eq!(server.get("/containers/json?all=1").await, (200, json!([])));
    assert_eq!(server.get("/containers/x/json").await.0, 404);
}

#[tokio::test]
async fn an_exec_is_created_started_and_inspected() {
    let (server, id) = with_running_task("execs").await;
    let create_path = format!("/containers/{id}/exec");
    let (status, answer) = server.post(&create_path, json!({"Cmd": []})).await;
    assert_eq!((status, message(&answer)), (400, "No exec command specified"));
    assert_eq!(
        server.post(&create_path, json!({"Cmd": ["id"], "DetachKeys": "ctrl-"})).await.0,
        400
    );
    // The exec is created with a terminal, but the start request has `Tty: false`, so the output
    // must still come in frames.
    let command = json!({"Cmd": ["id"], "AttachStdout": true, "Tty": true});
    let (status, created) = server.post(&create_path, command).await;
    assert_eq!(status, 201);
    let exec = created["Id"].as_str().unwrap();
    let (_, before) = server.get(&format!("/exec/{exec}/json")).await;
    assert_eq!((&before["Running"], &before["ExitCode"]), (&json!(false), &json!(null)));
    let start = format!("/exec/{exec}/start");
    let body = json!({"Detach": false, "Tty": false}).to_string().into_bytes();
    let answer = crate::http::send(&server.dir, "POST", &start, "application/json", body).await;
    assert_eq!((answer.status, answer.text()), (200, "\u{1}\0\0\0\0\0\0\u{b}ID BY NONE\n".into()));
    let (_, after) = server.get(&format!("/exec/{exec}/json")).await;
    assert_eq!((&after["Running"], &after["ExitCode"]), (&json!(false), &json!(3)));
    assert_eq!(server.post(&start, json!({})).await.0, 409);
    assert_eq!(server.post(&format!("/exec/{exec}/resize"), json!({})).await.0, 400);
    assert_eq!(server.get("/exec/nosuch/json").await.0, 404);
}

#[tokio::test]
async fn a_disconnect_is_noticed_without_any_output() {
    let (server, id) = with_running_task("attached").await;
    for (upgrade, status) in [("Connection: Upgrade\r\nUpgrade: tcp\r\n", "101"), ("", "200")] {
        let mut client = UnixStream::connect(server.dir.join("sock")).await.unwrap();
        let request = format!(
            "POST /containers/{id}/attach?stream=1&stdout=1 HTTP/1.1\r\nHost: mesh\r\n\
             Content-Length: 0\r\n{upgrade}\r\n"
        );
        client.write_all(request.as_bytes()).await.unwrap();
        let mut head = [0; 12];
        client.read_exact(&mut head).await.unwrap();
        assert_eq!(String::from_utf8_lossy(&head), format!("HTTP/1.1 {status}"));
        drop(client);
        let noticed = tokio::time::timeout(Duration::from_secs(10), DETACHED.notified()).await;
        assert!(noticed.is_ok(), "{status}");
    }
}

#[tokio::test]
async fn the_removal_of_a_container_is_waited_for() {
    let (server, id) = with_running_task("removed").await;
    let path = format!("/containers/{id}/wait?condition=removed");
    assert_eq!(server.post(&path, json!({})).await, (200, json!({"StatusCode": 130})));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_stock_cli_inspects_containers() {
    if !crate::stock::installed().await {
        return;
    }
    let (server, id) = with_running_task("stock-containers").await;
    let cli = Cli(&server);
    assert_eq!(cli.ok("ps -q").await, id[..12]);
    let table = cli.ok("ps --format {{.Names}}|{{.Command}}|{{.State}}|{{.Networks}}").await;
    assert!(table.starts_with("web.1.") && table.contains("meshctl whoami"), "{table}");
    assert_eq!(cli.ok("ps -q -f label=com.docker.swarm.service.name=web").await, id[..12]);
    assert_eq!(cli.ok("ps -q -f name=nosuch").await, "");
    let pid = cli.ok(&format!("inspect -f {{{{.State.Pid}}}} {}", &id[..12])).await;
    assert_eq!(pid, "4711");
    let (code, out, err) = cli.run(&format!("logs --tail nonsense {id}")).await;
    assert_eq!((code, &*out, &*err), (0, "line 1\nline 3\n", "line 2\n"));
    assert!(cli.ok(&format!("logs -t {id}")).await.starts_with("1970-01-01T00:00:01.000000000Z "));
    let (code, out, err) = cli.run(&format!("exec -u app {id} id -u")).await;
    assert_eq!((code, &*out, &*err), (3, "id -u by Some(\"app\")\n", "oops\n"));
    let (code, _, err) = cli.run(&format!("exec {id} nosuch")).await;
    assert_eq!((code, err.trim()), (127, "nosuch: not found"));
    assert_eq!(cli.ok(&format!("stop -s INT -t 7 {id}")).await, id);
    assert_eq!(cli.ok(&format!("kill -s HUP {id}")).await, id);
    assert_eq!(cli.ok(&format!("wait {id}")).await, "130");
    assert!(cli.fails(&format!("kill -s NONSENSE {id}")).await.contains("Invalid signal"));
    assert!(cli.fails(&format!("rm {id}")).await.contains("container is running"));
    assert_eq!(cli.ok(&format!("start {id}")).await, id, "it runs");
    assert_eq!(cli.ok("container prune -f").await, "Total reclaimed space: 0B");
    assert_eq!(cli.ok(&format!("port {id}")).await, "");
    assert_eq!(cli.ok("plugin ls -q").await, "");
    let top = cli.ok(&format!("top {id} -eo pid,comm")).await;
    assert_eq!(top.lines().count(), 2, "{top}");
    let format = "{{.MemUsage}}|{{.NetIO}}|{{.PIDs}}";
    let stats = cli.ok(&format!("stats --no-stream --format {format} {id}")).await;
    assert_eq!(stats, "2MiB / 4MiB|1kB / 2kB|5");
    let disk = cli.ok("system df --format {{.Type}}|{{.TotalCount}}|{{.Active}}").await;
    assert!(disk.contains("Containers|1|1"), "{disk}");
    for (line, named) in [
        (format!("rename {id} x"), "docker rename is not implemented by mesh"),
        (format!("pause {id}"), "docker pause is not implemented by mesh"),
        (format!("update --memory 64m {id}"), "docker update is not implemented by mesh"),
        ("search nginx".to_owned(), "docker search is not implemented by mesh"),
    ] {
        let (code, out, err) = cli.run(&line).await;
        assert!(code != 0 && err.contains(named), "docker {line}: {code} {out}{err}");
    }
}
