//! The flags of `service create` and `service update` that control how tasks stop and restart.

use clap::{Args, ValueEnum};
use mesh_api::RestartPolicy;
use mesh_types::stop::{DRAIN_LABEL, parse_drain_timeout};

use crate::flags::duration;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum RestartCondition {
    None,
    OnFailure,
    Any,
}

#[derive(Debug, Default, Args)]
pub(super) struct RestartArgs {
    /// When to replace a task that has exited [default: any]
    #[arg(long, value_enum, value_name = "WHEN")]
    restart_condition: Option<RestartCondition>,
    /// The delay before a replacement starts. It doubles, up to 5m, while tasks fail before they
    /// reach the running state [default: 5s]
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    restart_delay: Option<u64>,
    /// Give up after this many restarts
    #[arg(long, value_name = "N")]
    restart_max_attempts: Option<u64>,
    /// The time over which restarts are counted
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    restart_window: Option<u64>,
    /// How long open connections may take to finish before the stop signal is sent; 10s by default.
    /// Sets the label mesh.drain-timeout
    #[arg(long, value_parser = drain_timeout, value_name = "DURATION")]
    drain_timeout: Option<String>,
    /// The time between the stop signal and SIGKILL [default: 10s]
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    pub(super) stop_grace_period: Option<u64>,
    /// The signal that stops a task [default: the image's, or SIGTERM]
    #[arg(long, value_name = "SIGNAL")]
    pub(super) stop_signal: Option<String>,
}

fn drain_timeout(text: &str) -> Result<String, String> {
    parse_drain_timeout(text).map(|_| text.to_owned())
}

impl RestartArgs {
    /// The service label that `--drain-timeout` stands for.
    pub(super) fn drain_label(&self) -> Option<(String, String)> {
        self.drain_timeout.clone().map(|timeout| (DRAIN_LABEL.to_owned(), timeout))
    }

    /// Returns the policy from the `--restart-*` flags, or `None` if no such flag was given.
    pub(super) fn policy(&self) -> Option<RestartPolicy> {
        let condition = match self.restart_condition {
            None => "",
            Some(RestartCondition::None) => "none",
            Some(RestartCondition::OnFailure) => "on-failure",
            Some(RestartCondition::Any) => "any",
        };
        let policy = RestartPolicy {
            condition: condition.into(),
            delay: self.restart_delay,
            max_attempts: self.restart_max_attempts,
            window: self.restart_window,
        };
        (policy != RestartPolicy::default()).then_some(policy)
    }
}
