//! The daemon's clocks. The core crates receive the time from here, as an argument.

use std::{
    sync::{LazyLock, OnceLock},
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

static START: LazyLock<Instant> = LazyLock::new(Instant::now);
/// The simulated clock skew that [`set_ahead`] adds to the wall clock in tests.
static AHEAD: OnceLock<Duration> = OnceLock::new();
/// The monotonic clock starts at this value, so that callers can subtract up to an hour from it
/// without underflow.
const HEAD_START: Duration = Duration::from_secs(3600);

/// Returns the monotonic time since the daemon started, plus [`HEAD_START`]. The offset lets
/// callers subtract up to an hour without underflow.
pub(crate) fn monotonic() -> Duration {
    START.elapsed() + HEAD_START
}

/// Moves [`wall_ms`] forward, to simulate clock skew in tests. All nodes of a test cluster run on
/// one machine, and Linux namespaces cannot give them different wall clocks.
pub(crate) fn set_ahead(by: Duration) {
    let _ = AHEAD.set(by);
}

/// Returns the milliseconds since the Unix epoch.
pub(crate) fn wall_ms() -> u64 {
    epoch_ms(SystemTime::now() + AHEAD.get().copied().unwrap_or_default())
}

/// Converts a time to milliseconds since the Unix epoch.
pub(crate) fn epoch_ms(time: SystemTime) -> u64 {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}
