//! The messages with which one node fetches task output from another node.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::TaskId;

/// Asks a node for the output of some of its tasks.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LogsRequest {
    /// The tasks, each with the time to start from, in nanoseconds since the Unix epoch.
    pub tasks: Vec<(TaskId, i64)>,
    /// If set, only this many lines from the end of each task's existing output are sent.
    pub tail: Option<u64>,
    /// Whether to include standard output.
    pub stdout: bool,
    /// Whether to include standard error.
    pub stderr: bool,
    /// Whether to stream new output until all of the tasks have ended.
    pub follow: bool,
    /// Whether this request continues a stream that the client was already following. If so, output
    /// that was rotated away in the meantime is reported to the client as a gap.
    #[serde(default)]
    pub resumed: bool,
}

/// The maximum number of tasks in one [`LogsRequest`]. The node keeps two files open for each.
pub const LOGS_TASKS_MAX: usize = 256;

/// A message in the response to a [`LogsRequest`]. The stream ends when the output ends.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogsOutput {
    /// Lines of output. They are in timestamp order until [`LogsOutput::Now`].
    Lines(Vec<LogLine>),
    /// All existing output has been sent. The lines that follow are new.
    Now,
    /// The output cannot be read. This is the last message.
    Failed(String),
}

/// A line of a task's output, or a part of a long one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogLine {
    /// The task that wrote the line.
    pub task: TaskId,
    /// True for standard error, false for standard output.
    pub stderr: bool,
    /// The line's timestamp, in nanoseconds since the Unix epoch.
    pub at_ns: i64,
    /// The text, including its newline if it has one.
    pub text: Bytes,
}
