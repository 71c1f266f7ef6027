//! The handlers' state, and the ways in which they read the node and its store.

use std::{sync::Arc, time::Duration};

use mesh_control::{model::Role, store::Store};
use mesh_types::NodeId;
use mesh_volume::{VolumeError, Volumes};
use tokio::time::timeout_at;

use super::{
    error::ApiError,
    node_api::{NodeApi, SwarmState},
};

/// The handlers' state.
pub(crate) type Shared = Arc<dyn NodeApi>;

/// Reads the store.
pub(crate) fn read<T>(node_api: &Shared, reader: impl FnOnce(&Store) -> T) -> Result<T, ApiError> {
    let mut reader = Some(reader);
    let mut result = None;
    node_api.read(&mut |store| {
        if let Some(reader) = reader.take() {
            result = Some(reader(store));
        }
    })?;
    result.ok_or_else(ApiError::no_leader)
}

/// Waits while a condition holds in the store, for at most `limit`. A timeout is not an error.
pub(crate) async fn wait_while(
    node_api: &Shared,
    limit: Duration,
    holds: impl Fn(&Store) -> bool,
) -> Result<(), ApiError> {
    let deadline = tokio::time::Instant::now() + limit;
    let mut changes = node_api.events()?.next;
    loop {
        changes.borrow_and_update();
        let holds = read(node_api, &holds)?;
        if !holds || !matches!(timeout_at(deadline, changes.changed()).await, Ok(Ok(()))) {
            return Ok(());
        }
    }
}

/// Returns this node's id if it is a manager.
pub(crate) fn manager(node_api: &Shared) -> Option<NodeId> {
    match node_api.local().swarm {
        SwarmState::Active(member) if member.role == Role::Manager => Some(member.node),
        _ => None,
    }
}

/// Reads this manager's copy of the store, which may be stale. The doctor must work without a
/// quorum, since it may be run to find out why the quorum is lost.
pub(crate) fn read_stale<T>(
    node_api: &Shared,
    mut reader: impl FnMut(&Store) -> T,
) -> Result<T, ApiError> {
    let mut result = None;
    node_api.recall(&mut |store| result = Some(reader(store)))?;
    result.ok_or_else(ApiError::no_leader)
}

/// Runs a volume operation on a blocking thread, since the disk may be slow.
pub(crate) async fn with_disk<T: Send + 'static>(
    node_api: &Shared,
    work: impl FnOnce(&Volumes) -> Result<T, VolumeError> + Send + 'static,
) -> Result<T, ApiError> {
    let volumes = node_api.volumes().clone();
    let result = tokio::task::spawn_blocking(move || work(&volumes)).await;
    Ok(result.map_err(|error| ApiError::internal(error.to_string()))??)
}
