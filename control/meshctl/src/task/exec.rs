//! `meshctl task exec`.

use std::{
    io::{self, IsTerminal as _},
    os::fd::{AsFd as _, BorrowedFd},
    process::ExitCode,
    time::Duration,
};

use anyhow::{Context, Result, anyhow, bail};
use clap::Args;
use mesh_api::{ExecRequest, Frame, FrameKind};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    signal::unix::{SignalKind, signal},
    sync::mpsc,
    time::sleep,
};

use super::terminal;
use crate::{
    client::{Client, escape},
    interrupt::exit_status,
    output::print_error,
};

#[derive(Debug, Args)]
pub(crate) struct ExecArgs {
    /// Set an environment variable in addition to the task's own (may be repeated)
    #[arg(short, long, value_name = "KEY=VALUE")]
    env: Vec<String>,
    /// Accepted for compatibility with Docker; standard input is always attached
    #[arg(short, long)]
    interactive: bool,
    /// Allocate a terminal for the command
    #[arg(short, long)]
    tty: bool,
    /// The user to run the command as, by name or number: USER[:GROUP]
    #[arg(short, long, default_value = "", hide_default_value = true, value_name = "USER")]
    user: String,
    /// The command's working directory
    #[arg(short, long, default_value = "", hide_default_value = true, value_name = "DIR")]
    workdir: String,
    /// The task: its id, its name, or `SERVICE.SLOT`
    task: String,
    /// The command and its arguments
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<String>,
}

/// The maximum number of bytes of standard input per frame.
const CHUNK: usize = 64 << 10;
/// How many seconds the command has to end after a signal.
const GRACE_SECS: u32 = 10;

pub(super) async fn run(client: &Client, args: ExecArgs) -> Result<ExitCode> {
    let request = ExecRequest {
        cmd: args.command,
        env: args.env,
        working_dir: args.workdir,
        user: args.user,
        terminal: args.tty.then(terminal::size),
    };
    let path = format!("/mesh/task/{}/exec", escape(&args.task));
    let stream = client.upgrade(&path, &request).await?;
    // In raw mode, all keystrokes go to the remote command, even Ctrl-C and others that would
    // normally raise a signal.
    let _raw = if args.tty && io::stdin().is_terminal() {
        Some(terminal::RawMode::enable().context("cannot switch the terminal to raw mode")?)
    } else {
        None
    };
    let (reader, writer) = tokio::io::split(stream);
    let (send, frames) = mpsc::channel(8);
    tokio::spawn(write_frames(writer, frames));
    tokio::spawn(read_stdin(send.clone()));
    let (signalled, first_signal) = mpsc::channel(1);
    for kind in [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()] {
        let mut signals = signal(kind).context("cannot watch for signals")?;
        let send = send.clone();
        let signalled = signalled.clone();
        tokio::spawn(async move {
            while signals.recv().await.is_some() {
                let _ = signalled.try_send(kind);
                let frame = Frame::number(FrameKind::Signal, kind.as_raw_value());
                if send.send(frame).await.is_err() {
                    break;
                }
            }
        });
    }
    if args.tty {
        let mut changes =
            signal(SignalKind::window_change()).context("cannot watch for signals")?;
        let send = send.clone();
        tokio::spawn(async move {
            while changes.recv().await.is_some() {
                let payload = terminal::size().map(u16::to_be_bytes).concat();
                if send.send(Frame { kind: FrameKind::Resize, payload }).await.is_err() {
                    break;
                }
            }
        });
    }
    // Keep `send` alive until the command ends. Dropping the last sender would end the task that
    // writes to the connection, and the remote process lives only while the connection is open in
    // both directions.
    let status = tokio::select! {
        status = read_frames(&args.task, reader, tokio::io::stdout()) => status,
        Some(kind) = give_up(first_signal, &send) => Ok(exit_status(kind)),
    };
    drop(send);
    status.map(ExitCode::from).with_context(|| format!("task {}", args.task))
}

/// Returns a signal that was passed on in vain. The wait is short if the signal cannot reach the
/// command behind unread input, or its exit status cannot arrive behind unread output.
async fn give_up(
    mut signals: mpsc::Receiver<SignalKind>,
    input: &mpsc::Sender<Frame>,
) -> Option<SignalKind> {
    let kind = signals.recv().await?;

    for _ in 0..GRACE_SECS {
        sleep(Duration::from_secs(1)).await;
        if input.capacity() == 0 || is_full(io::stdout().as_fd()) || is_full(io::stderr().as_fd()) {
            break;
        }
    }
    Some(kind)
}

fn is_full(output: BorrowedFd<'_>) -> bool {
    poll(&mut [PollFd::new(output, PollFlags::POLLOUT)], PollTimeout::ZERO) == Ok(0)
}

async fn write_frames(mut writer: impl AsyncWrite + Unpin, mut frames: mpsc::Receiver<Frame>) {
    while let Some(frame) = frames.recv().await {
        // TLS may hold back what was written until it is flushed.
        if writer.write_all(&frame.encode()).await.is_err() || writer.flush().await.is_err() {
            break;
        }
    }
}

async fn read_stdin(send: mpsc::Sender<Frame>) {
    let mut stdin = tokio::io::stdin();
    let mut buffer = vec![0; CHUNK];
    loop {
        // Treat a read error as the end of the input.
        let length = stdin.read(&mut buffer).await.unwrap_or(0);
        let frame = Frame { kind: FrameKind::Stdin, payload: buffer[..length].to_vec() };
        if send.send(frame).await.is_err() || length == 0 {
            break;
        }
    }
}

/// Copies the command's output until it ends, and returns its exit status. If the command could not
/// be run, prints the reason.
pub(crate) async fn read_frames(
    task: &str,
    mut reader: impl AsyncRead + Unpin,
    mut stdout: impl AsyncWrite + Unpin,
) -> Result<u8> {
    let mut stderr = tokio::io::stderr();
    loop {
        let mut header = [0; Frame::HEADER_LEN];
        reader
            .read_exact(&mut header)
            .await
            .context("the connection broke before the command ended")?;
        let (kind, length) = Frame::decode_header(header)?;
        let mut payload = vec![0; length];
        reader
            .read_exact(&mut payload)
            .await
            .context("the connection broke before the command ended")?;
        match kind {
            FrameKind::Stdout => {
                stdout.write_all(&payload).await.context("cannot write the output")?;
                stdout.flush().await.context("cannot write the output")?;
            }
            FrameKind::Stderr => {
                stderr.write_all(&payload).await.context("cannot write the output")?;
                stderr.flush().await.context("cannot write the output")?;
            }
            FrameKind::Failed => {
                let why = anyhow!("{}", String::from_utf8_lossy(&payload));
                print_error(&why.context(format!("task {task}")));
            }
            FrameKind::Exit => {
                let status = Frame { kind, payload }.as_number();
                let status = status.context("the daemon sent no exit status")?;
                return Ok(u8::try_from(status).unwrap_or(u8::MAX));
            }
            FrameKind::Stdin | FrameKind::Signal | FrameKind::Resize => {
                bail!("the daemon sent a {kind:?} frame")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_command_that_cannot_be_run_has_a_status_too() {
        let why = Frame { kind: FrameKind::Failed, payload: b"no such file".to_vec() };
        let sent = [why.encode(), Frame::number(FrameKind::Exit, 127).encode()].concat();
        assert_eq!(read_frames("web.1", &sent[..], Vec::new()).await.unwrap(), 127);
    }
}
