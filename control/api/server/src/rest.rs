//! What a client still sends when its request is refused. It is read to its end: else the client
//! sees a broken connection instead of the answer.

use std::{
    mem,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use axum::body::{Body, HttpBody};
use bytes::Bytes;
use futures::StreamExt as _;
use hyper::body::{Frame, SizeHint};
use tokio::{sync::oneshot, time::timeout};

/// Who sends for longer than this gets the answer all the same.
const PATIENCE: Duration = Duration::from_secs(10);

/// What is left of a body once nobody reads it any more.
pub(super) struct Rest(oneshot::Receiver<Body>);

/// A body for whoever handles the request, and what will be left of it.
pub(super) fn lend(body: Body) -> (Body, Rest) {
    let (back, rest) = oneshot::channel();
    (Body::new(Lent { body, back: Some(back) }), Rest(rest))
}

impl Rest {
    /// Reads it to its end.
    pub(super) async fn discard(mut self) {
        let Ok(rest) = self.0.try_recv() else { return };
        let mut rest = rest.into_data_stream();
        let read = async { while let Some(Ok(_)) = rest.next().await {} };
        let _ = timeout(PATIENCE, read).await;
    }
}

/// Gives the body back when it is dropped.
struct Lent {
    body: Body,
    back: Option<oneshot::Sender<Body>>,
}

impl Drop for Lent {
    fn drop(&mut self) {
        if let Some(back) = self.back.take() {
            // Who was answered well has nobody who waits for it.
            let _ = back.send(mem::take(&mut self.body));
        }
    }
}

impl HttpBody for Lent {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
