//! The configuration of a raft node.

use std::{fmt, net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use mesh_control::timing::{SNAPSHOT_ENTRIES, Timers};
use mesh_types::NodeNumber;
use openraft::{Config, ConfigError, SnapshotPolicy, StepDownPolicy};

/// The configuration of a raft node.
#[derive(Clone)]
pub struct RaftConfig {
    /// The directory of the node's files. It is created if it does not exist.
    pub dir: PathBuf,
    /// This node's voter number. It must never be reused, either by another node or by this node
    /// after it has lost its disk. Old log entries still list the number as a voter, so the node
    /// that reused it might become the leader.
    pub number: NodeNumber,
    /// The address at which the other managers reach this node.
    pub address: SocketAddr,
    /// Encrypts the data on disk. Only this node has the key.
    pub data_key: [u8; 32],
    /// Whether the node has been a raft member before, in which case its files must exist. A member
    /// without its files has forgotten its vote and the entries that it acknowledged, so it must
    /// not continue under its old voter number.
    pub resume: bool,
    /// The heartbeat interval and the timeouts.
    pub timers: Timers,
    /// A snapshot is taken after this many entries, 5,000 by default. A larger value makes restarts
    /// slower. A store of over 1 MiB also waits until the log is as large as its last snapshot.
    pub snapshot_entries: u64,
    /// A snapshot is also taken after this many bytes of log, 16 MiB by default.
    pub snapshot_bytes: u64,
    /// Receives the duration of each timed operation. The default ignores them.
    pub observe: Observe,
}

/// A callback that receives an operation's duration. It is called inline, so it must be fast.
pub type Observe = fn(Timed, Duration);

/// The operations that are timed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Timed {
    /// A write on the leader, until a majority has stored it and the leader has applied it.
    Write,
    /// Applying one entry to the in-memory store.
    Apply,
    /// Building a snapshot and writing it to disk.
    Snapshot,
}

impl RaftConfig {
    /// Creates a configuration with the default settings.
    #[must_use]
    pub fn new(dir: PathBuf, number: NodeNumber, address: SocketAddr, data_key: [u8; 32]) -> Self {
        Self {
            dir,
            number,
            address,
            data_key,
            resume: false,
            timers: Timers::default(),
            snapshot_entries: SNAPSHOT_ENTRIES,
            snapshot_bytes: 16 << 20,
            observe: |_, _| {},
        }
    }
}

impl fmt::Debug for RaftConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The data key is left out because it is a secret.
        f.debug_struct("RaftConfig")
            .field("dir", &self.dir)
            .field("number", &self.number)
            .field("address", &self.address)
            .field("resume", &self.resume)
            .field("timers", &self.timers)
            .finish_non_exhaustive()
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// How many log entries are kept although a snapshot already covers them. A follower that lags
/// slightly can then catch up without the snapshot.
const TRAILING_ENTRIES: u64 = 500;

pub(crate) fn openraft(config: &RaftConfig) -> Result<Arc<Config>, ConfigError> {
    let timers = &config.timers;
    let config = Config {
        cluster_name: "mesh".into(),
        heartbeat_interval: millis(timers.heartbeat),
        election_timeout_min: millis(timers.election_min),
        election_timeout_max: millis(timers.election_max),
        // `ticks` sends the heartbeats.
        enable_tick: false,
        enable_pre_vote: Some(true),
        // A restarted leader waits for the election timeout like any follower. An election at once
        // would skip the pre-vote, and so unseat the leader that has replaced it.
        enable_leader_restore: Some(false),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(config.snapshot_entries),
        max_in_snapshot_log_to_keep: TRAILING_ENTRIES.min(config.snapshot_entries),
        // This must exceed the number of entries between snapshots. Otherwise a follower could
        // still count as lagging after it has installed the latest snapshot.
        replication_lag_threshold: config.snapshot_entries * 2,
        // Raft's core stops while this queue is full. Each item is only a range of indexes.
        state_machine_channel_size: Some(1 << 16),
        install_snapshot_timeout: 15_000,
        removed_leader_step_down: StepDownPolicy::After(150),
        // Cap the retry delay, so that an unreachable peer is contacted within half a second of its
        // return.
        backoff: Some("100ms 200ms ...500ms".into()),
        ..Config::default()
    };
    Ok(Arc::new(config.validate()?))
}
