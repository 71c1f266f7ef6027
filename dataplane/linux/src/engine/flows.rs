//! Removes ended flows from the flow table, and moves flows out of an earlier release's tables.
//! Both jobs handle a part of the table at a time.

use super::{Engine, Report};
use crate::error::Failure;

impl Engine {
    /// Returns the flow table's `(entries, capacity)`. The programs count the entries, and
    /// [`Engine::collect_flows`] corrects their count. Those in the reserve exceed the capacity.
    #[must_use]
    pub fn flows(&self) -> (u64, u64) {
        (self.bpf.shares.total(), self.bpf.flow_capacity.into())
    }

    /// Whether flows are still being migrated from an earlier release's flow tables. Each
    /// [`Engine::round`] advances the migration by one step.
    #[must_use]
    pub fn is_migrating(&self) -> bool {
        self.bpf.is_migrating()
    }

    /// Advances the migration from an earlier release's flow tables by one step, if one is running.
    pub(super) fn migrate(&mut self, report: &mut Report) {
        let migrated = self.bpf.migrate();
        if !self.is_migrating() {
            self.sweeper.tables.end_migration();
        }

        match migrated {
            Ok(false) => {}
            Ok(true) => {
                report.applied.push("migrate the flow tables".to_owned());
                // The attached BPF programs still reference the old flow tables. Reconcile again to
                // replace the programs, which frees those tables.
                self.round_again(report);
            }
            Err(error) => {
                let message = format!("flows stay in the tables of an earlier release: {error}");
                report.failures.push(Failure { key: None, message });
            }
        }
    }

    /// Removes ended flows. Each call scans only a part of the table, so calling it every second is
    /// cheap. Returns the number of removed entries. `now_ns` is CLOCK_MONOTONIC.
    pub fn collect_flows(&mut self, now_ns: u64) -> usize {
        self.sweep_on_timer();

        // Remove nothing while an upgrade copies flows from the previous release's tables. A flow
        // has an entry for each direction, and if only one has been copied so far, this scan would
        // remove it as an orphan.
        if self.is_migrating() {
            return 0;
        }
        self.flow_scan.advance(&self.bpf, self.progress.last.as_deref(), now_ns)
    }
}
