//! Parses a point in time: RFC 3339, a date, Unix seconds, or a duration before now (`10m`).

use jiff::{Timestamp, civil, tz::TimeZone};

use crate::flags::long_duration;

/// Converts a point in time to the daemon's format, which is Unix time as `seconds.nanoseconds`.
pub(crate) fn unix(text: &str, now: Timestamp) -> Result<String, String> {
    let time = parse(text, now).ok_or_else(|| {
        format!(
            "`{text}` is not a valid point in time: use 2026-01-02T15:04:05Z, Unix seconds, or a \
             relative time like 10m"
        )
    })?;
    Ok(format!("{}.{:09}", time.as_second(), time.subsec_nanosecond().max(0)))
}

/// Parses a flag's point in time for clap, and returns it as Unix time. A duration counts back from
/// now.
pub(crate) fn since(text: &str) -> Result<String, String> {
    unix(text, Timestamp::now())
}

fn parse(text: &str, now: Timestamp) -> Option<Timestamp> {
    let is_digits = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let (seconds, nanos) = text.split_once('.').unwrap_or((text, "0"));
    if is_digits(seconds) && is_digits(nanos) && nanos.len() <= 9 {
        let nanos = format!("{nanos:0<9}").parse().ok()?;
        return Timestamp::new(seconds.parse().ok()?, nanos).ok();
    }
    if let Ok(nanos) = long_duration(text) {
        return now.checked_sub(std::time::Duration::from_nanos(nanos)).ok();
    }
    if let Ok(time) = text.parse::<Timestamp>() {
        return Some(time);
    }
    // A time without a zone is in the user's local zone.
    let local: civil::DateTime = text.parse().ok()?;
    Some(local.to_zoned_datetime(TimeZone::system()).ok()?.timestamp())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_may_begin_with_days() {
        let now: Timestamp = "2026-01-02T15:04:05Z".parse().unwrap();
        for (days, hours) in [("7d", "168h"), ("1d12h", "36h")] {
            assert_eq!(parse(days, now).unwrap(), parse(hours, now).unwrap());
        }
        for bad in ["d", "-1d", "1d1d", "1h1d", "1day", "999999999d"] {
            assert_eq!(parse(bad, now), None, "{bad}");
        }
    }

    #[test]
    fn times_are_absolute_or_ago() {
        let now: Timestamp = "2026-01-02T15:04:05Z".parse().unwrap();
        let unix = |text| unix(text, now);
        assert_eq!(unix("10m").unwrap(), (now.as_second() - 600).to_string() + ".000000000");
        assert_eq!(unix("1.5s").unwrap(), (now.as_second() - 2).to_string() + ".500000000");
        assert_eq!(unix("1795218673").unwrap(), "1795218673.000000000");
        assert_eq!(unix("1795218673.25").unwrap(), "1795218673.250000000");
        assert_eq!(unix("2026-01-02T15:04:05.5Z").unwrap(), "1767366245.500000000");
        assert_eq!(unix("2026-01-02T16:04:05+01:00").unwrap(), "1767366245.000000000");
        assert!(unix("2026-01-02").is_ok() && unix("2026-01-02T15:04:05").is_ok());
        for bad in ["", "yesterday", "-5", "5 minutes", "1.2.3", "999999999999999999999"] {
            assert!(unix(bad).unwrap_err().contains("point in time"), "{bad}");
        }
    }
}
