//! Converts health checks between the API's form and the store's.

use std::time::Duration;

use mesh_api as api;
use mesh_types::container::Health;

use crate::error::ApiError;

/// The shortest duration that Swarm accepts in a health check. 0 is allowed too, and selects the
/// image's value.
const DURATION_MIN: Duration = Duration::from_millis(1);

/// Validates a client's health check, and converts it to the store's form.
pub(super) fn health(input: Option<&api::Healthcheck>) -> Result<Option<Health>, ApiError> {
    let Some(input) = input.filter(|input| **input != api::Healthcheck::default()) else {
        return Ok(None);
    };
    match input.test.iter().map(String::as_str).collect::<Vec<_>>().as_slice() {
        [] | ["NONE"] | ["CMD", _, ..] | ["CMD-SHELL", _] => {}
        other => {
            return Err(ApiError::bad_request(format!(
                "ContainerSpec: Test in HealthConfig is {other:?}: use [\"NONE\"], [\"CMD\", \
                 program, argument…] or [\"CMD-SHELL\", line]"
            )));
        }
    }
    let retries = u32::try_from(input.retries).map_err(|_| {
        let retries = input.retries;
        ApiError::bad_request(format!(
            "ContainerSpec: Retries in HealthConfig cannot be {retries}: it must not be negative"
        ))
    })?;
    Ok(Some(Health {
        test: input.test.clone(),
        interval: duration("Interval", input.interval)?,
        timeout: duration("Timeout", input.timeout)?,
        retries: (retries > 0).then_some(retries),
        start_period: duration("StartPeriod", input.start_period)?,
        start_interval: duration("StartInterval", input.start_interval)?,
    }))
}

fn duration(field: &str, nanos: i64) -> Result<Option<Duration>, ApiError> {
    let value = u64::try_from(nanos).ok().map(Duration::from_nanos);
    match value.filter(|value| value.is_zero() || *value >= DURATION_MIN) {
        Some(value) => Ok((!value.is_zero()).then_some(value)),
        None => Err(ApiError::bad_request(format!(
            "ContainerSpec: {field} in HealthConfig cannot be less than 1ms"
        ))),
    }
}

/// Converts a health check to the API's form.
pub(crate) fn healthcheck(health: &Health) -> api::Healthcheck {
    let nanos = |time: Option<Duration>| {
        time.map_or(0, |time| i64::try_from(time.as_nanos()).unwrap_or(i64::MAX))
    };
    api::Healthcheck {
        test: health.test.clone(),
        interval: nanos(health.interval),
        timeout: nanos(health.timeout),
        start_period: nanos(health.start_period),
        start_interval: nanos(health.start_interval),
        retries: i64::from(health.retries.unwrap_or(0)),
    }
}

/// Converts an image's health check to the API's form.
pub(crate) fn from_image(check: &mesh_image::Healthcheck) -> api::Healthcheck {
    healthcheck(&Health {
        test: check.test.clone(),
        interval: Some(check.interval),
        timeout: Some(check.timeout),
        retries: Some(check.retries),
        start_period: Some(check.start_period),
        start_interval: Some(check.start_interval),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn convert(json: serde_json::Value) -> Result<Option<Health>, String> {
        health(Some(&serde_json::from_value(json).unwrap())).map_err(|error| error.message)
    }

    #[test]
    fn health_checks_round_trip() {
        for json in [
            serde_json::json!({"Test": ["CMD-SHELL", "true"], "Interval": 1_000_000}),
            serde_json::json!({"Test": ["CMD", "a", "b"], "Retries": 2, "StartPeriod": 5_000_000}),
            serde_json::json!({"Test": ["NONE"]}),
        ] {
            let parsed = healthcheck(&convert(json.clone()).unwrap().unwrap());
            assert_eq!(serde_json::to_value(parsed).unwrap(), json);
        }
        assert_eq!(convert(serde_json::json!({"Retries": 0})), Ok(None));
    }

    #[test]
    fn invalid_health_checks_are_refused() {
        for (json, expected) in [
            (serde_json::json!({"Interval": 999_999}), "Interval in HealthConfig cannot be less"),
            (serde_json::json!({"StartInterval": -1}), "StartInterval in HealthConfig cannot be"),
            (serde_json::json!({"Retries": -1}), "Retries in HealthConfig cannot be -1"),
            (serde_json::json!({"Test": ["CMD"]}), "Test in HealthConfig is"),
            (serde_json::json!({"Test": ["true"]}), "CMD-SHELL"),
        ] {
            let error = convert(json.clone()).unwrap_err();
            assert!(error.contains(expected), "{json}: {error}");
        }
    }
}
