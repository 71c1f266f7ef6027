//! `/secrets` and `/configs`. They share handlers, and differ mainly in what their responses hold.

use std::time::Duration;

use axum::{
    Json,
    extract::{FromRequestParts, Path, State},
    http::{StatusCode, request::Parts},
};
use mesh_api as api;
use mesh_control::{
    command::{Command, Rejection},
    model::UpdateState,
    store::Store,
};
use mesh_types::{Revision, SecretId, secret::SecretKind};

use super::{
    access::{Access, Caller},
    convert,
    error::ApiError,
    find,
    node_api::trail::AUDIT,
    request::{Body, Params},
    shared::{Shared, manager, read, wait_while},
};

/// How long a request to remove a secret or config waits if a service update is still replacing
/// that object.
///
/// Clients consider an update done once its new tasks run, and may then remove the old secret or
/// config. But the update can still be rolled back for a moment longer, and a rollback would need
/// the old object.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(30);

/// Whether a request is about secrets or configs, according to its path.
pub(super) struct Kind(SecretKind);

/// The uid of the user who sent a request, for the audit log.
pub(super) struct Requester(Option<u32>);

impl<S: Send + Sync> FromRequestParts<S> for Requester {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        Ok(Self(match parts.extensions.get::<Caller>() {
            Some(Caller::Local { uid }) => *uid,
            _ => None,
        }))
    }
}

impl Requester {
    /// Writes an action to the audit log, with the user and the node.
    fn audit(&self, node_api: &Shared, action: &str, kind: SecretKind, name: &str) {
        let (kind, uid) = (kind.name(), self.0);
        let node = manager(node_api).map(tracing::field::display);
        tracing::info!(target: AUDIT, kind, payload = name, node, uid, "{action}");
    }
}

impl<S: Send + Sync> FromRequestParts<S> for Kind {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        let configs = parts.uri.path().starts_with("/configs");
        Ok(Self(if configs { SecretKind::Config } else { SecretKind::Secret }))
    }
}

/// `GET /secrets`, `GET /configs`.
pub(super) async fn list(
    Kind(kind): Kind,
    State(node_api): State<Shared>,
    access: Access,
    params: Params,
) -> Result<Json<Vec<api::Secret>>, ApiError> {
    let stored: &[&str] = match kind {
        SecretKind::Secret => &["id", "label", "name", "names"],
        SecretKind::Config => &["id", "label", "name"],
    };
    let filters = params.filters(stored)?;
    let secrets = read(&node_api, |store| {
        let all = store.secrets.of_kind(kind).filter(|secret| access.sees(secret));
        let wanted = all.filter(|secret| {
            let spec = &secret.spec;
            filters.any("id", |id| secret.id.to_string().starts_with(id))
                && filters.any("name", |name| spec.name.starts_with(name))
                && filters.any("names", |name| spec.name == name)
                && filters.labels("label", &spec.labels)
        });
        wanted.map(convert::secrets::secret).collect()
    })?;
    Ok(Json(secrets))
}

/// `GET /secrets/{id}`, `GET /configs/{id}`.
pub(super) async fn inspect(
    Kind(kind): Kind,
    State(node_api): State<Shared>,
    access: Access,
    Path(id): Path<String>,
) -> Result<Json<api::Secret>, ApiError> {
    read(&node_api, |store| {
        let secret = find::secret(store, kind, &id)?;
        if !access.sees(secret) {
            access.check_secret(secret)?;
        }
        Ok(Json(convert::secrets::secret(secret)))
    })?
}

/// `POST /secrets/create`, `POST /configs/create`.
pub(super) async fn create(
    Kind(kind): Kind,
    requester: Requester,
    State(node_api): State<Shared>,
    access: Access,
    body: Body,
) -> Result<(StatusCode, Json<api::SecretCreated>), ApiError> {
    let spec = convert::secrets::spec(body.parse()?)?;
    let (id, name) = (SecretId::from_bits(node_api.fresh_id()), spec.name.clone());
    access.propose(&node_api, Command::CreateSecret { id, kind, spec }).await?;
    requester.audit(&node_api, "created", kind, &name);
    Ok((StatusCode::CREATED, Json(api::SecretCreated { id: id.to_string() })))
}

/// `POST /secrets/{id}/update`, `POST /configs/{id}/update`. Only labels may change, but
/// `docker stack deploy` sends the whole spec each time.
pub(super) async fn update(
    Kind(kind): Kind,
    requester: Requester,
    State(node_api): State<Shared>,
    access: Access,
    Path(id): Path<String>,
    params: Params,
    body: Body,
) -> Result<(), ApiError> {
    let version = params.version(kind.name())?;
    let version = Revision::new(version).map_err(|err| ApiError::bad_request(err.to_string()))?;
    let input: api::SecretSpec = body.parse()?;
    let id = read(&node_api, |store| {
        let stored = find::secret(store, kind, &id)?;
        // Check access first: the comparison below reveals whether a guess of the value is right.
        access.check_secret(stored)?;
        let data = input.data.as_ref().map(|data| data.0.bytes()).filter(|data| !data.is_empty());
        let same = data.is_none_or(|data| data == stored.spec.data.bytes());
        let driver = input.driver.as_ref().map(|it| &it.name).filter(|name| !name.is_empty());
        let same_driver = driver.is_none() || driver == stored.spec.driver.as_ref();
        let templating = input.templating.as_ref().map(|it| &it.name).filter(|it| !it.is_empty());
        let same_templating = match templating {
            Some(name) => stored.spec.template && name == convert::secrets::GOLANG,
            // A missing `Templating` means "off" only if the request has data or a driver. A
            // request with only labels leaves templating unchanged.
            None => !stored.spec.template || (data.is_none() && driver.is_none()),
        };
        if input.name != stored.spec.name || !same || !same_driver || !same_templating {
            let reason = "only updates to Labels are allowed";
            let refusal = ApiError::from(Rejection::Invalid(reason.to_owned()));
            return Err(refusal.because(api::ErrorCause::Immutable));
        }
        Ok(stored.id)
    })??;
    access.propose(&node_api, Command::UpdateSecret { id, version, labels: input.labels }).await?;
    requester.audit(&node_api, "changed the labels", kind, &input.name);
    Ok(())
}

/// `DELETE /secrets/{id}`, `DELETE /configs/{id}`.
pub(super) async fn remove(
    Kind(kind): Kind,
    requester: Requester,
    State(node_api): State<Shared>,
    access: Access,
    Path(id): Path<String>,
) -> Result<StatusCode, ApiError> {
    let (id, name) = read(&node_api, |store| {
        let stored = find::secret(store, kind, &id)?;
        access.check_secret(stored).map(|()| (stored.id, stored.spec.name.clone()))
    })??;
    wait_while(&node_api, UPDATE_TIMEOUT, |store| will_be_released(store, id)).await?;
    access.propose(&node_api, Command::RemoveSecret { id }).await?;
    requester.audit(&node_api, "removed", kind, &name);
    Ok(StatusCode::NO_CONTENT)
}

/// Whether the secret or config is still needed only because running service updates might roll
/// back to it, or have yet to replace its tasks.
fn will_be_released(store: &Store, id: SecretId) -> bool {
    let mut held = store.may_return_to(id).chain(store.still_running_with(id)).peekable();
    held.peek().is_some()
        && held.all(|(_, state)| state == UpdateState::Updating)
        && store.users_of(id).next().is_none()
}
