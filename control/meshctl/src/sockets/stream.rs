//! The stream of frames behind a forwarded connection or a capture.

use std::{io, time::Duration};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use mesh_api::{Frame, FrameKind};
use serde::Serialize;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, ReadHalf, WriteHalf},
    time::timeout,
};

use crate::client::Client;

/// This is longer than the daemon's search for a task that accepts a connection.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(45);
/// The daemon sends a frame at least every 2 s.
const SILENCE_MAX: Duration = Duration::from_secs(15);
const BROKEN: &str = "the daemon's stream broke: it has stopped, or your rights have changed";

pub(super) struct Reader(ReadHalf<TokioIo<Upgraded>>);
pub(super) struct Writer(WriteHalf<TokioIo<Upgraded>>);

pub(super) async fn open(
    client: &Client,
    path: &str,
    request: &impl Serialize,
) -> Result<(Reader, Writer)> {
    let stream = answer(client.upgrade(path, request)).await?;
    let (reader, writer) = tokio::io::split(stream);
    Ok((Reader(reader), Writer(writer)))
}

/// Awaits a request, and explains the failure of a daemon that hangs.
pub(super) async fn answer<T>(request: impl Future<Output = Result<T>>) -> Result<T> {
    match timeout(ANSWER_TIMEOUT, request).await {
        Ok(result) => result,
        Err(_) => Err(anyhow!("the daemon gave no answer within {ANSWER_TIMEOUT:?}")),
    }
}

impl Reader {
    /// Returns the next frame of standard output or error, or `None` after a clean end.
    pub(super) async fn next(&mut self) -> Result<Option<Frame>> {
        loop {
            let mut header = [0; Frame::HEADER_LEN];
            self.fill(&mut header).await?;

            let (kind, length) = Frame::decode_header(header)?;
            let mut payload = vec![0; length];
            self.fill(&mut payload).await?;

            match kind {
                FrameKind::Stderr if payload.is_empty() => {}
                FrameKind::Stdout | FrameKind::Stderr => return Ok(Some(Frame { kind, payload })),
                FrameKind::Exit => return Ok(None),
                FrameKind::Failed => bail!("{}", String::from_utf8_lossy(&payload)),
                _ => bail!("the daemon sent a {kind:?} frame"),
            }
        }
    }

    async fn fill(&mut self, buffer: &mut [u8]) -> Result<()> {
        let mut filled = 0;
        while filled < buffer.len() {
            let Ok(read) = timeout(SILENCE_MAX, self.0.read(&mut buffer[filled..])).await else {
                bail!("the daemon has been silent for {SILENCE_MAX:?}");
            };

            let length = read.ok().context(BROKEN)?;
            ensure!(length > 0, BROKEN);
            filled += length;
        }
        Ok(())
    }
}

impl Writer {
    /// Sends input. No bytes mean its end.
    pub(super) async fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        let frame = Frame { kind: FrameKind::Stdin, payload: bytes.to_vec() };
        self.0.write_all(&frame.encode()).await?;
        self.0.flush().await
    }
}
