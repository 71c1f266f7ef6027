//! What `docker commit` and `docker import` have in common: the name and the configuration of an
//! image with one new layer.

use axum::{extract::Request, http::StatusCode};
use jiff::Timestamp;
use mesh_image::{Credentials, Image, Reference, Saved, Source};
use serde_json::{Map, Value, json};

use super::{changes, names};
use crate::{error::ApiError, request::Params, shared::Shared, tar_body};

/// The settings of a container that its image gets.
const SETTINGS: [&str; 10] = [
    "Cmd",
    "Entrypoint",
    "Env",
    "ExposedPorts",
    "Healthcheck",
    "Labels",
    "StopSignal",
    "User",
    "Volumes",
    "WorkingDir",
];

pub(crate) fn name(params: &Params) -> Result<Option<Reference>, ApiError> {
    params.all("repo").last().map(|repo| names::tag(repo, params.text("tag"))).transpose()
}

/// Keeps an image and its compressed layers on the node, for as long as the result lives.
pub(crate) async fn saved(node_api: &Shared, image: &Image) -> Result<Saved, ApiError> {
    let source = Source {
        registry: node_api.registry(),
        credentials: &Credentials::Anonymous,
        known_to: None,
    };
    Ok(node_api.images().save(&[image.id.to_string()], source).await?)
}

/// Builds the new configuration from that of the image below, then the container's settings, then
/// the `requested` settings, and last the request's `changes`.
pub(crate) fn config(
    mut config: Map<String, Value>,
    (container, requested): (&Value, &Value),
    params: &Params,
    comment: &str,
) -> Result<Map<String, Value>, ApiError> {
    let mut settings =
        config.remove("config").filter(Value::is_object).unwrap_or_else(|| json!({}));
    for key in SETTINGS {
        if let Some(value) = container.get(key) {
            settings[key] = value.clone();
        }
        match (&requested[key], &mut settings[key]) {
            (Value::Object(new), old) => {
                new.iter().for_each(|(key, it)| changes::insert(old, key, it.clone()))
            }
            (Value::Array(new), Value::Array(old)) if key == "Env" => {
                let name = |entry: &Value| Some(entry.as_str()?.split('=').next()?.to_owned());
                old.retain(|old| new.iter().all(|new| name(new) != name(old)));
                old.extend_from_slice(new);
            }
            (new, old) if !new.is_null() && new != "" => *old = new.clone(),
            _ => {}
        }
    }
    let mut lines = params.all("changes").flat_map(str::lines).filter(|it| !it.trim().is_empty());
    lines.try_for_each(|line| changes::apply(&mut settings, line))?;
    mesh_api::strip_nulls(&mut settings);
    let step =
        json!({"created": Timestamp::now(), "author": params.text("author"), "comment": comment});
    config.extend(step.as_object().cloned().unwrap_or_default());
    // An image without a history gets none, since each layer would need an entry.
    if let Some(Value::Array(history)) = config.get_mut("history") {
        history.push(step);
    }
    config.insert("config".to_owned(), settings);
    Ok(config)
}

/// `POST /images/create?fromSrc=-`: makes an image of a tar archive of files.
pub(super) async fn import(
    node_api: &Shared,
    params: &Params,
    request: Request,
) -> Result<Image, ApiError> {
    if params.text("fromSrc") != "-" {
        let text = "docker import URL is not implemented by mesh: use `curl URL | docker import -`";
        return Err(ApiError::new(StatusCode::NOT_IMPLEMENTED, text));
    }
    let (name, platform) = (name(params)?, names::platform(params)?);
    let empty = [("os", platform.os), ("architecture", platform.architecture)].into_iter();
    let empty = empty.chain(platform.variant.map(|variant| ("variant", variant)));
    let mut empty = Map::from_iter(empty.map(|(key, value)| (key.to_owned(), value.into())));
    empty.insert("history".to_owned(), json!([]));
    let comment = params.all("message").last().unwrap_or("Imported from -");
    let config = config(empty, (&Value::Null, &Value::Null), params, comment)?;
    let add = |layer| node_api.images().derive(None, config, layer, name);
    let image = tar_body::upload(request, add).await??;
    let id = image.id.to_string();
    node_api.local_events().record("image", "import", id.clone(), [("name".to_owned(), id)].into());
    Ok(image)
}
