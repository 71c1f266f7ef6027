//! `/mesh/images`: the images that an admin gave to the cluster, and how services get pinned to
//! them.

use axum::{Json, extract::State};
use mesh_api as api;
use mesh_control::{command::Command, model::SharedImage, store::Store};
use mesh_image::{Digest, Reference};
use mesh_types::spec::{Runtime, TaskSpec};

use crate::{
    error::ApiError,
    find,
    node_api::Question,
    request::Params,
    shared::{Shared, manager, read},
};

/// The longest name of an operating system or an architecture that is stored.
const PLATFORM_MAX: usize = 64;

/// Finds the shared image that a name stands for: by its digest if it has one, else by its tag.
pub(crate) fn lookup<'a>(store: &'a Store, name: &Reference) -> Option<&'a SharedImage> {
    let (repository, digest) = (name.familiar_name(), name.digest().map(|it| it.to_string()));
    store.shared_images.iter().find(|shared| {
        let (own_repository, tag) = shared.name.rsplit_once(':').unwrap_or_default();
        own_repository == repository
            && digest.as_ref().map_or(name.tag() == Some(tag), |it| *it == shared.image.id)
    })
}

/// Pins a task to the shared image that its name stands for, if there is one.
pub(crate) fn pin(store: &Store, task: &mut TaskSpec) {
    if task.runtime == Runtime::Oci
        && let Ok(name) = task.image.parse::<Reference>()
        && let Some(id) = lookup(store, &name).and_then(|it| it.image.id.parse().ok())
    {
        (task.image, task.container.shared_image) = (name.pinned(id).to_string(), true);
    }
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
    let (mut answer, holder) = (None, read(&node_api, |store| store.node_name(node))?);
    node_api.ask(Some(node), Question::Image(wanted, &mut answer)).await?;
    let too_old = || ApiError::bad_request(format!("a shared image: upgrade meshd on {holder}"));
    let image = answer.ok_or_else(too_old)?.ok_or_else(|| {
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
