//! Converts update policies between the API's form and the store's, and reports an update's
//! progress.

use std::time::Duration;

use mesh_api as api;
use mesh_control::model::UpdateStatus;
use mesh_types::{
    label_keys::PROGRESS_DEADLINE_LABEL,
    spec::{FailureAction, ServiceMode, UpdateOrder, UpdatePolicy},
};

use super::time;
use crate::error::ApiError;

/// Converts `UpdateConfig` or `RollbackConfig`. `prefix` is `update` or `rollback`, for naming the
/// CLI's flags in errors.
///
/// Omitted fields get Swarm's defaults, and so does a `Monitor` of zero. Only an omitted
/// `Parallelism` does not: it is read as 0, which means all tasks at once. Go clients always send
/// that field, even when it is zero.
pub(crate) fn policy(
    prefix: &str,
    input: Option<&api::UpdateConfig>,
) -> Result<UpdatePolicy, ApiError> {
    let default = UpdatePolicy::default();
    let Some(input) = input else { return Ok(default) };
    let invalid = |flag: &str, reason: String| {
        ApiError::bad_request(format!("invalid --{prefix}-{flag}: {reason}"))
    };
    let duration =
        |flag: &str, nanos: Option<i64>, default: Duration| match nanos.map(u64::try_from) {
            None => Ok(default),
            Some(Ok(nanos)) => Ok(Duration::from_nanos(nanos)),
            Some(Err(_)) => Err(invalid(flag, "it must not be negative".to_owned())),
        };
    let on_failure = match input.failure_action.as_str() {
        "" | "pause" => FailureAction::Pause,
        "continue" => FailureAction::Continue,
        "rollback" => FailureAction::Rollback,
        other => {
            let reason = format!("`{other}` is not one of pause, continue or rollback");
            return Err(invalid("failure-action", reason));
        }
    };
    let order = match input.order.as_str() {
        "" | "stop-first" => UpdateOrder::StopFirst,
        "start-first" => UpdateOrder::StartFirst,
        other => {
            let reason = format!("`{other}` is neither stop-first nor start-first");
            return Err(invalid("order", reason));
        }
    };
    let ratio = input.max_failure_ratio.unwrap_or_default();
    if !(0.0..=1.0).contains(&ratio) {
        return Err(invalid("max-failure-ratio", format!("{ratio} is not between 0 and 1")));
    }
    Ok(UpdatePolicy {
        parallelism: input.parallelism.unwrap_or(0),
        delay: duration("delay", input.delay, default.delay)?,
        on_failure,
        monitor: duration("monitor", input.monitor.filter(|nanos| *nanos != 0), default.monitor)?,
        // The ratio was validated above, so the cast is in range.
        max_failure_ppm: (ratio * 1e6).round() as u32,
        order,
        deadline: None,
    })
}

/// Reads the progress deadline of updates and rollbacks from the service's labels. It is a label
/// and not a field, because Docker's clients drop fields that they do not know.
pub(super) fn deadline(labels: &api::Map, mode: ServiceMode) -> Result<Option<Duration>, ApiError> {
    let key = PROGRESS_DEADLINE_LABEL;
    let Some(text) = labels.get(key) else { return Ok(None) };
    let invalid = |reason| ApiError::bad_request(format!("invalid label {key}={text}: {reason}"));

    if mode.is_job() {
        return Err(invalid("jobs have no rolling updates: leave it out"));
    }
    match text.parse::<jiff::SignedDuration>() {
        Ok(time) if time.as_secs() >= 1 => Ok(Some(time.unsigned_abs())),
        _ => Err(invalid("use a duration of at least 1s, like 90s or 10m")),
    }
}

/// A policy as clients see it.
pub(crate) fn config(policy: &UpdatePolicy) -> api::UpdateConfig {
    let nanos = |duration: Duration| i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX);
    api::UpdateConfig {
        parallelism: Some(policy.parallelism),
        delay: Some(nanos(policy.delay)),
        failure_action: match policy.on_failure {
            FailureAction::Pause => "pause",
            FailureAction::Continue => "continue",
            FailureAction::Rollback => "rollback",
        }
        .into(),
        monitor: Some(nanos(policy.monitor)),
        max_failure_ratio: Some(f64::from(policy.max_failure_ppm) / 1e6),
        order: match policy.order {
            UpdateOrder::StopFirst => "stop-first",
            UpdateOrder::StartFirst => "start-first",
        }
        .into(),
    }
}

/// The progress of an update. Clients poll it to learn when the update has ended.
pub(crate) fn status(status: &UpdateStatus) -> api::UpdateStatus {
    api::UpdateStatus {
        state: status.state.name().into(),
        started_at: Some(time(status.started_ms)),
        completed_at: status.completed_ms.map(time),
        message: status.message.clone(),
    }
}

#[cfg(test)]
mod tests {
    use mesh_control::model::UpdateState;

    use super::*;

    fn example() -> api::UpdateConfig {
        api::UpdateConfig {
            parallelism: Some(2),
            delay: Some(1_500_000_000),
            failure_action: "rollback".into(),
            monitor: Some(7_000_000_000),
            max_failure_ratio: Some(0.25),
            order: "start-first".into(),
        }
    }

    #[test]
    fn policies_round_trip() {
        let parsed = policy("update", Some(&example())).unwrap();
        assert_eq!((parsed.delay.as_millis(), parsed.max_failure_ppm), (1500, 250_000));
        assert_eq!(config(&parsed), example());
    }

    #[test]
    fn omitted_fields_get_swarms_defaults() {
        assert_eq!(policy("update", None), Ok(UpdatePolicy::default()));
        let empty = api::UpdateConfig { monitor: Some(0), ..api::UpdateConfig::default() };
        let all = UpdatePolicy { parallelism: 0, ..UpdatePolicy::default() };
        assert_eq!(policy("update", Some(&empty)), Ok(all));
    }

    #[test]
    fn errors_name_the_invalid_flag() {
        let refused = |change: fn(&mut api::UpdateConfig), flag: &str| {
            let mut config = example();
            change(&mut config);
            let err = policy("rollback", Some(&config)).unwrap_err();
            assert_eq!(err.status, 400);
            assert!(err.message.contains(&format!("--rollback-{flag}:")), "{}", err.message);
        };
        refused(|c| c.delay = Some(-1), "delay");
        refused(|c| c.monitor = Some(-1), "monitor");
        refused(|c| c.max_failure_ratio = Some(1.01), "max-failure-ratio");
        refused(|c| c.max_failure_ratio = Some(-0.01), "max-failure-ratio");
        refused(|c| c.failure_action = "Pause".into(), "failure-action");
        refused(|c| c.order = "none".into(), "order");
    }

    #[test]
    fn a_running_update_has_not_completed() {
        let in_progress = UpdateStatus {
            state: UpdateState::Updating,
            started_ms: 1_795_218_673_250,
            completed_ms: None,
            message: "update in progress".into(),
        };
        let view = serde_json::to_value(status(&in_progress)).unwrap();
        assert_eq!(view["State"], "updating");
        assert_eq!(view["StartedAt"], "2026-11-20T23:51:13.250000000Z");
        assert_eq!(view.get("CompletedAt"), None);
        let done = UpdateStatus {
            state: UpdateState::RollbackCompleted,
            completed_ms: Some(1_795_218_674_250),
            ..in_progress
        };
        let view = serde_json::to_value(status(&done)).unwrap();
        assert_eq!(view["State"], "rollback_completed");
        assert_eq!(view["CompletedAt"], "2026-11-20T23:51:14.250000000Z");
    }
}
