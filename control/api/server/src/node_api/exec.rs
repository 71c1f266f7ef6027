//! Commands that run inside a task, with their input and output.

use bytes::Bytes;
use tokio::sync::mpsc;

/// A command to run inside a task.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ExecRequest {
    /// Program and arguments; never empty.
    pub argv: Vec<String>,
    /// `KEY=value` entries that are added to the task's environment.
    pub env: Vec<String>,
    /// Working directory; the task's own if not given.
    pub dir: Option<String>,
    /// The user to run as, looked up in the container's `/etc/passwd`. Defaults to the task's user.
    pub user: Option<String>,
    /// Run on a terminal of this size. All output then comes as [`ExecOutput::Stdout`].
    pub tty: Option<TerminalSize>,
}

/// A terminal's size in characters. Zero means unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct TerminalSize {
    /// The width.
    pub columns: u16,
    /// The height.
    pub rows: u16,
}

/// A command that runs inside a task. Dropping `input` abandons it: the process is killed.
#[derive(Debug)]
pub struct ExecSession {
    /// Input for the process.
    pub input: mpsc::Sender<ExecInput>,
    /// Output of the process. [`ExecOutput::is_last`] is true of the final item.
    pub output: mpsc::Receiver<ExecOutput>,
}

/// Input for a process inside a task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ExecInput {
    /// Bytes for standard input.
    Stdin(Bytes),
    /// The end of standard input.
    Eof,
    /// A signal for the process.
    Signal(i32),
    /// The terminal's new size.
    Resize(TerminalSize),
}

/// Output of a process inside a task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ExecOutput {
    /// Bytes from standard output.
    Stdout(Bytes),
    /// Bytes from standard error.
    Stderr(Bytes),
    /// The process exited with this status (128 + n: killed by signal n).
    Exit(i32),
    /// The session failed, so no exit status will follow. Holds the reason.
    Failed(String),
    /// The process did not start, because its program or working directory does not exist. The text
    /// says which is missing.
    NotFound(String),
}

impl From<mesh_types::Failure> for ExecOutput {
    fn from(failure: mesh_types::Failure) -> Self {
        match failure.cause {
            mesh_types::Cause::FileNotFound => Self::NotFound(failure.text),
            _ => Self::Failed(failure.text),
        }
    }
}

impl ExecOutput {
    /// Whether this item ends the command.
    #[must_use]
    pub fn is_last(&self) -> bool {
        !matches!(self, Self::Stdout(_) | Self::Stderr(_))
    }

    /// Converts the last item of a command's output to an exit status. If the process never ran,
    /// the status follows the shell's convention: 127 if the program does not exist, and 126 for
    /// any other failure.
    #[must_use]
    pub fn status(&self) -> i32 {
        match self {
            Self::Exit(status) => *status,
            Self::NotFound(_) => 127,
            _ => 126,
        }
    }
}
