//! Test traffic between two nodes, for `meshctl doctor` and `meshctl network bench`.
//!
//! A manager opens a *station* on each node: a test server in a network namespace, from which the
//! node can also send. Nodes only report what they observe, and the manager evaluates it.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use serde::{Deserialize, Serialize};

use crate::{EndpointId, NodeId};

/// The longest time for which a node sends one [`Load`].
pub const DURATION_MAX: Duration = Duration::from_secs(10);
/// A node closes the stations of a run if it gets no request of that run for this long.
pub const LEASE: Duration = Duration::from_secs(20);
/// The number of flows in a test with many flows.
pub const FLOWS: u8 = 8;

/// One step of a run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeasureRequest {
    /// Identifies the run. It is random, and a station answers only clients that send it.
    pub run: u64,
    /// What the node is to do.
    pub step: Step,
}

/// What a node is asked to do.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// Opens a station at this port, or at a free one if that is 0.
    Open(Place, u16),
    /// Sends from an open station.
    Send {
        /// The station that sends.
        from: Place,
        /// The other node, and the address of its station.
        to: (NodeId, SocketAddr),
        /// What to send.
        load: Load,
        /// When to stop sending.
        duration: Duration,
    },
    /// Reads the node's CPU times. It needs no station.
    Sample,
    /// Closes one station of the run, or all.
    Close(Option<Place>),
}

/// Where a station is.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Place {
    /// At the node's data-path address, so that packets take no overlay. A node has at most one
    /// such station, which makes it the lock of a benchmark.
    Host,
    /// In the namespace of a task, at the address of one of its endpoints.
    Task(EndpointId, IpAddr),
    /// In a new namespace that is attached to the network of this name.
    Network(String),
}

/// A pattern of test traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Load {
    /// Sends TCP messages, and waits for a one-byte reply to each.
    Exchange {
        /// The number of full-size segments in a message. With 0, a message is one byte.
        segments: u8,
        /// The maximum number of messages.
        rounds: u32,
    },
    /// Sends as much as this many TCP connections carry.
    Bulk(u8),
    /// Sends small UDP datagrams in [`FLOWS`] flows. Each is echoed, and only a few are in flight,
    /// so they cannot flood a slow link.
    Datagrams,
}

/// A node's answer to a [`Step`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MeasureResponse {
    /// The station is open.
    Opened(Site),
    /// The result of sending.
    Sent(Result<Measurement, Fault>),
    /// The times of each CPU since the machine started.
    Sample(Vec<CpuTime>),
    /// The stations are closed.
    Closed,
    /// Another run has the station at [`Place::Host`].
    Busy,
    /// The node could not take the step, for this reason.
    Failed(String),
}

/// An open station.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Site {
    /// The address of its server.
    pub address: SocketAddr,
    /// The node's uplink.
    pub nic: Nic,
}

/// The settings of a network interface. What its driver does not report is absent or 0.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Nic {
    /// The interface's name.
    pub name: String,
    /// Its MTU.
    pub mtu: u32,
    /// Its speed in Mbit/s.
    pub speed: u32,
    /// The number of receive queues in use, and the highest possible number.
    pub queues: (u32, u32),
    /// Whether each offload is on, by the kernel's name. Fixed ones are left out.
    pub offloads: BTreeMap<String, bool>,
}

/// What a [`Load`] achieved.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Measurement {
    /// How long it ran.
    pub elapsed: Duration,
    /// The messages or datagrams that were answered, or the bytes that were acknowledged.
    pub count: u64,
    /// The median time from a message to its reply.
    pub round_trip: Duration,
    /// The payload of a full-size TCP segment, in bytes.
    pub mss: u32,
    /// The TCP segments with data that were sent, including retransmissions.
    pub segments: u64,
    /// The retransmissions among them.
    pub retransmitted: u64,
}

/// Why a [`Load`] did not get through.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fault {
    /// Nothing came back in time, or the address could not be resolved.
    Silent,
    /// The kernel reported this error, such as a refused connection.
    Failed(String),
}

/// The time that one CPU has spent, in clock ticks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CpuTime {
    /// All time.
    pub total: u64,
    /// The time in which it was not idle.
    pub busy: u64,
    /// The time in hardware and software interrupts, where Linux receives packets.
    pub interrupts: u64,
}
