//! Message streams inside an HTTP body. Each frame is a four-byte big-endian length, then msgpack.

use std::marker::PhantomData;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use http_body_util::BodyExt;
use hyper::body::{Body, Frame};
use serde::{Serialize, de::DeserializeOwned};
use std::{
    pin::Pin,
    task::{Context, Poll},
};
use thiserror::Error;
use tokio::sync::mpsc;

/// The default maximum size of a message, in bytes.
pub const FRAME_LIMIT: usize = 16 << 20;

/// The flow control window of a connection. It exceeds the windows of all its streams together, so
/// streams that nobody reads never stop the others (RFC 9113, section 5.2).
pub(crate) const CONNECTION_WINDOW: u32 = 1 << 30;

/// Why a stream broke.
#[derive(Debug, Error)]
pub enum FrameError {
    /// A message exceeds the size limit.
    #[error("a message of {length} bytes exceeds the limit of {limit}")]
    TooLong {
        /// The length in the frame's header.
        length: usize,
        /// The limit.
        limit: usize,
    },
    /// The stream ended in the middle of a message.
    #[error("the stream ended within a message")]
    Torn,
    /// A message does not decode as the expected type.
    #[error("a message cannot be decoded: {0}")]
    Decode(#[from] rmp_serde::decode::Error),
    /// A message cannot be represented in msgpack.
    #[error("a message cannot be encoded: {0}")]
    Encode(#[from] rmp_serde::encode::Error),
    /// The connection failed.
    #[error("the stream broke: {0}")]
    Transport(String),
    /// The other side closed the stream.
    #[error("the other side closed the stream")]
    Closed,
}

/// Encodes one message with its length prefix.
pub(crate) fn encode<T: Serialize>(message: &T) -> Result<Bytes, FrameError> {
    let body = rmp_serde::to_vec_named(message)?;
    let length = u32::try_from(body.len())
        .map_err(|_| FrameError::TooLong { length: body.len(), limit: u32::MAX as usize })?;
    let mut out = BytesMut::with_capacity(4 + body.len());
    out.put_u32(length);
    out.put_slice(&body);
    Ok(out.freeze())
}

/// Buffers incoming bytes and splits them into messages.
#[derive(Debug, Default)]
pub(crate) struct Splitter {
    buffer: BytesMut,
}

impl Splitter {
    pub(crate) fn push(&mut self, data: &[u8]) {
        self.buffer.extend_from_slice(data);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.buffer.is_empty()
    }

    /// Returns the next complete message. An oversized message is rejected by its length prefix,
    /// before any memory is reserved for it.
    pub(crate) fn next(&mut self, limit: usize) -> Result<Option<Bytes>, FrameError> {
        let Some(length) = self.buffer.first_chunk::<4>() else { return Ok(None) };
        let length = u32::from_be_bytes(*length) as usize;
        if length > limit {
            return Err(FrameError::TooLong { length, limit });
        }
        if self.buffer.len() < 4 + length {
            return Ok(None);
        }
        self.buffer.advance(4);
        Ok(Some(self.buffer.split_to(length).freeze()))
    }
}

type Incoming = Pin<Box<dyn Body<Data = Bytes, Error = hyper::Error> + Send>>;

/// Reads messages from a body.
pub struct FrameReader<T> {
    body: Incoming,
    splitter: Splitter,
    limit: usize,
    message_type: PhantomData<fn() -> T>,
}

impl<T> std::fmt::Debug for FrameReader<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FrameReader").field("limit", &self.limit).finish_non_exhaustive()
    }
}

impl<T: DeserializeOwned> FrameReader<T> {
    pub(crate) fn new(
        body: impl Body<Data = Bytes, Error = hyper::Error> + Send + 'static,
        limit: usize,
    ) -> Self {
        let body: Incoming = Box::pin(body);
        Self { body, splitter: Splitter::default(), limit, message_type: PhantomData }
    }

    /// Continues reading the stream with another message type.
    #[must_use]
    pub fn then<U>(self) -> FrameReader<U> {
        let Self { body, splitter, limit, .. } = self;
        FrameReader { body, splitter, limit, message_type: PhantomData }
    }

    /// Returns the next message, or `None` at the end of the stream. This method is cancel safe.
    ///
    /// # Errors
    /// [`FrameError`]. The stream is unusable after an error.
    pub async fn next(&mut self) -> Result<Option<T>, FrameError> {
        loop {
            if let Some(message) = self.splitter.next(self.limit)? {
                return Ok(Some(rmp_serde::from_slice(&message)?));
            }
            match self.body.frame().await {
                Some(Ok(frame)) => {
                    if let Some(data) = frame.data_ref() {
                        self.splitter.push(data);
                    }
                }
                Some(Err(error)) => {
                    return Err(FrameError::Transport(mesh_types::with_sources(&error)));
                }
                None if self.splitter.is_empty() => return Ok(None),
                None => return Err(FrameError::Torn),
            }
        }
    }
}

/// Writes messages into an HTTP body, which ends when the writer and all its clones are dropped.
/// Sending waits if the receiver does not keep up.
#[derive(Debug)]
pub struct FrameWriter<T> {
    sender: mpsc::Sender<Bytes>,
    message_type: PhantomData<fn(T)>,
}

impl<T> Clone for FrameWriter<T> {
    fn clone(&self) -> Self {
        Self { sender: self.sender.clone(), message_type: PhantomData }
    }
}

impl<T: Serialize> FrameWriter<T> {
    /// Sends one message.
    ///
    /// # Errors
    /// [`FrameError::Closed`] once the other side has closed the stream.
    pub async fn send(&self, message: &T) -> Result<(), FrameError> {
        self.sender.send(encode(message)?).await.map_err(|_| FrameError::Closed)
    }

    /// Continues the stream with another message type.
    pub(crate) fn then<U>(self) -> FrameWriter<U> {
        FrameWriter { sender: self.sender, message_type: PhantomData }
    }

    /// Waits until the other side has closed the stream.
    pub async fn closed(&self) {
        self.sender.closed().await;
    }
}

/// The body that a [`FrameWriter`] fills.
#[derive(Debug)]
pub(crate) struct FrameBody {
    receiver: mpsc::Receiver<Bytes>,
}

/// How many outgoing messages may be queued. A few are enough, because HTTP/2 has its own buffering
/// and flow control.
const QUEUE_LENGTH: usize = 4;

pub(crate) fn channel<T>() -> (FrameWriter<T>, FrameBody) {
    let (sender, body) = bytes();
    (FrameWriter { sender, message_type: PhantomData }, body)
}

/// Creates a body of plain bytes, which ends when the sender is dropped.
pub(crate) fn bytes() -> (mpsc::Sender<Bytes>, FrameBody) {
    let (sender, receiver) = mpsc::channel(QUEUE_LENGTH);
    (sender, FrameBody { receiver })
}

impl Body for FrameBody {
    type Data = Bytes;
    type Error = std::convert::Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        self.receiver.poll_recv(context).map(|data| data.map(|data| Ok(Frame::data(data))))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn messages_survive_any_cut_of_the_stream(
            messages: Vec<Vec<u8>>, cuts in proptest::collection::vec(1usize..40, 1..50),
        ) {
            let wire: Vec<u8> =
                messages.iter().flat_map(|m| encode(m).unwrap().to_vec()).collect();
            let (mut splitter, mut out, mut rest) = (Splitter::default(), Vec::new(), &wire[..]);
            for cut in cuts.iter().cycle() {
                if rest.is_empty() { break; }
                let (now, later) = rest.split_at((*cut).min(rest.len()));
                splitter.push(now);
                while let Some(message) = splitter.next(1 << 20).unwrap() {
                    out.push(rmp_serde::from_slice::<Vec<u8>>(&message).unwrap());
                }
                rest = later;
            }
            prop_assert_eq!(out, messages);
            prop_assert!(splitter.is_empty());
        }

        #[test]
        fn any_bytes_are_split_or_refused(bytes: Vec<u8>) {
            let mut splitter = Splitter::default();
            splitter.push(&bytes);
            while let Ok(Some(message)) = splitter.next(64) {
                prop_assert!(message.len() <= 64);
            }
        }
    }

    #[test]
    fn an_announced_length_beyond_the_limit_is_refused_at_once() {
        let mut splitter = Splitter::default();
        splitter.push(&u32::MAX.to_be_bytes());
        assert!(matches!(splitter.next(FRAME_LIMIT), Err(FrameError::TooLong { .. })));
    }
}
