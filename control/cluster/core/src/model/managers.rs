//! The cluster's stored state for autolock, recoveries and external CAs.

use mesh_types::Revision;
use serde::{Deserialize, Serialize};

/// With autolock, the key that an operator must enter to unlock a restarted manager.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnlockKey(pub [u8; 32]);

impl std::fmt::Debug for UnlockKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("UnlockKey")
    }
}

/// A recovery from a lost quorum or from a backup: see [`crate::store::Store::recover`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recovered {
    /// The first revision after the recovery. A node at a lower revision does not know of the
    /// recovery.
    pub revision: Revision,
    /// The time of the recovery, in ms since the Unix epoch.
    pub at_ms: u64,
}

/// A CFSSL server that signs the nodes' certificates in place of the managers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExternalCa {
    /// Where signing requests go.
    pub url: String,
    /// The root certificate that the server signs with, PEM. The server is used only while that
    /// root is the cluster's signing root.
    pub root: String,
}

/// Swarm settings that have no effect in mesh. They are stored and shown, so that a configuration
/// tool reads back the values that it set. A field is `None` if it was never set.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct InertSettings {
    /// Swarm's cluster `Name`, if `swarm init` set it to something other than `default`.
    pub name: Option<String>,
    /// `Raft.SnapshotInterval`.
    pub snapshot_interval: Option<u64>,
    /// `Raft.LogEntriesForSlowFollowers`.
    pub log_entries_for_slow_followers: Option<u64>,
    /// `Raft.ElectionTick`.
    pub election_tick: Option<u64>,
    /// `Raft.HeartbeatTick`.
    pub heartbeat_tick: Option<u64>,
    /// `Dispatcher.HeartbeatPeriod`, in nanoseconds.
    pub heartbeat_period: Option<u64>,
}
