//! Sends a request's headers together with its body.
//!
//! HTTP/2's task writes the headers before the body's task has run. Each call would then take two
//! TLS records and two packets, and wake its receiver twice.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The type of a HEADERS frame (RFC 9113 section 6.2).
const HEADERS: u8 = 1;

/// A stream that lets other tasks run once before it writes a lone HEADERS frame.
pub(super) struct Cork<S> {
    stream: S,
    is_enabled: bool,
    has_yielded: bool,
}

impl<S> Cork<S> {
    /// It pays only on a runtime with one thread. On any other, yielding wakes a second thread.
    pub(super) fn new(stream: S, is_enabled: bool) -> Self {
        Self { stream, is_enabled, has_yielded: false }
    }
}

fn is_lone_headers(parts: &[IoSlice<'_>]) -> bool {
    let [bytes] = parts else { return false };
    let Some((head, payload)) = bytes.split_first_chunk::<9>() else { return false };

    let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
    head[3] == HEADERS && payload.len() == length as usize
}

impl<S: AsyncRead + Unpin> AsyncRead for Cork<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Cork<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.is_enabled && !self.has_yielded && is_lone_headers(parts) {
            self.has_yielded = true;
            context.waker().wake_by_ref();
            return Poll::Pending;
        }

        let written = Pin::new(&mut self.stream).poll_write_vectored(context, parts);
        // Yielding again while the socket is full would spin.
        self.has_yielded &= written.is_pending();
        written
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    #[test]
    fn only_lone_headers_wait_and_only_once() {
        let headers = [0, 0, 1, HEADERS, 4, 0, 0, 0, 1, 0x83];
        let whole = [&headers[..], &[0, 0, 0, 0, 1, 0, 0, 0, 1]].concat();
        let mut cork = Cork::new(Vec::<u8>::new(), true);

        let writes: [&[u8]; 4] = [&whole, &headers, &headers, &headers];
        let written = writes.map(|bytes| cork.write_all(bytes).now_or_never().is_some());
        assert_eq!(written, [true, false, true, false]);
    }
}
