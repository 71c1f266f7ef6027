//! Spreads key agreements over time when many are due at once, as after a power cut.
//!
//! They start in batches, because each installation of keys costs as much for one peer as for many.

use std::time::Duration;

/// The most agreements that a node starts in one [`PERIOD`], besides the urgent ones.
pub(super) const BATCH: usize = 32;
const PERIOD: Duration = Duration::from_secs(1);

/// How soon a peer needs keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
#[non_exhaustive]
pub enum Urgency {
    /// Packets wait for them, so the agreement is not paced.
    Now,
    /// The peer has endpoints, so it goes first in the next batch.
    Soon,
    /// The peer gets its turn, whether or not a packet ever goes there.
    #[default]
    Routine,
}

#[derive(Debug, Default)]
pub(super) struct Pace {
    /// When the current batch ends, and how many agreements it has.
    until: Duration,
    started: usize,
}

impl Pace {
    /// The earliest time for another agreement.
    pub(super) fn next(&self) -> Duration {
        if self.started < BATCH { Duration::ZERO } else { self.until }
    }

    pub(super) fn count(&mut self, now: Duration) {
        if now >= self.until {
            *self = Self { until: now + PERIOD, started: 0 };
        }
        self.started += 1;
    }
}

/// How long one of `peers` nodes waits before it calls a new node, so that their calls arrive at
/// about the pace at which a node makes its own.
pub(super) fn wait_for_newcomer(peers: usize, random: u8) -> Duration {
    let batches = u32::try_from(peers / BATCH).unwrap_or(u32::MAX);
    PERIOD * batches * u32::from(random) / 256
}
