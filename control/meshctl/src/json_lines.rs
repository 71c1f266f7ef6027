//! Reads a streamed response that has one JSON value on each line.

use anyhow::{Context, Result, ensure};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use serde::de::DeserializeOwned;

/// The maximum length of a line.
const LINE_BYTES_MAX: usize = 16 << 20;

/// Calls `handle` with each value, until the stream ends or `handle` fails.
pub(crate) async fn for_each<T: DeserializeOwned>(
    mut body: Incoming,
    mut handle: impl FnMut(T) -> Result<()>,
) -> Result<()> {
    let mut line = Vec::new();
    while let Some(part) = body.frame().await {
        let part = part
            .ok()
            .context("the stream from the daemon was interrupted: check that meshd runs")?
            .into_data()
            .unwrap_or_default();
        for piece in part.split_inclusive(|byte| *byte == b'\n') {
            line.extend_from_slice(piece);
            ensure!(line.len() <= LINE_BYTES_MAX, "an event from the daemon is too long");
            if line.ends_with(b"\n") {
                let value = serde_json::from_slice(&line).context(
                    "cannot parse an event from the daemon: is meshd a different version?",
                )?;
                line.clear();
                handle(value)?;
            }
        }
    }
    Ok(())
}
