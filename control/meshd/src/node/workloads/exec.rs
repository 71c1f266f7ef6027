//! Forwards the input and output of a command that is executed in a task.
//!
//! On the task's node, this connects the executor to the caller. On a manager, it connects the API
//! client to the RPC stream from that node.

use std::time::Duration;

use bytes::{Buf, Bytes};
use mesh_agent::AgentHandle;
use mesh_executor::{ExecSession, ExecSpec, ExecutorError};
use mesh_server::node_api::{self, ExecInput, ExecOutput};
use mesh_types::{Cause, Failure, TaskId};
use nix::fcntl::{FcntlArg, fcntl};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::unix::pipe,
    sync::mpsc,
};

use crate::rpc::{
    frames::{FrameReader, FrameWriter},
    messages,
};

const CHUNK: usize = 32 << 10;
/// The default capacity of a pipe. It is also an upper bound on the output that a terminal buffers.
const PIPE_CAPACITY: usize = 64 << 10;
/// After a command has exited, its output counts as complete once nothing has arrived for this
/// long. End of file may never come, because background processes can keep the streams open.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(100);

/// Returns a pipe's current capacity. At most this much output is still unread when a command
/// exits.
///
/// The capacity can exceed the default: when the command exits, the shim may enlarge the pipe to
/// fit the remaining output, so that a slow client loses nothing.
fn capacity(stream: &pipe::Receiver) -> usize {
    let bytes = fcntl(stream, FcntlArg::F_GETPIPE_SZ).ok();
    bytes.and_then(|bytes| bytes.try_into().ok()).unwrap_or(PIPE_CAPACITY)
}

/// Converts an API request for the executor.
pub(crate) fn spec(request: node_api::ExecRequest) -> ExecSpec {
    let node_api::ExecRequest { argv, env, dir, user, tty } = request;
    let tty = tty.map(|size| (size.columns, size.rows));
    ExecSpec { argv, env, dir: dir.map(Into::into), user, tty }
}

/// Runs a command in a task of this node.
///
/// # Errors
/// The task is not on this node. A failure to run the command is reported through the session.
pub(crate) async fn start(
    agent: &AgentHandle,
    task: TaskId,
    spec: ExecSpec,
) -> Result<node_api::ExecSession, ExecutorError> {
    agent.executor().exec(task, spec).await.map(spawn_relay)
}

/// Spawns a task that relays the session's streams through channels.
pub(super) fn spawn_relay(session: ExecSession) -> node_api::ExecSession {
    spawn_relay_until(session, async {})
}

/// Like [`spawn_relay`], but reports the exit only once `recorded` has completed.
pub(super) fn spawn_relay_until(
    session: ExecSession,
    recorded: impl Future<Output = ()> + Send + 'static,
) -> node_api::ExecSession {
    let ((input, inputs), (outputs, output)) = (mpsc::channel(8), mpsc::channel(8));
    tokio::spawn(async move {
        let last = run(session, inputs, &outputs).await;
        if matches!(last, ExecOutput::Exit(_)) {
            recorded.await;
        }

        let _ = outputs.send(last).await;
    });
    node_api::ExecSession { input, output }
}

/// Relays bytes until the command has exited and all its output is sent. If the caller disconnects,
/// the session is dropped, which kills the command.
async fn run(
    session: ExecSession,
    mut input: mpsc::Receiver<ExecInput>,
    output: &mpsc::Sender<ExecOutput>,
) -> ExecOutput {
    let ExecSession { stdin, mut stdout, mut stderr, terminal, mut control } = session;
    let mut stdin = Some(stdin);
    // Input that the command has not read yet. It may never do so, so writing this must not block
    // the forwarding of output.
    let mut pending_input = Bytes::new();
    let (mut out, mut err) = (vec![0; CHUNK], vec![0; CHUNK]);
    let (mut out_open, mut err_open) = (true, true);
    let mut ended = None;
    let (mut out_left, mut err_left) = (PIPE_CAPACITY, PIPE_CAPACITY);
    let disconnected = || ExecOutput::Failed("the caller disconnected".to_owned());
    loop {
        if let Some(end) = ended.take_if(|_| !out_open && !err_open) {
            return end;
        }
        let sent = tokio::select! {
            () = output.closed() => return disconnected(),
            read = stdout.read(&mut out), if out_open => match read {
                Ok(n) if n > 0 => {
                    out_left = out_left.saturating_sub(if ended.is_some() { n } else { 0 });
                    out_open = out_left > 0;
                    output.send(ExecOutput::Stdout(Bytes::copy_from_slice(&out[..n]))).await
                }
                _ => { out_open = false; Ok(()) }
            },
            read = stderr.read(&mut err), if err_open => match read {
                Ok(n) if n > 0 => {
                    err_left = err_left.saturating_sub(if ended.is_some() { n } else { 0 });
                    err_open = err_left > 0;
                    output.send(ExecOutput::Stderr(Bytes::copy_from_slice(&err[..n]))).await
                }
                _ => { err_open = false; Ok(()) }
            },
            written = write(&mut stdin, &pending_input), if !pending_input.is_empty() => {
                match written {
                    Some(length) => pending_input.advance(length),
                    None => { pending_input.clear(); stdin = None; }
                }
                Ok(())
            }
            message = input.recv(), if pending_input.is_empty() => {
                match message {
                    Some(ExecInput::Stdin(bytes)) => pending_input = bytes,
                    // Drop signals once the command has exited. A shim of an older release would
                    // deliver them to the task's main process instead.
                    Some(ExecInput::Signal(_)) if ended.is_some() => {}
                    Some(ExecInput::Signal(signal)) => { let _ = control.signal(signal).await; }
                    Some(ExecInput::Resize(size)) => {
                        // A closed terminal needs no resizing, so errors are ignored.
                        let _ = terminal.as_ref().map(|t| t.resize(size.columns, size.rows));
                    }
                    // Do not close a terminal at the end of the input. There, the user signals end
                    // of file with Ctrl-D.
                    Some(ExecInput::Eof) if terminal.is_some() => {}
                    Some(ExecInput::Eof) => stdin = None,
                    None => return disconnected(),
                }
                Ok(())
            }
            () = tokio::time::sleep(DRAIN_TIMEOUT), if ended.is_some() => {
                (out_open, err_open) = (false, false);
                Ok(())
            }
            end = control.wait(), if ended.is_none() => {
                (out_left, err_left) = (capacity(&stdout), capacity(&stderr));
                ended = Some(match end {
                    Ok(code) => ExecOutput::Exit(code),
                    Err(error) => failure(&error).into(),
                });
                Ok(())
            }
        };
        if sent.is_err() {
            return disconnected();
        }
    }
}

/// Returns how many bytes were written, or `None` once standard input is closed.
async fn write(stdin: &mut Option<pipe::Sender>, bytes: &[u8]) -> Option<usize> {
    stdin.as_mut()?.write(bytes).await.ok()
}

/// Runs a command in a task of this node on behalf of another node.
pub(crate) async fn serve(
    agent: &AgentHandle,
    request: messages::ExecRequest,
    mut input: FrameReader<messages::ExecInput>,
    output: FrameWriter<messages::ExecOutput>,
) {
    let messages::ExecRequest { task, argv, env, dir, user, tty, .. } = request;
    let spec = ExecSpec { argv, env, dir: dir.map(Into::into), user, tty };
    let mut session = match start(agent, task, spec).await {
        Ok(session) => session,
        Err(error) => {
            let _ = output.send(&to_wire(failure(&error).into())).await;
            return;
        }
    };
    let outward = async {
        let mut sent = output.send(&messages::ExecOutput::Started).await;
        while let Some(item) = session.output.recv().await
            && sent.is_ok()
        {
            sent = output.send(&to_wire(item)).await;
        }
    };
    let inward = async {
        loop {
            let message = match input.next().await {
                Ok(Some(messages::ExecInput::Stdin(bytes))) => ExecInput::Stdin(bytes),
                Ok(Some(messages::ExecInput::StdinEnd)) => ExecInput::Eof,
                Ok(Some(messages::ExecInput::Signal(signal))) => ExecInput::Signal(signal),
                Ok(Some(messages::ExecInput::Resize(columns, rows))) => {
                    ExecInput::Resize(node_api::TerminalSize { columns, rows })
                }
                Ok(None) | Err(_) => break,
            };
            if session.input.send(message).await.is_err() {
                break;
            }
        }
        // The input has ended, but the command's output must still be relayed.
        let _ = session.input.send(ExecInput::Eof).await;
        std::future::pending::<()>().await;
    };
    tokio::select! {
        () = outward => {}
        () = inward => {}
        () = output.closed() => {}
    }
}

fn failure(error: &ExecutorError) -> Failure {
    Failure::new(error.cause(), error.to_string())
}

/// Converts a command's output to its RPC message.
fn to_wire(item: ExecOutput) -> messages::ExecOutput {
    let failed = |cause, text| messages::ExecOutput::Error(Failure { cause, text });
    match item {
        ExecOutput::Stdout(bytes) => messages::ExecOutput::Stdout(bytes),
        ExecOutput::Stderr(bytes) => messages::ExecOutput::Stderr(bytes),
        ExecOutput::Exit(code) => messages::ExecOutput::Exit(code),
        ExecOutput::Failed(why) => failed(Cause::Other, why),
        ExecOutput::NotFound(why) => failed(Cause::FileNotFound, why),
    }
}

/// Converts an RPC message. Returns `None` if the message has nothing for the API's client.
fn from_wire(message: messages::ExecOutput) -> Option<ExecOutput> {
    Some(match message {
        messages::ExecOutput::Started => return None,
        messages::ExecOutput::Stdout(bytes) => ExecOutput::Stdout(bytes),
        messages::ExecOutput::Stderr(bytes) => ExecOutput::Stderr(bytes),
        messages::ExecOutput::Exit(code) => ExecOutput::Exit(code),
        messages::ExecOutput::Failed(text) => ExecOutput::Failed(text),
        messages::ExecOutput::Error(failure) => failure.into(),
    })
}

/// Turns the RPC stream of a command that runs on another node into a session for the API's client.
/// The manager that serves the client calls this.
pub(crate) fn bridge(
    writer: FrameWriter<messages::ExecInput>,
    mut reader: FrameReader<messages::ExecOutput>,
) -> node_api::ExecSession {
    let (input, mut inputs) = mpsc::channel(8);
    let (outputs, output) = mpsc::channel(8);
    let reading = tokio::spawn(async move {
        loop {
            let message = match reader.next().await {
                Ok(Some(message)) => match from_wire(message) {
                    Some(message) => message,
                    None => continue,
                },
                Ok(None) => ExecOutput::Failed("the node ended the stream".to_owned()),
                Err(error) => ExecOutput::Failed(error.to_string()),
            };
            let last = message.is_last();
            // Returning drops `reader` and so closes the RPC stream, which tells the task's node
            // that the API client is gone.
            if outputs.send(message).await.is_err() || last {
                return;
            }
        }
    });
    tokio::spawn(async move {
        while let Some(message) = inputs.recv().await {
            let message = match message {
                ExecInput::Stdin(bytes) => messages::ExecInput::Stdin(bytes),
                ExecInput::Eof => messages::ExecInput::StdinEnd,
                ExecInput::Signal(signal) => messages::ExecInput::Signal(signal),
                ExecInput::Resize(size) => messages::ExecInput::Resize(size.columns, size.rows),
            };
            if writer.send(&message).await.is_err() {
                return;
            }
        }
        // The API client is gone. Close the RPC stream, so that the task's node kills the command.
        reading.abort();
    });
    node_api::ExecSession { input, output }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_status_of_a_failed_command_crosses_the_wire() {
        let missing = r#"exec: "x": executable file not found in $PATH"#.to_owned();
        let denied = r#"exec: "/no such/x": permission denied"#.to_owned();
        for (item, status) in
            [(ExecOutput::NotFound(missing), 127), (ExecOutput::Failed(denied), 126)]
        {
            assert_eq!(from_wire(to_wire(item)).unwrap().status(), status);
        }
        let reworded = to_wire(ExecOutput::NotFound("any words".to_owned()));
        assert_eq!(from_wire(reworded).unwrap().status(), 127);
    }
}
