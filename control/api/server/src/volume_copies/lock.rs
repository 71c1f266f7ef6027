//! Holds a lock on volumes: takes it, renews it, and ends it however the operation ends.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use mesh_control::{
    command::{Command, Rejection, VolumeChange},
    model::{Task, VolumeLock},
    store::Store,
    warnings::listed,
};
use mesh_types::LockId;
use tokio::{
    runtime::Handle,
    time::{Instant, sleep, timeout},
};

use super::progress::{Progress, Wait};
use crate::{
    error::ApiError,
    node_api::trail::AUDIT,
    shared::{Shared, read, read_stale},
};

/// How long a change of a lock is retried while there is no leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// Makes a plan from the store.
pub(super) fn plan<T>(
    node_api: &Shared,
    planner: impl FnOnce(&Store) -> Result<T, Rejection>,
) -> Result<T, ApiError> {
    read(node_api, planner)?.map_err(|rejection| ApiError::from(rejection).without_grpc())
}

pub(super) fn volumes_of(lock: &VolumeLock) -> Vec<String> {
    lock.sources.iter().map(|source| source.as_str().to_owned()).collect()
}

/// The services that a lock stops, or whose homes it changes.
pub(super) fn services_of(store: &Store, lock: &VolumeLock) -> Vec<String> {
    let stopped = store.tasks_stopped_by(lock).map(|task| &task.service_name);
    let all = BTreeSet::from_iter(stopped.chain(lock.homes.iter().map(|key| &key.service)));

    all.into_iter().filter(|name| store.services.named(name).is_some()).cloned().collect()
}

/// A lock in the store. Dropping this removes it.
pub(super) struct Held {
    node_api: Shared,
    lock: VolumeLock,
    pub(super) id: LockId,
    pub(super) services: Vec<String>,
    has_ended: bool,
}

impl Held {
    pub(super) async fn take(node_api: &Shared, lock: VolumeLock) -> Result<Self, ApiError> {
        let id = LockId::from_bits(node_api.fresh_id());
        let services = read(node_api, |store| services_of(store, &lock))?;
        let change = VolumeChange::Lock { id, lock: Box::new(lock.clone()) };

        // The guard comes first, because a proposal that fails or is cancelled may still apply.
        let held = Self { node_api: Arc::clone(node_api), lock, id, services, has_ended: false };
        propose(node_api, change).await?;
        Ok(held)
    }

    /// Renews the lock during `work`, which is given up if the lock is lost. After a failure the
    /// lock is gone, so the client can try again at once.
    pub(super) async fn during<T>(
        mut self,
        work: impl Future<Output = Result<T, ApiError>>,
    ) -> Result<(Self, T), ApiError> {
        let result = tokio::select! {
            result = work => result,
            error = self.renew() => Err(error),
        };

        if result.is_err() {
            self.release().await;
        }
        result.map(|value| (self, value))
    }

    async fn renew(&self) -> ApiError {
        loop {
            sleep(VolumeLock::RENEWAL).await;
            if let Err(error) = propose(&self.node_api, VolumeChange::Renew { id: self.id }).await {
                return error;
            }
        }
    }

    /// Removes the lock, and changes no home. Without a leader, that is left to the drop.
    pub(super) async fn release(&mut self) {
        let unlock = propose(&self.node_api, VolumeChange::Unlock { id: self.id });
        let unlocked = timeout(VolumeLock::RENEWAL, unlock).await;
        self.has_ended = matches!(unlocked, Ok(Ok(())));
    }

    /// Ends the lock, and puts its homes on its node.
    pub(super) async fn commit(mut self) -> Result<(), ApiError> {
        let volumes = volumes_of(&self.lock).join(", ");
        let state = self.lock.purpose.participle();
        let unknown = |error: ApiError| {
            ApiError::unavailable(format!(
                "it is unknown whether the managers have recorded that volume {volumes} was \
                 {state}: `meshctl volume ls --cluster` will show the copy in use. {error}"
            ))
        };

        if let Err(error) = propose(&self.node_api, VolumeChange::Commit { id: self.id }).await {
            if !is_rejection(&error) {
                return Err(unknown(error));
            }

            // An earlier attempt, whose answer was lost, may be what has removed the lock.
            self.node_api.catch_up().await.map_err(unknown)?;
            let is_done = read_stale(&self.node_api, |store| is_committed(store, &self.lock));
            if !is_done.map_err(unknown)? {
                return Err(error);
            }
        }

        self.has_ended = true;
        let node = self.lock.node;
        tracing::info!(target: AUDIT, object = %volumes, %node, state, "a volume has changed");
        Ok(())
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        if self.has_ended {
            return;
        }

        // If this fails too, the lock expires.
        let Ok(runtime) = Handle::try_current() else { return };
        let node_api = Arc::clone(&self.node_api);
        let unlock = VolumeChange::Unlock { id: self.id };
        runtime.spawn(async move { propose(&node_api, unlock).await });
    }
}

/// Waits until the tasks that a lock stops have ended. Returns the wait, with its remaining time.
pub(super) async fn wait_for_tasks<'a>(
    node_api: &Shared,
    lock: &VolumeLock,
    progress: &'a Progress,
) -> Result<Wait<'a>, ApiError> {
    let grace = read_stale(node_api, |store| {
        store.tasks_stopped_by(lock).map(|task| task.spec.grace_period()).max()
    })?;
    let wait = progress.wait(grace.unwrap_or_default());

    loop {
        let tasks = read_stale(node_api, |store| {
            Vec::from_iter(store.tasks_stopped_by(lock).map(Task::name))
        })?;
        if tasks.is_empty() {
            return Ok(wait);
        }

        let remedy = "check `meshctl status`, or give a longer --timeout";
        wait.pause(&volumes_of(lock), &listed(&tasks), remedy).await?;
    }
}

/// Whether the homes are as the lock's commit leaves them.
fn is_committed(store: &Store, lock: &VolumeLock) -> bool {
    lock.homes.iter().all(|key| {
        store.homes.of_source(&key.source).any(|(other, home)| {
            // A service may since have adopted a home that had none.
            let is_same = other == key || key.service.is_empty();
            is_same && home.node == lock.node && !home.others.keys().any(|node| lock.covers(*node))
        })
    })
}

/// Proposes a change until the store accepts or rejects it. Each change is safe to repeat.
async fn propose(node_api: &Shared, change: VolumeChange) -> Result<(), ApiError> {
    let deadline = Instant::now() + LEADER_TIMEOUT;
    loop {
        let Err(error) = node_api.propose(Command::ChangeVolumes(change.clone())).await else {
            return Ok(());
        };
        if is_rejection(&error) || Instant::now() >= deadline {
            return Err(error.without_grpc());
        }
        sleep(RETRY_PAUSE).await;
    }
}

fn is_rejection(error: &ApiError) -> bool {
    error.status.is_client_error()
}
