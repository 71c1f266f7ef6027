//! Connects HTTP bodies of any size to blocking code that reads or writes a tar archive.

use std::{
    io::{self, BufWriter, Read, Write},
    time::Duration,
};

use axum::{
    body::{Body, BodyDataStream},
    extract::Request,
    http::{StatusCode, header},
    response::{IntoResponse as _, Response},
};
use bytes::{Buf as _, Bytes};
use futures::StreamExt as _;
use tokio::{
    sync::{Semaphore, SemaphorePermit, mpsc},
    time::timeout,
};
use tokio_stream::wrappers::ReceiverStream;

use crate::error::ApiError;

/// How many chunks are buffered for a slow reader.
const BUFFERED_MAX: usize = 8;
const CHUNK: usize = 256 << 10;
/// How long a refused upload may pause, before its connection is closed.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(10);
/// A paused transfer holds one of tokio's 512 blocking threads, which tasks need too.
const TRANSFERS_MAX: usize = 128;

static TRANSFERS: Semaphore = Semaphore::const_new(TRANSFERS_MAX);

fn admit(transfers: &Semaphore) -> Result<SemaphorePermit<'_>, ApiError> {
    transfers.try_acquire().map_err(|_| {
        let message = format!(
            "this node is sending or receiving {TRANSFERS_MAX} archives, which is the maximum: end \
             a `cp`, `export`, `import`, `save` or `load`"
        );
        ApiError::new(StatusCode::TOO_MANY_REQUESTS, message)
    })
}

/// Answers with the archive that `write` produces on a blocking thread.
pub(crate) fn download(
    write: impl FnOnce(BufWriter<ChunkWriter>) -> io::Result<()> + Send + 'static,
) -> Result<Response, ApiError> {
    let permit = admit(&TRANSFERS)?;
    let chunks = ReceiverStream::new(produce(move |archive| {
        let _permit = permit;
        write(archive)
    }));
    Ok(([(header::CONTENT_TYPE, "application/x-tar")], Body::from_stream(chunks)).into_response())
}

/// The pieces of an archive. An error ends them.
pub type Chunks = mpsc::Receiver<io::Result<Bytes>>;

/// A blocking writer, and the pieces that it writes.
pub(crate) fn channel() -> (BufWriter<ChunkWriter>, Chunks) {
    let (sender, receiver) = mpsc::channel(BUFFERED_MAX);
    (BufWriter::with_capacity(CHUNK, ChunkWriter(sender)), receiver)
}

/// Runs `write` on a blocking thread.
pub fn produce(
    write: impl FnOnce(BufWriter<ChunkWriter>) -> io::Result<()> + Send + 'static,
) -> Chunks {
    let (writer, receiver) = channel();
    let sender = writer.get_ref().0.clone();
    tokio::task::spawn_blocking(move || {
        if let Err(error) = write(writer) {
            if !sender.is_closed() {
                tracing::warn!(%error, "cannot finish writing an archive");
            }
            // Send the error to break the connection. Otherwise the client would take a truncated
            // archive for a complete one.
            let _ = sender.blocking_send(Err(error));
        }
    });
    receiver
}

/// Gives the request's body to `read`, which must read it on a blocking thread.
pub(crate) async fn upload<F: Future>(
    request: Request,
    read: impl FnOnce(Upload) -> F,
) -> Result<F::Output, ApiError> {
    let body = request.into_body().into_data_stream();
    let _permit = match admit(&TRANSFERS) {
        Ok(permit) => permit,
        Err(refusal) => {
            discard(body);
            return Err(refusal);
        }
    };

    let (sender, chunks) = mpsc::channel(BUFFERED_MAX);
    let feed = feed(body, sender);
    Ok(tokio::join!(feed, read(chunks.into())).1)
}

/// Reads the rest of a refused upload in the background. Otherwise a client that is still sending
/// would see a broken connection instead of the reason.
pub(crate) fn discard(mut body: BodyDataStream) {
    tokio::spawn(async move {
        while let Ok(Some(Ok(_))) = timeout(DISCARD_TIMEOUT, body.next()).await {}
    });
}

/// A writer that sends each chunk to a channel.
#[derive(Debug)]
pub struct ChunkWriter(mpsc::Sender<io::Result<Bytes>>);

impl Write for ChunkWriter {
    fn write(&mut self, chunk: &[u8]) -> io::Result<usize> {
        let sent = self.0.blocking_send(Ok(Bytes::copy_from_slice(chunk)));
        sent.map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(chunk.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Forwards a request's body to `sender`. If the receiver is dropped, it still reads the body to
/// its end, or the client would see a broken connection instead of the response.
async fn feed(mut body: BodyDataStream, sender: mpsc::Sender<io::Result<Bytes>>) {
    while let Some(chunk) = body.next().await {
        let broken = chunk.is_err();
        let _ = sender.send(chunk.map_err(io::Error::other)).await;
        if broken {
            return;
        }
    }
}

/// A blocking reader of [`Chunks`].
#[derive(Debug)]
pub struct Upload {
    chunks: Chunks,
    chunk: Bytes,
}

impl From<Chunks> for Upload {
    fn from(chunks: Chunks) -> Self {
        Self { chunks, chunk: Bytes::new() }
    }
}

impl Read for Upload {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty() {
            match self.chunks.blocking_recv() {
                Some(chunk) => self.chunk = chunk?,
                None => return Ok(0),
            }
        }
        let count = buffer.len().min(self.chunk.len());
        self.chunk.copy_to_slice(&mut buffer[..count]);
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transfer_beyond_the_maximum_is_refused_until_one_ends() {
        let transfers = Semaphore::new(1);
        let first = admit(&transfers).unwrap();
        assert_eq!(admit(&transfers).unwrap_err().status, StatusCode::TOO_MANY_REQUESTS);

        drop(first);
        assert!(admit(&transfers).is_ok());
    }
}
