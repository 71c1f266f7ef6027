//! Answers, on a manager, a request from a task's read-only API socket. The response ends once the
//! store no longer shows that the calling node runs this task.

use std::{
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use bytes::Bytes;
use futures::{StreamExt as _, stream::BoxStream};
use http::Request;
use mesh_control::store::Store;
use mesh_server::{Api, Caller};
use mesh_types::{NodeId, TaskId, task::TaskState};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep},
};
use tokio_stream::wrappers::ReceiverStream;

use super::{Manager, catch_up};
use crate::{
    node::base::calls::denied,
    rpc::{
        RpcError, RpcErrorKind,
        task_api::{TaskApiOutput, TaskApiRequest},
    },
};

/// How often an open response checks that its task may still read the API.
const CHECK_EVERY: Duration = Duration::from_millis(500);
/// How long a response stays open after this manager loses its quorum. A mere election should not
/// end a stream of events.
const QUORUM_GRACE: Duration = Duration::from_secs(3);
/// The maximum number of body bytes in one message.
const CHUNK: usize = 64 << 10;

/// Holds the `Api` with which a manager answers requests from tasks' read-only sockets. The
/// reference is weak because the node holds this slot and the `Api` holds the node.
pub(crate) type ApiSlot = Arc<OnceLock<Weak<Api>>>;

/// Whether `node` runs this task, and the task may use the read-only API. Access ends as soon as
/// the managers want the task stopped, because a node could withhold the report that it has
/// stopped.
fn may_read(store: &Store, node: NodeId, task: TaskId) -> bool {
    store.tasks.get(&task).is_some_and(|task| {
        task.node == Some(node)
            && task.spec.container.reads_api
            && task.desired <= TaskState::Running
            && (TaskState::Assigned..=TaskState::Running).contains(&task.status.state)
    })
}

/// Fails unless `node` may read the API on behalf of this task. The manager first catches up with
/// the leader, so a refusal is final.
pub(crate) async fn authorize(
    manager: &Manager,
    node: NodeId,
    task: TaskId,
) -> Result<(), RpcError> {
    catch_up(manager).await?;
    if manager.raft.read(|store| may_read(store, node, task)) {
        return Ok(());
    }
    Err(denied(format!(
        "permission denied: task {task} is being stopped, or is not a task of this node with the \
         label mesh.api=read"
    )))
}

/// Answers a request that has passed [`authorize`].
pub(crate) fn start(
    api: Api,
    manager: &Arc<Manager>,
    node: NodeId,
    request: TaskApiRequest,
) -> Result<BoxStream<'static, TaskApiOutput>, RpcError> {
    let TaskApiRequest { task, method, target } = request;
    let request = Request::builder().method(method.as_str()).uri(target).body(());
    let request = request.map_err(|error| RpcError::new(RpcErrorKind::Invalid, error))?;
    let (manager, (output, parts)) = (Arc::downgrade(manager), mpsc::channel(1));
    tokio::spawn(async move {
        tokio::select! {
            _ = respond(api, task, request, &output) => {}
            () = invalidated(manager, node, task) => {}
            () = output.closed() => {}
        }
    });
    Ok(ReceiverStream::new(parts).boxed())
}

async fn respond(
    api: Api,
    task: TaskId,
    request: Request<()>,
    output: &mpsc::Sender<TaskApiOutput>,
) -> anyhow::Result<()> {
    let (head, body) = api.answer(Caller::Task(task), request.map(Into::into)).await.into_parts();
    let headers = head
        .headers
        .iter()
        .map(|(name, value)| (name.to_string(), Bytes::copy_from_slice(value.as_bytes())))
        .collect();
    output.send(TaskApiOutput::Head { status: head.status.as_u16(), headers }).await?;
    let mut body = body.into_data_stream();
    while let Some(data) = body.next().await.transpose()? {
        for chunk in data.chunks(CHUNK) {
            output.send(TaskApiOutput::Data(data.slice_ref(chunk))).await?;
        }
    }
    Ok(output.send(TaskApiOutput::End).await?)
}

/// Returns once the task may no longer read the API, or this manager can no longer verify that it
/// may.
async fn invalidated(manager: Weak<Manager>, node: NodeId, task: TaskId) {
    let mut confirmed = Instant::now();
    loop {
        sleep(CHECK_EVERY).await;
        let Some(manager) = manager.upgrade() else { return };
        if manager.raft.leadership().borrow().has_quorum {
            confirmed = Instant::now();
        }
        let is_valid = manager.raft.read(|store| may_read(store, node, task));
        if !is_valid || confirmed.elapsed() > QUORUM_GRACE {
            return;
        }
    }
}
