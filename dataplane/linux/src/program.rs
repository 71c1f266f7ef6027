//! Runs the host's programs, such as `nft`, so that one that hangs fails instead.

use std::{
    io::{self, Write as _},
    process::{Command, Output, Stdio},
    sync::mpsc,
    thread,
    time::Duration,
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Runs a program in the calling thread's namespace. It must read `input` before it prints much.
pub(crate) fn output(program: &str, args: &[&str], input: &str) -> io::Result<Output> {
    output_within(TIMEOUT, program, args, input.to_owned())
}

fn output_within(
    limit: Duration,
    program: &str,
    args: &[&str],
    input: String,
) -> io::Result<Output> {
    let mut child = Command::new(program)
        .args(args)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    let pid = Pid::from_raw(child.id().cast_signed());

    // Another thread waits, because even a killed process stays while it is stuck in the kernel.
    let (done, result) = mpsc::channel();
    thread::Builder::new().spawn(move || {
        let stdin = child.stdin.take();
        let written = stdin.map_or(Ok(()), |mut stdin| stdin.write_all(input.as_bytes()));
        let _ = done.send(written.and(child.wait_with_output()));
    })?;

    result.recv_timeout(limit).unwrap_or_else(|_| {
        let _ = kill(pid, Signal::SIGKILL);
        let text = format!("{program} did not finish within {limit:?}, and was killed");
        Err(io::Error::new(io::ErrorKind::TimedOut, text))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_that_hangs_fails() {
        assert_eq!(output("cat", &[], "rules").unwrap().stdout, b"rules");

        let hung = output_within(Duration::from_millis(10), "sleep", &["60"], String::new());
        assert_eq!(hung.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
}
