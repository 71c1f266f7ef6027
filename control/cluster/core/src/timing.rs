//! The control plane's intervals and timeouts. All nodes use the same values, and the API reports
//! them.

use std::time::Duration;

/// How often an idle node reports to its manager.
pub const HEARTBEAT: Duration = Duration::from_secs(1);

/// A snapshot is taken after this many entries, unless configured otherwise.
pub const SNAPSHOT_ENTRIES: u64 = 5_000;

/// Raft's timeouts on a LAN. All managers of a cluster should use the same values. Raft stretches
/// them when the managers are far apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timers {
    /// The heartbeat interval, and the timeout of a heartbeat's response. The default is 200 ms.
    pub heartbeat: Duration,
    /// The minimum time that a follower waits before it starts an election, counted from the end of
    /// the leader's lease. The default is 300 ms.
    pub election_min: Duration,
    /// The maximum time that a follower waits before it starts an election, counted from the end of
    /// the leader's lease.
    ///
    /// It is also the length of the leader's lease: after hearing from its leader, a voter refuses
    /// other candidates for this long.
    ///
    /// The default is 550 ms. The lease and the wait then add up to 0.85–1.1 s. A dead leader is
    /// replaced after that time, and a busy leader's heartbeats may be that late without causing an
    /// election.
    pub election_max: Duration,
    /// The timeout of a proposal, including retries across changes of leader. The default is 5 s.
    pub propose: Duration,
    /// The timeout for adding or removing raft voters. The default is 20 s.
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
