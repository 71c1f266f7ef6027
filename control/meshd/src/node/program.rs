//! One run of an operator's program, bounded in time and output.

use std::{
    future::pending,
    io,
    os::fd::OwnedFd,
    path::Path,
    process::{ExitStatus, Stdio},
    time::Duration,
};

use nix::{
    sys::signal::{Signal, killpg},
    unistd::Pid,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::unix::pipe,
    process::{Child, Command},
    time::timeout,
};

/// Holds the largest secret in base64.
pub(super) const OUTPUT_MAX: usize = 1 << 20;
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// What is wanted of a program's output.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Listen {
    /// Its standard output, until that is closed. Its diagnostics go nowhere.
    Answer,
    /// Both streams, until it ends: what it leaves running is not waited for.
    Everything,
}

/// Why a run has no exit status. A program that had begun was killed, with its process group.
#[derive(Debug)]
pub(super) enum Fault {
    Start(io::Error),
    Late,
    /// It printed [`OUTPUT_MAX`] bytes.
    Flood,
    Read(io::Error),
}

/// Kills a program that has not ended, with what it started.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        // It has an id until it is waited for, so the number is still its own.
        if let Some(group) = self.0.id().and_then(|id| i32::try_from(id).ok()) {
            let _ = killpg(Pid::from_raw(group), Signal::SIGKILL);
        }
    }
}

/// A program that inherits nothing of the daemon's environment.
pub(super) fn command(path: &Path) -> Command {
    let mut command = Command::new(path);
    command.env_clear().env("PATH", PATH).current_dir("/");
    command
}

/// What it prints is put into the empty `output`, however it ends.
pub(super) async fn run(
    command: Command,
    input: &[u8],
    limit: Duration,
    listen: Listen,
    output: &mut Vec<u8>,
) -> Result<ExitStatus, Fault> {
    let (mut running, printed) = start(command, listen).map_err(Fault::Start)?;
    let stdin = running.0.stdin.take();
    let write = async move {
        if let Some(mut stdin) = stdin {
            // A program need not read the request.
            let _ = stdin.write_all(input).await;
        }
        pending().await
    };
    let exchange = async {
        tokio::select! {
            ended = read(&mut running.0, printed, listen, output) => ended,
            never = write => never,
        }
    };
    timeout(limit, exchange).await.unwrap_or(Err(Fault::Late))
}

/// Takes the command, which holds the pipe open for as long as it exists.
fn start(mut command: Command, listen: Listen) -> io::Result<(Running, pipe::Receiver)> {
    let (reader, writer) = io::pipe()?;
    let printed = pipe::Receiver::from_owned_fd(OwnedFd::from(reader))?;
    let diagnostics = match listen {
        Listen::Answer => Stdio::null(),
        Listen::Everything => writer.try_clone()?.into(),
    };
    command.process_group(0).stdin(Stdio::piped()).stdout(writer).stderr(diagnostics);
    Ok((Running(command.spawn()?), printed))
}

async fn read(
    child: &mut Child,
    printed: pipe::Receiver,
    listen: Listen,
    output: &mut Vec<u8>,
) -> Result<ExitStatus, Fault> {
    let mut printed = printed.take(OUTPUT_MAX as u64);
    loop {
        tokio::select! {
            biased;
            read = printed.read_buf(output) => match read.map_err(Fault::Read)? {
                _ if output.len() >= OUTPUT_MAX => return Err(Fault::Flood),
                0 => return child.wait().await.map_err(Fault::Read),
                _ => {}
            },
            status = child.wait(), if listen == Listen::Everything => {
                // The runtime may not have heard of its last words yet.
                let left = printed.limit();
                let rest = printed.into_inner().into_nonblocking_fd().map_err(Fault::Read)?;
                let mut rest = io::Read::take(io::PipeReader::from(rest), left);
                let _ = io::Read::read_to_end(&mut rest, output);
                return status.map_err(Fault::Read);
            }
        }
    }
}
