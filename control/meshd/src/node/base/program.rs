//! Runs an external program that the operator has configured, such as a hook or a secret driver.
//! Its run time and output are limited.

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

/// The limit on a program's output, in bytes. It leaves room for a secret driver to print the
/// largest secret in base64.
pub(crate) const OUTPUT_MAX: usize = 1 << 20;
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Which output of a program is captured.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Capture {
    /// Standard output, until it is closed. Standard error is discarded.
    Stdout,
    /// Both streams, until the program exits. Processes that it leaves running are not awaited.
    Everything,
}

/// Why running a program produced no exit status. If the program had started, it has been killed
/// together with its process group.
#[derive(Debug)]
pub(crate) enum RunError {
    Start(io::Error),
    Timeout,
    /// The program printed [`OUTPUT_MAX`] bytes.
    OutputLimit,
    Read(io::Error),
}

/// On drop, kills the process group of a program that has not exited.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        // `id` is `None` once the child is reaped, so this cannot hit a reused process id.
        if let Some(group) = self.0.id().and_then(|id| i32::try_from(id).ok()) {
            let _ = killpg(Pid::from_raw(group), Signal::SIGKILL);
        }
    }
}

/// Builds a command that inherits neither the daemon's environment nor its OOM score.
pub(crate) fn command(path: &Path) -> Command {
    let mut command = Command::new(path);
    command.env_clear().env("PATH", PATH).current_dir("/");
    mesh_executor::oom_score::reset_in_child(&mut command);
    command
}

/// Runs the program. `output` must be empty, and receives the program's output even if the run
/// fails.
pub(crate) async fn run(
    command: Command,
    input: &[u8],
    limit: Duration,
    capture: Capture,
    output: &mut Vec<u8>,
) -> Result<ExitStatus, RunError> {
    let (mut running, output_pipe) = start(command, capture).map_err(RunError::Start)?;
    let stdin = running.0.stdin.take();
    let write = async move {
        if let Some(mut stdin) = stdin {
            // Ignore write errors, since a program need not read its input.
            let _ = stdin.write_all(input).await;
        }
        pending().await
    };
    let exchange = async {
        tokio::select! {
            ended = read(&mut running.0, output_pipe, capture, output) => ended,
            never = write => never,
        }
    };
    timeout(limit, exchange).await.unwrap_or(Err(RunError::Timeout))
}

/// Spawns the program. Consumes `command`, because it owns the write end of the output pipe, and
/// the reader sees no EOF until that is closed.
fn start(mut command: Command, capture: Capture) -> io::Result<(Running, pipe::Receiver)> {
    let (reader, writer) = io::pipe()?;
    let output_pipe = pipe::Receiver::from_owned_fd(OwnedFd::from(reader))?;
    let diagnostics = match capture {
        Capture::Stdout => Stdio::null(),
        Capture::Everything => writer.try_clone()?.into(),
    };
    command.process_group(0).stdin(Stdio::piped()).stdout(writer).stderr(diagnostics);
    Ok((Running(command.spawn()?), output_pipe))
}

async fn read(
    child: &mut Child,
    output_pipe: pipe::Receiver,
    capture: Capture,
    output: &mut Vec<u8>,
) -> Result<ExitStatus, RunError> {
    let mut output_pipe = output_pipe.take(OUTPUT_MAX as u64);
    loop {
        tokio::select! {
            biased;
            read = output_pipe.read_buf(output) => match read.map_err(RunError::Read)? {
                _ if output.len() >= OUTPUT_MAX => return Err(RunError::OutputLimit),
                0 => return child.wait().await.map_err(RunError::Read),
                _ => {}
            },
            status = child.wait(), if capture == Capture::Everything => {
                // The program has exited. Drain the pipe with plain non-blocking reads, because
                // tokio may not yet have noticed that the last output is ready.
                let remaining = output_pipe.limit();
                let rest = output_pipe.into_inner().into_nonblocking_fd().map_err(RunError::Read)?;
                let mut rest = io::Read::take(io::PipeReader::from(rest), remaining);
                let _ = io::Read::read_to_end(&mut rest, output);
                return status.map_err(RunError::Read);
            }
        }
    }
}
