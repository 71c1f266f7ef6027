//! One test of a container's health: a program that is run in it, for a limited time and with
//! little of its output kept.

use std::time::{Duration, Instant};

use mesh_executor::{ExecSession, ExecSpec, Executor, ExecutorError};
use mesh_types::TaskId;
use tokio::{io::AsyncReadExt, net::unix::pipe, time::timeout};

use super::{
    core::{HealthResult, Test, Tested},
    now_ms,
};

/// Of a test's output, so many bytes are kept, as in Docker.
const OUTPUT_BYTES_MAX: usize = 4096;

/// Runs a test to its end, or kills it with all that it started.
pub(super) async fn run(executor: &dyn Executor, task: TaskId, test: Test) -> Tested {
    let Test { pid, argv, timeout: limit } = test;
    let (began, start_ms) = (Instant::now(), now_ms());
    let mut output = Vec::new();
    let ended = timeout(limit, attempt(executor, task, argv, &mut output)).await;
    let text = String::from_utf8_lossy(&output);
    let (exit_code, output) = match ended {
        Ok(Ok(code)) => (code, text.into_owned()),
        Ok(Err(error)) => (-1, error.to_string()),
        Err(_) => {
            let colon = if text.is_empty() { "" } else { ": " };
            (-1, format!("Health check exceeded timeout ({limit:?}){colon}{text}"))
        }
    };
    let result = HealthResult { start_ms, end_ms: now_ms(), exit_code, output };
    Tested { pid, after: Duration::ZERO, took: began.elapsed(), result }
}

/// Dropping it kills the test.
async fn attempt(
    executor: &dyn Executor,
    task: TaskId,
    argv: Vec<String>,
    output: &mut Vec<u8>,
) -> Result<i32, ExecutorError> {
    let session = executor.exec(task, ExecSpec { argv, ..ExecSpec::default() }).await?;
    let ExecSession { stdin, mut stdout, mut stderr, mut control, .. } = session;
    drop(stdin);
    let (mut of_stdout, mut of_stderr) = ([0; 4096], [0; 4096]);
    let (mut out, mut err) = (true, true);
    let code = loop {
        // All is read, so that the test never waits for a reader.
        tokio::select! {
            read = stdout.read(&mut of_stdout), if out => out = keep(output, &of_stdout, read),
            read = stderr.read(&mut of_stderr), if err => err = keep(output, &of_stderr, read),
            code = control.wait() => break code?,
        }
    };
    // What it left in the background may hold the other ends for ever.
    for pipe in [&stdout, &stderr] {
        rest(output, pipe);
    }
    Ok(code)
}

/// Whether there is more to come.
fn keep(output: &mut Vec<u8>, buffer: &[u8], read: std::io::Result<usize>) -> bool {
    let read = read.unwrap_or(0);
    let room = OUTPUT_BYTES_MAX.saturating_sub(output.len());
    output.extend_from_slice(&buffer[..read.min(room)]);
    read > 0
}

fn rest(output: &mut Vec<u8>, pipe: &pipe::Receiver) {
    let mut buffer = [0; 4096];
    while output.len() < OUTPUT_BYTES_MAX {
        let read = pipe.try_read(&mut buffer);
        if !keep(output, &buffer, read) {
            return;
        }
    }
}
