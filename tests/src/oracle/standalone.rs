//! Runs the steps of `tests/oracle/standalone.txt`, which cover standalone containers and local
//! networks. That file describes its own format.

use std::{fs, path::Path, process::Command};

use anyhow::{Context, Result};
use serde_json::{Map, Value, json};

use super::{masked, now, send};
use crate::cluster::run;

const STEPS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/oracle/standalone.txt");

/// Returns the answer to each step, with the values that vary between runs masked. The node must
/// have the image `busybox`.
///
/// # Errors
/// Fails if a step gets no answer.
pub fn ask(socket: &Path) -> Result<Value> {
    let steps = fs::read_to_string(STEPS).context(STEPS)?.replace("\n    ", " ");
    let begin = now()?;
    let mut answers = Map::new();
    for line in steps.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (name, step) = line.split_once(": ").with_context(|| format!("no name in {line}"))?;
        let answer = match step.strip_prefix("$ ") {
            Some(script) => shell(socket, script, &begin),
            None => call(socket, step),
        };
        answers.insert(name.to_owned(), masked(&answer.with_context(|| name.to_owned())?));
    }
    Ok(Value::Object(answers))
}

/// Makes one step's API call. The result includes an error's text only if it reports a missing
/// object, because mesh words its other errors differently from Docker.
fn call(socket: &Path, step: &str) -> Result<Value> {
    let (method, rest) = step.split_once(' ').context("the step has no path")?;
    let (path, body) = rest.split_once(' ').unwrap_or((rest, ""));
    let answer = send(socket, method, path, body)?;
    let body = answer.json().ok().filter(|_| matches!(answer.status, ..400 | 404));
    Ok(json!({ "status": answer.status, "body": body }))
}

fn shell(socket: &Path, script: &str, begin: &str) -> Result<Value> {
    let mut shell = Command::new("timeout");
    shell.args(["-s", "KILL", "30", "bash", "-o", "pipefail", "-c", script]);
    shell.env("DOCKER_HOST", format!("unix://{}", socket.display())).env("BEGIN", begin);
    let result = run(shell, b"")?;
    let words = || json!(result.stdout.split_whitespace().collect::<Vec<_>>().join(" "));
    let body = serde_json::from_str(&result.stdout).unwrap_or_else(|_| words());
    Ok(json!({ "status": result.status, "body": body }))
}
