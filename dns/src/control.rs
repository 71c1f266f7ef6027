//! The protocol between meshd and the resolver, on a unix socket of the node.
//!
//! A frame is a 32-bit big-endian length followed by that many bytes of JSON. meshd sends
//! [`Request`]s. The resolver sends its whole [`Status`] when meshd connects and after every
//! change. Frames in both directions can carry sockets; see [`handover`](crate::handover).

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, SocketAddr},
};

use mesh_net_types::{Revision, TaskId, doctor::KnownName, traffic::Identity, usage::MissedName};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::{
    handover::SocketsOf,
    snapshot::{Changes, Snapshot},
};

/// The maximum size of a frame, in bytes. It fits a snapshot of 100,000 tasks with several
/// dual-stack endpoints each.
pub(crate) const MAX_FRAME: usize = 256 << 20;

/// A message from meshd to the resolver.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// Answer from this snapshot from now on.
    Snapshot(Box<Snapshot>),
    /// Apply these changes to the last snapshot. Send this only to a resolver that
    /// [supports](Status::takes_changes) it.
    Changes(Box<Changes>),
    /// The frame carries these tasks' sockets: serve them instead of opening new sockets. Send this
    /// only to a resolver that [supports](Status::takes_sockets) it.
    Sockets(Vec<SocketsOf>),
    /// The frame carries a [journal](crate::handover::journal): shared memory that keeps unanswered
    /// queries across a restart of the resolver. Send this only to a resolver that
    /// [supports](Status::takes_journal) it.
    Journal,
    /// Delete the state file and exit.
    Shutdown,
    /// Send the status, even if it has not changed. Send this only to a resolver that
    /// [supports](Status::takes_pings) it.
    Ping,
    /// Send a status with the [names](Status::names) that have led to these addresses.
    NamesOf(Vec<IpAddr>),
}

/// The state that the resolver reports to meshd.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Status {
    /// The resolver's process id.
    pub pid: u32,
    /// The revision of the records that the resolver serves.
    pub revision: Revision,
    /// The state of each task's DNS sockets: `None` if they are open, and otherwise the reason why
    /// they are not.
    pub tasks: BTreeMap<TaskId, Option<String>>,
    /// The query counters.
    pub counts: Counts,
    /// For each task that exceeded its rate limit, the number of queries that were dropped.
    pub limited: BTreeMap<TaskId, u64>,
    /// The workloads that are held to their share.
    pub greedy: Greedy,
    /// The names that tasks have lately not found.
    pub missed: Vec<MissedName>,
    /// Set only in the answer to [`Request::NamesOf`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub names: Option<Vec<KnownName>>,
    /// The upstream servers that are currently failing.
    pub failing: Vec<FailingServer>,
    /// Whether the resolver supports [`Request::Sockets`].
    pub takes_sockets: bool,
    /// Whether the resolver supports [`Request::Journal`].
    pub takes_journal: bool,
    /// Whether the resolver supports [`Request::Ping`].
    pub takes_pings: bool,
    /// Whether the resolver supports [`Request::Changes`].
    pub takes_changes: bool,
    /// Whether the resolver [records](crate::learn) the addresses of the DNS names in network
    /// policy rules. It always does, and a daemon of release 0.5 reads this.
    pub learns_names: bool,
    /// The error, if the resolver cannot write the BPF map `POLICY_RESOLVED`. That map holds the
    /// addresses of the DNS names in network policy rules.
    pub learning_failure: Option<String>,
    /// The tasks whose DNS sockets are attached to this message as file descriptors. The resolver
    /// sends each socket only once per connection from meshd.
    pub sockets: Vec<SocketsOf>,
}

/// The workloads that take a large part of something that the resolver is short of.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Greedy {
    /// Of the forwarded queries in flight.
    pub forwards: BTreeSet<Identity>,
    /// Of the TCP connections.
    pub connections: BTreeSet<Identity>,
    /// Of the CPU time.
    pub cpu: BTreeSet<Identity>,
}

/// An upstream DNS server that failed to answer a task's query, and then also failed a health
/// check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailingServer {
    /// The server's address.
    pub server: SocketAddr,
    /// The task whose own DNS settings name the server. `None` if it is one of the node's upstream
    /// servers.
    pub task: Option<TaskId>,
    /// How the server fails, for example `does not answer`.
    pub why: String,
}

/// Numbers of queries since the process started.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Counts {
    /// All received queries.
    pub queries: u64,
    /// Queries answered on the fast path, which handles A and AAAA queries for cluster names over
    /// UDP.
    pub fast: u64,
    /// Queries forwarded to upstream servers.
    pub forwarded: u64,
    /// Queries answered from the cache.
    pub cached: u64,
    /// Queries dropped because too many forwarded queries were in flight.
    pub crowded: u64,
    /// Queries dropped because their task exceeded its rate limit.
    pub limited: u64,
}

/// Writes one frame.
///
/// # Errors
/// Any I/O error of the stream; `InvalidData` for a frame larger than 256 MiB.
pub async fn write_frame(
    stream: &mut (impl AsyncWrite + Unpin),
    value: &impl Serialize,
) -> io::Result<()> {
    stream.write_all(&encode(value)?).await?;
    stream.flush().await
}

/// Encodes a frame: the length, then the body.
///
/// # Errors
/// `InvalidData` for a frame that is too long.
pub fn encode(value: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut frame = vec![0; 4];
    serde_json::to_writer(&mut frame, value).map_err(io::Error::other)?;
    let length = frame.len() - 4;
    let header = u32::try_from(length).ok().filter(|n| *n as usize <= MAX_FRAME);
    let header = header.ok_or_else(|| too_long(length))?.to_be_bytes();
    frame[..4].copy_from_slice(&header);
    Ok(frame)
}

/// Reads one frame; `None` at the end of the stream.
///
/// # Errors
/// Any I/O error of the stream; `InvalidData` for a frame that is too long or cannot be parsed.
pub async fn read_frame<T: DeserializeOwned>(
    stream: &mut (impl AsyncRead + Unpin),
) -> io::Result<Option<T>> {
    let mut length = [0; 4];
    match stream.read_exact(&mut length).await {
        Ok(_) => {}
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        Err(error) => return Err(error),
    }
    let length = u32::from_be_bytes(length) as usize;
    if length > MAX_FRAME {
        return Err(too_long(length));
    }
    let mut body = vec![0; length];
    stream.read_exact(&mut body).await?;
    serde_json::from_slice(&body)
        .map(Some)
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

pub(crate) fn too_long(length: usize) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("a frame of {length} bytes exceeds the limit of {MAX_FRAME}"),
    )
}
