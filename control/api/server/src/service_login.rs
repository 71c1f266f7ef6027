//! The registry login that a service keeps, so that its nodes can pull its image.

use axum::http::HeaderMap;
use mesh_control::model::Service;
use mesh_image::{Credentials, Reference};
use mesh_types::{
    container::RegistryAuth,
    spec::{Runtime, ServiceSpec},
};

use crate::{
    error::ApiError,
    request::{REGISTRY_AUTH, credentials},
};

/// Puts the login that the client sent (`--with-registry-auth`) into the spec. If it sent none, the
/// one of `before` is kept unless the registry has changed. Returns a warning if the client meant
/// to send one.
pub(crate) fn authorize(
    spec: &mut ServiceSpec,
    headers: &HeaderMap,
    before: Option<&ServiceSpec>,
) -> Result<Option<String>, ApiError> {
    if spec.task.runtime == Runtime::Process {
        return Ok(None);
    }

    let sent = credentials(headers)?;
    if sent.has_secret() {
        // Nodes of 0.5 read only this spelling.
        spec.task.container.registry_auth = Some(RegistryAuth(sent.to_header()));
        return Ok(None);
    }

    // An empty login is no wish to remove the stored one. Clients also send it from a machine that
    // never logged in, and when a credential helper fails. A user name alone is as good as none.
    let before = before.filter(|before| registry(before) == registry(spec));
    let kept = before.and_then(|before| before.task.container.registry_auth.clone());
    let is_surprising = kept.is_some() && headers.contains_key(REGISTRY_AUTH);
    spec.task.container.registry_auth = kept;

    let name = &spec.name;
    Ok(is_surprising.then(|| {
        format!(
            "the client has no login for the registry, so service {name} keeps its stored one: log \
             in and repeat this, or remove it with `meshctl service update --registry-auth-rm \
             {name}`"
        )
    }))
}

/// The version whose login `spec` may keep. That is `before`, unless `spec` leaves its registry.
/// The previous version then counts, so that a typo in the registry's name costs no login.
pub(crate) fn login_source<'a>(
    service: &'a Service,
    before: &'a ServiceSpec,
    spec: &ServiceSpec,
) -> &'a ServiceSpec {
    if registry(before) == registry(spec) {
        return before;
    }
    service.previous_spec.as_deref().unwrap_or(before)
}

/// The login that a service has stored.
pub(crate) fn stored(login: Option<&RegistryAuth>) -> Result<Credentials, ApiError> {
    let Some(login) = login else { return Ok(Credentials::Anonymous) };

    Credentials::from_header(login.0.as_bytes()).map_err(|_| {
        ApiError::bad_request("the service's stored login is damaged: give --with-registry-auth")
    })
}

/// The registry of a service's image.
fn registry(spec: &ServiceSpec) -> Option<String> {
    let image = spec.task.image.parse::<Reference>().ok();
    image.map(|image| image.registry().to_owned())
}
