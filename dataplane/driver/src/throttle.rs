//! Batches work that passes over all peers or records, while changes keep coming.
//!
//! Each pass earns a pause that grows with its size, so its share of a core does not. The first
//! pauses after a calm are waived, so a lone change never waits, even if it takes several passes.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

/// How much of the pauses is waived.
const BURST: Duration = Duration::from_secs(2);
/// The longest pause. A key agreement waits for one on each side, and must be done before the
/// probes give up on it.
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// Says when the next pass may begin.
#[derive(Debug)]
pub(crate) struct Throttle {
    pause_per_item: Duration,
    /// When the pauses would end if none were waived.
    owed_until: Instant,
}

impl Throttle {
    /// `pause_per_item` should be some tens of times what an item costs a pass.
    pub(crate) fn new(pause_per_item: Duration) -> Self {
        Self { pause_per_item, owed_until: Instant::now() }
    }

    /// Counts a pass over so many items.
    pub(crate) fn count(&mut self, items: usize) {
        self.count_at_most(items, PAUSE_MAX);
    }

    /// Counts a pass that may have skipped most items, and has earned no more than `limit`.
    pub(crate) fn count_at_most(&mut self, items: usize, limit: Duration) {
        let now = Instant::now();
        let items = u32::try_from(items).unwrap_or(u32::MAX);
        let pause = self.pause_per_item.saturating_mul(items).min(limit).min(PAUSE_MAX);

        // Urgent passes do not wait, and must not pile up pauses for the others.
        self.owed_until = self.owed_until.clamp(now, now + BURST) + pause;
    }

    /// The end of the current pause, if there is one.
    pub(crate) fn paused_until(&self) -> Option<Instant> {
        (self.owed_until > Instant::now() + BURST).then(|| self.owed_until - BURST)
    }

    /// What is left of the current pause.
    pub(crate) fn remaining(&self) -> Duration {
        self.owed_until.duration_since(Instant::now() + BURST)
    }

    /// Waits for the end of the pause, and then for `change`.
    pub(crate) async fn after_pause<T>(&self, change: impl Future<Output = T>) -> T {
        if let Some(end) = self.paused_until() {
            sleep_until(end).await;
        }
        change.await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_stream_of_large_passes_waits_and_never_for_long() {
        let pause_after = |passes, items| {
            let mut throttle = Throttle::new(Duration::from_micros(250));
            (0..passes).for_each(|_| throttle.count(items));
            throttle.remaining()
        };

        assert_eq!(pause_after(8, 5000), Duration::ZERO);
        assert_eq!(pause_after(1000, 5), Duration::ZERO);
        assert!(pause_after(1000, 1000) > Duration::ZERO);
        assert!(pause_after(1000, usize::MAX) <= PAUSE_MAX);
    }
}
