//! Runs one health check: a program in the container, with a timeout and a limit on its output.

use std::{
    fs::File,
    io::Read as _,
    time::{Duration, Instant},
};

use mesh_executor::{ExecSession, ExecSpec, Executor, ExecutorError};
use mesh_types::TaskId;
use tokio::{
    io::AsyncReadExt,
    net::unix::pipe,
    time::{sleep, timeout},
};

use super::{
    core::{Check, CheckReport, HealthResult},
    now_ms,
};

/// The most bytes of a check's output that are retained, as in Docker.
const OUTPUT_BYTES_MAX: usize = 4096;
/// After this many reads of a check's output the daemon pauses, or a check that writes without end
/// would keep it busy.
const READS_AT_ONCE: u64 = 64;
const READ_PAUSE: Duration = Duration::from_millis(25);

/// Runs a check to completion. On timeout, kills the check and every process that it started.
pub(super) async fn run(executor: &dyn Executor, task: TaskId, check: Check) -> CheckReport {
    let Check { pid, argv, timeout: limit } = check;
    let (began, start_ms) = (Instant::now(), now_ms());
    let mut output = Vec::new();
    let outcome = timeout(limit, attempt(executor, task, argv, &mut output)).await;
    let text = String::from_utf8_lossy(&output);
    let (exit_code, output) = match outcome {
        Ok(Ok(code)) => (code, text.into_owned()),
        Ok(Err(error)) => (-1, error.to_string()),
        Err(_) => {
            let colon = if text.is_empty() { "" } else { ": " };
            (-1, format!("Health check exceeded timeout ({limit:?}){colon}{text}"))
        }
    };
    let result = HealthResult { start_ms, end_ms: now_ms(), exit_code, output };
    CheckReport { pid, after: Duration::ZERO, took: began.elapsed(), result }
}

/// Runs the check's command, and returns its exit status. Dropping the future kills the command.
async fn attempt(
    executor: &dyn Executor,
    task: TaskId,
    argv: Vec<String>,
    output: &mut Vec<u8>,
) -> Result<i32, ExecutorError> {
    let session = executor.exec(task, ExecSpec { argv, ..ExecSpec::default() }).await?;
    let ExecSession { stdin, mut stdout, mut stderr, mut control, .. } = session;
    drop(stdin);
    let (mut stdout_buffer, mut stderr_buffer) = ([0; 4096], [0; 4096]);
    let (mut stdout_open, mut stderr_open) = (true, true);
    let mut reads = 0_u64;
    let code = loop {
        reads += 1;
        if reads.is_multiple_of(READS_AT_ONCE) {
            sleep(READ_PAUSE).await;
        }

        // Read all output, so that the check does not hang on a full pipe.
        tokio::select! {
            read = stdout.read(&mut stdout_buffer), if stdout_open => {
                stdout_open = append(output, &stdout_buffer, read);
            }
            read = stderr.read(&mut stderr_buffer), if stderr_open => {
                stderr_open = append(output, &stderr_buffer, read);
            }
            code = control.wait() => break code?,
        }
    };
    // Do not wait for EOF: background processes of the check may hold the pipes open indefinitely.
    for pipe in [stdout, stderr] {
        read_remaining(output, pipe);
    }
    Ok(code)
}

/// Appends what was read, up to the limit. Returns whether more may follow.
fn append(output: &mut Vec<u8>, buffer: &[u8], read: std::io::Result<usize>) -> bool {
    let read = read.unwrap_or(0);
    let remaining = OUTPUT_BYTES_MAX.saturating_sub(output.len());
    output.extend_from_slice(&buffer[..read.min(remaining)]);
    read > 0
}

fn read_remaining(output: &mut Vec<u8>, pipe: pipe::Receiver) {
    // Tokio reads nothing until it has seen the pipe become ready, which may be after the exit.
    let Ok(mut pipe) = pipe.into_nonblocking_fd().map(File::from) else { return };

    let mut buffer = [0; 4096];
    while output.len() < OUTPUT_BYTES_MAX {
        let read = pipe.read(&mut buffer);
        if !append(output, &buffer, read) {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[tokio::test]
    async fn output_is_read_before_the_runtime_has_noticed_it() {
        let (reader, mut writer) = std::io::pipe().unwrap();
        let reader = pipe::Receiver::from_owned_fd(reader.into()).unwrap();
        writer.write_all(b"I am ill").unwrap();

        let mut output = Vec::new();
        read_remaining(&mut output, reader);
        assert_eq!(output, b"I am ill");
    }
}
