//! One run of a driver's program, bounded in time and output.

use std::{
    io,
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
    process::{Child, Command},
    time::timeout,
};
use zeroize::Zeroizing;

/// Holds the largest secret in base64.
const OUTPUT_MAX: usize = 1 << 20;
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

type Output = (ExitStatus, Zeroizing<Vec<u8>>);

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

pub(super) async fn run(path: &Path, input: &[u8], limit: Duration) -> Result<Output, String> {
    let mut command = Command::new(path);
    command.env_clear().env("PATH", PATH).current_dir("/").process_group(0);
    // Its diagnostics may quote the secret, so they go to no log.
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut running = command.spawn().map(Running).map_err(|error| {
        format!("the leader cannot run {}: {error}; install it on all managers", path.display())
    })?;
    match timeout(limit, exchange(&mut running.0, input)).await {
        Ok(output) => output.map_err(|error| format!("cannot read its answer: {error}")),
        Err(_) => Err(format!("it did not answer within {} s", limit.as_secs())),
    }
}

async fn exchange(child: &mut Child, input: &[u8]) -> io::Result<Output> {
    let pipes = child.stdin.take().zip(child.stdout.take());
    let (mut stdin, stdout) = pipes.ok_or(io::ErrorKind::BrokenPipe)?;
    // A buffer that grew would leave copies behind.
    let mut output = Zeroizing::new(Vec::with_capacity(OUTPUT_MAX + 1));
    let mut stdout = stdout.take(OUTPUT_MAX as u64);
    // A program need not read the request.
    let write = async move { stdin.write_all(input).await };
    let (_, read) = tokio::join!(write, stdout.read_to_end(&mut output));
    if read? == OUTPUT_MAX {
        return Err(io::Error::other(format!("it has {OUTPUT_MAX} bytes or more")));
    }
    Ok((child.wait().await?, output))
}
