//! Streams an operation's progress to its client, and paces its waits.

use std::time::Duration;

use axum::{
    body::Body,
    http::header,
    response::{IntoResponse as _, Response},
};
use futures::{StreamExt as _, stream};
use mesh_api::{VolumeProgress, VolumeResult};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep},
};
use tokio_stream::wrappers::ReceiverStream;

use crate::{error::ApiError, request::Params};

const WAIT_DEFAULT: Duration = Duration::from_secs(120);
const POLL_MIN: Duration = Duration::from_millis(50);
const POLL_MAX: Duration = Duration::from_secs(1);
const LINES_MAX: usize = 32;

type Line = Result<VolumeProgress, ApiError>;

/// An operation's view of its client.
pub(super) struct Progress {
    lines: Option<mpsc::Sender<Line>>,
    /// How long the client lets the operation wait for a volume's users.
    timeout: Duration,
}

impl Progress {
    /// Reports nothing, unless it is given to [`Self::stream`].
    pub(super) fn new(params: &Params) -> Result<Self, ApiError> {
        let text = params.text("timeout");
        if text.is_empty() {
            return Ok(Self { lines: None, timeout: WAIT_DEFAULT });
        }

        let seconds = text.parse::<u64>().map_err(|_| {
            ApiError::bad_request(format!(
                "invalid timeout {text:?}: give a whole number of seconds"
            ))
        })?;
        Ok(Self { lines: None, timeout: Duration::from_secs(seconds) })
    }

    /// Runs an operation until it ends or its client goes away. A failure before its first report
    /// is an HTTP error.
    pub(super) async fn stream<F>(
        self,
        operation: impl FnOnce(Self) -> F,
    ) -> Result<Response, ApiError>
    where
        F: Future<Output = Result<VolumeResult, ApiError>> + Send + 'static,
    {
        let (sender, mut lines) = mpsc::channel::<Line>(LINES_MAX);
        let operation = Box::pin(operation(Self { lines: Some(sender.clone()), ..self }));
        tokio::spawn(async move {
            let result = tokio::select! {
                result = operation => result,
                () = sender.closed() => return,
            };
            let last = result.map(|done| {
                let mut line = VolumeProgress::default();
                line.done = Some(done);
                line
            });
            let _ = sender.send(last).await;
        });

        let first = lines.recv().await;
        let first = first.ok_or_else(|| ApiError::unavailable("the daemon is stopping"))??;

        let lines = stream::iter([Ok(first)]).chain(ReceiverStream::new(lines));
        let body = Body::from_stream(lines.map(encode));
        Ok(([(header::CONTENT_TYPE, "application/x-ndjson")], body).into_response())
    }

    /// A client that does not read loses lines, and cannot keep services stopped.
    pub(super) fn report(&self, status: &str, current: u64, total: u64) {
        let Some(lines) = &self.lines else { return };

        let mut line = VolumeProgress::default();
        status.clone_into(&mut line.status);
        line.current = current;
        line.total = total;
        let _ = lines.try_send(Ok(line));
    }

    /// Begins a wait, which may take `grace` longer than the client's timeout.
    pub(super) fn wait(&self, grace: Duration) -> Wait<'_> {
        Wait { progress: self, started: Instant::now(), limit: self.timeout.saturating_add(grace) }
    }
}

fn encode(line: Line) -> Result<Vec<u8>, serde_json::Error> {
    let line = line.unwrap_or_else(|error| {
        let mut line = VolumeProgress::default();
        line.error = Some(error.message);
        line
    });

    let mut json = serde_json::to_vec(&line)?;
    json.push(b'\n');
    Ok(json)
}

/// A wait for the users of volumes.
pub(super) struct Wait<'a> {
    progress: &'a Progress,
    started: Instant,
    limit: Duration,
}

impl Wait<'_> {
    /// Sleeps until `users` should be checked again, or fails if the time is up.
    pub(super) async fn pause(
        &self,
        volumes: &[String],
        users: &str,
        remedy: &str,
    ) -> Result<(), ApiError> {
        let waited = self.started.elapsed();
        if waited >= self.limit {
            return Err(ApiError::conflict(format!(
                "volume {} is still in use by {users} after {:?}: {remedy}",
                volumes.join(" or "),
                self.limit
            )));
        }

        self.progress.report(&format!("waiting for {users} to stop"), 0, 0);
        sleep((waited / 10).clamp(POLL_MIN, POLL_MAX)).await;
        Ok(())
    }
}
