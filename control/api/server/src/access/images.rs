//! Keeps a deployer from the private images of other stacks.
//!
//! A node runs its own copy of an image if the pull fails. So where another stack has pulled an
//! image with a login, the registry must accept the deployer's login for it too.

use std::time::Duration;

use mesh_control::{command::Command, model::GrantKind, store::Store};
use mesh_image::{Credentials, Reference};
use mesh_types::spec::ServiceSpec;
use tokio::time::timeout;

use super::Access;
use crate::{ApiError, Shared, read};

const REGISTRY_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether two services have their images from one repository.
pub(crate) fn share_repository(one: &ServiceSpec, other: &ServiceSpec) -> bool {
    let repository = |spec| reference(spec).map(|image| image.familiar_name());
    repository(one) == repository(other)
}

fn reference(spec: &ServiceSpec) -> Option<Reference> {
    spec.task.image.parse().ok()
}

/// Checks the image that a deployer's command gives a service.
pub(super) async fn check(
    access: &Access,
    node_api: &Shared,
    command: &Command,
) -> Result<(), ApiError> {
    let (Command::CreateService { id, spec } | Command::UpdateService { id, spec, .. }) = command
    else {
        return Ok(());
    };
    let Some(image) = reference(spec) else { return Ok(()) };
    let grant = GrantKind::Image.of(&image.familiar_name());
    let needs_proof = read(node_api, |store| {
        store.services.get(id).is_none_or(|old| old.spec.task.image != spec.task.image)
            && is_private(access, store, &image)
    })?;
    if !needs_proof || access.user().is_some_and(|user| user.rights.allow(&grant)) {
        return Ok(());
    }
    let login = spec.task.container.registry_auth.as_ref();
    let login = login.and_then(|login| Credentials::from_header(login.0.as_bytes()).ok());
    let login = login.unwrap_or(Credentials::Anonymous);
    let why = match timeout(REGISTRY_TIMEOUT, node_api.registry().resolve(&image, &login)).await {
        Ok(Ok(_)) => return Ok(()),
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("no answer within {REGISTRY_TIMEOUT:?}"),
    };
    Err(access.refusal(format!(
        "another stack pulls {} with a login, and the registry does not give it to this user \
         ({why}): log in and use --with-registry-auth, or ask an admin for the grant {grant}",
        grant.value
    )))
}

/// Whether a foreign service pulls this repository or digest with a login.
fn is_private(access: &Access, store: &Store, image: &Reference) -> bool {
    let foreign = store.services.values().filter(|it| !access.sees_all_of(store, it.id));
    let specs = foreign.flat_map(|it| it.previous_spec.as_deref().into_iter().chain([&it.spec]));
    let private = specs.filter(|spec| spec.task.container.registry_auth.is_some());
    private.filter_map(reference).any(|theirs| {
        theirs.familiar_name() == image.familiar_name()
            || (image.digest().is_some() && theirs.digest() == image.digest())
    })
}
