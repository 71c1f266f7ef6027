//! `/mesh/service/{id}/forward` and `/capture`. Both upgrade the connection and then carry
//! [`Frame`](crate::Frame)s. An empty frame of standard error only shows that the daemon is alive.

use std::net::IpAddr;

use mesh_types::task_socket::SNAP_LENGTH_MAX;
use serde::{Deserialize, Serialize};

/// Opens one TCP connection to a ready task. Standard input and output carry its bytes, and an
/// empty frame closes that direction. Any other end of a direction is a reset.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[non_exhaustive]
pub struct ForwardRequest {
    /// The port on which the tasks listen.
    pub port: u16,
}

/// Captures the packets of tasks, until a limit or the end of standard input. Each frame of
/// standard output has whole blocks of pcapng, and each of standard error a [`CaptureEvent`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[non_exhaustive]
pub struct CaptureRequest {
    /// How long to capture.
    pub seconds: u64,
    /// The largest size of the file.
    pub max_bytes: u64,
    /// How many bytes are kept of each packet.
    pub snap_length: u32,
    /// Selects packets from or to this TCP, UDP or SCTP port.
    pub port: Option<u16>,
    /// Selects packets from or to this address.
    pub host: Option<IpAddr>,
    /// The port to which a remote client has connected. It cannot be selected on a host's network.
    pub via_port: Option<u16>,
}

impl Default for CaptureRequest {
    fn default() -> Self {
        Self {
            seconds: 600,
            max_bytes: 100 << 20,
            snap_length: SNAP_LENGTH_MAX,
            port: None,
            host: None,
            via_port: None,
        }
    }
}

/// The progress of a capture.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum CaptureEvent {
    /// A task's packets are captured from now on.
    Capturing(CapturedTask),
    /// Some or all of a task's packets are missing.
    Missed(CapturedTask),
    /// The last event.
    Ended(CaptureReport),
}

/// What a capture holds.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[non_exhaustive]
pub struct CaptureReport {
    /// Whether no task was missed and no packet dropped.
    pub complete: bool,
    /// If a complete capture has filled its file, the time from which packets may be missing.
    pub complete_before: Option<String>,
    /// Whether the manager had no quorum at the end, and so may not know all tasks.
    pub without_quorum: bool,
    /// What ended the capture.
    pub ended_by: CaptureEnd,
    /// The size of the file.
    pub bytes: u64,
    /// The tasks that ran.
    pub tasks: Vec<CapturedTask>,
}

/// What ends a capture.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum CaptureEnd {
    /// The client.
    #[default]
    Client,
    /// The limit on time.
    Duration,
    /// The limit on the file's size.
    Size,
    /// The limit on the number of tasks.
    Tasks,
    /// The removal of the service, or the end of the one task that was named.
    Gone,
}

/// One task's part in a capture.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[non_exhaustive]
pub struct CapturedTask {
    /// The task's name.
    pub task: String,
    /// Its node's name.
    pub node: String,
    /// How many of its packets the file has.
    pub packets: u64,
    /// How many are missing because they came faster than they were read.
    pub dropped: u64,
    /// Why the task was not captured all the time. Empty if it was.
    pub missed: String,
}
