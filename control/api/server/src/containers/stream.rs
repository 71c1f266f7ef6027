//! Carries a process's stdin, stdout and stderr over a client's HTTP connection, for `attach` and
//! `exec`.

use std::{
    io,
    os::fd::{AsFd as _, AsRawFd as _},
    pin::Pin,
    sync::Arc,
    time::Duration,
};

use axum::{
    body::Body,
    extract::Request,
    http::{HeaderMap, StatusCode, header},
    response::{IntoResponse, Response},
};
use bytes::{Bytes, BytesMut};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, Interest},
    net::UnixStream,
    sync::{mpsc, oneshot},
};

use super::detach::DetachKeys;
use crate::{
    frame::frame,
    node_api::{ExecInput, ExecOutput, ExecSession},
    request::ConnectionPermit,
    version::Minor,
};

/// The size of a read buffer, in bytes.
const CHUNK: usize = 32 << 10;
/// How often a connection is checked for a hang-up.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a client may take to notice the end of the stream. Its input is discarded meanwhile:
/// closing a socket with unread data resets the connection, and the client would lose the last
/// output.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for the client to read the response headers before sending it the process's
/// output.
const HEAD_TIMEOUT: Duration = Duration::from_secs(1);
/// The size of a frame's header, in bytes.
const HEADER: usize = 8;

trait Duplex: AsyncRead + AsyncWrite + Send {}
impl<T: AsyncRead + AsyncWrite + Send> Duplex for T {}

/// Both directions of a client's connection.
pub(super) struct Stream {
    duplex_io: Pin<Box<dyn Duplex>>,
    /// Completes when the client has disconnected. EOF from the client is not a disconnect:
    /// Docker's CLI half-closes the connection at once if it has no input.
    disconnected: Pin<Box<dyn Future<Output = ()> + Send>>,
    /// The socket of an upgraded connection.
    socket: Option<Arc<UnixStream>>,
}

impl From<tokio::io::DuplexStream> for Stream {
    fn from(stream: tokio::io::DuplexStream) -> Self {
        Self {
            duplex_io: Box::pin(stream),
            disconnected: Box::pin(std::future::pending()),
            socket: None,
        }
    }
}

impl Stream {
    /// Wraps an upgraded HTTP connection.
    fn upgraded(upgraded: Upgraded) -> io::Result<Self> {
        match upgraded.downcast::<TokioIo<UnixStream>>() {
            Ok(parts) => Self::socket(parts.io.into_inner(), parts.read_buf),
            Err(other) => {
                let disconnected = Box::pin(std::future::pending());
                Ok(Self { duplex_io: Box::pin(TokioIo::new(other)), disconnected, socket: None })
            }
        }
    }

    /// Wraps a client's socket. `read` holds bytes that the HTTP server has already taken from the
    /// socket, and reads return those first.
    fn socket(socket: UnixStream, read: Bytes) -> io::Result<Self> {
        let watched = std::os::unix::net::UnixStream::from(socket.as_fd().try_clone_to_owned()?);
        let watched = Arc::new(UnixStream::from_std(watched)?);
        let handle = Arc::clone(&watched);
        let disconnected = Box::pin(async move {
            // A hang-up shows as write readiness. But the socket is nearly always writable, so
            // `ready` returns at once, and the hang-up must be polled for.
            while let Ok(ready) = watched.ready(Interest::WRITABLE).await
                && !ready.is_write_closed()
            {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        });
        let (reader, writer) = socket.into_split();
        let duplex_io = tokio::io::join(io::Cursor::new(read).chain(reader), writer);
        Ok(Self { duplex_io: Box::pin(duplex_io), disconnected, socket: Some(handle) })
    }
}

/// Waits until the client has read the response's headers. docker-py reads the headers through a
/// buffer and then switches to the raw socket, so it loses any output that arrives together with
/// them.
async fn wait_for_head_read(socket: &UnixStream) {
    let deadline = tokio::time::Instant::now() + HEAD_TIMEOUT;
    while has_unread_output(socket) && tokio::time::Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

#[expect(unsafe_code, reason = "no dependency wraps TIOCOUTQ")]
fn has_unread_output(socket: &UnixStream) -> bool {
    let mut queued: libc::c_int = 0;
    // SAFETY: the socket is open, and this request writes one int to the given address.
    let result = unsafe { libc::ioctl(socket.as_raw_fd(), libc::TIOCOUTQ, &raw mut queued) };
    result == 0 && queued > 0
}

/// The HTTP connection of an `attach` or `exec` request, before it is switched to streaming.
pub(super) struct Connection {
    /// The pending HTTP upgrade, if the client asked for one. Without an upgrade, the client
    /// receives output but cannot send input.
    upgrade: Option<OnUpgrade>,
    /// This connection's slot in the server's connection limit, held for as long as the stream
    /// lasts.
    permit: Option<ConnectionPermit>,
    /// Whether the client's API version knows the media type of multiplexed streams.
    supports_frames: bool,
}

impl Connection {
    pub(super) fn from_request(request: &mut Request) -> Self {
        let upgradable = request.headers().contains_key(header::UPGRADE);
        let upgrade = upgradable.then(|| hyper::upgrade::on(&mut *request));
        let permit = request.extensions().get::<ConnectionPermit>().cloned();
        let Minor(minor) = Minor::of(request.extensions());
        Self { upgrade, permit, supports_frames: minor >= 42 }
    }

    /// Whether the client can send input.
    pub(super) fn has_input(&self) -> bool {
        self.upgrade.is_some()
    }

    /// Builds the response, and passes the connection to `relay`.
    pub(super) fn begin<F: Future<Output = ()> + Send + 'static>(
        self,
        tty: bool,
        relay: impl FnOnce(Stream) -> F + Send + 'static,
    ) -> Response {
        let Self { upgrade, permit, supports_frames } = self;
        let mut headers = HeaderMap::new();
        let mut set = |name, value: &'static str| {
            headers.insert(name, http::HeaderValue::from_static(value));
        };
        set(header::CONTENT_TYPE, media(!tty && supports_frames && upgrade.is_some()));
        let Some(upgrade) = upgrade else {
            let (server, client) = tokio::io::duplex(CHUNK);
            let (guard, dropped) = oneshot::channel::<()>();
            let disconnected = Box::pin(async move { drop(dropped.await) });
            tokio::spawn(relay(Stream { duplex_io: Box::pin(server), disconnected, socket: None }));
            return (headers, Body::from_stream(chunks(client, guard))).into_response();
        };
        set(header::CONNECTION, "Upgrade");
        set(header::UPGRADE, "tcp");
        tokio::spawn(async move {
            let _permit = permit;
            match upgrade.await.map_err(io::Error::other).and_then(Stream::upgraded) {
                Ok(stream) => relay(stream).await,
                Err(error) => {
                    tracing::debug!(%error, "a client disconnected before its stream began")
                }
            }
        });
        (StatusCode::SWITCHING_PROTOCOLS, headers).into_response()
    }
}

/// Returns the `Content-Type` of an output stream. `frames` says whether stdout and stderr are
/// multiplexed.
pub(super) fn media(frames: bool) -> &'static str {
    if frames {
        "application/vnd.docker.multiplexed-stream"
    } else {
        "application/vnd.docker.raw-stream"
    }
}

/// Reads `source` as a stream of chunks, for a response body. `guard` is dropped together with the
/// stream, which tells its receiver that the client is gone.
fn chunks(
    source: impl AsyncRead + Send + Unpin,
    guard: oneshot::Sender<()>,
) -> impl futures::Stream<Item = io::Result<Bytes>> {
    futures::stream::unfold((source, guard), |(mut source, guard)| async move {
        let mut chunk = BytesMut::with_capacity(CHUNK);
        match source.read_buf(&mut chunk).await {
            Ok(0) => None,
            Ok(_) => Some((Ok(chunk.freeze()), (source, guard))),
            Err(error) => Some((Err(error), (source, guard))),
        }
    })
}

/// Which of a process's standard streams a client attaches to, and how they are forwarded.
#[derive(Debug, Default)]
pub(super) struct StreamOptions {
    pub(super) stdin: bool,
    pub(super) stdout: bool,
    pub(super) stderr: bool,
    /// Whether the output is one raw stream. Otherwise stdout and stderr are sent in frames.
    pub(super) tty: bool,
    /// Whether the session ends when the client disconnects.
    pub(super) ends_with_client: bool,
    /// The key sequence that detaches the client. It is set only if the process has a terminal.
    pub(super) detach_keys: Option<DetachKeys>,
}

/// Relays a process's streams until it exits. Before closing the client's stream, calls `on_exit`
/// with the exit status or the failure.
pub(super) async fn relay(
    stream: Stream,
    session: ExecSession,
    options: StreamOptions,
    on_exit: impl FnOnce(&ExecOutput),
) {
    let ExecSession { input, mut output } = session;
    let Stream { duplex_io, mut disconnected, socket } = stream;
    if let Some(socket) = socket {
        wait_for_head_read(&socket).await;
    }
    let (mut reader, mut writer) = tokio::io::split(duplex_io);
    let mut output_open = true;
    let mut reading = Box::pin(read(&mut reader, input.clone(), &options));
    let mut input_open = true;
    let last = loop {
        let item = tokio::select! {
            item = output.recv() => item,
            () = &mut disconnected, if options.ends_with_client => return,
            end = &mut reading, if input_open => {
                input_open = false;
                if end == InputEnd::Detached {
                    output_open = false;
                    let _ = writer.shutdown().await;
                    if options.ends_with_client {
                        return;
                    }
                }
                continue;
            }
        };
        let item = item.unwrap_or_else(|| {
            ExecOutput::Failed("the connection to the container's node was lost".to_owned())
        });
        let (kind, bytes) = match &item {
            ExecOutput::Stdout(bytes) => (1, options.stdout.then_some(bytes)),
            ExecOutput::Stderr(bytes) => (2, options.stderr.then_some(bytes)),
            ExecOutput::Exit(_) | ExecOutput::Failed(_) | ExecOutput::NotFound(_) => break item,
        };
        if let Some(bytes) = bytes
            && output_open
            && write(&mut writer, kind, bytes, options.tty).await.is_err()
        {
            output_open = false;
            if options.ends_with_client {
                return;
            }
        }
    };
    on_exit(&last);
    if let ExecOutput::Failed(reason) | ExecOutput::NotFound(reason) = &last
        && output_open
    {
        // The HTTP status has already been sent, so report the error in the stream, as Docker does.
        let _ = write(&mut writer, 2, format!("{reason}\r\n").as_bytes(), options.tty).await;
    }
    let _ = writer.shutdown().await;
    drop(reading);
    // Discard the remaining input, because closing a socket that has unread data resets the
    // client's connection.
    let mut sink = tokio::io::sink();
    let drain = tokio::io::copy(&mut reader, &mut sink);
    let _ = tokio::time::timeout(DRAIN_TIMEOUT, drain).await;
}

/// Writes the bytes in a frame, or unframed if `raw`.
async fn write(
    writer: &mut (impl AsyncWrite + Unpin),
    kind: u8,
    bytes: &[u8],
    raw: bool,
) -> io::Result<()> {
    if raw {
        writer.write_all(bytes).await?;
    } else {
        let mut framed = BytesMut::with_capacity(HEADER + bytes.len());
        frame(&mut framed, kind, bytes);
        writer.write_all(&framed).await?;
    }
    writer.flush().await
}

/// Why a client sends no more input.
#[derive(PartialEq, Eq)]
enum InputEnd {
    Closed,
    Detached,
}

/// Forwards the client's input to the process, and then the end of input.
async fn read(
    mut reader: impl AsyncRead + Unpin,
    input: mpsc::Sender<ExecInput>,
    options: &StreamOptions,
) -> InputEnd {
    let mut keys = options.detach_keys.clone();
    // If the client did not ask for stdin, the end of input is sent at once.
    let mut open = options.stdin;
    while open {
        let mut chunk = BytesMut::with_capacity(CHUNK);
        // A read error counts as the end of input.
        open = reader.read_buf(&mut chunk).await.unwrap_or(0) > 0;
        let (chunk, detached) = match &mut keys {
            Some(keys) => keys.filter(&chunk),
            None => (Vec::from(chunk), false),
        };
        if !chunk.is_empty() && input.send(ExecInput::Stdin(chunk.into())).await.is_err() {
            return InputEnd::Closed;
        }
        if detached {
            return InputEnd::Detached;
        }
    }
    let _ = input.send(ExecInput::Eof).await;
    InputEnd::Closed
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Disconnects the client while the process still runs, and returns the exit that `relay` then
    /// reports, if any.
    async fn exit_seen_by(ends_with_client: bool) -> Option<ExecOutput> {
        let (server, mut client) = tokio::io::duplex(64);
        let (input, _inputs) = mpsc::channel(1);
        let (outputs, output) = mpsc::channel(1);
        let stream = Stream::from(server);
        let options = StreamOptions {
            stdin: true,
            stdout: true,
            ends_with_client,
            ..StreamOptions::default()
        };
        let mut seen = None;
        let driver = async {
            let stdout =
                |text: &'static str| ExecOutput::Stdout(Bytes::from_static(text.as_bytes()));
            outputs.send(ExecOutput::Stderr(Bytes::from_static(b"unwanted"))).await.unwrap();
            outputs.send(stdout("hello")).await.unwrap();
            let mut read = [0; 13];
            client.read_exact(&mut read).await.unwrap();
            assert_eq!(&read, b"\x01\0\0\0\0\0\0\x05hello");
            drop(client);
            for item in [stdout("to nobody"), stdout("more"), ExecOutput::Exit(3)] {
                let _ = outputs.send(item).await;
            }
        };
        let relayed = relay(stream, ExecSession { input, output }, options, |last| {
            seen = Some(last.clone());
        });
        tokio::join!(relayed, driver);
        seen
    }

    #[tokio::test]
    async fn a_process_outlives_its_client_unless_it_was_only_watched() {
        assert_eq!(exit_seen_by(false).await, Some(ExecOutput::Exit(3)));
        assert_eq!(exit_seen_by(true).await, None);
    }

    const ALL: StreamOptions = StreamOptions {
        stdin: true,
        stdout: true,
        stderr: true,
        tty: true,
        ends_with_client: false,
        detach_keys: None,
    };

    #[tokio::test]
    async fn output_does_not_arrive_with_the_head() {
        let (mut server, mut client) = UnixStream::pair().unwrap();
        server.write_all(b"head").await.unwrap();
        let ((input, _inputs), (outputs, output)) = (mpsc::channel(1), mpsc::channel(1));
        outputs.try_send(ExecOutput::Stdout(Bytes::from_static(b"output"))).unwrap();
        let stream = Stream::socket(server, Bytes::new()).unwrap();
        let mut relayed = Box::pin(relay(stream, ExecSession { input, output }, ALL, |_| {}));
        assert!(futures::FutureExt::now_or_never(&mut relayed).is_none());
        tokio::spawn(relayed);
        for expected in ["head", "output"] {
            let mut read = Vec::<u8>::with_capacity(CHUNK);
            client.read_buf(&mut read).await.unwrap();
            assert_eq!(read, expected.as_bytes());
        }
    }

    #[tokio::test]
    async fn detach_keys_end_the_stream_but_not_the_input_of_the_process() {
        let (server, mut client) = tokio::io::duplex(64);
        let ((input, mut inputs), (_outputs, output)) = (mpsc::channel(2), mpsc::channel(1));
        let options = StreamOptions { detach_keys: DetachKeys::parse("").ok(), ..ALL };
        tokio::spawn(relay(server.into(), ExecSession { input, output }, options, |_| {}));
        client.write_all(b"\x10\x11").await.unwrap();
        assert_eq!(client.read(&mut [0]).await.unwrap(), 0);
        assert!(matches!(inputs.try_recv(), Err(mpsc::error::TryRecvError::Empty)));
    }

    #[tokio::test]
    async fn unread_input_does_not_truncate_the_output() {
        let (server, mut client) = UnixStream::pair().unwrap();
        // The process exits at once, and never reads this input.
        client.write_all(&[b'x'; 100_000]).await.unwrap();
        let ((input, _inputs), (outputs, output)) = (mpsc::channel(1), mpsc::channel(2));
        outputs.try_send(ExecOutput::Stdout(Bytes::from_static(b"no such table"))).unwrap();
        outputs.try_send(ExecOutput::Exit(1)).unwrap();
        let stream = Stream::socket(server, Bytes::new()).unwrap();
        tokio::spawn(relay(stream, ExecSession { input, output }, ALL, |_| {}));
        let mut received = String::new();
        client.read_to_string(&mut received).await.unwrap();
        assert_eq!(received, "no such table");
    }
}
