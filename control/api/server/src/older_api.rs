//! Gives clients of older API versions what Docker has since removed from its responses. Newer
//! fields stay, since scripts may read them at any version.
//!
//! Nothing is taken out for versions after 1.51: a client that negotiates gets such a version by an
//! upgrade of mesh alone, and its scripts must keep working.

use axum::{
    body::to_bytes,
    http::{HeaderValue, StatusCode, header},
    response::{IntoResponse as _, Response},
};
use serde_json::{Value, json};

use crate::error::ApiError;

/// Adapts the response of a route to API version 1.`minor`.
pub(crate) async fn adapt(route: &str, minor: u32, mut response: Response) -> Response {
    let is_ok = response.status() == StatusCode::OK;
    let Some(media) = response.headers_mut().get_mut(header::CONTENT_TYPE) else { return response };
    if minor < 42 && *media == "application/vnd.docker.multiplexed-stream" {
        *media = HeaderValue::from_static("application/vnd.docker.raw-stream");
    }
    let change: fn(&mut Value, u32) = match route {
        _ if !is_ok || *media != "application/json" => return response,
        "/images/json" if minor < 44 => |all, _| add_virtual_sizes(all),
        "/system/df" if minor < 44 => |usage, _| add_virtual_sizes(&mut usage["Images"]),
        "/images/{*image}" if minor < 50 => image,
        "/containers/{id}/json" if minor < 45 => |container, _| add_id_to_aliases(container),
        _ => return response,
    };
    // A push has the same route as an inspection, but streams its progress.
    if axum::body::HttpBody::size_hint(response.body()).exact().is_none() {
        return response;
    }
    let (mut head, body) = response.into_parts();
    let bytes = to_bytes(body, usize::MAX).await.unwrap_or_default();
    let mut value = match serde_json::from_slice(&bytes) {
        Ok(value) => value,
        Err(error) => return ApiError::internal(error.to_string()).into_response(),
    };
    change(&mut value, minor);
    head.headers.remove(header::CONTENT_LENGTH);
    Response::from_parts(head, value.to_string().into())
}

fn add_virtual_sizes(images: &mut Value) {
    for image in images.as_array_mut().into_iter().flatten() {
        image["VirtualSize"] = image["Size"].clone();
    }
}

fn image(image: &mut Value, minor: u32) {
    if !image.is_object() {
        return;
    }
    let unset = json!({"AttachStderr": false, "AttachStdin": false, "AttachStdout": false,
        "Domainname": "", "Hostname": "", "Image": "", "OpenStdin": false, "StdinOnce": false,
        "Tty": false, "Cmd": null, "Entrypoint": null, "Env": null, "Labels": null,
        "OnBuild": null, "User": "", "Volumes": null, "WorkingDir": ""});
    let own = std::mem::replace(&mut image["Config"], unset.clone());
    for (key, value) in own.as_object().into_iter().flatten() {
        image["Config"][key] = value.clone();
    }
    if minor < 45 {
        image["ContainerConfig"] = unset;
    }
    if minor < 44 {
        image["VirtualSize"] = image["Size"].clone();
    }
}

fn add_id_to_aliases(container: &mut Value) {
    let id = json!(container["Id"].as_str().and_then(|id| id.get(..12)));
    let networks = container["NetworkSettings"]["Networks"].as_object_mut();
    for network in networks.into_iter().flat_map(serde_json::Map::values_mut) {
        let mut aliases = network["Aliases"].as_array().cloned().unwrap_or_default();
        if network["DNSNames"].as_array().is_some_and(|it| it.contains(&id))
            && !aliases.contains(&id)
        {
            aliases.push(id.clone());
            network["Aliases"] = aliases.into();
        }
    }
}
