//! How fast the control plane goes: what its nodes have in common, and the API shows.

use std::time::Duration;

/// How often nodes report when they have nothing to say.
pub const HEARTBEAT: Duration = Duration::from_secs(1);

/// Snapshots are made after this many entries, unless a configuration says otherwise.
pub const SNAPSHOT_ENTRIES: u64 = 5_000;

/// How patient a raft node is. All managers of a cluster should have the same.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timers {
    /// Between heartbeats, and how long the answer to one may take; 200 ms. Managers with a longer
    /// way there and back between them, in a network or through busy machines, keep no leader.
    pub heartbeat: Duration,
    /// How long a follower waits at least, once its leader's lease ended, until it stands for
    /// election; 300 ms.
    pub election_min: Duration,
    /// How long at most, and the lease itself: voters that heard their leader within this time
    /// elect no other. 550 ms: a dead leader is replaced after 0.85–1.1 s, and a busy machine may
    /// hold up heartbeats for as long.
    pub election_max: Duration,
    /// How long a proposal tries, over changes of the leader; 5 s.
    pub propose: Duration,
    /// How long a change of the voters tries; 20 s.
    pub change: Duration,
}

impl Default for Timers {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(200),
            election_min: Duration::from_millis(300),
            election_max: Duration::from_millis(550),
            propose: Duration::from_secs(5),
            change: Duration::from_secs(20),
        }
    }
}
