//! Carries messages and archives over a [`Pipe`].
//!
//! A frame starts with its length in four bytes. If the highest bit is set, a piece of an archive
//! follows, which is passed on without a copy. Otherwise a message in JSON follows.

use std::{fmt::Display, io, time::Duration};

use axum::http::StatusCode;
use bytes::Bytes;
use futures::{StreamExt as _, stream::BoxStream};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{sync::mpsc, time::timeout};

use crate::{error::ApiError, node_api::volumes::Pipe};

/// How long a node or a client may send or accept nothing while it is its turn.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The longest message is the list of a node's volumes.
pub(super) const MESSAGE_BYTES_MAX: usize = 16 << 20;
const DATA_BIT: u32 = 1 << 31;

#[derive(Serialize, Deserialize)]
enum Message<T> {
    Value(T),
    Working(u64),
    Failed { status: u16, message: String },
}

/// What a [`Reader`] yields.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Part<T> {
    /// A request, an answer, or the end of an archive.
    Value(T),
    /// The other end is still at work, and has received this many bytes.
    Working(u64),
    /// A piece of an archive.
    Data(Bytes),
}

/// Errors call the other end `peer`. Messages from it may have `limit` bytes.
pub(super) fn split((sender, chunks): Pipe, peer: &str, limit: usize) -> (Writer, Reader) {
    let writer = Writer { peer: peer.to_owned(), sender };
    let reader = Reader { peer: peer.to_owned(), chunks, limit, chunk: Bytes::new(), data_left: 0 };
    (writer, reader)
}

pub(super) fn broken(peer: &str, why: impl Display) -> ApiError {
    ApiError::unavailable(format!(
        "the connection with {peer} failed: {why}. Check `meshctl status`, and try again"
    ))
}

pub(super) fn stalled(peer: &str) -> ApiError {
    broken(peer, format!("nothing has moved for {STALL_TIMEOUT:?}"))
}

/// The sending half of a link. It is unusable after a call has failed or was cancelled.
pub(super) struct Writer {
    peer: String,
    sender: mpsc::Sender<Bytes>,
}

impl Writer {
    pub(super) async fn value<T: Serialize>(&mut self, value: T) -> Result<(), ApiError> {
        self.message(Message::Value(value)).await
    }

    pub(super) async fn working(&mut self, bytes: u64) -> Result<(), ApiError> {
        self.message(Message::<()>::Working(bytes)).await
    }

    pub(super) async fn failure(&mut self, error: ApiError) -> Result<(), ApiError> {
        let status = error.status.as_u16();
        self.message(Message::<()>::Failed { status, message: error.message }).await
    }

    pub(super) async fn data(&mut self, data: Bytes) -> Result<(), ApiError> {
        self.frame(DATA_BIT, data).await
    }

    async fn message<T: Serialize>(&mut self, message: Message<T>) -> Result<(), ApiError> {
        let json = serde_json::to_vec(&message).map_err(|error| broken(&self.peer, error))?;
        self.frame(0, json.into()).await
    }

    async fn frame(&mut self, kind: u32, payload: Bytes) -> Result<(), ApiError> {
        let length = i32::try_from(payload.len()).map_err(|error| broken(&self.peer, error))?;
        let header = Bytes::copy_from_slice(&(kind | length.unsigned_abs()).to_be_bytes());

        for bytes in [header, payload] {
            let sent = timeout(STALL_TIMEOUT, self.sender.send(bytes)).await;
            let sent = sent.map_err(|_| stalled(&self.peer))?;
            sent.map_err(|_| broken(&self.peer, "it was closed"))?;
        }
        Ok(())
    }
}

/// The receiving half of a link. It is unusable after a call has failed or was cancelled.
pub(super) struct Reader {
    peer: String,
    chunks: BoxStream<'static, io::Result<Bytes>>,
    limit: usize,
    /// The bytes that have arrived and are not yet read.
    chunk: Bytes,
    /// What remains of the current frame of an archive.
    data_left: usize,
}

impl Reader {
    /// Waits without a time limit until there is something to read.
    pub(super) async fn ready(&mut self) -> Result<(), ApiError> {
        while self.chunk.is_empty() {
            let chunk = self.chunks.next().await;
            let chunk = chunk.ok_or_else(|| broken(&self.peer, "it was closed"))?;
            self.chunk = chunk.map_err(|error| broken(&self.peer, error))?;
        }
        Ok(())
    }

    /// Reads the next part. A failure of the other end is an error here, and so is silence.
    pub(super) async fn part<T: DeserializeOwned>(&mut self) -> Result<Part<T>, ApiError> {
        while self.data_left == 0 {
            let header = self.exactly(4).await?;
            let header = header.into_iter().fold(0_u32, |sum, byte| (sum << 8) | u32::from(byte));
            if header & DATA_BIT == 0 {
                return self.message(header as usize).await;
            }
            self.data_left = (header & !DATA_BIT) as usize;
        }

        let data = self.at_most(self.data_left).await?;
        self.data_left -= data.len();
        Ok(Part::Data(data))
    }

    /// Reads the next value, and reports each sign of life before it.
    pub(super) async fn value<T: DeserializeOwned>(
        &mut self,
        report: impl Fn(u64),
    ) -> Result<T, ApiError> {
        loop {
            match self.part().await? {
                Part::Value(value) => return Ok(value),
                Part::Working(bytes) => report(bytes),
                Part::Data(_) => return Err(broken(&self.peer, "it sent an unexpected archive")),
            }
        }
    }

    /// Lets the other end close first. A reset of the stream could overtake our last message.
    pub(super) async fn linger(mut self) {
        let discard = async { while let Some(Ok(_)) = self.chunks.next().await {} };
        let _ = timeout(STALL_TIMEOUT, discard).await;
    }

    async fn message<T: DeserializeOwned>(&mut self, length: usize) -> Result<Part<T>, ApiError> {
        if length > self.limit {
            return Err(broken(&self.peer, format!("a message of {length} bytes is too long")));
        }

        let json = self.exactly(length).await?;
        let message = serde_json::from_slice::<Message<T>>(&json);
        match message.map_err(|error| broken(&self.peer, error))? {
            Message::Value(value) => Ok(Part::Value(value)),
            Message::Working(bytes) => Ok(Part::Working(bytes)),
            Message::Failed { status, message } => {
                let status = StatusCode::from_u16(status.clamp(400, 599));
                let status = status.unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
                Err(ApiError::new(status, format!("{}: {message}", self.peer)))
            }
        }
    }

    async fn exactly(&mut self, length: usize) -> Result<Vec<u8>, ApiError> {
        let mut bytes = Vec::new();
        while bytes.len() < length {
            let more = self.at_most(length - bytes.len()).await?;
            bytes.extend_from_slice(&more);
        }
        Ok(bytes)
    }

    async fn at_most(&mut self, length: usize) -> Result<Bytes, ApiError> {
        let ready = timeout(STALL_TIMEOUT, self.ready()).await;
        ready.map_err(|_| stalled(&self.peer))??;

        let length = length.min(self.chunk.len());
        Ok(self.chunk.split_to(length))
    }
}

#[cfg(test)]
mod tests {
    use futures::stream;

    use super::*;

    async fn read_archive(wire: &[u8], step: usize, limit: usize) -> Result<Vec<u8>, ApiError> {
        let chunks = Vec::from_iter(wire.chunks(step).map(Bytes::copy_from_slice));
        let pipe: Pipe = (mpsc::channel(1).0, stream::iter(chunks).map(Ok).boxed());
        let (_, mut reader) = split(pipe, "node a", limit);

        let mut archive = Vec::new();
        while let Part::Data(data) = reader.part::<u8>().await? {
            archive.extend_from_slice(&data);
        }
        Ok(archive)
    }

    #[tokio::test]
    async fn an_archive_arrives_whole_or_fails() {
        let (sender, mut sent) = mpsc::channel(16);
        let mut writer = Writer { peer: String::new(), sender };
        for piece in ["one", "", "two"] {
            writer.data(piece.into()).await.unwrap();
        }
        writer.value(7).await.unwrap();

        let mut wire = Vec::new();
        while let Ok(bytes) = sent.try_recv() {
            wire.extend_from_slice(&bytes);
        }

        for cut in 1..wire.len() {
            assert_eq!(read_archive(&wire, cut, 64).await.unwrap(), b"onetwo");
            assert!(read_archive(&wire[..cut], 5, 64).await.is_err(), "{cut}");
        }
        assert!(read_archive(&wire, 5, 4).await.is_err());
    }
}
