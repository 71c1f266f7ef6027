//! The requests of a push: first the blobs by digest, then the manifest that refers to them.

use std::{fs::File, io::Read as _, path::Path, sync::atomic::Ordering};

use bytes::Bytes;
use futures::stream;
use http::{
    Method, Request, StatusCode, Uri,
    header::{AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, LOCATION},
};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use tokio::{
    sync::{mpsc, watch},
    time::timeout,
};

use super::{
    Body, RegistryError,
    manifest::Blob,
    repository::{
        ApiCall, Reply, Repository, blob_call, resolve_location, same_origin, timeout_error,
    },
};

/// An upload reads its file in chunks of this size. Up to `CHUNKS_AHEAD` chunks may wait to be
/// sent.
const CHUNK_BYTES: usize = 256 << 10;
const CHUNKS_AHEAD: usize = 4;

impl Repository<'_> {
    /// Checks that the registry accepts the credentials.
    pub(super) async fn login(&self) -> Result<(), RegistryError> {
        self.request(&ApiCall { accept: "*/*", ..ApiCall::default() }).await.map(drop)
    }

    /// Whether the registry already has a blob.
    pub(crate) async fn has_blob(&self, blob: &Blob) -> Result<bool, RegistryError> {
        let call = ApiCall { method: Method::HEAD, ..blob_call(blob, 0) };
        match self.request(&call).await {
            Ok(_) => Ok(true),
            // Treat a denied read as a missing blob: a user who may push does not necessarily have
            // read access yet.
            Err(RegistryError::NotFound { .. } | RegistryError::Denied { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Uploads a file as a blob. `report` is called with the number of bytes sent so far.
    pub(crate) async fn upload(
        &self,
        blob: &Blob,
        file: &Path,
        report: impl Fn(u64),
    ) -> Result<(), RegistryError> {
        let path = "blobs/uploads/".to_owned();
        let begin = ApiCall { method: Method::POST, path, accept: "*/*", ..ApiCall::default() };
        let mut retries = 0;
        loop {
            // A retry begins a new upload, since a registry may have discarded the failed one.
            let reply = self.request(&begin).await?;
            // Unlike other requests, an upload is retried even after a timeout, because the
            // registry has just answered and so is known to be up.
            match self.send_blob((&begin, reply), blob, file, &report).await {
                Err(error) if error.is_transient() => self.retries.wait(retries, error).await?,
                result => return result,
            }
            retries += 1;
        }
    }

    /// Sends a blob to the upload URL in `reply`, which is the registry's response to the request
    /// `begin`.
    async fn send_blob(
        &self,
        (begin, reply): (&ApiCall, Reply),
        blob: &Blob,
        file: &Path,
        report: &impl Fn(u64),
    ) -> Result<(), RegistryError> {
        let location = reply.response.headers().get(LOCATION);
        let index = self.first.load(Ordering::Relaxed);
        let endpoint = &self.endpoints[index];
        let base = endpoint.base.parse::<Uri>().map_err(|e| self.unusable(&e.to_string()))?;
        let url = location.and_then(|location| resolve_location(&base, location.to_str().ok()?));
        let url = url.ok_or_else(|| self.unusable("no upload location"))?;
        let separator = if url.query().is_some() { '&' } else { '?' };
        let mut request = Request::builder()
            .method(Method::PUT)
            .uri(format!("{url}{separator}digest={}", blob.digest))
            .header(CONTENT_TYPE, "application/octet-stream")
            .header(CONTENT_LENGTH, blob.size);
        let authorization = self.authorizations()[index].clone();
        // Send credentials only to the registry's own origin. On any other origin, the upload URL
        // alone authorises the write.
        if let Some(header) = authorization.filter(|_| same_origin(&url, &base)) {
            request = request.header(AUTHORIZATION, header);
        }
        let (body, mut sent) = body(file);
        let exchange = self.exchange_without_timeout(endpoint, request, body);
        tokio::pin!(exchange);
        let limit = self.registry.read_timeout;
        let response = loop {
            let step = async {
                tokio::select! {
                    response = &mut exchange => Some(response),
                    Ok(()) = sent.changed() => None,
                }
            };
            match timeout(limit, step).await {
                Ok(Some(response)) => break response?,
                Ok(None) => report(*sent.borrow_and_update()),
                Err(_) => return Err(timeout_error(endpoint.host.clone(), limit)),
            }
        };
        match response.status() {
            StatusCode::CREATED | StatusCode::OK | StatusCode::NO_CONTENT => Ok(()),
            _ => Err(self.response_error(endpoint, begin, response).await),
        }
    }

    /// Uploads the manifest under the image's tag. The registry must already have all its blobs.
    pub(crate) async fn put_manifest(
        &self,
        manifest: Bytes,
        media_type: String,
    ) -> Result<(), RegistryError> {
        let path = format!("manifests/{}", self.name.tag().unwrap_or("latest"));
        let content = Some((media_type, manifest));
        let call =
            ApiCall { method: Method::PUT, path, accept: "*/*", content, ..ApiCall::default() };
        self.request(&call).await.map(drop)
    }
}

/// Streams a file as a request body. The returned watch channel counts the bytes that the HTTP
/// client has taken from the body.
fn body(file: &Path) -> (Body, watch::Receiver<u64>) {
    let (sender, chunks) = mpsc::channel(CHUNKS_AHEAD);
    let file = file.to_owned();
    tokio::task::spawn_blocking(move || {
        let read = File::open(file).and_then(|mut file| {
            loop {
                let mut chunk = Vec::with_capacity(CHUNK_BYTES);
                file.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut chunk)?;
                if chunk.is_empty() || sender.blocking_send(Ok(Bytes::from(chunk))).is_err() {
                    return Ok(());
                }
            }
        });
        if let Err(error) = read {
            // Ignore a closed channel: the request has then already failed with its own error.
            let _ = sender.blocking_send(Err(error));
        }
    });
    let (counter, consumed) = watch::channel(0);
    let chunks = stream::unfold((chunks, counter), async |(mut chunks, counter)| {
        let chunk = chunks.recv().await?;
        if let Ok(chunk) = &chunk {
            counter.send_modify(|total| *total += chunk.len() as u64);
        }
        Some((chunk.map(Frame::data), (chunks, counter)))
    });
    (StreamBody::new(chunks).boxed_unsync(), consumed)
}
