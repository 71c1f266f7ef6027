//! Lets periodic jobs wake together. Waking a sleeping core costs more than most of these jobs do.

use std::{sync::LazyLock, time::Duration};

pub use mesh_linux::Alarm;
use tokio::time::{Instant, Sleep, sleep_until};

const HALF_SECOND: Duration = Duration::from_millis(500);

/// Sleeps for `period`, give or take half a second, so as to wake with the other jobs of this
/// process. It suits periods of whole seconds.
pub fn sleep_aligned(period: Duration) -> Sleep {
    sleep_until(aligned_after(period))
}

/// When [`sleep_aligned`] would wake.
#[must_use]
pub fn aligned_after(period: Duration) -> Instant {
    static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
    nearest_second(*ORIGIN, Instant::now() + period)
}

fn nearest_second(origin: Instant, wanted: Instant) -> Instant {
    // A test's paused clock may be behind the origin.
    let Some(offset) = wanted.checked_duration_since(origin) else { return wanted };
    origin + Duration::from_secs((offset + HALF_SECOND).as_secs())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jobs_that_begin_apart_wake_together() {
        let origin = Instant::now();
        let wake = |millis| nearest_second(origin, origin + Duration::from_millis(millis)) - origin;

        assert_eq!([2500, 3000, 3499].map(wake), [Duration::from_secs(3); 3]);
        assert_eq!(wake(3500), Duration::from_secs(4));
    }
}
