//! `/mesh/trace`: where a packet goes, or is lost.

use serde::{Deserialize, Serialize};

/// One line of the answer, which comes as the trace goes on. One of its fields is set.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TraceNews {
    /// The nodes are ready, and wait for this packet.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub waiting: String,
    /// The last line: what was seen.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trace: Option<Trace>,
    /// The last line: why there is no trace.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub error: String,
}

/// The way of one packet and of its answer.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Trace {
    /// The sender, in words.
    pub from: String,
    /// The destination, in words.
    pub to: String,
    /// What the programs saw, in order.
    pub steps: Vec<TraceHop>,
    /// How it ended.
    pub result: TraceResult,
    /// The node that saw it last; empty if none did.
    pub node: String,
    /// With [`TraceResult::Dropped`]: the drop counter.
    pub reason: String,
    /// How it ended, in words.
    pub summary: String,
    /// What to do; empty if all is well.
    pub advice: String,
    /// From the first step to the last, in microseconds, if one node saw both.
    pub round_trip: Option<u64>,
    /// Nodes that may be on its way, and of which not all is known.
    pub unwatched: Vec<Unwatched>,
}

/// How a trace ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TraceResult {
    /// The answer came back.
    Answered,
    /// A datagram reached a task, which did not refuse it.
    Delivered,
    /// A reset or an ICMP error came back.
    Refused,
    /// A program of ours dropped the packet or its answer.
    Dropped,
    /// One of them never came to the next program.
    Lost,
    /// It reached its destination, or left the cluster, and nothing came back.
    Unanswered,
    /// No such packet was seen.
    Unseen,
    /// It went where it could not be followed.
    #[default]
    #[serde(other)]
    Unknown,
}

/// What one program did with the packet.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TraceHop {
    /// Whether this is the way back.
    pub answer: bool,
    /// The node's name.
    pub node: String,
    /// The task that sent it, or the link.
    pub at: String,
    /// The BPF program.
    pub program: String,
    /// What it is: `SYN`, `UDP`, `port unreachable`.
    pub packet: String,
    /// Its source as it came.
    pub source: String,
    /// Its destination as it came.
    pub destination: String,
    /// Of the IP packet, in bytes.
    pub size: u16,
    /// The counters of `node stats` that it added to.
    pub counters: Vec<String>,
    /// What became of it, in words.
    pub decision: String,
}

/// A node of which not all is known.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Unwatched {
    /// Its name.
    pub node: String,
    /// Why.
    pub why: String,
}
