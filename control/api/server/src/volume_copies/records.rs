//! What a node asks the managers about its own volumes, and how they answer.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use mesh_control::{
    command::{Command, VolumeChange},
    model::{LockPurpose, Role, Source, VolumeLock},
    store::Store,
    volumes::{Keep, copies, home_nodes, kept_volumes},
};
use mesh_types::{LockId, NodeId, TaskId, task::TaskState};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    error::ApiError,
    node_api::{NodeApi, SwarmState},
    shared::{Shared, read, with_disk},
};

const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// How long a removal waits for the managers to record it.
const FORGET_WAIT: Duration = Duration::from_secs(1);
/// How long the node goes on trying after that.
const FORGET_TIMEOUT: Duration = Duration::from_secs(600);
/// How many names fit into one query.
const NAMES_MAX: usize = 1000;

/// No query names the node that it is about: that is always the caller.
#[derive(Serialize, Deserialize)]
pub(super) enum Query {
    Kept,
    /// Whether a lock lets the caller take this step with a volume.
    Permit {
        lock: LockId,
        name: String,
        step: Step,
    },
    Forget(BTreeSet<String>),
    /// Whether tasks now use another node's copy, and these users are tasks that never run again.
    Superseded {
        name: String,
        users: BTreeSet<String>,
    },
}

/// A step that needs a current lock.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) enum Step {
    SendTo(NodeId),
    Install,
}

/// Why the cluster needs a volume.
#[derive(Serialize, Deserialize)]
pub(crate) struct Kept {
    pub(crate) reason: String,
    pub(crate) is_locked: bool,
}

/// Answers, on a manager, what `node` has sent with [`NodeApi::ask_about_volumes`].
///
/// # Errors
/// The query is invalid, or this manager has no quorum.
pub async fn answer_node(
    node_api: &Arc<dyn NodeApi>,
    node: NodeId,
    query: &[u8],
) -> Result<Bytes, ApiError> {
    let query: Query = serde_json::from_slice(query).map_err(malformed)?;
    node_api.catch_up().await?;

    let answer = match query {
        Query::Kept => serde_json::to_vec(&read(node_api, |store| kept_on(store, node))?),
        Query::Permit { lock, name, step } => {
            let lock = read(node_api, |store| store.volume_locks.get(&lock).cloned())?;
            serde_json::to_vec(&lock.is_some_and(|lock| permits(&lock, node, &name, step)))
        }
        Query::Superseded { name, users } => {
            serde_json::to_vec(&read(node_api, |store| is_superseded(store, node, &name, &users))?)
        }
        Query::Forget(names) => {
            let volumes = read(node_api, |store| recorded(store, node, names))?;
            if !volumes.is_empty() {
                let change = VolumeChange::Forget { node, volumes };
                node_api.propose(Command::ChangeVolumes(change)).await?;
            }
            serde_json::to_vec(&())
        }
    };
    answer.map(Bytes::from).map_err(malformed)
}

fn kept_on(store: &Store, node: NodeId) -> BTreeMap<String, Kept> {
    let describe =
        |keep: Keep| Kept { reason: keep.to_string(), is_locked: matches!(keep, Keep::Locked(_)) };
    kept_volumes(store, node).into_iter().map(|(name, keep)| (name, describe(keep))).collect()
}

fn is_superseded(store: &Store, node: NodeId, name: &str, users: &BTreeSet<String>) -> bool {
    let is_needed = home_nodes(store, name).is_empty()
        || copies(store).contains_key(&(Source::new(name), node))
        || kept_volumes(store, node).contains_key(name);
    if is_needed {
        return false;
    }

    users.iter().all(|user| {
        let task = user.parse::<TaskId>().ok().and_then(|id| store.tasks.get(&id));
        task.is_some_and(|task| task.status.state.is_final() && task.desired > TaskState::Running)
    })
}

fn permits(lock: &VolumeLock, node: NodeId, name: &str, step: Step) -> bool {
    let is_its_part = match (step, lock.purpose) {
        (Step::SendTo(target), LockPurpose::Move { from }) => node == from && target == lock.node,
        (Step::Install, LockPurpose::Move { .. } | LockPurpose::Restore) => node == lock.node,
        _ => false,
    };
    is_its_part && lock.sources.iter().any(|source| source.as_str() == name)
}

/// Those of a node's volumes that the store has a record of.
fn recorded(store: &Store, node: NodeId, mut names: BTreeSet<String>) -> BTreeSet<String> {
    let copies = copies(store);
    names.retain(|name| {
        let source = Source::new(name);
        source.is_volume()
            && source.as_str() == name.as_str()
            && copies.contains_key(&(source, node))
    });
    names
}

fn malformed(error: serde_json::Error) -> ApiError {
    ApiError::bad_request(format!("a message about volumes is malformed: {error}"))
}

/// Outside a cluster, and under managers that keep no records, the answer is the default.
async fn ask<T: DeserializeOwned + Default>(
    node_api: &Shared,
    query: &Query,
) -> Result<T, ApiError> {
    let state = node_api.local().swarm;
    let member = match state {
        SwarmState::Active(member) => member,
        SwarmState::Inactive | SwarmState::Removed(_) => return Ok(T::default()),
        SwarmState::Locked => return Err(ApiError::locked()),
        SwarmState::Pending => return Err(ApiError::unavailable("this node is still joining")),
        SwarmState::Error(why) => {
            return Err(ApiError::unavailable(format!(
                "this node cannot resume its membership: {why}"
            )));
        }
    };

    let query = serde_json::to_vec(query).map_err(malformed)?;
    let answer = if member.role == Role::Manager {
        answer_node(node_api, member.node, &query).await?
    } else {
        node_api.ask_about_volumes(query.into()).await?
    };

    serde_json::from_slice(&answer).map_err(malformed)
}

/// The volumes of this node that the cluster needs now, by name.
pub(crate) async fn kept(
    node_api: &Shared,
    limit: Duration,
) -> Result<BTreeMap<String, Kept>, ApiError> {
    let answer = timeout(limit, ask(node_api, &Query::Kept)).await;
    answer.map_err(|_| ApiError::unavailable(format!("no manager answered within {limit:?}")))?
}

/// Frees the old copy of a move or a choice from its ended tasks, which may stay in the history for
/// ever. Without a manager's confirmation, they go on holding it.
pub(crate) async fn free_old_copy(
    node_api: &Shared,
    name: String,
    limit: Duration,
) -> Result<(), ApiError> {
    let wanted = name.clone();
    let volume = with_disk(node_api, move |volumes| Ok(volumes.get(&wanted).ok())).await?;
    let users = volume.map(|volume| volume.users).unwrap_or_default();
    if users.is_empty() {
        return Ok(());
    }

    let query = Query::Superseded { name: name.clone(), users: users.clone() };
    let answer = timeout(limit, ask::<bool>(node_api, &query)).await;
    if !matches!(answer, Ok(Ok(true))) {
        return Ok(());
    }
    with_disk(node_api, move |volumes| volumes.dismiss(&name, &users)).await
}

/// Fails unless a manager confirms that a lock allows a step. This waits out an election.
pub(super) async fn confirm(
    node_api: &Shared,
    lock: LockId,
    name: &str,
    step: Step,
) -> Result<(), ApiError> {
    let query = Query::Permit { lock, name: name.to_owned(), step };
    let deadline = Instant::now() + VolumeLock::TIMEOUT;

    loop {
        match ask::<bool>(node_api, &query).await {
            Ok(true) => return Ok(()),
            Ok(false) => {
                return Err(ApiError::conflict(format!(
                    "the operation holds no lock on volume {name}: check `meshctl status`, and \
                     try again"
                )));
            }
            Err(error) if Instant::now() >= deadline => return Err(error),
            Err(_) => sleep(RETRY_PAUSE).await,
        }
    }
}

/// Reports that this node has removed volumes. Without a manager, that goes on in the background.
pub(crate) async fn forget(node_api: &Shared, names: &[String]) {
    for names in names.chunks(NAMES_MAX) {
        let report = tokio::spawn(keep_reporting(Arc::clone(node_api), names.to_vec()));
        let _ = timeout(FORGET_WAIT, report).await;
    }
}

async fn keep_reporting(node_api: Shared, names: Vec<String>) {
    let started = Instant::now();
    while let Err(error) = report_missing(&node_api, names.clone()).await {
        if started.elapsed() >= FORGET_TIMEOUT {
            tracing::warn!(%error, "cannot report removed volumes: repeat `volume rm --force`");
            return;
        }
        sleep(RETRY_PAUSE.max(started.elapsed() / 10)).await;
    }
}

async fn report_missing(node_api: &Shared, names: Vec<String>) -> Result<(), ApiError> {
    // A task may have created a volume again since its removal.
    let missing = with_disk(node_api, move |volumes| {
        Ok(BTreeSet::from_iter(names.into_iter().filter(|name| volumes.get(name).is_err())))
    });
    let query = Query::Forget(missing.await?);

    ask(node_api, &query).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_permits_only_its_own_volumes_and_nodes() {
        let [from, to, other] = [1, 2, 3].map(NodeId::from_bits);
        let moving = LockPurpose::Move { from };

        for (purpose, node, step, expected) in [
            (moving, from, Step::SendTo(to), true),
            (moving, from, Step::SendTo(other), false),
            (moving, other, Step::SendTo(to), false),
            (moving, to, Step::Install, true),
            (moving, from, Step::Install, false),
            (LockPurpose::Restore, to, Step::Install, true),
            (LockPurpose::Backup, to, Step::Install, false),
            (LockPurpose::Choice, from, Step::SendTo(to), false),
        ] {
            let sources = [Source::new("data")].into();
            let lock = VolumeLock {
                purpose,
                node: to,
                sources,
                homes: [].into(),
                readers: Default::default(),
                renewed_ms: 0,
            };

            assert_eq!(permits(&lock, node, "data", step), expected, "{purpose:?} on {node}");
            assert!(!permits(&lock, node, "more", step));
        }
    }
}
