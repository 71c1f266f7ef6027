//! Connections that carry the streams of a process, in both directions.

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
    AskedVersion,
    listen::ConnectionPermit,
    logs::frame,
    node_api::{ExecInput, ExecOutput, ExecSession},
};

/// The size of a read buffer, in bytes.
const CHUNK: usize = 32 << 10;
/// How often a connection is checked for a hang-up.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a client may take to notice the end of the stream. Its input is drained meanwhile,
/// because it would otherwise lose the last output.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// How long output waits for a client that does not read the head of the response.
const HEAD_TIMEOUT: Duration = Duration::from_secs(1);
/// The size of a frame's header, in bytes.
const HEADER: usize = 8;

trait Duplex: AsyncRead + AsyncWrite + Send {}
impl<T: AsyncRead + AsyncWrite + Send> Duplex for T {}

/// Both directions of a client's connection.
pub(super) struct Stream {
    both: Pin<Box<dyn Duplex>>,
    /// Completes when the client has disconnected. The end of its input does not mean that: the
    /// stock CLI closes that direction at once if it has no input.
    gone: Pin<Box<dyn Future<Output = ()> + Send>>,
    /// The socket of an upgraded connection.
    socket: Option<Arc<UnixStream>>,
}

impl From<tokio::io::DuplexStream> for Stream {
    fn from(stream: tokio::io::DuplexStream) -> Self {
        Self { both: Box::pin(stream), gone: Box::pin(std::future::pending()), socket: None }
    }
}

impl Stream {
    /// Wraps an upgraded HTTP connection.
    fn upgraded(upgraded: Upgraded) -> io::Result<Self> {
        match upgraded.downcast::<TokioIo<UnixStream>>() {
            Ok(parts) => Self::socket(parts.io.into_inner(), parts.read_buf),
            Err(other) => {
                let gone = Box::pin(std::future::pending());
                Ok(Self { both: Box::pin(TokioIo::new(other)), gone, socket: None })
            }
        }
    }

    /// Wraps a socket from which the bytes in `read` have already been read.
    fn socket(socket: UnixStream, read: Bytes) -> io::Result<Self> {
        let watched = std::os::unix::net::UnixStream::from(socket.as_fd().try_clone_to_owned()?);
        let watched = Arc::new(UnixStream::from_std(watched)?);
        let kept = Arc::clone(&watched);
        let gone = Box::pin(async move {
            // The socket is nearly always writable, so there is no event to wait for. Poll it.
            while let Ok(ready) = watched.ready(Interest::WRITABLE).await
                && !ready.is_write_closed()
            {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        });
        let (reader, writer) = socket.into_split();
        let both = tokio::io::join(io::Cursor::new(read).chain(reader), writer);
        Ok(Self { both: Box::pin(both), gone, socket: Some(kept) })
    }
}

/// Waits until the client has read the response's headers. docker-py reads them through a buffer,
/// but the stream from the raw socket, so it loses output that arrives with them.
async fn head_is_read(socket: &UnixStream) {
    let deadline = tokio::time::Instant::now() + HEAD_TIMEOUT;
    while has_unread_output(socket) && tokio::time::Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

#[expect(unsafe_code, reason = "no crate of ours wraps TIOCOUTQ")]
fn has_unread_output(socket: &UnixStream) -> bool {
    let mut queued: libc::c_int = 0;
    // SAFETY: the socket is open, and this request writes one int to the given address.
    let done = unsafe { libc::ioctl(socket.as_raw_fd(), libc::TIOCOUTQ, &raw mut queued) };
    done == 0 && queued > 0
}

/// The connection of a request that is about to become a stream.
pub(super) struct Connection {
    /// Present if the client asked for an upgrade. Otherwise the client gets only output.
    upgrade: Option<OnUpgrade>,
    /// The permit under the connection limit, held for as long as the stream lasts.
    place: Option<ConnectionPermit>,
    /// Whether the client's API version knows the media type of multiplexed streams.
    knows_frames: bool,
}

impl Connection {
    pub(super) fn of(request: &mut Request) -> Self {
        let upgradable = request.headers().contains_key(header::UPGRADE);
        let upgrade = upgradable.then(|| hyper::upgrade::on(&mut *request));
        let place = request.extensions().get::<ConnectionPermit>().cloned();
        let version = request.extensions().get::<AskedVersion>();
        let minor = version.and_then(|AskedVersion(text)| text.split_once('.')?.1.parse().ok());
        Self { upgrade, place, knows_frames: minor.is_none_or(|minor: u32| minor >= 42) }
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
        let Self { upgrade, place, knows_frames } = self;
        let mut headers = HeaderMap::new();
        let mut set = |name, value: &'static str| {
            headers.insert(name, http::HeaderValue::from_static(value));
        };
        set(header::CONTENT_TYPE, media(!tty && knows_frames && upgrade.is_some()));
        let Some(upgrade) = upgrade else {
            let (ours, theirs) = tokio::io::duplex(CHUNK);
            let (held, dropped) = oneshot::channel::<()>();
            let gone = Box::pin(async move { drop(dropped.await) });
            tokio::spawn(relay(Stream { both: Box::pin(ours), gone, socket: None }));
            return (headers, Body::from_stream(chunks(theirs, held))).into_response();
        };
        set(header::CONNECTION, "Upgrade");
        set(header::UPGRADE, "tcp");
        tokio::spawn(async move {
            let _place = place;
            match upgrade.await.map_err(io::Error::other).and_then(Stream::upgraded) {
                Ok(stream) => relay(stream).await,
                Err(error) => tracing::debug!(%error, "a client went away before its stream began"),
            }
        });
        (StatusCode::SWITCHING_PROTOCOLS, headers).into_response()
    }
}

/// The media type of a stream.
pub(super) fn media(frames: bool) -> &'static str {
    if frames {
        "application/vnd.docker.multiplexed-stream"
    } else {
        "application/vnd.docker.raw-stream"
    }
}

/// Reads `source` as a stream of chunks. `held` is dropped together with the stream.
fn chunks(
    source: impl AsyncRead + Send + Unpin,
    held: oneshot::Sender<()>,
) -> impl futures::Stream<Item = io::Result<Bytes>> {
    futures::stream::unfold((source, held), |(mut source, held)| async move {
        let mut chunk = BytesMut::with_capacity(CHUNK);
        match source.read_buf(&mut chunk).await {
            Ok(0) => None,
            Ok(_) => Some((Ok(chunk.freeze()), (source, held))),
            Err(error) => Some((Err(error), (source, held))),
        }
    })
}

/// Which streams a client wants, and how.
#[derive(Debug, Default)]
pub(super) struct Wanted {
    pub(super) stdin: bool,
    pub(super) stdout: bool,
    pub(super) stderr: bool,
    /// Whether the output is one raw stream. Otherwise stdout and stderr are sent in frames.
    pub(super) tty: bool,
    /// Whether the session ends when the client disconnects.
    pub(super) ends_with_client: bool,
    /// Present if the process has a terminal.
    pub(super) detach_keys: Option<DetachKeys>,
}

/// Relays a process's streams until it exits. Calls `ended` with the final item before it closes
/// the client's stream.
pub(super) async fn relay(
    stream: Stream,
    session: ExecSession,
    wanted: Wanted,
    ended: impl FnOnce(&ExecOutput),
) {
    let ExecSession { input, mut output } = session;
    let Stream { both, mut gone, socket } = stream;
    if let Some(socket) = socket {
        head_is_read(&socket).await;
    }
    let (mut reader, mut writer) = tokio::io::split(both);
    let mut listens = true;
    let mut reading = Box::pin(read(&mut reader, input.clone(), &wanted));
    let mut reads = true;
    let last = loop {
        let item = tokio::select! {
            item = output.recv() => item,
            () = &mut gone, if wanted.ends_with_client => return,
            end = &mut reading, if reads => {
                reads = false;
                if end == InputEnd::Detached {
                    listens = false;
                    let _ = writer.shutdown().await;
                    if wanted.ends_with_client {
                        return;
                    }
                }
                continue;
            }
        };
        let item = item.unwrap_or_else(|| ExecOutput::Failed("its node is gone".to_owned()));
        let (kind, bytes) = match &item {
            ExecOutput::Stdout(bytes) => (1, wanted.stdout.then_some(bytes)),
            ExecOutput::Stderr(bytes) => (2, wanted.stderr.then_some(bytes)),
            ExecOutput::Exit(_) | ExecOutput::Failed(_) | ExecOutput::NotFound(_) => break item,
        };
        if let Some(bytes) = bytes
            && listens
            && write(&mut writer, kind, bytes, wanted.tty).await.is_err()
        {
            listens = false;
            if wanted.ends_with_client {
                return;
            }
        }
    };
    ended(&last);
    if let ExecOutput::Failed(why) | ExecOutput::NotFound(why) = &last
        && listens
    {
        // The HTTP status was sent long ago, so report the error in the stream, as Docker does.
        let _ = write(&mut writer, 2, format!("{why}\r\n").as_bytes(), wanted.tty).await;
    }
    let _ = writer.shutdown().await;
    drop(reading);
    // Closing a socket that has unread data resets the client's connection.
    let mut nowhere = tokio::io::sink();
    let rest = tokio::io::copy(&mut reader, &mut nowhere);
    let _ = tokio::time::timeout(DRAIN_TIMEOUT, rest).await;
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
    wanted: &Wanted,
) -> InputEnd {
    let mut keys = wanted.detach_keys.clone();
    // If the client did not ask for stdin, the end of input is sent at once.
    let mut open = wanted.stdin;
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

    /// Returns the final item that is seen if the client hangs up while the process still runs.
    async fn exit_seen_by(ends_with_client: bool) -> Option<ExecOutput> {
        let (ours, mut theirs) = tokio::io::duplex(64);
        let (input, _inputs) = mpsc::channel(1);
        let (outputs, output) = mpsc::channel(1);
        let stream = Stream::from(ours);
        let wanted = Wanted { stdin: true, stdout: true, ends_with_client, ..Wanted::default() };
        let mut seen = None;
        let talk = async {
            let said = |text: &'static str| ExecOutput::Stdout(Bytes::from_static(text.as_bytes()));
            outputs.send(ExecOutput::Stderr(Bytes::from_static(b"unwanted"))).await.unwrap();
            outputs.send(said("hello")).await.unwrap();
            let mut read = [0; 13];
            theirs.read_exact(&mut read).await.unwrap();
            assert_eq!(&read, b"\x01\0\0\0\0\0\0\x05hello");
            drop(theirs);
            for item in [said("to nobody"), said("more"), ExecOutput::Exit(3)] {
                let _ = outputs.send(item).await;
            }
        };
        let carried = relay(stream, ExecSession { input, output }, wanted, |last| {
            seen = Some(last.clone());
        });
        tokio::join!(carried, talk);
        seen
    }

    #[tokio::test]
    async fn a_process_outlives_its_client_unless_it_was_only_watched() {
        assert_eq!(exit_seen_by(false).await, Some(ExecOutput::Exit(3)));
        assert_eq!(exit_seen_by(true).await, None);
    }

    const ALL: Wanted = Wanted {
        stdin: true,
        stdout: true,
        stderr: true,
        tty: true,
        ends_with_client: false,
        detach_keys: None,
    };

    #[tokio::test]
    async fn output_does_not_arrive_with_the_head() {
        let (mut ours, mut theirs) = UnixStream::pair().unwrap();
        ours.write_all(b"head").await.unwrap();
        let ((input, _inputs), (outputs, output)) = (mpsc::channel(1), mpsc::channel(1));
        outputs.try_send(ExecOutput::Stdout(Bytes::from_static(b"output"))).unwrap();
        let stream = Stream::socket(ours, Bytes::new()).unwrap();
        let mut relayed = Box::pin(relay(stream, ExecSession { input, output }, ALL, |_| {}));
        assert!(futures::FutureExt::now_or_never(&mut relayed).is_none());
        tokio::spawn(relayed);
        for expected in ["head", "output"] {
            let mut read = Vec::<u8>::with_capacity(CHUNK);
            theirs.read_buf(&mut read).await.unwrap();
            assert_eq!(read, expected.as_bytes());
        }
    }

    #[tokio::test]
    async fn detach_keys_end_the_stream_but_not_the_input_of_the_process() {
        let (ours, mut theirs) = tokio::io::duplex(64);
        let ((input, mut inputs), (_outputs, output)) = (mpsc::channel(2), mpsc::channel(1));
        let wanted = Wanted { detach_keys: DetachKeys::parse("").ok(), ..ALL };
        tokio::spawn(relay(ours.into(), ExecSession { input, output }, wanted, |_| {}));
        theirs.write_all(b"\x10\x11").await.unwrap();
        assert_eq!(theirs.read(&mut [0]).await.unwrap(), 0);
        assert!(matches!(inputs.try_recv(), Err(mpsc::error::TryRecvError::Empty)));
    }

    #[tokio::test]
    async fn input_that_nobody_read_does_not_break_the_end() {
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        // The process exits at once, and never reads this input.
        theirs.write_all(&[b'x'; 100_000]).await.unwrap();
        let ((input, _inputs), (outputs, output)) = (mpsc::channel(1), mpsc::channel(2));
        outputs.try_send(ExecOutput::Stdout(Bytes::from_static(b"no such table"))).unwrap();
        outputs.try_send(ExecOutput::Exit(1)).unwrap();
        let stream = Stream::socket(ours, Bytes::new()).unwrap();
        tokio::spawn(relay(stream, ExecSession { input, output }, ALL, |_| {}));
        let mut said = String::new();
        theirs.read_to_string(&mut said).await.unwrap();
        assert_eq!(said, "no such table");
    }
}
