//! When a scheduled job runs.
//!
//! The schedule is a service label, because Docker's clients have no field for it. The store checks
//! only that the label exists and never parses it. So the managers' stores stay identical even if
//! their releases parse schedules differently.

use chrono::DateTime;
use croner::Cron;
use mesh_types::label_keys::SCHEDULE_LABEL;

/// The label that holds a job's schedule, as a cron expression in UTC.
pub const LABEL: &str = SCHEDULE_LABEL;
/// The maximum length of a cron expression. It is enough to list every minute and every hour.
const BYTES_MAX: usize = 512;

/// The first scheduled time after `after_ms`, in ms since the epoch.
///
/// # Errors
/// The schedule is not a cron expression, or has no later time.
pub fn next(schedule: &str, after_ms: u64) -> Result<u64, String> {
    if schedule.len() > BYTES_MAX || !schedule.is_ascii() {
        return Err(format!("a schedule must be ASCII, and at most {BYTES_MAX} characters long"));
    }
    let cron = schedule.parse::<Cron>().map_err(|error| error.to_string())?;
    let after = DateTime::from_timestamp((after_ms / 1000).cast_signed(), 0);
    let next = after.and_then(|after| cron.find_next_occurrence(&after, false).ok());
    Ok(next.ok_or("the schedule never fires")?.timestamp_millis().unsigned_abs())
}

/// Formats a time in ms since the epoch as UTC, without fractions of a second:
/// `2026-11-20T23:51:13Z`.
#[must_use]
pub fn utc(ms: u64) -> String {
    let time = DateTime::from_timestamp((ms / 1000).cast_signed(), 0).unwrap_or_default();
    format!("{}T{}Z", time.date_naive(), time.time())
}

#[cfg(test)]
mod tests {
    use super::next;

    #[test]
    fn schedules_are_cron_expressions() {
        const HOUR: u64 = 3_600_000;
        assert_eq!(next("0 3 * * *", 3 * HOUR - 1), Ok(3 * HOUR));
        assert_eq!(next("0 3 * * *", 3 * HOUR + 1), Ok(27 * HOUR));
        // The epoch was a Thursday.
        assert_eq!(next("0 0 * * 0", 0), Ok(72 * HOUR));
        assert_eq!(next("@hourly", 0), Ok(HOUR));
        for bad in ["", "daily", "61 * * * *", "*/0 * * * *", "0 0 30 2 *", "ä * * * *"] {
            assert!(next(bad, 0).is_err(), "{bad}");
        }
    }

    /// A stored job must fire under a leader of any release.
    #[test]
    fn unusual_weekdays_mean_what_they_meant_in_the_releases() {
        assert_eq!(next("0 0 * * 5#2L", 0), next("0 0 * * 5L", 0));
        assert!(next("0 0 * * 5-6L", 0).is_err());
    }
}
