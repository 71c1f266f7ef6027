//! Reads the clock, and parses the times in requests.

use jiff::{SignedDuration, Timestamp};

use super::{error::ApiError, request::Filters};

/// The time in ms since the epoch.
pub(crate) fn now_ms() -> u64 {
    Timestamp::now().as_millisecond().unsigned_abs()
}

/// Parses a Unix time like `1795218673` or `1795218673.000000250` into nanoseconds. The digits
/// after the point are a decimal fraction, so `1.5` is one and a half seconds.
pub(crate) fn unix_ns(text: &str) -> Option<i64> {
    let (seconds, rest) = text.split_once('.').unwrap_or((text, ""));
    let digits = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
    if !digits(rest) || rest.len() > 9 || !digits(seconds.strip_prefix('-').unwrap_or(seconds)) {
        return None;
    }
    let nanos: i64 = format!("{rest:0<9}").parse().ok()?;
    seconds.parse::<i64>().ok()?.checked_mul(1_000_000_000)?.checked_add(nanos)
}

/// Parses the filter `until`: a single timestamp, Unix time, or duration before now.
pub(crate) fn until_ms(filters: &Filters) -> Result<Option<u64>, ApiError> {
    let Some(values) = filters.values("until") else { return Ok(None) };
    let only = values.first().filter(|_| values.len() == 1);
    let text = only.ok_or_else(|| ApiError::bad_request("more than one until filter specified"))?;
    let at = point_in_time(text, Timestamp::now()).ok_or_else(|| {
        ApiError::bad_request(format!(
            "invalid until filter `{text}`: use 2026-01-02T15:04:05Z, Unix seconds, or an age such \
             as 10m"
        ))
    })?;
    Ok(Some(u64::try_from(at.as_millisecond()).unwrap_or(0)))
}

fn point_in_time(text: &str, now: Timestamp) -> Option<Timestamp> {
    if let Some(nanos) = unix_ns(text) {
        return Timestamp::from_nanosecond(nanos.into()).ok();
    }
    let ago = || now.checked_sub(text.parse::<SignedDuration>().ok()?).ok();
    text.parse().ok().or_else(ago)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn times_are_unix_seconds_with_nanoseconds() {
        assert_eq!(unix_ns("1795218673"), Some(1_795_218_673_000_000_000));
        assert_eq!(unix_ns("1.000000250"), Some(1_000_000_250));
        assert_eq!(unix_ns("1.5"), Some(1_500_000_000));
        for bad in ["x", "", "1.x", "1.0000000001", "99999999999999", "1.-5", "--1", "1e3"] {
            assert_eq!(unix_ns(bad), None, "{bad}");
        }
    }

    #[test]
    fn points_in_time_are_absolute_or_ago() {
        let now: Timestamp = "2026-01-02T15:04:05Z".parse().unwrap();
        let offset = |text| point_in_time(text, now).map(|at| at.as_second() - now.as_second());
        assert_eq!(offset("10m"), Some(-600));
        assert_eq!(offset("1h30m"), Some(-5400));
        assert_eq!(offset("2026-01-02T15:04:00Z"), Some(-5));
        assert_eq!(offset("1767366245"), Some(0));
        for bad in ["", "yesterday", "10 parsecs"] {
            assert_eq!(offset(bad), None, "{bad}");
        }
    }

    proptest! {
        #[test]
        fn no_time_panics(text in ".{0,40}") {
            let _ = unix_ns(&text);
        }

        #[test]
        fn all_written_times_are_read(
            seconds in 0i64..4_000_000_000, nanos in 0i64..1_000_000_000,
        ) {
            prop_assert_eq!(
                unix_ns(&format!("{seconds}.{nanos:09}")),
                Some(seconds * 1_000_000_000 + nanos)
            );
        }
    }
}
