//! The last lines of one service's log.

use std::collections::VecDeque;

use anyhow::{Context as _, Result};
use http_body_util::BodyExt as _;
use mesh_types::ServiceId;
use serde::Serialize;

use super::service;
use crate::{
    client::Client,
    service::logs::{Frames, id_in, split_word},
};

/// The total number of lines to request. It is divided by the number of tasks, because the daemon
/// applies `tail` to each task.
const LINES_REQUESTED: usize = 400;
const LINES_PER_TASK_MAX: usize = 50;
const LINES_MAX: usize = 200;
const LINE_CHARS_MAX: usize = 2000;

#[derive(Default, Serialize)]
pub(super) struct Log {
    lines: VecDeque<Line>,
    /// The error that left the log incomplete. Empty if there was none.
    error: String,
}

#[derive(Serialize)]
struct Line {
    time: String,
    /// The task's id.
    task: String,
    stderr: bool,
    text: String,
}

pub(super) async fn read(client: &Client, id: ServiceId) -> Result<Log> {
    let tasks = service::list(client, &[format!("service={id}")]).await?.len();
    let tail = (LINES_REQUESTED / tasks.max(1)).clamp(1, LINES_PER_TASK_MAX);
    let query = format!("stdout=1&stderr=1&timestamps=1&details=1&tail={tail}");
    let mut body = client.stream(&format!("/services/{id}/logs?{query}")).await?;
    let (mut frames, mut log) = (Frames::default(), Log::default());
    while let Some(part) = body.frame().await {
        if let Some(data) = part.context("the stream from the daemon was interrupted")?.data_ref() {
            frames.push(data);
        }
        while let Some((stream, payload)) = frames.next() {
            log.push(stream, &payload)?;
        }
    }
    Ok(log)
}

impl Log {
    fn push(&mut self, stream: u8, payload: &[u8]) -> Result<()> {
        if stream > 2 {
            self.error = truncate(payload);
            return Ok(());
        }
        let (time, rest) = split_word(payload)?;
        let (details, text) = split_word(rest)?;
        if self.lines.len() == LINES_MAX {
            self.lines.pop_front();
        }
        self.lines.push_back(Line {
            time: truncate(time),
            task: id_in(&String::from_utf8_lossy(details), "task")?.to_owned(),
            stderr: stream == 2,
            text: truncate(text),
        });
        Ok(())
    }
}

fn truncate(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(bytes);
    let mut chars = text.trim_end().chars();
    let mut truncated: String = chars.by_ref().take(LINE_CHARS_MAX).collect();
    truncated.extend(chars.next().map(|_| '…'));
    truncated
}
