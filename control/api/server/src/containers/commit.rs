//! `POST /commit`: makes an image of a container.

use axum::{Json, extract::State, http::StatusCode};
use mesh_image::Image;
use mesh_local::Status;
use serde_json::{Value, json};

use super::{events::record_event, files, inspect, lookup::find};
use crate::{
    error::ApiError,
    images::derive,
    request::{Body, Params},
    shared::Shared,
    tar_body::{self, Upload},
};

pub(crate) async fn commit(
    State(node_api): State<Shared>,
    params: Params,
    body: Body,
) -> Result<(StatusCode, Json<Value>), ApiError> {
    let requested = if body.is_absent() { Value::Null } else { body.value()? };
    // The container must not stay paused because the client has gone.
    let image = tokio::spawn(make_image(node_api, params, requested)).await;
    let image = image.map_err(|error| ApiError::internal(error.to_string()))??;
    Ok((StatusCode::CREATED, Json(json!({"Id": image.id.to_string()}))))
}

async fn make_image(node_api: Shared, params: Params, requested: Value) -> Result<Image, ApiError> {
    let (containers, found) = find(&node_api, params.text("container")).await?;
    let (name, image, task) = (derive::name(&params)?, files::image_of(&found)?, found.task());
    let mut view = json!(inspect::inspected(&found));
    match &found.stored {
        Some(stored) => inspect::stored::add_request(&mut view, &stored.spec.request),
        // The environment and the labels of a task describe its place in the cluster.
        None => {
            let config = view["Config"].as_object_mut();
            config.into_iter().for_each(|it| it.retain(|key, _| key != "Env" && key != "Labels"));
        }
    }
    let below = serde_json::from_str(&image.config.json).unwrap_or_default();
    let comment = params.text("comment");
    let config = derive::config(below, (&view["Config"], &requested), &params, comment)?;
    let base = derive::saved(&node_api, image).await?;
    let pauses = params.text("pause").is_empty() || params.flag("pause");
    let paused = if pauses && found.state() == Status::Running {
        let text = "a service's task cannot be paused: use --pause=false";
        let lifecycle = found.lifecycle(&*containers).ok_or_else(|| ApiError::conflict(text))?;
        lifecycle.set_paused(task, true).await?;
        Some(lifecycle)
    } else {
        None
    };
    let added = async {
        let (changes, files) =
            (files::changed(&found).await?, containers.files(task, false).await?);
        let layer = tar_body::produce(move |layer| files.root().export_changes(&changes, layer));
        let added = node_api.images().derive(Some(base), config, Upload::from(layer), name);
        added.await.map_err(ApiError::from)
    };
    let added = added.await;
    // The container may have been killed or removed meanwhile.
    if let Some(lifecycle) = paused
        && let Err(error) = lifecycle.set_paused(task, false).await
        && error.status.is_server_error()
    {
        return Err(error);
    }
    let image = added?;
    let details = [("comment", comment.to_owned()), ("imageID", image.id.to_string())];
    record_event(&node_api, &found.assignment, "commit", details);
    Ok(image)
}
