//! `--autoscale`, and the messages about autoscaled services in other commands.

use anyhow::{Result, ensure};
use clap::Args;
use jiff::Timestamp;
use mesh_api::{AutoscaleDecision, AutoscaleStatus};
use mesh_types::autoscale::{AUTOSCALE_LABEL, Autoscale, AutoscaleError, OFF};
use serde_json::Value;

use crate::output::ago;

#[derive(Debug, Default, Args)]
pub(super) struct AutoscaleArgs {
    /// Scale the number of tasks with the load, as in min=2,max=10,cpu=70%, or `off`. Other
    /// per-task targets are connections=N and rate=N (new connections per second). Tasks are
    /// removed once the load has stayed low for calm=DURATION (5m by default). Sets the label
    /// mesh.autoscale
    #[arg(long, value_parser = settings, value_name = "SETTINGS")]
    autoscale: Option<String>,
}

fn settings(text: &str) -> Result<String, AutoscaleError> {
    if text != OFF {
        text.parse::<Autoscale>()?;
    }
    Ok(text.to_owned())
}

impl AutoscaleArgs {
    /// The service label that the flag sets.
    pub(super) fn label(&self) -> Option<(String, String)> {
        Some((AUTOSCALE_LABEL.to_owned(), self.autoscale.clone()?))
    }
}

/// Refuses to set the replicas of an autoscaled service. The daemon only warns about that, because
/// it cannot tell manual scaling from a `stack deploy`, which also sends replicas and must succeed.
pub(super) fn check_manual_scaling(spec: &Value, name: &str) -> Result<()> {
    let label = spec["Labels"][AUTOSCALE_LABEL].as_str().unwrap_or(OFF);
    ensure!(
        label.parse::<Autoscale>().is_err(),
        "service {name} is autoscaled ({label}), so its replicas cannot be set: change min and \
         max, or run `meshctl service update --autoscale off --replicas N {name}`"
    );
    Ok(())
}

/// Returns the line about autoscaling that is printed below a service's list of tasks.
pub(super) fn describe(name: &str, status: &AutoscaleStatus, now: Timestamp) -> String {
    let AutoscaleStatus { min, max, last_decision } = status;
    let Some(AutoscaleDecision { at, from, to, reason }) = last_decision else {
        return format!("Service {name} is autoscaled between {min} and {max} replicas.");
    };
    let when = ago(at, now).to_lowercase();
    format!("Service {name} was autoscaled from {from} to {to}, {when} ago: {reason}.")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn replicas_are_set_only_without_autoscaling() {
        let check = |labels| check_manual_scaling(&json!({"Labels": labels}), "web");
        assert!(check(Value::Null).is_ok() && check(json!({"mesh.autoscale": "off"})).is_ok());
        let refusal = check(json!({"mesh.autoscale": "max=3,cpu=70%"})).unwrap_err();
        assert!(refusal.to_string().contains("--autoscale off"), "{refusal}");
    }
}
