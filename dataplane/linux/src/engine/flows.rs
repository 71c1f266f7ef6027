//! Removes ended flows from the flow table, and moves flows out of an earlier release's tables.
//! Both jobs handle a part of the table at a time.

use mesh_ebpf_core::{balance, flow};

use super::{Engine, Report};
use crate::{codec, error::Failure};

/// The minimum for the number of entries that one call of [`Engine::collect_flows`] may visit.
const FLOW_STEPS: usize = 8192;

impl Engine {
    /// Returns the number of entries that the collector's last complete pass found in the flow
    /// table, and the table's capacity.
    #[must_use]
    pub fn flows(&self) -> (u64, u64) {
        (self.flows, self.bpf.flow_capacity.into())
    }

    /// Whether flows are still moving out of the tables of an earlier release. Each
    /// [`Engine::round`] takes a step.
    #[must_use]
    pub fn is_migrating(&self) -> bool {
        self.bpf.is_migrating()
    }

    /// Takes the next step of a migration, if there is one.
    pub(super) fn migrate(&mut self, report: &mut Report) {
        match self.bpf.migrate() {
            Ok(false) => {}
            Ok(true) => {
                report.applied.push("migrate the flow tables".to_owned());
                // The attached BPF programs still reference the old tables. Another round replaces
                // the programs, which frees the tables.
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
        // A flow has an entry for each direction. During a migration only one may have been copied
        // yet, and it would be removed as an orphan.
        if self.is_migrating() {
            return 0;
        }
        let table = &self.bpf.flows;
        let steps = FLOW_STEPS.max(self.bpf.flow_capacity as usize / 64);
        let mut removed = 0;
        for _ in 0..steps {
            let Ok(next) = table.next(self.flow_cursor.as_deref()) else { break };
            let previous = std::mem::replace(&mut self.flow_cursor, next);
            if previous.is_none() {
                self.flows_seen = 0;
            }
            if self.flow_cursor.is_none() {
                // The last entry has not been checked yet, so it counts as live.
                self.flows = self.flows_seen + u64::from(previous.is_some());
            }
            // Check the entry before the cursor, because a deleted key cannot serve as the cursor.
            let Some(key) = previous.as_deref().and_then(codec::flow_key) else {
                if self.flow_cursor.is_none() {
                    break;
                }
                continue;
            };
            let read = |key: &_| {
                let value = table.get(&codec::flow_bytes(key)).ok()??;
                Some(codec::flow(&value)?.base)
            };
            let Some(value) = read(&key) else { continue };
            let partner = flow::partner(&key, &value);
            let other = partner.as_ref().and_then(read);
            if !flow::expired(now_ns, &key, &value, other.as_ref()) {
                self.flows_seen += 1;
            } else {
                // Delete the entries of both directions. If that deletes the cursor's key, the scan
                // restarts, which is harmless.
                for (key, value) in std::iter::once((key, value)).chain(partner.zip(other)) {
                    let bytes = codec::flow_bytes(&key);
                    // If a BPF program deleted the entry first, it has also counted the flow's end.
                    let deleted = table.take(&bytes).unwrap_or(false);
                    removed += usize::from(deleted);
                    if deleted && balance::is_counted(key.kind, value.state) {
                        self.bpf.count_expired(value.endpoint);
                    }
                    if self.flow_cursor.as_deref() == Some(bytes.as_slice()) {
                        self.flows_seen = 0;
                    }
                }
            }
            if self.flow_cursor.is_none() {
                break;
            }
        }
        removed
    }
}
