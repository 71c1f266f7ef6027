//! Opens one TCP connection to a task that is ready at that moment.

use std::{collections::BTreeMap, time::Duration};

use axum::{
    extract::{Path, Request, State},
    http::StatusCode,
    response::Response,
};
use futures::{StreamExt as _, stream::FuturesUnordered};
use mesh_api::ForwardRequest;
use mesh_control::{
    model::{NodeState, Task},
    store::Store,
};
use mesh_types::{TaskId, task::TaskState, task_socket::SocketRequest};
use tokio::time::{Instant, sleep, timeout};

use super::{
    scope::{Scope, Target},
    shares::{Resource, Share},
};
use crate::{
    access::Access,
    error::ApiError,
    node_api::{ExecOutput, ExecSession},
    shared::{Shared, read},
    task_exec::Upgrade,
};

/// If a task has not accepted after this time, the next is tried beside it.
const HEAD_START: Duration = Duration::from_millis(500);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(8);
const ATTEMPTS_MAX: usize = 8;
/// How long a connection waits for a ready task, as it must while the only one is replaced.
const READY_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// A task without a health check may count as running before it listens.
const START_GRACE_MS: u64 = 5_000;

/// `GET /mesh/service/{id}/forward`: whether the caller may forward to the service.
pub(crate) async fn check_forward(
    State(node_api): State<Shared>,
    access: Access,
    Path(id): Path<String>,
) -> Result<StatusCode, ApiError> {
    read(&node_api, |store| Scope::find(store, &access, &id))??;
    Ok(StatusCode::NO_CONTENT)
}

/// `POST /mesh/service/{id}/forward`: upgrades once a task has accepted the connection.
pub(crate) async fn forward(
    State(node_api): State<Shared>,
    access: Access,
    Path(id): Path<String>,
    request: Request,
) -> Result<Response, ApiError> {
    let (upgrade, body) = Upgrade::split(request).await?;
    let port = body.parse::<ForwardRequest>()?.port;

    let choose = || read(&node_api, |store| Choice::make(store, &access, &id))?;
    let mut choice = choose()?;

    if port == 0 {
        return Err(ApiError::bad_request("Port must be from 1 to 65535"));
    }
    upgrade.require("forward")?;

    let deadline = Instant::now() + READY_TIMEOUT;
    loop {
        let attempt = connect_to_any(&node_api, &access, &choice.targets, port).await;
        let failures = match attempt {
            Ok(Connection { task, session, share }) => {
                let scope = Scope { only: Some(task), ..choice.scope };
                let revoked = scope.revoked(node_api.clone(), access.clone());
                return Ok(upgrade.serve_socket(session, async move {
                    revoked.await;
                    drop(share);
                }));
            }
            Err(failures) => failures,
        };

        sleep(RETRY_INTERVAL).await;
        let is_overdue = Instant::now() >= deadline;
        let next = match choose() {
            // The managers may be electing a leader.
            Err(error) if error.status.is_server_error() && !is_overdue => {
                choice.targets.clear();
                continue;
            }
            other => other?,
        };

        let is_settled = !next.may_improve && next.targets == choice.targets;
        if is_settled || is_overdue {
            return Err(unreachable(&id, &failures));
        }
        choice = next;
    }
}

fn unreachable(name: &str, failures: &[String]) -> ApiError {
    if failures.is_empty() {
        return ApiError::conflict(format!("{name} has no ready task: see `meshctl service ps`"));
    }
    ApiError::unavailable(failures.join("; "))
}

struct Choice {
    scope: Scope,
    /// The tasks to try, in order.
    targets: Vec<Target>,
    /// Whether a later attempt may succeed where this one fails.
    may_improve: bool,
}

impl Choice {
    /// The order is stable, so that a client's connections meet in one task, as PostgreSQL's
    /// requests to cancel must. It alternates between nodes, so a silent one costs one head start.
    fn make(store: &Store, access: &Access, needle: &str) -> Result<Self, ApiError> {
        let scope = Scope::find(store, access, needle)?;
        let mut ready = Vec::from_iter(scope.live_tasks(store).filter(|it| is_ready(scope, it)));
        ready.sort_by_key(|task| (task.slot, task.age()));

        let mut turns = BTreeMap::new();
        let mut ranked = Vec::new();
        for task in &ready {
            let Some(node) = task.node.and_then(|id| store.nodes.get(&id)) else { continue };
            let is_lost = node.status.state != NodeState::Ready;
            let turn = turns.entry(node.id).or_insert(0_usize);
            *turn += 1;
            ranked.push(((is_lost, *turn), *task));
        }
        ranked.sort_by_key(|(rank, _)| *rank);
        ranked.truncate(ATTEMPTS_MAX);

        let now_ms = jiff::Timestamp::now().as_millisecond().unsigned_abs();
        let is_new = |task: &&Task| now_ms.abs_diff(task.status.since_ms) < START_GRACE_MS;
        Ok(Self {
            scope,
            targets: ranked.iter().filter_map(|(_, task)| Target::of(store, task)).collect(),
            may_improve: ready.is_empty() || ready.iter().any(is_new),
        })
    }
}

/// A task that the user has named needs only a process, so that an unhealthy one can be examined.
fn is_ready(scope: Scope, task: &Task) -> bool {
    let runs = task.status.state == TaskState::Running;
    if scope.only.is_some() {
        return runs || task.status.pid.is_some();
    }
    runs && task.desired <= TaskState::Complete && !task.status.unhealthy
}

struct Connection {
    task: TaskId,
    session: ExecSession,
    share: Share,
}

/// Returns the first connection that a task accepts, or else a line about each task.
async fn connect_to_any(
    node_api: &Shared,
    access: &Access,
    targets: &[Target],
    port: u16,
) -> Result<Connection, Vec<String>> {
    let mut waiting = targets.iter();
    let mut running = FuturesUnordered::new();
    let mut failures = Vec::new();

    loop {
        if let Some(target) = waiting.next() {
            let attempt = timeout(ATTEMPT_TIMEOUT, connect(node_api, access, target, port));
            running.push(async move { (target, attempt.await) });
        }

        let Ok(finished) = timeout(HEAD_START, running.next()).await else { continue };
        let Some((target, result)) = finished else { return Err(failures) };
        let why = match result {
            Ok(Ok(connection)) => return Ok(connection),
            Ok(Err(error)) => error.message,
            Err(_) => format!("no answer within {ATTEMPT_TIMEOUT:?}"),
        };
        failures.push(format!("task {} on {}: {why}", target.name, target.node_name));
    }
}

async fn connect(
    node_api: &Shared,
    access: &Access,
    target: &Target,
    port: u16,
) -> Result<Connection, ApiError> {
    let share = Share::take(access, Resource::Connection(target.node))?;
    let request = SocketRequest::Connect { task: target.task, port };
    let mut session = node_api.task_socket(target.node, request).await?;

    match session.output.recv().await {
        Some(ExecOutput::Stderr(_connected)) => {
            Ok(Connection { task: target.task, session, share })
        }
        Some(ExecOutput::Failed(why) | ExecOutput::NotFound(why)) => Err(ApiError::conflict(why)),
        _ => Err(ApiError::unavailable("the node ended the stream")),
    }
}
