//! `/images`: this node's images and the operations on them. Long-running operations are in
//! [`stream`].

pub(crate) mod build;
mod buildah;
pub(crate) mod buildkit;
mod changes;
pub(crate) mod derive;
mod dockerfile;
mod grpc;
mod names;
mod protobuf;
pub(crate) mod session;
mod stream;

use std::collections::{BTreeMap, BTreeSet};

use axum::{
    Json,
    extract::{Path, State},
    http::{HeaderMap, StatusCode},
    response::{IntoResponse, Response},
};
use jiff::Timestamp;
use mesh_api as api;
use mesh_credentials::{address::host, json::field};
use mesh_image::{Credentials, Image, Reference, RemoveError, Removed, StoreError};
use serde_json::{Value, json};

pub(super) use self::stream::{create, get, load};
use super::{
    error::ApiError,
    image_fields::{forms, labels},
    request::{Body, Filters, Params},
    shared::Shared,
    time::until_ms,
    version::Minor,
};

impl From<StoreError> for ApiError {
    fn from(error: StoreError) -> Self {
        let status = match &error {
            StoreError::Remove(RemoveError::NotFound(_)) => StatusCode::NOT_FOUND,
            StoreError::Remove(_) => StatusCode::CONFLICT,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self::new(status, error.to_string())
    }
}

fn strings<T: ToString>(values: &[T]) -> Vec<String> {
    values.iter().map(T::to_string).collect()
}

fn created(image: &Image) -> Option<Timestamp> {
    image.config.oci.created().as_ref()?.parse().ok()
}

pub(super) fn summary(image: &Image) -> api::ImageSummary {
    api::ImageSummary {
        id: image.id.to_string(),
        parent_id: String::new(),
        repo_tags: strings(&image.repo_tags),
        repo_digests: strings(&image.repo_digests),
        created: created(image).map_or(0, Timestamp::as_second),
        size: image.size,
        shared_size: -1,
        labels: labels(&image.config),
        containers: -1,
    }
}

/// Lists the images, each with its shared size and its number of containers, and returns the total
/// size of all layers.
pub(super) fn summaries(node_api: &Shared) -> (Vec<api::ImageSummary>, u64) {
    let (images, uses) = (node_api.images().list(), node_api.images().uses());
    let mut owners: BTreeMap<_, usize> = BTreeMap::new();
    for layer in images.iter().flat_map(|image| image.layers.iter().collect::<BTreeSet<_>>()) {
        *owners.entry(layer).or_default() += 1;
    }
    let rows = images.iter().map(|image| {
        let layers = image.layers.iter().zip(&image.layer_sizes);
        let shared: u64 = layers.filter(|(layer, _)| owners[layer] > 1).map(|(_, s)| s).sum();
        api::ImageSummary {
            shared_size: shared.try_into().unwrap_or(i64::MAX),
            containers: uses.get(&image.id).map_or(0, |uses| *uses as i64),
            ..summary(image)
        }
    });
    (rows.collect(), unpacked_size(&images))
}

/// The total size of all layers in bytes. Shared layers count once.
fn unpacked_size(images: &[Image]) -> u64 {
    let layers = images.iter().flat_map(|image| image.layers.iter().zip(&image.layer_sizes));
    layers.collect::<BTreeMap<_, _>>().into_values().sum()
}

pub(super) fn find(node_api: &Shared, name: &str) -> Result<Image, ApiError> {
    let display_name =
        || name.parse::<Reference>().map_or(name.to_owned(), |name| name.to_string());
    let missing = || ApiError::not_found(format!("No such image: {}", display_name()));
    node_api.images().find(name).ok_or_else(missing)
}

/// `GET /images/json`.
pub(super) async fn list(
    State(node_api): State<Shared>,
    Minor(minor): Minor,
    params: Params,
) -> Result<Json<Vec<api::ImageSummary>>, ApiError> {
    if minor >= 54 && params.flag("identity") {
        return Err(ApiError::not_implemented("the verified origin of images (identity)"));
    }

    let filters =
        params.filters(&["before", "since", "dangling", "label", "reference", "until"])?;
    filters.only("dangling", &["true", "false", "1", "0"])?;
    let (dangling, until_ms) = (dangling(&filters), until_ms(&filters)?);
    let bound = |key| {
        let first = filters.values(key).and_then(|names| names.first());
        first.map(|name| find(&node_api, name).map(|image| created(&image))).transpose()
    };
    let (before, since) = (bound("before")?, bound("since")?);
    let mut images = node_api.images().list();
    images.retain(|image| {
        let created_at = created(image);
        dangling.is_none_or(|wanted| wanted == image.repo_tags.is_empty())
            && until_ms.is_none_or(|until| is_older(image, until))
            && before.is_none_or(|before| created_at < before)
            && since.is_none_or(|since| created_at > since)
            && filters.labels("label", &labels(&image.config))
    });
    let mut rows: Vec<_> = images.iter().map(summary).collect();
    if filters.values("reference").is_some() {
        // Within each listed image, also hide the names that do not match the filter.
        for image in &mut rows {
            let wanted =
                |name: &String| filters.any("reference", |pattern| name_matches(name, pattern));
            image.repo_tags.retain(wanted);
            image.repo_digests.retain(wanted);
        }
        rows.retain(|image| !image.repo_tags.is_empty() || !image.repo_digests.is_empty());
    }
    if params.flag("shared-size") {
        let all: BTreeMap<_, _> =
            summaries(&node_api).0.into_iter().map(|image| (image.id, image.shared_size)).collect();
        rows.iter_mut().for_each(|i| i.shared_size = all.get(&i.id).copied().unwrap_or(-1));
    }
    if minor >= 52 {
        let uses = node_api.images().uses();
        let by_id = BTreeMap::from_iter(uses.iter().map(|(id, count)| (id.to_string(), *count)));
        for row in &mut rows {
            row.containers = by_id.get(&row.id).map_or(0, |count| *count as i64);
        }
    }
    rows.sort_by_key(|image| std::cmp::Reverse(image.created));
    Ok(Json(rows))
}

fn dangling(filters: &Filters) -> Option<bool> {
    let values = filters.values("dangling")?;
    Some(values.iter().any(|value| value == "true" || value == "1"))
}

fn is_older(image: &Image, until_ms: u64) -> bool {
    let created_at = created(image).map_or(0, Timestamp::as_millisecond);
    u64::try_from(created_at).unwrap_or(0) < until_ms
}

/// Whether a pattern matches a name in any of its [`forms`].
fn name_matches(name: &str, pattern: &str) -> bool {
    forms(name).iter().any(|form| matches(form.as_bytes(), pattern.as_bytes()))
}

/// Matches a glob pattern. `*` and `?` do not match a slash.
fn matches(text: &[u8], pattern: &[u8]) -> bool {
    let (mut at, mut next, mut star) = (0, 0, None);
    while at < text.len() {
        match pattern.get(next) {
            Some(b'*') => {
                star = Some((next, at));
                next += 1;
            }
            Some(wanted) if *wanted == text[at] || (*wanted == b'?' && text[at] != b'/') => {
                (at, next) = (at + 1, next + 1);
            }
            _ => match star {
                // Backtrack: the last `*` consumes one more character.
                Some((star_index, taken)) if text[taken] != b'/' => {
                    star = Some((star_index, taken + 1));
                    (at, next) = (taken + 1, star_index + 1);
                }
                _ => return false,
            },
        }
    }
    pattern[next..].iter().all(|rest| *rest == b'*')
}

/// `GET /images/{name}/json`, `/history` and `/get`.
pub(super) async fn read(
    State(node_api): State<Shared>,
    Path(path): Path<String>,
    headers: HeaderMap,
    params: Params,
) -> Result<Response, ApiError> {
    match path.rsplit_once('/') {
        // The parameter `manifests=1` is ignored. Docker's classic image store ignores it too,
        // since it keeps only one platform of each image.
        Some((name, "json")) => Ok(Json(inspect(&find(&node_api, name)?)).into_response()),
        Some((name, "history")) => Ok(Json(history(&find(&node_api, name)?)).into_response()),
        Some((name, "get")) => stream::save(node_api, &[name.to_owned()], &params, &headers).await,
        _ => Err(ApiError::unknown_route()),
    }
}

fn inspect(image: &Image) -> api::ImageInspect {
    let mut raw: Value = serde_json::from_str(&image.config.json).unwrap_or_default();
    let text = |key: &str| raw[key].as_str().unwrap_or_default().to_owned();
    let platform = image.config.platform.clone();
    let layers = image.layers.iter().rev().map(|layer| layer.display().to_string());
    api::ImageInspect {
        id: image.id.to_string(),
        repo_tags: strings(&image.repo_tags),
        repo_digests: strings(&image.repo_digests),
        parent: String::new(),
        comment: text("comment"),
        created: text("created"),
        docker_version: text("docker_version"),
        author: text("author"),
        architecture: platform.architecture,
        variant: platform.variant.unwrap_or_default(),
        os: platform.os,
        size: image.size,
        graph_driver: api::GraphDriver {
            data: [("LowerDir".to_owned(), layers.collect::<Vec<_>>().join(":"))].into(),
            name: "overlay2".to_owned(),
        },
        root_fs: api::RootFs { kind: "layers".to_owned(), layers: strings(&image.config.diff_ids) },
        metadata: json!({"LastTagTime": "0001-01-01T00:00:00Z"}),
        config: raw["config"].take(),
    }
}

fn history(image: &Image) -> Vec<api::ImageHistory> {
    let mut sizes = image.layer_sizes.iter();
    let steps = image.config.oci.history().iter().flatten().map(|step| {
        let empty = step.empty_layer().unwrap_or(false);
        let created_at = step.created().as_ref().and_then(|at| at.parse::<Timestamp>().ok());
        api::ImageHistory {
            id: "<missing>".to_owned(),
            created: created_at.map_or(0, Timestamp::as_second),
            created_by: step.created_by().clone().unwrap_or_default(),
            tags: None,
            size: if empty { 0 } else { sizes.next().copied().unwrap_or(0) },
            comment: step.comment().clone().unwrap_or_default(),
        }
    });
    let mut steps: Vec<_> = steps.collect();
    // Some image builders record no history. Add a placeholder entry for each layer that has none.
    steps.extend(sizes.map(|size| api::ImageHistory {
        id: "<missing>".to_owned(),
        size: *size,
        ..api::ImageHistory::default()
    }));
    steps.reverse();
    if let Some(last) = steps.first_mut() {
        last.id = image.id.to_string();
        last.tags = (!image.repo_tags.is_empty()).then(|| strings(&image.repo_tags));
    }
    steps
}

/// `POST /images/{name}/tag` and `/push`.
pub(super) async fn change(
    State(node_api): State<Shared>,
    Path(path): Path<String>,
    headers: HeaderMap,
    params: Params,
) -> Result<Response, ApiError> {
    match path.rsplit_once('/') {
        Some((name, "tag")) => tag(&node_api, name, &params).await.map(IntoResponse::into_response),
        Some((name, "push")) => stream::push(node_api, name, &params, &headers).await,
        _ => Err(ApiError::unknown_route()),
    }
}

async fn tag(node_api: &Shared, name: &str, params: &Params) -> Result<StatusCode, ApiError> {
    let image = find(node_api, name)?;
    let target = names::tag(params.text("repo"), params.text("tag"))?;
    node_api.images().tag(image.id, &target).await?;
    node_api.images().pin(image.id).await?;
    Ok(StatusCode::CREATED)
}

/// `DELETE /images/{name}`.
pub(super) async fn remove(
    State(node_api): State<Shared>,
    Path(name): Path<String>,
    params: Params,
) -> Result<Json<Vec<api::ImageDeleted>>, ApiError> {
    let removed = node_api.images().remove(&name, params.flag("force")).await?;
    Ok(Json(removed.into_iter().map(deleted).collect()))
}

fn deleted(removed: Removed) -> api::ImageDeleted {
    match removed {
        Removed::Untagged(name) => {
            api::ImageDeleted { untagged: Some(name.to_string()), deleted: None }
        }
        Removed::Deleted(id) => api::ImageDeleted { untagged: None, deleted: Some(id.to_string()) },
    }
}

/// `POST /images/prune`: removes unused images without a tag. With `dangling=false` it also removes
/// unused tagged images.
pub(super) async fn prune(
    State(node_api): State<Shared>,
    params: Params,
) -> Result<Json<api::ImagesPruned>, ApiError> {
    let filters = params.filters(&["dangling", "label", "label!", "until"])?;
    filters.only("dangling", &["true", "false", "1", "0"])?;
    let (all, until_ms) = (dangling(&filters) == Some(false), until_ms(&filters)?);
    let images = node_api.images();
    let (mut before, mut deletions) = (images.list(), Vec::new());
    let size = unpacked_size(&before);
    before.retain(|image| {
        (all || image.repo_tags.is_empty())
            && until_ms.is_none_or(|until| is_older(image, until))
            && filters.labels("label", &labels(&image.config))
            && filters.no_labels("label!", &labels(&image.config))
    });

    // One image that cannot be removed fails the request, but does not keep the others.
    let mut outcome: Result<(), ApiError> = Ok(());
    for image in &before {
        // Removals are slow, so an image may have come into use since the prune began.
        if images.uses().contains_key(&image.id) {
            continue;
        }
        match images.remove(&image.id.to_string(), true).await {
            Ok(removed) => deletions.extend(removed.into_iter().map(deleted)),
            // Skip an image that came into use or was removed after it was listed.
            Err(StoreError::Remove(_)) => {}
            Err(error) => outcome = outcome.and(Err(error.into())),
        }
    }

    let space_reclaimed = size.saturating_sub(unpacked_size(&images.list()));
    let attributes = api::Map::from([("reclaimed".to_owned(), space_reclaimed.to_string())]);
    node_api.local_events().record("image", "prune", String::new(), attributes);
    let images_deleted = (!deletions.is_empty()).then_some(deletions);
    outcome.map(|()| Json(api::ImagesPruned { images_deleted, space_reclaimed }))
}

/// `POST /auth`: checks credentials against a registry.
pub(super) async fn login(
    State(node_api): State<Shared>,
    body: Body,
) -> Result<Json<Value>, ApiError> {
    let input = body.value()?;
    let address = field(&input, "serveraddress").and_then(Value::as_str).unwrap_or_default();

    let credentials = Credentials::from_json(&input)
        .map_err(|_| ApiError::bad_request("the user name and password must be strings"))?;
    if credentials == Credentials::Anonymous {
        return Err(ApiError::bad_request("a user name and a password are required"));
    }

    node_api.registry().login(host(address), &credentials).await?;
    Ok(Json(json!({"Status": "Login Succeeded", "IdentityToken": ""})))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_matched_as_docker_does() {
        for (name, pattern) in [
            ("nginx:latest", "nginx"),
            ("nginx:latest", "nginx:lat*"),
            ("nginx:latest", "ng?n*"),
            ("registry.test:5000/a/b:1", "registry.test:5000/a/b"),
            ("registry.test:5000/a/b:1", "*/a/b:1"),
            ("a/b@sha256:00", "a/b"),
        ] {
            assert!(name_matches(name, pattern), "{name} {pattern}");
        }
        for (name, pattern) in [("nginx:latest", "ngin"), ("a/b:1", "*"), ("a/b:1", "a/?")] {
            assert_eq!(name_matches(name, pattern), pattern == "a/?", "{name} {pattern}");
        }
    }
}
