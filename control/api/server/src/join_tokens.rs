//! Join tokens that expire.

use std::{ops::RangeInclusive, time::Duration};

use axum::{
    Json,
    extract::{Path, State},
};
use jiff::Timestamp;
use mesh_api as api;
use mesh_control::{
    command::Command,
    model::{Role, TemporaryToken},
    token::JoinToken,
};
use mesh_types::TokenId;

use super::{
    convert,
    error::ApiError,
    find,
    request::Body,
    shared::{Shared, read},
    time::now_ms,
};

const DAY: Duration = Duration::from_secs(24 * 3600);
const LIFETIMES: RangeInclusive<Duration> = Duration::from_secs(1)..=DAY.saturating_mul(366);

/// `GET /mesh/join-tokens`: the valid tokens, in order of expiry.
pub(super) async fn list(
    State(node_api): State<Shared>,
) -> Result<Json<Vec<api::TemporaryToken>>, ApiError> {
    let now_ms = now_ms();
    read(&node_api, |store| {
        let valid = store.join_tokens.iter().filter(|(_, token)| token.grants(now_ms).is_ok());
        let mut valid: Vec<_> = valid.collect();
        valid.sort_by_key(|(_, token)| token.expires_ms);
        Json(valid.into_iter().map(|(id, token)| to_api(*id, token)).collect())
    })
}

/// `POST /mesh/join-tokens`.
pub(super) async fn create(
    State(node_api): State<Shared>,
    body: Body,
) -> Result<Json<api::TemporaryToken>, ApiError> {
    let token = validate(&body.parse()?)?;
    // Every join token of a cluster pins the same root certificate, so copy the permanent worker
    // token and replace only its secret.
    let permanent = node_api.join_tokens()?.worker.parse::<JoinToken>();
    let permanent = permanent.map_err(|error| ApiError::unavailable(error.to_string()))?;
    let full_token = JoinToken { secret: node_api.fresh_id().to_be_bytes(), ..permanent };
    let id = full_token.id();
    node_api.propose(Command::CreateJoinToken { id, token }).await?;
    Ok(Json(api::TemporaryToken { token: full_token.to_string(), ..to_api(id, &token) }))
}

/// `DELETE /mesh/join-tokens/{id}`.
pub(super) async fn revoke(
    State(node_api): State<Shared>,
    Path(id): Path<String>,
) -> Result<(), ApiError> {
    let id = read(&node_api, |store| find::join_token(store, &id))??;
    node_api.propose(Command::RevokeJoinToken { id }).await.map(drop)
}

fn validate(request: &api::JoinTokenCreate) -> Result<TemporaryToken, ApiError> {
    let invalid = |reason| ApiError::bad_request(format!("cannot create a join token: {reason}"));
    let role = [Role::Worker, Role::Manager].into_iter().find(|role| role.name() == request.role);
    let role = role.ok_or_else(|| invalid("its role must be worker or manager"))?;
    let ttl = request.ttl.map_or(DAY, Duration::from_nanos);
    if !LIFETIMES.contains(&ttl) {
        return Err(invalid("--ttl must be between 1s and 8784h (366 days)"));
    }
    if request.uses == Some(0) {
        return Err(invalid("--uses must be at least 1, or be omitted for any number"));
    }
    let expires_ms = (Timestamp::now() + ttl).as_millisecond().unsigned_abs();
    Ok(TemporaryToken::new(role, expires_ms, request.uses))
}

fn to_api(id: TokenId, token: &TemporaryToken) -> api::TemporaryToken {
    api::TemporaryToken {
        id: id.to_string(),
        role: token.role.name().to_owned(),
        expires_at: convert::time(token.expires_ms),
        uses_left: token.uses_left,
        token: String::new(),
    }
}
