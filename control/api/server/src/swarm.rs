//! `/swarm` and `/mesh/swarm/level`.

use std::time::Duration;

use axum::{Json, extract::State};
use mesh_api as api;
use mesh_control::{
    command::Command,
    model::{ExternalCa, Role},
    store::Store,
};
use mesh_types::NodeId;

use super::{
    access::{Access, redact},
    autolock, convert,
    error::ApiError,
    node_api::{InitRequest, NextRoot},
    request::{Body, Params},
    shared::{Shared, read, wait_while},
};

/// How long the first node of a cluster may take to get its certificate from an external CA.
const FIRST_CERTIFICATE_TIMEOUT: Duration = Duration::from_secs(60);

/// `GET /swarm`.
pub(super) async fn inspect(
    State(node_api): State<Shared>,
    access: Access,
) -> Result<Json<api::Swarm>, ApiError> {
    let tokens = node_api.join_tokens()?;
    let swarm = read(&node_api, |store| {
        store.cluster.as_ref().map(|cluster| convert::cluster::swarm(cluster, Some(tokens)))
    })?;
    swarm.map(|swarm| Json(redact::swarm(&access, swarm))).ok_or_else(ApiError::no_leader)
}

/// `GET /mesh/swarm/level`: the store's level, as a JSON number.
pub(super) async fn level(State(node_api): State<Shared>) -> Result<Json<u8>, ApiError> {
    read(&node_api, |store| Json(store.level.get()))
}

/// `POST /swarm/init`: returns the node's id as a JSON string.
pub(super) async fn init(
    State(node_api): State<Shared>,
    body: Body,
) -> Result<Json<String>, ApiError> {
    let request = convert::cluster::init(body.parse()?, node_api.local().engine.cluster)?;
    let node = if request.spec.external_cas.is_empty() {
        node_api.init(request).await?
    } else {
        // Spawn the work, so that it completes even if the client disconnects. The cluster starts
        // with a generated root certificate, and a cancellation would leave that in place of the
        // external CA's root.
        let joined = tokio::spawn(init_with_external_ca(node_api, request)).await;
        joined.map_err(|error| ApiError::internal(error.to_string()))??
    };
    Ok(Json(node.to_string()))
}

/// Creates a cluster that uses external CAs.
///
/// The cluster starts with a generated root certificate and immediately rotates to the external
/// CAs' root, which also tests those CAs. No client gets a join token before the rotation.
async fn init_with_external_ca(
    node_api: Shared,
    mut request: InitRequest,
) -> Result<NodeId, ApiError> {
    let external = std::mem::take(&mut request.spec.external_cas);
    let root = request.root.take().map_or(NextRoot::Same, NextRoot::Own);
    let node = node_api.init(request).await?;
    if let Err(error) = rotate_to_external_ca(&node_api, root, external).await {
        node_api.leave(true).await?;
        return Err(error);
    }
    Ok(node)
}

/// Rotates a new cluster to the external CAs' root, and waits until the rotation is complete.
async fn rotate_to_external_ca(
    node_api: &Shared,
    root: NextRoot,
    mut external: Vec<ExternalCa>,
) -> Result<(), ApiError> {
    let cluster = || read(node_api, |store| store.cluster.clone())?.ok_or_else(ApiError::no_leader);
    let rotation = node_api.next_root(&cluster()?, root, &mut external).await?;
    // Read the cluster again: it may have changed while the external CAs were tested.
    let current = cluster()?;
    let (version, mut spec) = (current.meta.version, Box::new(current.spec));
    spec.external_cas = external;
    node_api.propose(Command::UpdateCluster { version, spec }).await?;
    if let Some(rotation) = rotation.map(Box::new) {
        node_api.propose(Command::RotateCa { forced: 1, rotation }).await?;
    }
    let rotates = |store: &Store| store.cluster.as_ref().is_some_and(|it| it.ca_rotation.is_some());
    wait_while(node_api, FIRST_CERTIFICATE_TIMEOUT, rotates).await?;
    if read(node_api, rotates)? {
        return Err(ApiError::unavailable(
            "--external-ca did not issue a certificate for this node in time",
        ));
    }
    Ok(())
}

/// `POST /swarm/join`.
pub(super) async fn join(State(node_api): State<Shared>, body: Body) -> Result<(), ApiError> {
    let request = convert::cluster::join(body.parse()?)?;
    node_api.join(request).await
}

/// `POST /swarm/leave`.
pub(super) async fn leave(State(node_api): State<Shared>, params: Params) -> Result<(), ApiError> {
    node_api.leave(params.flag("force")).await
}

/// `POST /swarm/update`: changes the cluster's settings, and rotates the join tokens, the unlock
/// key or the root certificate.
pub(super) async fn update(
    State(node_api): State<Shared>,
    params: Params,
    body: Body,
) -> Result<(), ApiError> {
    let version = params.version("swarm")?;
    let input: api::ClusterSpec = body.parse()?;
    let cluster = read(&node_api, |store| store.cluster.clone())?;
    let cluster = cluster.ok_or_else(ApiError::no_leader)?;
    if cluster.meta.version.get() != version {
        return Err(mesh_control::command::Rejection::OutOfSequence.into());
    }
    let own_root = convert::ca::own_root(&input.ca_config)?;
    let forced = input.ca_config.force_rotate;
    // Some clients send an empty spec when they only want to rotate the join tokens. Keep all
    // settings in that case.
    let (locks, mut spec) = if input == api::ClusterSpec::default() {
        (cluster.unlock_key.is_some(), cluster.spec.clone())
    } else {
        (
            input.encryption_config.auto_lock_managers,
            convert::cluster::update(input, &cluster.spec)?,
        )
    };
    let rotate_key = params.flag("rotateManagerUnlockKey");
    let key = autolock::next(&node_api, cluster.unlock_key, locks, rotate_key)?;
    let root = match own_root {
        Some(own) => NextRoot::Own(own),
        None if forced > cluster.ca_forced => NextRoot::New,
        None => NextRoot::Same,
    };
    let rotation = node_api.next_root(&cluster, root, &mut spec.external_cas).await?;

    // The writes begin only here, after all validation, so invalid input changes nothing.
    if spec != cluster.spec {
        let (version, spec) = (cluster.meta.version, Box::new(spec));
        node_api.propose(Command::UpdateCluster { version, spec }).await?;
    }
    if key != cluster.unlock_key {
        node_api.set_unlock_key(key).await?;
    }
    if let Some(rotation) = rotation.map(Box::new) {
        let forced = forced.max(cluster.ca_forced.saturating_add(1));
        node_api.propose(Command::RotateCa { forced, rotation }).await?;
        tracing::info!("rotating the cluster's root certificate");
    }
    for (flag, role) in [("rotateWorkerToken", Role::Worker), ("rotateManagerToken", Role::Manager)]
    {
        if params.flag(flag) {
            let secret = node_api.fresh_id().to_be_bytes();
            node_api.propose(Command::RotateToken { role, secret }).await?;
        }
    }
    Ok(())
}
