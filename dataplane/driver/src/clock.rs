//! The clocks whose readings the core crates get as arguments.

use std::{
    sync::LazyLock,
    time::{Duration, Instant, UNIX_EPOCH},
};

/// The monotonic time. It begins at an hour, so that zero means long ago.
pub(crate) fn monotonic() -> Duration {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    START.elapsed() + Duration::from_secs(3600)
}

/// The time since the Unix epoch.
pub(crate) fn wall() -> Duration {
    UNIX_EPOCH.elapsed().unwrap_or_default()
}
