//! Connections that carry the streams of a process, in both directions.

use std::{io, os::fd::AsFd as _, pin::Pin, time::Duration};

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

use crate::{
    AskedVersion,
    listen::Place,
    logs::frame,
    node_api::{ExecInput, ExecOutput, ExecSession},
};

/// Bytes that are read at once.
const CHUNK: usize = 32 << 10;
/// How often it is looked whether a client is still there.
const LOOK: Duration = Duration::from_secs(1);
/// How long a client may take to notice the end, and what it sends till then is read: it would lose
/// the last output else.
const PARTING: Duration = Duration::from_secs(2);
/// Those of a frame's header.
const HEADER: usize = 8;

trait Duplex: AsyncRead + AsyncWrite + Send {}
impl<T: AsyncRead + AsyncWrite + Send> Duplex for T {}

/// Both directions of a client's connection.
pub(super) struct Stream {
    both: Pin<Box<dyn Duplex>>,
    /// Ends when the client has gone. That it sends no more does not say so: the stock CLI closes
    /// that direction at once if it has no input.
    gone: Pin<Box<dyn Future<Output = ()> + Send>>,
}

impl From<tokio::io::DuplexStream> for Stream {
    fn from(stream: tokio::io::DuplexStream) -> Self {
        Self { both: Box::pin(stream), gone: Box::pin(std::future::pending()) }
    }
}

impl Stream {
    /// That of a request which is answered.
    fn upgraded(upgraded: Upgraded) -> io::Result<Self> {
        match upgraded.downcast::<TokioIo<UnixStream>>() {
            Ok(parts) => Self::socket(parts.io.into_inner(), parts.read_buf),
            Err(other) => {
                let gone = Box::pin(std::future::pending());
                Ok(Self { both: Box::pin(TokioIo::new(other)), gone })
            }
        }
    }

    /// A socket of which something was read.
    fn socket(socket: UnixStream, read: Bytes) -> io::Result<Self> {
        let watched = std::os::unix::net::UnixStream::from(socket.as_fd().try_clone_to_owned()?);
        let watched = UnixStream::from_std(watched)?;
        let gone = Box::pin(async move {
            // Writable it is nearly always, so there is no event to wait for.
            while let Ok(ready) = watched.ready(Interest::WRITABLE).await
                && !ready.is_write_closed()
            {
                tokio::time::sleep(LOOK).await;
            }
        });
        let (reader, writer) = socket.into_split();
        let both = tokio::io::join(io::Cursor::new(read).chain(reader), writer);
        Ok(Self { both: Box::pin(both), gone })
    }
}

/// What becomes of the connection of a request.
pub(super) struct Connection {
    /// The client asked for a stream of its own; else it gets output alone.
    upgrade: Option<OnUpgrade>,
    /// It takes one of the daemon's places for as long as it lasts.
    place: Option<Place>,
    /// It knows the media type of frames.
    knows_frames: bool,
}

impl Connection {
    pub(super) fn of(request: &mut Request) -> Self {
        let upgradable = request.headers().contains_key(header::UPGRADE);
        let upgrade = upgradable.then(|| hyper::upgrade::on(&mut *request));
        let place = request.extensions().get::<Place>().cloned();
        let version = request.extensions().get::<AskedVersion>();
        let minor = version.and_then(|AskedVersion(text)| text.split_once('.')?.1.parse().ok());
        Self { upgrade, place, knows_frames: minor.is_none_or(|minor: u32| minor >= 42) }
    }

    /// Whether something can come from the client.
    pub(super) fn has_input(&self) -> bool {
        self.upgrade.is_some()
    }

    /// Answers, and gives the connection to `carry`.
    pub(super) fn begin<F: Future<Output = ()> + Send + 'static>(
        self,
        tty: bool,
        carry: impl FnOnce(Stream) -> F + Send + 'static,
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
            tokio::spawn(carry(Stream { both: Box::pin(ours), gone }));
            return (headers, Body::from_stream(chunks(theirs, held))).into_response();
        };
        set(header::CONNECTION, "Upgrade");
        set(header::UPGRADE, "tcp");
        tokio::spawn(async move {
            let _place = place;
            match upgrade.await.map_err(io::Error::other).and_then(Stream::upgraded) {
                Ok(stream) => carry(stream).await,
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

/// What comes from `source`; `held` is dropped with it.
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
#[derive(Debug, Clone, Copy)]
pub(super) struct Wanted {
    pub(super) stdin: bool,
    pub(super) stdout: bool,
    pub(super) stderr: bool,
    /// There is one stream, as it comes; else both come in frames.
    pub(super) tty: bool,
    /// The session ends with the client.
    pub(super) leaves: bool,
}

/// Carries a process's streams until it has ended, and tells `ended` how, before the client is told
/// by the end of its stream.
pub(super) async fn carry(
    stream: Stream,
    session: ExecSession,
    wanted: Wanted,
    ended: impl FnOnce(&ExecOutput),
) {
    let ExecSession { input, mut output } = session;
    let Stream { both, mut gone } = stream;
    let (mut reader, mut writer) = tokio::io::split(both);
    let mut listens = true;
    let mut reading = Box::pin(read(&mut reader, input.clone(), wanted));
    let mut reads = true;
    let last = loop {
        let item = tokio::select! {
            item = output.recv() => item,
            () = &mut gone, if wanted.leaves => return,
            () = &mut reading, if reads => {
                reads = false;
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
            if wanted.leaves {
                return;
            }
        }
    };
    ended(&last);
    if let ExecOutput::Failed(why) | ExecOutput::NotFound(why) = &last
        && listens
    {
        // As Docker: the status was sent long ago.
        let _ = write(&mut writer, 2, format!("{why}\r\n").as_bytes(), wanted.tty).await;
    }
    let _ = writer.shutdown().await;
    drop(reading);
    // A socket that is closed with something unread in it breaks the client's connection.
    let mut nowhere = tokio::io::sink();
    let rest = tokio::io::copy(&mut reader, &mut nowhere);
    let _ = tokio::time::timeout(PARTING, rest).await;
}

/// One frame, or the bytes as they are.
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

/// Passes on what a client sends, and its end.
async fn read(mut reader: impl AsyncRead + Unpin, input: mpsc::Sender<ExecInput>, wanted: Wanted) {
    // Without a wish for it, its end is told at once.
    let mut open = wanted.stdin;
    while open {
        let mut chunk = BytesMut::with_capacity(CHUNK);
        // What cannot be read has ended.
        open = reader.read_buf(&mut chunk).await.unwrap_or(0) > 0;
        if open && input.send(ExecInput::Stdin(chunk.freeze())).await.is_err() {
            return;
        }
    }
    let _ = input.send(ExecInput::Eof).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A client that hangs up after what it read, and a process that goes on for a while.
    async fn exit_seen_by(leaves: bool) -> Option<ExecOutput> {
        let (ours, mut theirs) = tokio::io::duplex(64);
        let (input, _inputs) = mpsc::channel(1);
        let (outputs, output) = mpsc::channel(1);
        let stream = Stream::from(ours);
        let wanted = Wanted { stdin: true, stdout: true, stderr: false, tty: false, leaves };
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
        let carried = carry(stream, ExecSession { input, output }, wanted, |last| {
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

    const ALL: Wanted =
        Wanted { stdin: true, stdout: true, stderr: true, tty: true, leaves: false };

    #[tokio::test]
    async fn input_that_nobody_read_does_not_break_the_end() {
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        // Nobody takes this: the process ends at once.
        theirs.write_all(&[b'x'; 100_000]).await.unwrap();
        let ((input, _inputs), (outputs, output)) = (mpsc::channel(1), mpsc::channel(2));
        outputs.try_send(ExecOutput::Stdout(Bytes::from_static(b"no such table"))).unwrap();
        outputs.try_send(ExecOutput::Exit(1)).unwrap();
        let stream = Stream::socket(ours, Bytes::new()).unwrap();
        tokio::spawn(carry(stream, ExecSession { input, output }, ALL, |_| {}));
        let mut said = String::new();
        theirs.read_to_string(&mut said).await.unwrap();
        assert_eq!(said, "no such table");
    }
}
