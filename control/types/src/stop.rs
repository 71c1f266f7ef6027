//! How long a task may take to stop: first its drain timeout, then its grace period.
//!
//! The drain timeout is a service label and not a field of the spec, because Docker's clients drop
//! fields that they do not know. Like any service label, it can be changed without replacing tasks.
//! Nodes receive it as [`TaskAssignment::drain`].

use std::time::Duration;

use crate::{duration::parse_nanos, labels::Labels, spec::TaskSpec, task::TaskAssignment};

/// The service label that holds the drain timeout.
pub const DRAIN_LABEL: &str = "mesh.drain-timeout";
/// The default drain timeout: how long a stopping task's open connections may take to end.
pub const DRAIN_DEFAULT: Duration = Duration::from_secs(10);
/// The default time between the stop signal and SIGKILL, as in Docker.
pub const GRACE_DEFAULT: Duration = Duration::from_secs(10);
const DRAIN_MAX: Duration = Duration::from_secs(24 * 3600);

/// Parses the value of [`DRAIN_LABEL`].
///
/// # Errors
/// The text is not a duration, or is above the maximum.
pub fn parse_drain_timeout(text: &str) -> Result<Duration, String> {
    let timeout = Duration::from_nanos(parse_nanos(text)?);
    if timeout > DRAIN_MAX {
        return Err(format!("`{text}` is too long: give at most 24h"));
    }
    Ok(timeout)
}

/// The drain timeout that a service's labels set. Earlier releases stored labels without validating
/// them, so an invalid value counts as unset.
#[must_use]
pub fn drain_timeout(labels: &Labels) -> Option<Duration> {
    parse_drain_timeout(labels.get(DRAIN_LABEL)?).ok()
}

impl TaskSpec {
    /// The time between the stop signal and SIGKILL.
    #[must_use]
    pub fn grace_period(&self) -> Duration {
        self.stop_grace_period.unwrap_or(GRACE_DEFAULT)
    }
}

impl TaskAssignment {
    /// The longest time from the request to stop until SIGKILL.
    #[must_use]
    pub fn longest_stop(&self) -> Duration {
        self.drain.saturating_add(self.spec.grace_period())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_drain_timeout_is_a_duration_of_at_most_a_day() {
        for (text, ms) in [("0", 0), ("0s", 0), ("1.5s", 1_500), ("24h", 86_400_000)] {
            assert_eq!(parse_drain_timeout(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        for text in ["", "10", "-5s", "soon", "24h1s"] {
            let refusal = parse_drain_timeout(text).unwrap_err();
            assert!(refusal.contains(&format!("`{text}`")), "{refusal}");
        }
    }
}
