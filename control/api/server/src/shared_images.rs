//! `/mesh/images`: the images that an admin gave to the cluster, and how services get pinned to
//! them.

pub(crate) mod names;

use std::time::Duration;

use axum::{Json, extract::State, http::HeaderMap};
use mesh_api as api;
use mesh_control::{
    command::Command,
    model::{Service, SharedImage},
    store::Store,
};
use mesh_image::{Credentials, Digest, Reference};
use mesh_types::{ServiceId, spec::TaskSpec};
use serde_json::Value;
use tokio::time::timeout;

use self::names::lookup;
use crate::{
    access::Access,
    error::ApiError,
    find, json_case,
    request::{Params, credentials},
    service_login,
    shared::{Shared, manager, read},
};

/// The longest name of an operating system or an architecture that is stored.
const PLATFORM_MAX: usize = 64;
/// How long a request waits to hear whether a registry has a tag.
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(5);

/// Keeps a service on its shared image if the update `input` names the same tag without a digest,
/// and nothing else gives that tag. Docker's CLI drops the digest when the registry is silent,
/// which would leave an imported service without a source for its image.
pub(super) async fn keep_unless_released(
    node_api: &Shared,
    access: &Access,
    service: &str,
    headers: &HeaderMap,
    input: &mut Value,
) -> Result<(), ApiError> {
    json_case::normalize_case::<api::ServiceSpec>(input);
    let Some(image) = input.pointer_mut("/TaskTemplate/ContainerSpec/Image") else { return Ok(()) };
    let Ok(wanted) = image.as_str().unwrap_or_default().parse::<Reference>() else { return Ok(()) };

    let current = read(node_api, |store| {
        let service = find::service(store, service)?;
        access.check_service(service)?;
        let task = &service.spec.task;
        let would_lose = is_copy_of(task, &wanted) && lookup(store, &wanted).is_none();
        Ok::<_, ApiError>(would_lose.then(|| task.clone()))
    })??;
    let Some(current) = current else { return Ok(()) };

    let mut login = credentials(headers)?;
    if login == Credentials::Anonymous {
        login = service_login::stored(current.container.registry_auth.as_ref())?;
    }

    if !is_released(node_api, &wanted, &login).await {
        *image = current.image.into();
    }
    Ok(())
}

/// Gives the new service `input` an import's copy of its tag, if nothing else gives that tag.
/// Returns a warning if it does.
pub(super) async fn use_imported(
    node_api: &Shared,
    headers: &HeaderMap,
    input: &mut Value,
) -> Option<String> {
    json_case::normalize_case::<api::ServiceSpec>(input);
    let image = input.pointer_mut("/TaskTemplate/ContainerSpec/Image")?;
    let wanted: Reference = image.as_str()?.parse().ok()?;
    let id = read(node_api, |store| imported_copy(store, &wanted)).ok()??;

    let login = credentials(headers).ok()?;
    if is_released(node_api, &wanted, &login).await {
        return None;
    }

    *image = wanted.pinned(id).to_string().into();
    Some(format!(
        "no registry gives {wanted}, so the service runs the copy from the Swarm: for a newer one, \
         push or share it, and deploy again"
    ))
}

fn imported_copy(store: &Store, name: &Reference) -> Option<Digest> {
    if name.digest().is_some() || lookup(store, name).is_some() {
        return None;
    }

    let imported = api::SharedImage::imported_name(&name.familiar_name(), name.tag()?);
    let shared = store.shared_images.iter().find(|shared| shared.name == imported)?;
    shared.image.id.parse().ok()
}

async fn is_released(node_api: &Shared, name: &Reference, login: &Credentials) -> bool {
    let answer = timeout(REGISTRY_TIMEOUT, node_api.registry().resolve(name, login)).await;
    matches!(answer, Ok(Ok(_)))
}

/// Says so if an update, other than a scaling, has left a service on the image of a shared tag.
pub(super) fn hidden_releases(store: &Store, service: &Service) -> Option<String> {
    let spec = &service.spec;
    let before = service.previous_spec.as_ref()?;
    if before.task.image != spec.task.image || before.mode != spec.mode {
        return None;
    }

    used_by(store, &spec.task).map(|shared| api::SharedImage::notice(&shared.name))
}

/// Warns if a service runs an image that this node has shared, and the node has since given the
/// name to another one, as by a new build.
pub(super) fn unshared_build(node_api: &Shared, service: ServiceId) -> Option<String> {
    let used = |store: &Store| used_by(store, &store.services.get(&service)?.spec.task).cloned();
    let SharedImage { name, image, node, .. } = read(node_api, used).ok()??;

    let own = node_api.images().find(&name)?;
    if manager(node_api) != Some(node) || own.id.to_string() == image.id {
        return None;
    }

    Some(format!(
        "the service runs {name} as it was shared, but this node has another image of that name by \
         now: to use that one, run `meshctl image share {name}`, and deploy again"
    ))
}

/// The image that is shared under a task's tag, if the task runs that one.
fn used_by<'a>(store: &'a Store, task: &TaskSpec) -> Option<&'a SharedImage> {
    let tag = task.image.parse::<Reference>().ok()?.tagged()?;
    lookup(store, &tag).filter(|shared| shared.is_used_by(task))
}

/// Whether a task runs a shared image under `tag`, which has no digest.
fn is_copy_of(task: &TaskSpec, tag: &Reference) -> bool {
    let own = task.image.parse::<Reference>().ok().and_then(|name| name.tagged());
    task.container.shared_image && own.as_ref() == Some(tag)
}

fn to_api(store: &Store, shared: &SharedImage) -> api::SharedImage {
    let (name, id) = (shared.name.clone(), shared.image.id.clone());
    api::SharedImage { name, id, node: store.node_name(shared.node) }
}

fn name(params: &Params) -> Result<Reference, ApiError> {
    let text = params.text("name");
    let is_id = mesh_types::image_id::ImageId::parse(text).is_some();
    text.parse().ok().filter(|it: &Reference| it.digest().is_none() && !is_id).ok_or_else(|| {
        ApiError::bad_request(format!("`{text}` is no NAME[:TAG]: tag the image, and share that"))
    })
}

/// `GET /mesh/images/shared`.
pub(super) async fn list(
    State(node_api): State<Shared>,
) -> Result<Json<Vec<api::SharedImage>>, ApiError> {
    read(&node_api, |store| Json(store.shared_images.iter().map(|it| to_api(store, it)).collect()))
}

/// `POST /mesh/images/share?name=NAME`. `node` has the image, by default this manager. `image`
/// is what it is called there, by default the same.
pub(super) async fn share(
    State(node_api): State<Shared>,
    params: Params,
) -> Result<Json<api::SharedImage>, ApiError> {
    let name = name(&params)?.to_string();
    let node = match params.text("node") {
        "" => manager(&node_api).ok_or_else(ApiError::worker)?,
        node => read(&node_api, |store| find::node(store, node).map(|node| node.id))??,
    };
    let wanted = Some(params.text("image")).filter(|it| !it.is_empty()).unwrap_or(&name);
    let holder = read(&node_api, |store| store.node_name(node))?;
    let image = node_api.image_facts(node, wanted).await?.ok_or_else(|| {
        ApiError::not_found(format!(
            "No such image: {wanted} on node {holder}: name the node that has it with --node"
        ))
    })?;
    let longest = image.platform.os.len().max(image.platform.architecture.len());
    if image.id.parse::<Digest>().is_err() || longest > PLATFORM_MAX {
        return Err(ApiError::internal(format!(
            "{wanted} on {holder} has no valid id or platform"
        )));
    }
    let shared = SharedImage { name, image, node };
    let view = read(&node_api, |store| to_api(store, &shared))?;
    node_api
        .propose(Command::ShareImage(Box::new(shared)))
        .await
        .map_err(ApiError::without_grpc)?;
    Ok(Json(view))
}

/// `POST /mesh/images/unshare?name=NAME`.
pub(super) async fn unshare(
    State(node_api): State<Shared>,
    params: Params,
) -> Result<(), ApiError> {
    let name = name(&params)?;
    if read(&node_api, |store| lookup(store, &name).is_none())? {
        return Err(ApiError::not_found(format!(
            "{name} is not shared: see `meshctl image shared`"
        )));
    }
    let done = node_api.propose(Command::UnshareImage { name: name.to_string() }).await;
    done.map(drop).map_err(ApiError::without_grpc)
}

#[cfg(test)]
mod tests {
    use mesh_control::model::ImageFacts;
    use mesh_types::{
        NodeId,
        spec::{Platform, Runtime},
    };

    use super::*;

    #[test]
    fn an_imported_copy_serves_its_service_and_leaves_the_tag_to_the_registry() {
        let id = Digest::of(b"copy");
        let platform = Platform { architecture: "amd64".into(), os: "linux".into() };
        let image = ImageFacts { id: id.to_string(), platform };
        let shared =
            SharedImage { name: "own:imported-1".into(), image, node: NodeId::from_bits(1) };
        let mut store = Store::default();
        store.shared_images.push(shared);

        let image = format!("own:1@{id}");
        let mut task = TaskSpec { image, runtime: Runtime::Oci, ..TaskSpec::default() };
        names::pin(&store, &mut task);
        assert!(task.container.shared_image);

        let release = format!("own:1@{}", Digest::of(b"release"));
        for (name, is_copy) in [("own:1", true), ("own:2", false), (release.as_str(), false)] {
            let name: Reference = name.parse().unwrap();
            assert_eq!(lookup(&store, &name), None);
            assert_eq!(is_copy_of(&task, &name), is_copy, "{name}");
            assert_eq!(imported_copy(&store, &name), is_copy.then_some(id), "{name}");
        }
    }
}
