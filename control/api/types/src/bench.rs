//! `POST /mesh/networks/bench?from=&to=&duration=&port=`, which streams one event on each line.

use serde::{Deserialize, Serialize};

/// One line of the response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum BenchEvent {
    /// Describes the test that begins now.
    Progress(String),
    /// The result of one path.
    Path(BenchPath),
    /// All paths were tried. A response without this event was cut short.
    Done {},
}

/// The figures of one path, from one node to another.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[non_exhaustive]
pub struct BenchPath {
    /// `encrypted`, `clear`, or `host` for the path without mesh.
    pub path: String,
    /// The sending node's name.
    pub from: String,
    /// The receiving node's name.
    pub to: String,
    /// Why the path was not measured. If this is set, there are no figures.
    pub error: String,
    /// What limits the throughput of many flows, the most likely cause first.
    pub limits: Vec<BenchLimit>,
    /// The median round trip of one byte over TCP, in microseconds.
    pub round_trip_micros: u64,
    /// The payload of one TCP connection, in bits per second.
    pub one_flow_bits: u64,
    /// The payload of eight TCP connections, in bits per second.
    pub many_flows_bits: u64,
    /// The small UDP datagrams that were echoed per second.
    pub packets: u64,
    /// The payload of a full-size TCP segment, in bytes.
    #[serde(rename = "MSS")]
    pub mss: u32,
    /// The mean load of the sender's and of the receiver's CPUs with eight connections.
    #[serde(rename = "CPUPercent")]
    pub cpu_percent: [u64; 2],
}

impl BenchPath {
    /// Creates a result without figures.
    #[must_use]
    pub fn new(path: &str, from: &str, to: &str) -> Self {
        Self { path: path.to_owned(), from: from.to_owned(), to: to.to_owned(), ..Self::default() }
    }
}

/// Something that limits a path.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[non_exhaustive]
pub struct BenchLimit {
    /// `load`, `link`, `network`, `offload`, `mtu`, `queue` or `cpu`.
    pub kind: String,
    /// What was observed, and what to do about it.
    pub detail: String,
}

impl BenchLimit {
    /// Creates a limit.
    #[must_use]
    pub fn new(kind: &str, detail: String) -> Self {
        Self { kind: kind.to_owned(), detail }
    }
}
