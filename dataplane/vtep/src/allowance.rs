//! Limits the rate at which this node relays packets.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// For how long a peer may send at any rate, after a pause.
const BURST: Duration = Duration::from_millis(100);
/// Packets up to this size have twice the [`BURST`]. So bulk at the limit crowds out neither
/// acknowledgements nor the echoes with which peers test a relay.
const SMALL: usize = 256;

/// A token bucket, as the time at which it will be full again.
#[derive(Debug, Default)]
pub(crate) struct Allowance(Mutex<Option<Instant>>);

impl Allowance {
    /// Whether a packet fits a limit of this many Mbit/s. 0 is no limit.
    pub(crate) fn take(&self, bytes: usize, megabits: u64) -> bool {
        let Some(cost_ns) = (bytes as u64 * 8000).checked_div(megabits) else { return true };
        let (mut due, now) = (self.0.lock(), Instant::now());
        let start = due.map_or(now, |due| due.max(now));
        let fits = start - now < if bytes <= SMALL { BURST * 2 } else { BURST };
        if fits {
            *due = Some(start + Duration::from_nanos(cost_ns));
        }
        fits
    }
}
