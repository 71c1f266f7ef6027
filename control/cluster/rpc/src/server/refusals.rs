//! Counts refused connections and calls, and limits how often they are logged.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

use mesh_control::rate_limit::{Allowance, Rate};
use parking_lot::Mutex;

/// The rate at which refusals are logged. Further refusals are only counted.
const LOG_RATE: Rate = Rate { burst: 20, every: Duration::from_secs(2) };

/// Counts the connections and calls that a node has refused.
#[derive(Debug)]
pub struct Refusals {
    pub(super) connections: AtomicU64,
    pub(super) handshakes: AtomicU64,
    pub(super) calls: AtomicU64,
    since: Instant,
    logged: Mutex<Allowance>,
}

impl Default for Refusals {
    fn default() -> Self {
        Self {
            connections: AtomicU64::new(0),
            handshakes: AtomicU64::new(0),
            calls: AtomicU64::new(0),
            since: Instant::now(),
            logged: Mutex::default(),
        }
    }
}

impl Refusals {
    /// Returns three counters: connections over the limit, connections whose certificate is invalid
    /// or no longer valid, and unauthorized calls.
    #[must_use]
    pub fn counters(&self) -> [(&'static str, u64); 3] {
        [
            ("rpc_connections_refused", self.connections.load(Ordering::Relaxed)),
            ("rpc_handshakes_refused", self.handshakes.load(Ordering::Relaxed)),
            ("rpc_calls_refused", self.calls.load(Ordering::Relaxed)),
        ]
    }

    /// Counts a refusal and returns whether to log it. Logging is rate limited because the refused
    /// peer controls how often this happens.
    pub(super) fn count(&self, counter: &AtomicU64) -> bool {
        counter.fetch_add(1, Ordering::Relaxed);
        let now = self.since.elapsed();
        self.logged.lock().take(LOG_RATE, now)
    }
}
