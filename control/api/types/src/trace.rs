//! `/mesh/trace`: the path of a packet, and where it is lost.

use serde::{Deserialize, Serialize};

/// One line of the streamed response. Exactly one field is set.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TraceProgress {
    /// Describes the packet that the trace is waiting for. It is sent once the nodes have started
    /// to watch.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub waiting: String,
    /// The last line of a successful trace.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trace: Option<Trace>,
    /// The last line of a failed trace: the error message.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub error: String,
}

/// The path of one packet and of its reply.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Trace {
    /// A description of the sender.
    pub from: String,
    /// A description of the destination.
    pub to: String,
    /// `IPv4` or `IPv6`.
    pub family: String,
    /// What the BPF programs observed, in order.
    pub steps: Vec<TraceHop>,
    /// How the trace ended.
    pub result: TraceResult,
    /// The node that last saw the packet; empty if no node did.
    pub node: String,
    /// The name of the drop counter, if the result is [`TraceResult::Dropped`].
    pub reason: String,
    /// A description of the result.
    pub summary: String,
    /// What to do; empty if all is well.
    pub advice: String,
    /// The time from the trace's first step to its last, in microseconds. `None` unless the same
    /// node recorded both steps.
    pub round_trip: Option<u64>,
    /// Nodes that may be on the packet's path, but were not fully traced.
    pub unwatched: Vec<Unwatched>,
    /// Facts about the destination that the user may not expect, for example that several services
    /// share its alias.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}

/// How a trace ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TraceResult {
    /// The reply came back.
    Answered,
    /// A datagram reached a task, which did not refuse it.
    Delivered,
    /// A reset or an ICMP error came back.
    Refused,
    /// One of mesh's BPF programs dropped the packet or its reply.
    Dropped,
    /// The packet or its reply never reached the next BPF program on its path.
    Lost,
    /// The packet reached its destination or left the cluster, and no reply came back.
    Unanswered,
    /// No node saw a matching packet.
    Unseen,
    /// The packet went where it could not be traced.
    #[default]
    #[serde(other)]
    Unknown,
}

/// What one BPF program did with the packet.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TraceHop {
    /// Whether this step belongs to the reply.
    pub answer: bool,
    /// The node's name.
    pub node: String,
    /// The task that sent the packet, or the network interface on which it was seen.
    pub at: String,
    /// The BPF program.
    pub program: String,
    /// The kind of packet, such as `SYN`, `UDP` or `port unreachable`.
    pub packet: String,
    /// The packet's source, before the BPF program processed it.
    pub source: String,
    /// The packet's destination, before the BPF program processed it.
    pub destination: String,
    /// The size of the IP packet, in bytes.
    pub size: u16,
    /// The counters of `node stats` that the packet incremented.
    pub counters: Vec<String>,
    /// A description of what the BPF program did with the packet.
    pub decision: String,
}

/// A node whose packet reports are missing from a trace, or incomplete.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Unwatched {
    /// The node's name.
    pub node: String,
    /// The reason.
    pub why: String,
}
