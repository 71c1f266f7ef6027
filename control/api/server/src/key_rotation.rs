//! Starts a rotation of the gossip key, or of the keys of encrypted networks.

use axum::extract::State;
use mesh_control::command::Command;

use super::{
    error::ApiError,
    find,
    request::Params,
    shared::{Shared, read},
};

/// `POST /mesh/gossip-key/rotate`: starts a rotation. `GET /mesh/status` shows its progress.
pub(super) async fn rotate_gossip_key(State(node_api): State<Shared>) -> Result<(), ApiError> {
    let mut key = [0; 32];
    let (first, second) = key.split_at_mut(16);
    first.copy_from_slice(&node_api.fresh_id().to_be_bytes());
    second.copy_from_slice(&node_api.fresh_id().to_be_bytes());
    node_api.propose(Command::RotateGossipKey { key }).await.map(drop)
}

/// `POST /mesh/network-keys/rotate[?network=…]`: starts a key rotation on the nodes of one network,
/// or of all encrypted networks. `GET /mesh/network-paths` shows its progress.
pub(super) async fn rotate_keys(
    State(node_api): State<Shared>,
    params: Params,
) -> Result<(), ApiError> {
    let network = match params.text("network") {
        "" => None,
        name => Some(read(&node_api, |store| find::network(store, name).map(|found| found.id))??),
    };
    node_api.propose(Command::RotateKeys { network }).await.map(drop)
}
