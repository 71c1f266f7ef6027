//! Prevents a deployer from running private images that nodes have pulled for other users.
//!
//! A node runs its cached image if the pull fails, and the managers do not know who pulled that
//! image. So the deployer must have access to the image in its registry.

use std::time::Duration;

use mesh_control::{command::Command, model::GrantKind};
use mesh_image::Reference;
use mesh_types::{
    image_id::ImageId,
    spec::{Runtime, ServiceSpec},
};
use tokio::time::timeout;

use super::Access;
use crate::{
    error::ApiError,
    service_login,
    shared::{Shared, read},
};

const REGISTRY_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether two services use images from the same repository.
pub(crate) fn share_repository(one: &ServiceSpec, other: &ServiceSpec) -> bool {
    let repository = |spec| reference(spec).map(|image| image.familiar_name());
    repository(one) == repository(other)
}

fn reference(spec: &ServiceSpec) -> Option<Reference> {
    spec.task.image.parse().ok()
}

/// If `command` creates or updates a service, checks that the deployer may use the service's image.
pub(super) async fn check(
    access: &Access,
    node_api: &Shared,
    command: &Command,
) -> Result<(), ApiError> {
    let (Command::CreateService { id, spec } | Command::UpdateService { id, spec, .. }) = command
    else {
        return Ok(());
    };
    // A host program or an image id has no registry that could confirm access. Skipping the check
    // is safe, because a deployer needs an admin's grant to use either.
    if spec.task.runtime == Runtime::Process || ImageId::parse(&spec.task.image).is_some() {
        return Ok(());
    }
    let Some(image) = reference(spec) else { return Ok(()) };
    let grant = GrantKind::Image.of(&image.familiar_name());
    let needs_proof = read(node_api, |store| {
        let old = store.services.get(id).map(|old| &old.spec.task);
        old.is_none_or(|old| old.runtime != Runtime::Oci || old.image != spec.task.image)
    })?;
    if !needs_proof || access.user().is_some_and(|user| user.rights.allow(&grant)) {
        return Ok(());
    }
    if spec.task.container.shared_image {
        return Err(
            access.refusal(format!("{image} is shared: ask an admin for the grant {grant}"))
        );
    }
    let login = service_login::stored(spec.task.container.registry_auth.as_ref())?;
    let reason = match timeout(REGISTRY_TIMEOUT, node_api.registry().resolve(&image, &login)).await
    {
        Ok(Ok(_)) => return Ok(()),
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("no answer within {REGISTRY_TIMEOUT:?}"),
    };
    Err(access.refusal(format!(
        "the registry does not give this user access to {image} ({reason}), and a node's copy may \
         be someone else's: check the name, log in and use --with-registry-auth, or ask an admin \
         for the grant {grant}"
    )))
}
