//! Rate limits, per source and in total.

use std::{collections::BTreeMap, time::Duration};

/// A rate limit that allows a burst and then refills at a fixed interval.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rate {
    /// How many actions are allowed in a row.
    pub burst: u32,
    /// The interval after which one more action is allowed.
    pub every: Duration,
}

/// The state of a rate limit. It uses the generic cell rate algorithm (ITU-T I.371), which needs
/// only one timestamp. Times are measured from any fixed moment.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Allowance {
    /// When the full burst is available again.
    full_at: Duration,
}

impl Allowance {
    /// How long until one more action is allowed.
    #[must_use]
    pub fn wait(&self, rate: Rate, now: Duration) -> Duration {
        let after = self.full_at.max(now) + rate.every;
        after.saturating_sub(now + rate.every * rate.burst)
    }

    /// Counts one action if it is allowed, and returns whether it is.
    pub fn take(&mut self, rate: Rate, now: Duration) -> bool {
        let allowed = self.wait(rate, now).is_zero();
        if allowed {
            self.full_at = self.full_at.max(now) + rate.every;
        }
        allowed
    }
}

/// Which limit was exceeded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exceeded {
    /// The source's own limit was exceeded. The source must wait this long.
    Source(Duration),
    /// The total limit was exceeded. The source must wait this long.
    Total(Duration),
}

/// A rate limit for each source, and one for all sources together.
#[derive(Debug)]
pub struct Allowances<S> {
    source_rate: Rate,
    total_rate: Rate,
    sources: BTreeMap<S, Allowance>,
    total: Allowance,
}

impl<S: Ord + Copy> Allowances<S> {
    /// Starts with the full bursts available.
    #[must_use]
    pub fn new(source_rate: Rate, total_rate: Rate) -> Self {
        Self { source_rate, total_rate, sources: BTreeMap::new(), total: Allowance::default() }
    }

    /// Checks the source's own limit, without counting an action.
    ///
    /// # Errors
    /// [`Exceeded::Source`].
    pub fn check(&self, source: S, now: Duration) -> Result<(), Exceeded> {
        let wait =
            self.sources.get(&source).copied().unwrap_or_default().wait(self.source_rate, now);
        if wait.is_zero() { Ok(()) } else { Err(Exceeded::Source(wait)) }
    }

    /// Counts one action against both limits.
    ///
    /// # Errors
    /// [`Exceeded`]. The action is then not counted.
    pub fn take(&mut self, source: S, now: Duration) -> Result<(), Exceeded> {
        self.check(source, now)?;
        if !self.total.take(self.total_rate, now) {
            return Err(Exceeded::Total(self.total.wait(self.total_rate, now)));
        }
        // Forget sources whose full burst is available again. That bounds the map: each remaining
        // source acted recently, and the total limit caps the number of recent actions.
        self.sources.retain(|_, allowance| allowance.full_at > now);
        self.sources.entry(source).or_default().take(self.source_rate, now);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const RATE: Rate = Rate { burst: 3, every: SECOND };

    #[test]
    fn a_burst_is_followed_by_one_action_per_interval() {
        let mut allowance = Allowance::default();
        let mut take_at =
            |seconds: u64| allowance.take(RATE, SECOND * u32::try_from(seconds).unwrap());
        assert!(take_at(10) && take_at(10) && take_at(10));
        assert!(!take_at(10));
        assert!(take_at(11) && !take_at(11));
        assert!(take_at(99) && take_at(99) && take_at(99) && !take_at(99));
        assert_eq!(allowance.wait(RATE, SECOND * 99), SECOND);
    }

    #[test]
    fn sources_have_separate_limits_within_the_total() {
        let total_rate = Rate { burst: 5, every: SECOND };
        let mut allowances = Allowances::new(RATE, total_rate);
        let now = SECOND;
        for _ in 0..3 {
            assert_eq!(allowances.take(1, now), Ok(()));
        }
        assert_eq!(allowances.take(1, now), Err(Exceeded::Source(SECOND)));
        assert_eq!(allowances.check(2, now), Ok(()));
        assert_eq!((allowances.take(2, now), allowances.take(3, now)), (Ok(()), Ok(())));
        assert_eq!(allowances.take(4, now), Err(Exceeded::Total(SECOND)));
        assert_eq!(allowances.take(4, now + SECOND), Ok(()));
    }

    proptest! {
        #[test]
        fn the_rate_and_the_number_of_sources_are_bounded(
            steps in prop::collection::vec((0u64..300, 0u8..200), 1..300)
        ) {
            let total_rate = Rate { burst: 10, every: SECOND / 5 };
            let mut allowances = Allowances::new(RATE, total_rate);
            let (mut now, mut taken) = (Duration::ZERO, 0u32);
            for (millis, source) in steps {
                now += Duration::from_millis(millis);
                taken += u32::from(allowances.take(source, now).is_ok());
                prop_assert!(total_rate.every * taken.saturating_sub(total_rate.burst) <= now);
                // A source is forgotten once its burst has refilled, which takes at most three
                // seconds. In that time the total limit admits 15 actions plus its burst of 10. So
                // at most 25 sources are remembered.
                prop_assert!(allowances.sources.len() <= 25);
            }
        }
    }
}
