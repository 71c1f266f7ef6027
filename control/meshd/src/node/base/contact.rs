//! What this node's calls to managers have shown: failures, and differences between clocks.

use std::{collections::BTreeMap, net::SocketAddr, time::Instant};

use parking_lot::{Mutex, MutexGuard};

use super::clock;

/// The largest tolerated difference between clocks.
const SKEW_MS: u64 = 2000;

/// The results of this node's calls to managers.
#[derive(Debug, Default)]
pub(crate) struct Contact(Mutex<ContactState>);

#[derive(Debug, Default)]
pub(crate) struct ContactState {
    pub(crate) session: Option<String>,
    pub(crate) renewal: Option<String>,
    /// How many milliseconds this node's clock is ahead of each manager's, and when that was
    /// measured. Only differences above `SKEW_MS` are listed.
    pub(crate) skews: BTreeMap<SocketAddr, (i64, Instant)>,
}

impl Contact {
    pub(crate) fn lock(&self) -> MutexGuard<'_, ContactState> {
        self.0.lock()
    }

    /// Records why the last session failed, or `None` if there is a session.
    pub(crate) fn session(&self, failure: Option<String>) {
        self.lock().session = failure;
    }

    /// Records why the certificate was not renewed, or `None` if no renewal is outstanding.
    pub(crate) fn renewal(&self, failure: Option<String>) {
        self.lock().renewal = failure;
    }

    /// Compares clocks with a manager that was called at `sent_ms`. `manager_ms` is the time in its
    /// response.
    pub(crate) fn compare(&self, manager: SocketAddr, sent_ms: u64, manager_ms: Option<u64>) {
        let mut state = self.lock();
        match manager_ms.and_then(|manager_ms| skew(sent_ms, manager_ms, clock::wall_ms())) {
            Some(ahead) => state.skews.insert(manager, (ahead, Instant::now())),
            None => state.skews.remove(&manager),
        };
    }
}

/// Returns how many milliseconds this node's clock is ahead of a manager's (negative if behind), or
/// `None` if the difference is within `SKEW_MS`.
///
/// The manager may have read its clock at any time between the request and the response. This
/// assumes the time that gives the smallest difference, so a slow response is never mistaken for a
/// wrong clock.
fn skew(sent_ms: u64, manager_ms: u64, answered_ms: u64) -> Option<i64> {
    let (ahead, behind) =
        (sent_ms.saturating_sub(manager_ms), manager_ms.saturating_sub(answered_ms));
    match (ahead > SKEW_MS, behind > SKEW_MS) {
        (true, false) => i64::try_from(ahead).ok(),
        (false, true) => i64::try_from(behind).ok().map(|behind| -behind),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::skew;

    #[test]
    fn a_slow_response_is_not_clock_skew() {
        assert_eq!(skew(100_000, 100_001, 109_000), None);
        assert_eq!(skew(100_000, 108_999, 109_000), None);
        assert_eq!(skew(100_000, 70_000, 100_010), Some(30_000));
        assert_eq!(skew(100_000, 130_010, 100_010), Some(-30_000));
        assert_eq!(skew(100_000, 98_500, 100_010), None);
    }
}
