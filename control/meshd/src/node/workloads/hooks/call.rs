//! Finds and runs hooks, the operator's programs that are called around each network attach and
//! detach. Also turns a hook's failure into an error message.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result};
use serde::Deserialize;
use tokio::process::Command;

use super::protocol::Request;
use crate::node::base::program::{self, Capture, OUTPUT_MAX, RunError};

/// When a hook fails, the task's error quotes at most this many characters of the hook's output.
const QUOTE_MAX: usize = 512;
/// Files with these suffixes are not run as hooks. They are disabled on purpose, or left over by
/// editors and package managers.
const IGNORED: [&str; 8] =
    ["~", ".disabled", ".dpkg-dist", ".dpkg-new", ".dpkg-old", ".dpkg-tmp", ".rpmnew", ".rpmsave"];

/// A failed call of a hook.
pub(super) struct HookFailure {
    pub(super) why: String,
    /// Whether the hook timed out.
    pub(super) timed_out: bool,
}

/// Lists the hooks, sorted by name. Files that are not executable are included, so that a forgotten
/// `chmod` fails the attach instead of silently skipping the hook.
pub(super) fn list(dir: &Path) -> Result<Vec<PathBuf>> {
    let paths = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect()),
    };
    let mut paths: Vec<PathBuf> = paths.with_context(|| {
        format!("cannot list the hooks in {}, which hooks_dir names", dir.display())
    })?;
    paths.retain(|path| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        !name.starts_with('.') && !IGNORED.iter().any(|end| name.ends_with(end)) && !path.is_dir()
    });
    paths.sort();
    Ok(paths)
}

pub(super) async fn run(
    hook: &Path,
    request: &Request,
    limit: Duration,
) -> Result<(), HookFailure> {
    let mut command = program::command(hook);
    command.arg(request.stage.name()).envs(request.variables.clone());
    let Request { stage, ifname, .. } = request;
    let call = format!("hook {} at {} of {ifname}", hook.display(), stage.name());
    run_command(command, request.json.as_bytes(), &call, limit).await
}

/// Runs a hook's command. `call` begins the message of a failure.
pub(super) async fn run_command(
    command: Command,
    input: &[u8],
    call: &str,
    limit: Duration,
) -> Result<(), HookFailure> {
    let mut output = Vec::new();
    let ended = program::run(command, input, limit, Capture::Everything, &mut output).await;
    let problem = match &ended {
        Ok(status) if status.success() => return Ok(()),
        Ok(status) => format!("failed ({status})"),
        Err(RunError::Start(error)) => explain_start_error(error),
        Err(RunError::Timeout) => {
            format!("was killed after {} s (hook_timeout)", limit.as_secs_f32())
        }
        Err(RunError::OutputLimit) => format!("was killed for printing {} MiB", OUTPUT_MAX >> 20),
        Err(RunError::Read(error)) => format!("has unreadable output: {error}"),
    };
    let mut why = format!("{call} {problem}");
    let excerpt = quote(&output);
    if !excerpt.is_empty() {
        why = format!("{why}: {excerpt}");
    }
    Err(HookFailure { why, timed_out: matches!(ended, Err(RunError::Timeout)) })
}

fn explain_start_error(error: &io::Error) -> String {
    if error.kind() == io::ErrorKind::PermissionDenied {
        "is not executable: run `chmod +x` on it, or remove it from the directory".to_owned()
    } else {
        format!("cannot be run: {error}; it must be a program, or name its interpreter after `#!`")
    }
}

/// Reduces a hook's output to one line: the message of a CNI error, or else the end of the output,
/// where the reason usually is.
fn quote(output: &[u8]) -> String {
    #[derive(Deserialize)]
    struct CniError {
        msg: String,
        #[serde(default)]
        details: String,
    }
    let text = match serde_json::from_slice(output) {
        Ok(CniError { msg, details }) if details.is_empty() => msg.into(),
        Ok(CniError { msg, details }) => format!("{msg}: {details}").into(),
        Err(_) => String::from_utf8_lossy(output),
    };
    let text = text.trim();
    let from = text.char_indices().nth_back(QUOTE_MAX - 1).map_or(0, |(at, _)| at);
    let end = text[from..].replace(char::is_control, " ");
    if from == 0 { end } else { format!("…{end}") }
}
