//! The `--update-*` and `--rollback-*` flags.

use clap::{Args, ValueEnum};
use mesh_api::UpdateConfig;

use crate::flags::duration;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum FailureAction {
    /// Stop replacing tasks
    Pause,
    /// Keep replacing tasks
    Continue,
    /// Return to the previous spec
    Rollback,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum RollbackFailureAction {
    /// Stop replacing tasks
    Pause,
    /// Keep replacing tasks
    Continue,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Order {
    /// The old task ends before the new one starts
    StopFirst,
    /// The new task takes traffic before the old one ends
    StartFirst,
}

#[derive(Debug, Default, Args)]
pub(super) struct PolicyArgs {
    /// The number of tasks to update at a time; 0 updates all at once [default: 1]
    #[arg(long, value_name = "N")]
    update_parallelism: Option<u64>,
    /// The delay between batches of an update
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    update_delay: Option<u64>,
    /// The action to take when too many updated tasks fail [default: pause]
    #[arg(long, value_enum, value_name = "ACTION")]
    update_failure_action: Option<FailureAction>,
    /// How long each updated task is monitored for failure [default: 5s]
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    update_monitor: Option<u64>,
    /// The fraction of tasks that may fail in an update, from 0 to 1 [default: 0]
    #[arg(long, value_parser = ratio, value_name = "RATIO")]
    update_max_failure_ratio: Option<f64>,
    /// Whether the old task stops or the new one starts first [default: stop-first]
    #[arg(long, value_enum, value_name = "ORDER")]
    update_order: Option<Order>,
    /// The number of tasks to roll back at a time; 0 rolls back all at once [default: 1]
    #[arg(long, value_name = "N")]
    rollback_parallelism: Option<u64>,
    /// The delay between batches of a rollback
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    rollback_delay: Option<u64>,
    /// The action to take when too many tasks fail in a rollback [default: pause]
    #[arg(long, value_enum, value_name = "ACTION")]
    rollback_failure_action: Option<RollbackFailureAction>,
    /// How long each rolled-back task is monitored for failure [default: 5s]
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    rollback_monitor: Option<u64>,
    /// The fraction of tasks that may fail in a rollback, from 0 to 1 [default: 0]
    #[arg(long, value_parser = ratio, value_name = "RATIO")]
    rollback_max_failure_ratio: Option<f64>,
    /// Like --update-order, but for a rollback
    #[arg(long, value_enum, value_name = "ORDER")]
    rollback_order: Option<Order>,
}

impl PolicyArgs {
    /// Returns the policy from the `--update-*` flags, or `None` if no such flag was given.
    pub(super) fn update(&self) -> Option<UpdateConfig> {
        non_default(UpdateConfig {
            parallelism: self.update_parallelism,
            delay: self.update_delay.map(nanos),
            failure_action: value_name(self.update_failure_action),
            monitor: self.update_monitor.map(nanos),
            max_failure_ratio: self.update_max_failure_ratio,
            order: value_name(self.update_order),
        })
    }

    /// Returns the policy from the `--rollback-*` flags, or `None` if no such flag was given.
    pub(super) fn rollback(&self) -> Option<UpdateConfig> {
        non_default(UpdateConfig {
            parallelism: self.rollback_parallelism,
            delay: self.rollback_delay.map(nanos),
            failure_action: value_name(self.rollback_failure_action),
            monitor: self.rollback_monitor.map(nanos),
            max_failure_ratio: self.rollback_max_failure_ratio,
            order: value_name(self.rollback_order),
        })
    }
}

fn non_default(config: UpdateConfig) -> Option<UpdateConfig> {
    (config != UpdateConfig::default()).then_some(config)
}

/// Converts nanoseconds to the API's signed type. The value always fits, because [`duration`] has
/// the same limit as Go's durations: `i64::MAX` nanoseconds.
fn nanos(nanos: u64) -> i64 {
    i64::try_from(nanos).unwrap_or(i64::MAX)
}

/// Returns the name of a flag's value, or an empty string if the flag was not given.
fn value_name(value: Option<impl ValueEnum>) -> String {
    let value = value.as_ref().and_then(ValueEnum::to_possible_value);
    value.map(|value| value.get_name().to_owned()).unwrap_or_default()
}

fn ratio(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(ratio) if (0.0..=1.0).contains(&ratio) => Ok(ratio),
        _ => Err(format!("`{text}` is not a ratio: use a number from 0 to 1, like 0.25")),
    }
}
