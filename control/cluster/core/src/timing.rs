//! The control plane's intervals and timeouts. All nodes use the same values, and the API reports
//! them.

use std::time::Duration;

/// How often an idle node reports to its manager.
pub const HEARTBEAT: Duration = Duration::from_secs(1);

/// The same for a worker on a metered link.
pub const METERED_HEARTBEAT: Duration = Duration::from_secs(5);

/// A snapshot is taken after this many entries, unless configured otherwise.
pub const SNAPSHOT_ENTRIES: u64 = 5_000;

/// A stored time that is further ahead than this shows a wrong clock, then or now. A smaller
/// difference is taken for the skew between two managers.
const SKEW_MAX_MS: u64 = 5 * 60 * 1000;

/// Whether `time_ms` is later than `now_ms` by more than the managers' clocks may differ.
pub(crate) fn is_far_after(time_ms: u64, now_ms: u64) -> bool {
    time_ms > now_ms.saturating_add(SKEW_MAX_MS)
}

/// When a wait that began at the stored time `since_ms` ends. If a clock that was ahead stored that
/// time, the wait is over. Do not use this for a wait that keeps two writers apart.
pub(crate) fn wait_end_ms(since_ms: u64, wait_ms: u64, now_ms: u64) -> u64 {
    if is_far_after(since_ms, now_ms) { 0 } else { since_ms.saturating_add(wait_ms) }
}

/// How long a step of an update may wait for the holder of an outgoing address. It outlasts an
/// election, and a restart of a daemon.
pub(crate) const HOLDER_TIMEOUT_MS: u64 = 30_000;

/// Raft's timeouts on a LAN. All managers of a cluster should use the same values. Raft stretches
/// them when the managers are far apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timers {
    /// The heartbeat interval, and the timeout of a heartbeat's response. The default is 200 ms.
    /// An idle leader waits a fifth longer.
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
