//! Finding tasks, running commands in them, and the messages that explain their state.

use std::time::Duration;

use mesh_control::command::{Command, TaskChange};
use mesh_server::NodeApi;
use mesh_types::{
    TaskId,
    task::{TaskState, TaskStatus},
};
use serde_json::{Value, json};

use super::{Server, http, message, web};

#[tokio::test]
async fn a_task_reports_that_it_waits_for_its_predecessor() {
    let server = Server::manager("waits").await;
    server.tasks[1].abort();
    assert_eq!(server.post("/services/create", web("web")).await.0, 201);
    (0..5).for_each(|_| server.fake.tick());
    let (_, old) = server.get("/tasks/web.1").await;
    let field = |key: &str| old[key].as_str().unwrap().to_owned();
    let (old, service) = (field("ID").parse().unwrap(), field("ServiceID").parse().unwrap());
    let (id, node) = (TaskId::from_bits(7), field("NodeID").parse().unwrap());
    let (slot, desired) = (Some(1), TaskState::Ready);
    let (start_at_ms, replaces) = (None, None);
    let ready = TaskStatus { state: TaskState::Ready, ..TaskStatus::default() };
    for command in [
        Command::ChangeTasks(vec![
            TaskChange::Desire { id: old, state: TaskState::Shutdown },
            TaskChange::Create {
                id,
                service,
                slot,
                node: None,
                desired,
                start_at_ms,
                replaces,
                spec_version: None,
            },
            TaskChange::Allocate { id },
            TaskChange::Assign { id, node },
        ]),
        Command::ReportTasks { node, statuses: vec![(id, ready)] },
    ] {
        server.fake.propose(command).await.unwrap();
    }
    let (_, new) = server.get(&format!("/tasks/{id}")).await;
    let (state, err) = (&new["Status"]["State"], &new["Status"]["Err"]);
    assert_eq!((state, err), (&json!("ready"), &json!("waits for the last task to end")), "{new}");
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
