//! Requests to a daemon's API, with JSON bodies and with errors that name the request.

use std::{path::Path, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use mesh_http::{Client, Error, Response};
use serde_json::Value;

/// The most bytes of a response that are read.
const RESPONSE_MAX: u64 = 64 << 20;

/// An HTTP response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Answer {
    /// The HTTP status.
    pub status: u16,
    /// The body, decoded.
    pub body: Vec<u8>,
}

impl Answer {
    /// The body as JSON; an empty one is null.
    ///
    /// # Errors
    /// When it is not JSON.
    pub fn json(&self) -> Result<Value> {
        if self.body.is_empty() {
            return Ok(Value::Null);
        }
        serde_json::from_slice(&self.body)
            .with_context(|| format!("not JSON: {:?}", String::from_utf8_lossy(&self.body)))
    }

    /// The daemon's error message.
    #[must_use]
    pub fn message(&self) -> String {
        let message = self.json().ok().and_then(|v| v["message"].as_str().map(str::to_owned));
        message.unwrap_or_else(|| String::from_utf8_lossy(&self.body).trim().to_owned())
    }
}

/// Sends one request with a raw body and waits for the whole response.
///
/// # Errors
/// When the daemon is unreachable, is silent for `timeout`, or does not speak HTTP.
pub fn send(
    socket: &Path,
    method: &str,
    path: &str,
    body: &[u8],
    timeout: Duration,
) -> Result<Answer> {
    let client = Client { socket, timeout, response_max: RESPONSE_MAX };
    match client.send(method, path, body) {
        Ok(Response { status, body }) => Ok(Answer { status, body }),
        Err(Error::Connect(error)) => {
            Err(error).with_context(|| format!("connect to the daemon at {}", socket.display()))
        }
        Err(Error::Timeout(_)) => {
            bail!("{method} {path}: no answer from {} within {timeout:?}", socket.display())
        }
        Err(error) => Err(error).with_context(|| format!("{method} {path}")),
    }
}

/// Sends one JSON request. Any status but 2xx is an error that carries the daemon's message.
///
/// # Errors
/// As [`send`], and when the daemon refuses.
pub fn call(socket: &Path, method: &str, path: &str, body: Option<&Value>) -> Result<Value> {
    let text = body.map(Value::to_string).unwrap_or_default();
    let answer = send(socket, method, path, text.as_bytes(), Duration::from_secs(60))?;
    ensure!(
        (200..300).contains(&answer.status),
        "{method} {path}: {} ({})",
        answer.message(),
        answer.status
    );
    answer.json()
}

/// Parses a complete response.
///
/// # Errors
/// When it is not HTTP, or ends early.
pub fn parse(raw: &[u8]) -> Result<Answer> {
    let Response { status, body } = mesh_http::parse(raw)?;
    Ok(Answer { status, body })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_daemons_error_message_is_extracted() {
        let refusal = Answer { status: 409, body: br#"{"message":"name in use"}"#.to_vec() };
        assert_eq!(refusal.message(), "name in use");
        let plain = Answer { status: 500, body: b"oops\n".to_vec() };
        assert_eq!(plain.message(), "oops");
    }
}
