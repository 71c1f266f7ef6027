//! Runs a command in a task on any node, and relays its streams.

use std::{future::pending, io, time::Duration};

use axum::{
    extract::{Path, Request, State},
    http::{StatusCode, header},
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use mesh_api::{self as api, Frame, FrameKind};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    sync::mpsc,
    time::sleep,
};

use super::{
    access::Access,
    error::ApiError,
    find,
    node_api::{ExecInput, ExecOutput, ExecRequest, ExecSession, TerminalSize},
    request::{Body, ConnectionPermit},
    shared::{Shared, read},
};

/// The longest silence on a socket's stream. Each end thereby notices that the other is gone.
const HEARTBEAT: Duration = Duration::from_secs(2);

/// `POST /mesh/task/{id}/exec`: an upgraded connection that carries [`Frame`]s.
pub(super) async fn exec(
    State(node_api): State<Shared>,
    access: Access,
    Path(id): Path<String>,
    request: Request,
) -> Result<Response, ApiError> {
    let (upgrade, body) = Upgrade::split(request).await?;
    let config: api::ExecRequest = body.parse()?;
    if config.cmd.first().is_none_or(String::is_empty) {
        return Err(ApiError::bad_request("no command given: Cmd is empty"));
    }
    upgrade.require("exec")?;
    let task = read(&node_api, |store| {
        let task = find::task(store, &id)?;
        access.check_exec(store, task).map(|()| task.id)
    })??;
    let non_empty = |text: String| (!text.is_empty()).then_some(text);
    let command = ExecRequest {
        argv: config.cmd,
        env: config.env,
        dir: non_empty(config.working_dir),
        user: non_empty(config.user),
        tty: config.terminal.map(|[rows, columns]| TerminalSize { columns, rows }),
    };
    let session = node_api.task_exec(task, command).await?;
    Ok(upgrade.serve(session, false, pending()))
}

/// A request's connection, which is to carry [`Frame`]s after the response.
pub(crate) struct Upgrade {
    is_requested: bool,
    connection: OnUpgrade,
    permit: Option<ConnectionPermit>,
}

impl Upgrade {
    pub(crate) async fn split(mut request: Request) -> Result<(Self, Body), ApiError> {
        let is_requested = request.headers().contains_key(header::UPGRADE);
        let connection = hyper::upgrade::on(&mut request);
        let permit = request.extensions().get::<ConnectionPermit>().cloned();

        let body = <Body as axum::extract::FromRequest<()>>::from_request(request, &()).await?;
        Ok((Self { is_requested, connection, permit }, body))
    }

    pub(crate) fn require(&self, verb: &str) -> Result<(), ApiError> {
        if self.is_requested {
            return Ok(());
        }
        Err(ApiError::bad_request(format!(
            "{verb} needs a dedicated connection: send `Connection: Upgrade` and `Upgrade: tcp`"
        )))
    }

    /// Relays a socket in a task, and breaks the connection once `revoked` returns.
    pub(crate) fn serve_socket(
        self,
        session: ExecSession,
        revoked: impl Future<Output = ()> + Send + 'static,
    ) -> Response {
        self.serve(session, true, revoked)
    }

    fn serve(
        self,
        session: ExecSession,
        has_heartbeat: bool,
        revoked: impl Future<Output = ()> + Send + 'static,
    ) -> Response {
        let Self { connection, permit, .. } = self;
        tokio::spawn(async move {
            let _permit = permit;
            match connection.await {
                Ok(stream) => tokio::select! {
                    () = relay(TokioIo::new(stream), session, has_heartbeat) => {}
                    () = revoked => {}
                },
                Err(error) => {
                    tracing::debug!(%error, "exec: the client disconnected before the upgrade")
                }
            }
        });

        let headers = [
            (header::CONNECTION, "Upgrade"),
            (header::UPGRADE, "tcp"),
            (header::CONTENT_TYPE, "application/vnd.docker.multiplexed-stream"),
        ];
        (StatusCode::SWITCHING_PROTOCOLS, headers).into_response()
    }
}

/// Relays an exec's streams until the process ends or the client disconnects. The session is then
/// dropped, which kills the process if it still runs.
async fn relay(stream: impl AsyncRead + AsyncWrite, session: ExecSession, has_heartbeat: bool) {
    let (reader, mut writer) = tokio::io::split(stream);
    let ExecSession { input, mut output } = session;
    let forward_output = async {
        loop {
            let item = tokio::select! {
                item = output.recv() => item,
                () = sleep(HEARTBEAT), if has_heartbeat => Some(ExecOutput::Stderr(Bytes::new())),
            };
            let Some(item) = item else { break };

            let last = item.is_last();
            write_output(&mut writer, item).await?;
            if last {
                break;
            }
        }
        writer.shutdown().await
    };
    let result = tokio::select! {
        result = forward_output => result,
        result = read_input(reader, input) => result,
    };
    if let Err(error) = result {
        tracing::debug!(%error, "exec: stream ended");
    }
}

async fn write_output(writer: &mut (impl AsyncWrite + Unpin), item: ExecOutput) -> io::Result<()> {
    let status = item.status();
    let (kind, bytes) = match item {
        ExecOutput::Stdout(bytes) => (FrameKind::Stdout, bytes),
        ExecOutput::Stderr(bytes) => (FrameKind::Stderr, bytes),
        ExecOutput::Failed(reason) | ExecOutput::NotFound(reason) => {
            (FrameKind::Failed, Bytes::from(reason))
        }
        ExecOutput::Exit(_) => (FrameKind::Exit, Bytes::new()),
    };
    if bytes.is_empty() && matches!(kind, FrameKind::Stdout | FrameKind::Stderr) {
        writer.write_all(&Frame { kind, payload: Vec::new() }.encode()).await?;
    }
    for chunk in bytes.chunks(Frame::PAYLOAD_MAX as usize) {
        writer.write_all(&Frame { kind, payload: chunk.to_vec() }.encode()).await?;
    }
    if matches!(kind, FrameKind::Failed | FrameKind::Exit) {
        writer.write_all(&Frame::number(FrameKind::Exit, status).encode()).await?;
    }
    Ok(())
}

/// Forwards the client's frames until it disconnects. The end of standard input alone does not make
/// this function return.
async fn read_input(
    mut reader: impl AsyncRead + Unpin,
    input: mpsc::Sender<ExecInput>,
) -> io::Result<()> {
    loop {
        let mut header = [0; Frame::HEADER_LEN];
        reader.read_exact(&mut header).await?;
        let (kind, length) = Frame::decode_header(header).map_err(io::Error::other)?;
        let mut payload = vec![0; length];
        reader.read_exact(&mut payload).await?;
        let item = match kind {
            FrameKind::Stdin if payload.is_empty() => ExecInput::Eof,
            FrameKind::Stdin => ExecInput::Stdin(Bytes::from(payload)),
            FrameKind::Signal => match (Frame { kind, payload }).as_number() {
                Some(signal) => ExecInput::Signal(signal),
                None => return Err(io::Error::other("a signal frame needs 4 bytes")),
            },
            FrameKind::Resize => match <[u8; 4]>::try_from(&payload[..]) {
                Ok([a, b, c, d]) => ExecInput::Resize(TerminalSize {
                    rows: u16::from_be_bytes([a, b]),
                    columns: u16::from_be_bytes([c, d]),
                }),
                Err(_) => return Err(io::Error::other("a resize frame needs 4 bytes")),
            },
            other => return Err(io::Error::other(format!("client sent a {other:?} frame"))),
        };
        if input.send(item).await.is_err() {
            // The process takes no more input, but its output must still be relayed.
            pending::<()>().await;
        }
    }
}
