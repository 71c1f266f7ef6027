//! Into a registry: content by its digest, then the manifest that names it.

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
    repository::{Question, Repository, blob_question, redirected, silent},
};

/// Read from the disk at a time, and how many times ahead of the network.
const PIECE: usize = 256 << 10;
const PIECES_AHEAD: usize = 4;

impl Repository<'_> {
    /// Whether the registry knows who asks.
    pub(super) async fn login(&self) -> Result<(), RegistryError> {
        self.request(&Question { accept: "*/*", ..Question::default() }).await.map(drop)
    }

    /// Whether it has some content already.
    pub(crate) async fn has(&self, blob: &Blob) -> Result<bool, RegistryError> {
        let question = Question { method: Method::HEAD, ..blob_question(blob, 0) };
        match self.request(&question).await {
            Ok(_) => Ok(true),
            // Who may write perhaps need not be able to read yet.
            Err(RegistryError::NotFound { .. } | RegistryError::Denied { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Sends a file; `show` hears how many bytes are on their way.
    pub(crate) async fn upload(
        &self,
        blob: &Blob,
        file: &Path,
        show: impl Fn(u64),
    ) -> Result<(), RegistryError> {
        let path = "blobs/uploads/".to_owned();
        let begin = Question { method: Method::POST, path, accept: "*/*", ..Question::default() };
        let answer = self.request(&begin).await?;
        let location = answer.response.headers().get(LOCATION);
        let at = self.first.load(Ordering::Relaxed);
        let endpoint = &self.endpoints[at];
        let base = endpoint.base.parse::<Uri>().map_err(|e| self.unusable(&e.to_string()))?;
        let place = location.and_then(|location| redirected(&base, location.to_str().ok()?));
        let place = place.ok_or_else(|| self.unusable("it does not say where to upload to"))?;
        let more = if place.query().is_some() { '&' } else { '?' };
        let mut request = Request::builder()
            .method(Method::PUT)
            .uri(format!("{place}{more}digest={}", blob.digest))
            .header(CONTENT_TYPE, "application/octet-stream")
            .header(CONTENT_LENGTH, blob.size);
        let authorization = self.authorizations()[at].clone();
        // Other places are told by their address alone who may write.
        if let Some(own) = authorization.filter(|_| place.authority() == base.authority()) {
            request = request.header(AUTHORIZATION, own);
        }
        let (body, mut sent) = body(file);
        let exchange = self.exchange_slowly(endpoint, request, body);
        tokio::pin!(exchange);
        let silence = self.registry.silence;
        let response = loop {
            let step = async {
                tokio::select! {
                    response = &mut exchange => Some(response),
                    Ok(()) = sent.changed() => None,
                }
            };
            match timeout(silence, step).await {
                Ok(Some(response)) => break response?,
                Ok(None) => show(*sent.borrow_and_update()),
                Err(_) => return Err(silent(endpoint.host.clone(), silence)),
            }
        };
        match response.status() {
            StatusCode::CREATED | StatusCode::OK | StatusCode::NO_CONTENT => Ok(()),
            _ => Err(self.refusal(endpoint, &begin, response).await),
        }
    }

    /// Gives the image its name, once the registry has all that the manifest names.
    pub(crate) async fn name(
        &self,
        manifest: Bytes,
        media_type: String,
    ) -> Result<(), RegistryError> {
        let path = format!("manifests/{}", self.name.tag().unwrap_or("latest"));
        let content = Some((media_type, manifest));
        let question =
            Question { method: Method::PUT, path, accept: "*/*", content, ..Question::default() };
        self.request(&question).await.map(drop)
    }
}

/// A file as it is read, and how many bytes of it were taken.
fn body(file: &Path) -> (Body, watch::Receiver<u64>) {
    let (sender, pieces) = mpsc::channel(PIECES_AHEAD);
    let file = file.to_owned();
    tokio::task::spawn_blocking(move || {
        let read = File::open(file).and_then(|mut file| {
            loop {
                let mut piece = Vec::with_capacity(PIECE);
                file.by_ref().take(PIECE as u64).read_to_end(&mut piece)?;
                if piece.is_empty() || sender.blocking_send(Ok(Bytes::from(piece))).is_err() {
                    return Ok(());
                }
            }
        });
        if let Err(error) = read {
            // Whoever does not listen has an error of his own.
            let _ = sender.blocking_send(Err(error));
        }
    });
    let (moved, taken) = watch::channel(0);
    let pieces = stream::unfold((pieces, moved), async |(mut pieces, moved)| {
        let piece = pieces.recv().await?;
        if let Ok(piece) = &piece {
            moved.send_modify(|all| *all += piece.len() as u64);
        }
        Some((piece.map(Frame::data), (pieces, moved)))
    });
    (StreamBody::new(pieces).boxed_unsync(), taken)
}
