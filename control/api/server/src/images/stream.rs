//! Long-running image operations: pull, push, save and load. Progress is streamed as the JSON lines
//! that Docker's CLI displays.

use std::{io, time::Duration};

use axum::{
    body::Body,
    extract::{Request, State},
    http::{HeaderMap, header},
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use mesh_image::{ContentError, LayerState, LoadError, Progress, PullError, Source};
use serde_json::{Value, json};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::sleep,
};
use tokio_stream::wrappers::ReceiverStream;

use super::names::{platform, reference};
use crate::{
    error::ApiError,
    request::{Params, credentials},
    shared::Shared,
    tar_body,
};

/// The interval between progress updates. A user would not notice more frequent ones.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// How many lines are buffered for a slow reader.
const BUFFERED_MAX: usize = 8;
/// The maximum number of attempts per pull. A pull is repeated if the image is removed
/// concurrently.
const PULLS_MAX: usize = 3;

impl From<PullError> for ApiError {
    fn from(error: PullError) -> Self {
        match error {
            PullError::Registry(error) => error.into(),
            PullError::Store(error) => error.into(),
            error => Self::internal(error.to_string()),
        }
    }
}

impl From<ContentError> for ApiError {
    fn from(error: ContentError) -> Self {
        match error {
            ContentError::Registry(error) => error.into(),
            ContentError::Store(error) => error.into(),
            ContentError::NotFound(reason) => Self::not_found(reason),
            error => Self::internal(error.to_string()),
        }
    }
}

pub(super) fn line(value: &Value) -> Result<Bytes, io::Error> {
    Ok(format!("{value}\r\n").into())
}

pub(super) fn error_json(error: &ApiError) -> Value {
    json!({"errorDetail": {"message": error.message}, "error": error.message})
}

pub(super) fn lines(receiver: mpsc::Receiver<Result<Bytes, io::Error>>) -> Response {
    let headers = [(header::CONTENT_TYPE, "application/json")];
    (headers, Body::from_stream(ReceiverStream::new(receiver))).into_response()
}

/// Maps a layer's state to Docker's status text.
type StatusText = fn(LayerState) -> &'static str;

fn pull_status(state: LayerState) -> &'static str {
    match state {
        LayerState::Waiting => "Pulling fs layer",
        LayerState::Downloading { .. } => "Downloading",
        LayerState::Extracting => "Extracting",
        LayerState::Complete => "Pull complete",
        LayerState::Exists => "Already exists",
    }
}

fn push_status(state: LayerState) -> &'static str {
    match state {
        LayerState::Waiting => "Preparing",
        LayerState::Downloading { .. } | LayerState::Extracting => "Pushing",
        LayerState::Complete => "Pushed",
        LayerState::Exists => "Layer already exists",
    }
}

/// Returns a progress line for each layer whose state has changed since `before`. Adds a line if a
/// retry has begun since then.
fn progress_lines(before: &Progress, now: &Progress, status_text: StatusText) -> Vec<Value> {
    let changed = now.layers.iter().enumerate().filter(|(index, layer)| {
        before.layers.get(*index).is_none_or(|before| before.state != layer.state)
    });
    let retry = now.retry.iter().filter(|_| now.retry != before.retry);
    changed
        .map(|(_, layer)| {
            let detail = match layer.state {
                LayerState::Downloading { done, total } => json!({"current": done, "total": total}),
                _ => json!({}),
            };
            let status = status_text(layer.state);
            json!({"status": status, "progressDetail": detail, "id": layer.digest.short()})
        })
        .chain(retry.map(|retry| json!({"status": retry.to_string()})))
        .collect()
}

/// Runs a pull or push (`work`) and streams its progress. An error before the first progress update
/// becomes the HTTP status.
///
/// A slow client misses updates instead of blocking the work, since other requests may be waiting
/// for the same image. If the client disconnects, the work is cancelled.
async fn stream_progress(
    first: Value,
    mut progress: watch::Receiver<Progress>,
    status_text: StatusText,
    work: impl Future<Output = Result<Vec<Value>, ApiError>> + Send + 'static,
) -> Result<Response, ApiError> {
    let mut work = Box::pin(work);
    let early = tokio::select! {
        done = &mut work => Some(Ok(done?)),
        Ok(()) = progress.changed() => None,
    };
    let (sender, receiver) = mpsc::channel(BUFFERED_MAX);
    tokio::spawn(async move {
        let (end, mut ended) = oneshot::channel();
        let work = async move {
            let done = match early {
                Some(done) => done,
                None => work.await,
            };
            let _ = end.send(done.unwrap_or_else(|error: ApiError| vec![error_json(&error)]));
        };
        let report = async {
            sender.send(line(&first)).await?;
            let (mut before, mut last) = (Progress::default(), None);
            loop {
                let now = progress.borrow_and_update().clone();
                for new in progress_lines(&before, &now, status_text) {
                    sender.send(line(&new)).await?;
                }
                before = now;
                if let Some(last) = last {
                    for message in last {
                        sender.send(line(&message)).await?;
                    }
                    return Ok::<_, mpsc::error::SendError<_>>(());
                }
                tokio::select! {
                    Ok(messages) = &mut ended => last = Some(messages),
                    () = sleep(PROGRESS_INTERVAL) => {}
                }
            }
        };
        tokio::select! {
            () = sender.closed() => {}
            _ = async { tokio::join!(work, report) } => {}
        }
    });
    Ok(lines(receiver))
}

fn refuse_platform(params: &Params) -> Result<(), ApiError> {
    match params.text("platform") {
        "" => Ok(()),
        _ => Err(ApiError::not_implemented("--platform (platform)")),
    }
}

/// `POST /images/create`: pulls or imports an image.
pub(in super::super) async fn create(
    State(node_api): State<Shared>,
    headers: HeaderMap,
    params: Params,
    request: Request,
) -> Result<Response, ApiError> {
    if !params.text("fromSrc").is_empty() {
        let image = super::derive::import(&node_api, &params, request).await?;
        let answer = format!("{}\r\n", json!({"status": image.id.to_string()}));
        return Ok(([(header::CONTENT_TYPE, "application/json")], answer).into_response());
    }
    let image = params.text("fromImage").trim_end_matches(':');
    let name = match params.text("tag") {
        "" => image.to_owned(),
        digest if digest.contains(':') => format!("{image}@{digest}"),
        tag => format!("{image}:{tag}"),
    };
    let image_ref = reference(&name)?;
    let last = name.rsplit('/').next().unwrap_or_default();
    if !last.contains([':', '@']) {
        return Err(ApiError::not_implemented("pull --all-tags (no tag)"));
    }
    let platform = platform(&params)?;
    let credentials = credentials(&headers)?;
    let id = image_ref.digest().map(|digest| digest.to_string());
    let id = id.or(image_ref.tag().map(str::to_owned));
    let first = json!({"status": format!("Pulling from {}", image_ref.repository()), "id": id});
    let (sender, progress) = watch::channel(Progress::default());
    let work = async move {
        let images = node_api.images();
        let before = images.get(&image_ref).map(|image| image.id);
        let mut tries = 0;
        let image = loop {
            let registry = node_api.registry();
            let image = images.pull(registry, &image_ref, &credentials, &platform, &sender).await?;
            tries += 1;
            match images.pin(image.id).await {
                Ok(()) => break image,
                // The image was removed right after the pull, so pull it again.
                Err(_) if tries < PULLS_MAX => {}
                Err(error) => return Err(error.into()),
            }
        };
        let mut repo_digest = image.repo_digests.iter();
        let repo_digest =
            repo_digest.rfind(|name| name.familiar_name() == image_ref.familiar_name());
        let digest = image_ref.digest().or(repo_digest.and_then(mesh_image::Reference::digest));
        let messages = digest.map(|digest| json!({"status": format!("Digest: {digest}")}));
        let mut messages: Vec<_> = messages.into_iter().collect();
        let outcome = if before == Some(image.id) {
            "Image is up to date for"
        } else {
            "Downloaded newer image for"
        };
        messages.push(json!({"status": format!("Status: {outcome} {image_ref}")}));
        Ok(messages)
    };
    stream_progress(first, progress, pull_status, work).await
}

/// `POST /images/{name}/push`.
pub(super) async fn push(
    node_api: Shared,
    name: &str,
    params: &Params,
    headers: &HeaderMap,
) -> Result<Response, ApiError> {
    refuse_platform(params)?;
    let tag = params.text("tag").to_owned();
    if tag.is_empty() {
        return Err(ApiError::not_implemented("push --all-tags (no tag)"));
    }
    let image_ref = reference(&format!("{name}:{tag}"))?;
    let credentials = credentials(headers)?;
    let repository = format!("{}/{}", image_ref.registry(), image_ref.repository());
    let first = json!({"status": format!("The push refers to repository [{repository}]")});
    let (sender, progress) = watch::channel(Progress::default());
    let work = async move {
        let (images, registry) = (node_api.images(), node_api.registry());
        let pushed = images.push(registry, &image_ref, &credentials, &sender).await?;
        let (digest, size) = (pushed.digest.to_string(), pushed.size);
        Ok(vec![
            json!({"status": format!("{tag}: digest: {digest} size: {size}")}),
            json!({"progressDetail": {}, "aux": {"Tag": tag, "Digest": digest, "Size": size}}),
        ])
    };
    stream_progress(first, progress, push_status, work).await
}

/// `GET /images/get?names=…`: several images in one archive.
pub(in super::super) async fn get(
    State(node_api): State<Shared>,
    headers: HeaderMap,
    params: Params,
) -> Result<Response, ApiError> {
    let names = Vec::from_iter(params.all("names").map(str::to_owned));
    if names.is_empty() {
        return Err(ApiError::bad_request("no image specified: use names=NAME"));
    }
    save(node_api, &names, &params, &headers).await
}

/// Streams an archive of images.
pub(super) async fn save(
    node_api: Shared,
    names: &[String],
    params: &Params,
    headers: &HeaderMap,
) -> Result<Response, ApiError> {
    refuse_platform(params)?;
    let credentials = credentials(headers)?;
    let source =
        Source { registry: node_api.registry(), credentials: &credentials, known_to: None };
    let saved = node_api.images().save(names, source).await?;
    tar_body::download(move |archive| saved.write(archive))
}

/// `POST /images/load`: loads an archive of any size. A failed load also returns 200, with the
/// error in the body.
pub(in super::super) async fn load(
    State(node_api): State<Shared>,
    params: Params,
    request: Request,
) -> Result<Response, ApiError> {
    refuse_platform(&params)?;
    let loaded = tar_body::upload(request, |archive| node_api.images().load(archive)).await?;
    let messages = match loaded {
        Ok(images) => {
            let names = images.iter().flat_map(|(image, names)| match &names[..] {
                [] => vec![format!("Loaded image ID: {}\n", image.id)],
                names => names.iter().map(|name| format!("Loaded image: {name}\n")).collect(),
            });
            names.map(|name| json!({"stream": name})).collect()
        }
        Err(error) => vec![error_json(&ApiError::from(error))],
    };
    let (sender, receiver) = mpsc::channel(messages.len().max(1));
    for message in &messages {
        // The channel has room for all lines, so none is dropped.
        let _ = sender.try_send(line(message));
    }
    Ok(lines(receiver))
}

impl From<LoadError> for ApiError {
    fn from(error: LoadError) -> Self {
        Self::internal(error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use mesh_image::{Digest, LayerProgress, Retry};

    use super::*;

    #[test]
    fn only_changed_layers_are_reported() {
        let layer = |state| LayerProgress { digest: Digest::of(b""), state };
        let progress = |states: &[LayerState]| Progress {
            layers: states.iter().map(|state| layer(*state)).collect(),
            retry: None,
        };
        let (done, total) = (3, 8);
        let before = progress(&[LayerState::Exists, LayerState::Waiting]);
        let now = progress(&[LayerState::Exists, LayerState::Downloading { done, total }]);
        let line = json!({"status": "Downloading", "id": "e3b0c44298fc",
            "progressDetail": {"current": 3, "total": 8}});
        assert_eq!(progress_lines(&before, &now, pull_status), [line]);
        assert_eq!(progress_lines(&Progress::default(), &now, push_status).len(), 2);
        assert_eq!(progress_lines(&now, &now, push_status), Vec::<Value>::new());
    }

    #[test]
    fn a_retry_is_reported_once() {
        let retry = Retry { reason: "busy".into(), wait: Duration::from_secs(7), number: 2, of: 5 };
        let now = Progress { layers: Vec::new(), retry: Some(retry) };
        let line = json!({"status": "Retrying in 7 s (2 of 5): busy"});
        assert_eq!(progress_lines(&Progress::default(), &now, pull_status), [line]);
        assert_eq!(progress_lines(&now, &now, pull_status), Vec::<Value>::new());
    }

    /// The image has more layers than the buffer of progress lines can hold, and the client is not
    /// reading. The pull must finish anyway.
    #[tokio::test]
    async fn a_slow_client_does_not_block_the_work() {
        let (publisher, progress) = watch::channel(Progress::default());
        let (end, ended) = oneshot::channel();
        let work = async move {
            let layer = LayerProgress { digest: Digest::of(b""), state: LayerState::Waiting };
            publisher.send_replace(Progress::from(vec![layer; 4 * BUFFERED_MAX]));
            sleep(PROGRESS_INTERVAL).await;
            end.send(()).unwrap();
            Ok(vec![json!("the last")])
        };
        let answer =
            stream_progress(json!("the first"), progress, pull_status, work).await.unwrap();
        tokio::time::timeout(Duration::from_secs(10), ended).await.unwrap().unwrap();
        let body = axum::body::to_bytes(answer.into_body(), usize::MAX).await.unwrap();
        let body = String::from_utf8(body.to_vec()).unwrap();
        assert_eq!(body.lines().count(), 2 + 4 * BUFFERED_MAX, "{body}");
        assert!(body.ends_with("\"the last\"\r\n"), "{body}");
    }
}
