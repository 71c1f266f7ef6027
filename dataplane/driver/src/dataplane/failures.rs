//! Logs what reconciliation rounds repair and fail at.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use mesh_linux::Report;

#[derive(Debug, Default)]
pub(super) struct Failures {
    /// The number of consecutive reconciliation rounds that did not converge.
    pub(super) rounds: u32,
    /// Recent failures and when each was logged, so that each is logged about once a minute.
    logged: BTreeMap<String, Instant>,
}

impl Failures {
    /// Logs the repairs and failures of a reconciliation round, and returns whether it converged.
    pub(super) fn log_round(&mut self, report: Report) -> bool {
        if report.healed > 0 {
            tracing::warn!(
                healed = report.healed,
                objects = report.applied.join("; "),
                "healed kernel state after an external change"
            );
        }

        let converged = report.is_converged();
        for failure in report.failures {
            self.log(failure.message);
        }
        report.policy_failures.into_iter().for_each(|message| self.log(message));
        self.logged.retain(|_, since| since.elapsed() < Duration::from_secs(60));
        converged
    }

    pub(super) fn log(&mut self, message: String) {
        self.logged.entry(message).or_insert_with_key(|message| {
            tracing::warn!(reason = %message, "kernel state is not as desired");
            Instant::now()
        });
    }
}
