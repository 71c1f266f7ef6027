//! A message for a log server, and the task that wrote it.

use jiff::Timestamp;
use mesh_types::spec::Labels;
use serde::{Deserialize, Serialize};

/// A task's identity in log records.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Writer {
    /// The tag that names the task in each line.
    pub tag: String,
    /// The id of the task's container, as `docker ps` shows it.
    pub id: String,
    /// The task's name.
    pub name: String,
    /// The task's image.
    pub image: String,
    /// The task's command.
    pub command: String,
    /// The node's name.
    pub node: String,
    /// When the task was created, in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// Extra fields of each record: the labels and environment variables that the log options
    /// select, plus any driver-specific fields.
    pub attributes: Labels,
}

impl Writer {
    /// Builds an id of 64 hexadecimal digits, which looks like one of Docker's random ids. Each
    /// combination of task, run and `number` gets a different id.
    pub(super) fn unique_id(&self, number: u64) -> String {
        format!("{:0<32.32}{:016x}{number:016x}", self.id, self.created_ms)
    }
}

/// One line of output, or a part of a long one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Message {
    pub(crate) stderr: bool,
    /// Which part of a split line this is. `None` for a whole line.
    pub(crate) part: Option<Part>,
    pub(crate) at: Timestamp,
    /// The text, without its newline.
    pub(crate) text: Vec<u8>,
}

/// The position of a part in its line, from which receivers reassemble the line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Part {
    /// Identifies the line that this part belongs to. Only split lines are numbered, from 1.
    pub(crate) line: u64,
    /// The number of this part within its line, from 1.
    pub(crate) ordinal: u64,
    /// Whether this part ended with the line's newline. If the output ends without a newline, no
    /// part of that line is marked as the last, as in Docker.
    pub(crate) last: bool,
}

impl Part {
    /// Formats the three log fields that describe one part of a split line: the line's id, the
    /// part's number, and whether it is the last part.
    pub(super) fn fields(self, writer: &Writer) -> [String; 3] {
        [writer.unique_id(self.line), self.ordinal.to_string(), self.last.to_string()]
    }
}

impl Message {
    /// The syslog severity: error for standard error, and informational for standard output.
    pub(super) fn severity(&self) -> u8 {
        if self.stderr { 3 } else { 6 }
    }
}
