//! Tests the messages that explain a task's state to clients.

use mesh_control::command::{Command, TaskChange};
use mesh_server::NodeApi;
use mesh_types::{
    TaskId,
    task::{TaskState, TaskStatus},
};
use serde_json::json;

use super::{Server, web};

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
