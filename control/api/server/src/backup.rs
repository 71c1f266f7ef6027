//! `/mesh/swarm/backup` and `/mesh/swarm/restore`.

use std::time::Duration;

use axum::{
    Json,
    body::{Body, to_bytes},
    extract::State,
    response::IntoResponse,
};
use mesh_api::{BACKUP_BYTES_MAX, BACKUP_STALE, SwarmRestore};
use tokio::time::timeout;

use super::{
    autolock, convert::cluster, error::ApiError, node_api::RestoreRequest, shared::Shared,
};

/// The maximum length of the JSON line that precedes the backup in the body of a restore request.
const LINE_BYTES_MAX: usize = 4096;
/// How long the upload of a backup may take.
const TIMEOUT: Duration = Duration::from_secs(300);

/// `GET /mesh/swarm/backup`. A manager that cannot catch up with a leader still returns its own
/// copy of the store, marked as stale. That copy may be all that is left of the cluster.
pub(super) async fn create(State(node_api): State<Shared>) -> Result<impl IntoResponse, ApiError> {
    let stale = node_api.catch_up().await.is_err().then_some([(BACKUP_STALE, "true")]);
    Ok((stale, node_api.backup().await?))
}

/// `POST /mesh/swarm/restore`: returns the node's id as a JSON string.
pub(super) async fn restore(
    State(node_api): State<Shared>,
    body: Body,
) -> Result<Json<String>, ApiError> {
    let Ok(Ok(body)) = timeout(TIMEOUT, to_bytes(body, LINE_BYTES_MAX + BACKUP_BYTES_MAX)).await
    else {
        return Err(ApiError::bad_request(format!(
            "a backup must be at most {BACKUP_BYTES_MAX} bytes and arrive within {TIMEOUT:?}"
        )));
    };
    let end = body.iter().take(LINE_BYTES_MAX).position(|byte| *byte == b'\n');
    let end = end.ok_or_else(|| ApiError::bad_request("expected a line of JSON, then a backup"))?;
    let input: SwarmRestore = serde_json::from_slice(&body[..end])
        .map_err(|error| ApiError::bad_request(format!("invalid JSON: {error}")))?;
    let key = Some(input.unlock_key.as_str()).filter(|key| !key.is_empty());
    let request = RestoreRequest {
        addresses: cluster::addresses(
            &input.listen_addr,
            &input.advertise_addr,
            &input.data_path_addr,
        )?,
        availability: cluster::availability(&input.availability)?,
        availability_given: !input.availability.is_empty(),
        unlock_key: key.map(autolock::parse).transpose()?,
        backup: body.slice(end + 1..).to_vec().into(),
    };
    // `request` has its own copy of the backup. Free `body` now, because the restore needs memory
    // for two more copies of the store.
    drop(body);
    Ok(Json(node_api.restore(request).await?.to_string()))
}
