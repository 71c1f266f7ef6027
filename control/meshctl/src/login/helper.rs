//! Runs a credential helper, such as `docker-credential-pass`.

use std::{
    io::{self, Write as _},
    process::{Child, Command, ExitStatus, Stdio},
    sync::mpsc,
    thread,
    time::Duration,
};

use anyhow::{Context as _, Result, anyhow, bail};
use mesh_credentials::{
    Credentials,
    json::{field, text},
};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::{Value, json};

/// This leaves a person the time to unlock a keyring.
const TIMEOUT: Duration = Duration::from_secs(120);
const OUTPUT_MIB_MAX: u64 = 1;
/// The protocol has no other way to tell an absent login from a failure.
const NOT_FOUND: &str = "credentials not found in native keychain";
/// This user name marks the secret as an identity token.
const TOKEN_USER: &str = "<token>";

pub(super) struct Helper {
    pub(super) program: String,
    timeout: Duration,
}

impl Helper {
    pub(super) fn named(name: &str) -> Self {
        Self { program: format!("docker-credential-{name}"), timeout: TIMEOUT }
    }

    /// The login is anonymous only if the helper says that it has no login.
    pub(super) fn get(&self, server: &str) -> Result<Credentials> {
        let (status, output) = self.run("get", server)?;
        if output == NOT_FOUND {
            return Ok(Credentials::Anonymous);
        }
        self.check(status, &output)?;

        // The output is not quoted, because it may hold a secret.
        let unreadable = || anyhow!("{} did not print a login in JSON", self.program);
        let answer: Value = serde_json::from_str(&output).map_err(|_| unreadable())?;
        let secret = field(&answer, "Secret").and_then(Value::as_str).ok_or_else(unreadable)?;
        let user = text(&answer, "Username").map_err(|_| unreadable())?;

        Ok(match user {
            TOKEN_USER => Credentials::IdentityToken(secret.to_owned()),
            user => Credentials::password(user, secret),
        })
    }

    pub(super) fn store(&self, server: &str, user: &str, password: &str) -> Result<()> {
        let login = json!({"ServerURL": server, "Username": user, "Secret": password});
        let (status, output) = self.run("store", &login.to_string())?;
        self.check(status, &output)
    }

    pub(super) fn erase(&self, server: &str) -> Result<()> {
        let (status, output) = self.run("erase", server)?;
        self.check(status, &output)
    }

    fn check(&self, status: ExitStatus, output: &str) -> Result<()> {
        if status.success() {
            return Ok(());
        }

        // A helper prints its error, but it may have crashed after it printed a login.
        match output.split(['{', '\n']).next().unwrap_or_default() {
            "" => bail!("{} failed ({status})", self.program),
            said => bail!("{} failed ({status}): {said}", self.program),
        }
    }

    fn run(&self, verb: &str, input: &str) -> Result<(ExitStatus, String)> {
        let mut command = Command::new(&self.program);
        command.arg(verb).stdin(Stdio::piped()).stdout(Stdio::piped());
        let child = command.spawn().with_context(|| format!("cannot run {}", self.program))?;
        let pid = Pid::from_raw(child.id().cast_signed());

        let (sender, receiver) = mpsc::channel();
        let input = input.to_owned();
        thread::spawn(move || drop(sender.send(exchange(child, &input))));

        let Ok(ended) = receiver.recv_timeout(self.timeout) else {
            let _ = kill(pid, Signal::SIGKILL);
            bail!("{} did not answer within {:?}", self.program, self.timeout);
        };
        ended.with_context(|| format!("cannot read the output of {}", self.program))
    }
}

/// Gives a helper its input, and waits for its status and output.
fn exchange(mut child: Child, input: &str) -> io::Result<(ExitStatus, String)> {
    if let Some(mut stdin) = child.stdin.take() {
        // Ignore a write error. It means that the helper exited without reading its input, and the
        // helper's own output explains why.
        let _ = stdin.write_all(input.as_bytes());
    }

    let stdout = child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?;
    let output = crate::input::at_most(OUTPUT_MIB_MAX, stdout)?;
    let status = child.wait()?;

    Ok((status, String::from_utf8_lossy(&output).trim().to_owned()))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_helper_that_hangs_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let script = dir.path().join("script");
        fs::write(&script, "exec sleep 5").unwrap();

        let helper = Helper { program: "sh".to_owned(), timeout: Duration::from_millis(50) };
        let error = helper.run(script.to_str().unwrap(), "").unwrap_err();
        assert_eq!(error.to_string(), "sh did not answer within 50ms");
    }
}
