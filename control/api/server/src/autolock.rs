//! `/swarm/unlock`, `/swarm/unlockkey`, and the text form of unlock keys.

use axum::{Json, extract::State};
use base64::{Engine as _, engine::general_purpose::STANDARD_NO_PAD};
use mesh_api::SwarmUnlock;
use mesh_control::model::UnlockKey;

use super::{
    error::ApiError,
    node_api::SwarmState,
    request::Body,
    shared::{Shared, read},
};

const PREFIX: &str = "SWMKEY-1-";

fn format_key(key: UnlockKey) -> String {
    format!("{PREFIX}{}", STANDARD_NO_PAD.encode(key.0))
}

pub(super) fn parse(text: &str) -> Result<UnlockKey, ApiError> {
    let bytes = text.trim().strip_prefix(PREFIX).and_then(|rest| STANDARD_NO_PAD.decode(rest).ok());
    let key = bytes.and_then(|bytes| bytes.try_into().ok());
    key.map(UnlockKey).ok_or_else(ApiError::invalid_unlock_key)
}

/// Returns the cluster's unlock key after a swarm update, or `None` if the update leaves autolock
/// off.
pub(super) fn next(
    node_api: &Shared,
    current: Option<UnlockKey>,
    on: bool,
    rotate: bool,
) -> Result<Option<UnlockKey>, ApiError> {
    if rotate && !on {
        return Err(ApiError::bad_request(
            "cannot rotate because autolock is not turned on: use `swarm update --autolock`",
        ));
    }
    let generate = || {
        let mut key = [0; 32];
        for half in key.chunks_mut(16) {
            half.copy_from_slice(&node_api.fresh_id().to_be_bytes());
        }
        UnlockKey(key)
    };
    Ok(on.then(|| current.filter(|_| !rotate).unwrap_or_else(generate)))
}

/// `GET /swarm/unlockkey`.
pub(super) async fn key(State(node_api): State<Shared>) -> Result<Json<SwarmUnlock>, ApiError> {
    let key = read(&node_api, |store| store.cluster.as_ref()?.unlock_key)?;
    Ok(Json(SwarmUnlock { unlock_key: key.map(format_key).unwrap_or_default() }))
}

/// `POST /swarm/unlock`.
pub(super) async fn unlock(State(node_api): State<Shared>, body: Body) -> Result<(), ApiError> {
    let input: SwarmUnlock = body.parse()?;
    if !matches!(node_api.local().swarm, SwarmState::Locked) {
        // Read the store only to get an error if this node is not a manager. As in Docker, "not a
        // manager" takes precedence over "not locked".
        node_api.recall(&mut |_| {})?;
        return Err(ApiError::not_locked());
    }
    node_api.unlock(parse(&input.unlock_key)?).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pasted_key_round_trips() {
        let key = UnlockKey([0xfb; 32]);
        let text = format_key(key);
        assert_eq!(parse(&format!(" {text}\r\n")), Ok(key));
        for bad in ["", PREFIX, &text[1..], &text[..text.len() - 3], &format!("{text}AAAA")] {
            assert_eq!(parse(bad), Err(ApiError::invalid_unlock_key()), "{bad}");
        }
    }
}
