//! Drains the rest of a rejected request's body. Otherwise a client that is still sending would see
//! a broken connection instead of the response.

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

/// The time limit for reading and discarding the rest of a request's body. After it, the response
/// is sent anyway.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Receives the unread part of a body once the handler has dropped the body.
pub(super) struct UnreadBody(oneshot::Receiver<Body>);

/// Wraps a body for the handler, and returns a handle to the part that the handler leaves unread.
pub(super) fn wrap(body: Body) -> (Body, UnreadBody) {
    let (sender, rest) = oneshot::channel();
    (Body::new(ReturnOnDrop { body, sender: Some(sender) }), UnreadBody(rest))
}

impl UnreadBody {
    /// Reads and discards the unread part, until its end or the timeout.
    pub(super) async fn discard(mut self) {
        let Ok(rest) = self.0.try_recv() else { return };
        let mut rest = rest.into_data_stream();
        let read = async { while let Some(Ok(_)) = rest.next().await {} };
        let _ = timeout(DRAIN_TIMEOUT, read).await;
    }
}

/// A body that sends its unread part to [`UnreadBody`] when it is dropped.
struct ReturnOnDrop {
    body: Body,
    sender: Option<oneshot::Sender<Body>>,
}

impl Drop for ReturnOnDrop {
    fn drop(&mut self) {
        if let Some(sender) = self.sender.take() {
            // The receiver may be gone: it waits for the unread body only if the response was an
            // error.
            let _ = sender.send(mem::take(&mut self.body));
        }
    }
}

impl HttpBody for ReturnOnDrop {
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
