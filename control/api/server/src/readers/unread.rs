//! Bounds the memory of large answers that clients have yet to read.
//!
//! When it runs short, the client that has read nothing for longest loses its connection. The
//! answer's stated length tells that client that it is incomplete.

use std::{
    io,
    pin::Pin,
    sync::{Arc, Weak},
    task::{Context, Poll},
    time::{Duration, Instant},
};

use axum::{
    body::{Body, HttpBody, to_bytes},
    response::Response,
};
use bytes::Bytes;
use hyper::body::{Frame, SizeHint};
use parking_lot::Mutex;

use crate::error::ApiError;

/// The most bytes of all unread answers. A single answer may exceed it.
const BYTES_MAX: usize = 256 << 20;
/// A connection gets this much at a time. Smaller answers are not counted.
const CHUNK: usize = 64 << 10;
/// Every client has this long to read its answer.
const GRACE: Duration = Duration::from_secs(5);
/// How often an answer that waits for memory looks again.
const RETRY: Duration = Duration::from_millis(50);

/// The answers that are being sent.
#[derive(Default)]
pub(crate) struct Unread(Mutex<Vec<Weak<Answer>>>);

struct Answer {
    made: Instant,
    last_read: Mutex<Instant>,
    /// `None` once the answer has had to make room.
    bytes: Mutex<Option<Bytes>>,
    length: usize,
}

impl Unread {
    /// Counts a response until it is sent, and waits for room if necessary.
    pub(super) async fn keep(&self, response: Response) -> Result<Response, ApiError> {
        if response.body().size_hint().exact().is_none_or(|length| length <= CHUNK as u64) {
            return Ok(response);
        }

        let (head, body) = response.into_parts();
        let bytes = to_bytes(body, usize::MAX).await;
        let bytes = bytes.map_err(|error| ApiError::internal(error.to_string()))?;
        loop {
            if let Some(sending) = self.admit(&bytes, Instant::now()) {
                return Ok(Response::from_parts(head, Body::new(sending)));
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    fn admit(&self, bytes: &Bytes, now: Instant) -> Option<Sending> {
        let mut all = self.0.lock();
        all.retain(|answer| answer.upgrade().is_some_and(|answer| answer.bytes.lock().is_some()));

        let mut others: Vec<Arc<Answer>> = all.iter().filter_map(Weak::upgrade).collect();
        others.sort_by_cached_key(|answer| *answer.last_read.lock());

        let mut held: usize = others.iter().map(|answer| answer.length).sum();
        let mut overdue = others.iter().filter(|answer| answer.made + GRACE <= now);
        while held > 0 && held + bytes.len() > BYTES_MAX {
            let slowest = overdue.next()?;
            *slowest.bytes.lock() = None;
            held -= slowest.length;
            tracing::warn!(
                "cut off a slow client of the API, since unread answers fill the memory"
            );
        }

        let answer = Arc::new(Answer {
            made: now,
            last_read: Mutex::new(now),
            bytes: Mutex::new(Some(bytes.clone())),
            length: bytes.len(),
        });
        all.push(Arc::downgrade(&answer));
        Some(Sending { answer, sent: 0 })
    }
}

struct Sending {
    answer: Arc<Answer>,
    sent: usize,
}

impl HttpBody for Sending {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let range = self.sent..self.answer.length.min(self.sent + CHUNK);
        if range.is_empty() {
            return Poll::Ready(None);
        }

        let Some(bytes) = self.answer.bytes.lock().clone() else {
            return Poll::Ready(Some(Err(io::Error::other("the client reads too slowly"))));
        };
        *self.answer.last_read.lock() = Instant::now();
        self.sent = range.end;

        // A slice in the connection's buffer would keep the whole answer in memory.
        Poll::Ready(Some(Ok(Frame::data(Bytes::copy_from_slice(&bytes[range])))))
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact((self.answer.length - self.sent) as u64)
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt as _;

    use super::*;

    #[tokio::test]
    async fn only_the_slowest_client_makes_room_and_gets_an_error() {
        let unread = Unread::default();
        let bytes = Bytes::from(vec![7; BYTES_MAX / 256]);
        let start = Instant::now();

        let mut clients: Vec<_> = std::iter::from_fn(|| unread.admit(&bytes, start)).collect();
        assert_eq!(clients.len(), 256);
        clients[0].frame().await.unwrap().unwrap();

        let late = unread.admit(&bytes, start + GRACE).unwrap();
        assert!(clients[0].frame().await.unwrap().is_ok());
        assert!(clients[1].frame().await.unwrap().is_err());
        assert!(clients[2].frame().await.unwrap().is_ok());

        assert_eq!(late.collect().await.unwrap().to_bytes(), bytes);
        assert!(unread.admit(&bytes, start).is_some(), "a sent answer frees its room");
    }
}
