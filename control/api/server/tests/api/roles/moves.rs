//! Who may see why rebalancing failed to move a task. The error is confidential, because it can
//! quote the task's output.

use mesh_control::{
    command::{Command, TaskChange},
    model::{Move, UserRole},
};
use mesh_server::NodeApi;
use mesh_types::{NodeId, TaskId};
use serde_json::Value;

use super::{Client, cluster, create, service};

#[tokio::test]
async fn only_its_own_stack_sees_why_a_move_failed() {
    let server = cluster("roles-moves").await;
    let id = create(&server, "services", service("blog", "db")).await;
    let service = id.as_str().unwrap().parse().unwrap();
    let (task, node) = (TaskId::from_bits(1), NodeId::from_bits(1));
    let moves = [(task, Move { slot: 1, from: node, to: node })].into();
    server.fake.propose(Command::Rebalance { service, moves }).await.unwrap();
    let failure = TaskChange::EndMove { service, task, error: Some("hunter2".into()) };
    server.fake.propose(Command::ChangeTasks(vec![failure])).await.unwrap();

    let owner = Client::deployer(&server, "blog", &[]).await;
    let viewer = Client::user(&server, UserRole::Viewer.into()).await;
    for route in ["GET /mesh/rebalance", "GET /mesh/warnings"] {
        for (client, sees) in [(&owner, true), (&viewer, false)] {
            let (_, text) = client.text(route, &Value::Null).await;
            assert!(text.contains("blog_db"), "{route}: {text}");
            assert_eq!(text.contains("hunter2"), sees, "{route}: {text}");
        }
    }
}
