//! Removes ended flows from the flow table, and moves flows out of an earlier release's tables.
//! Both jobs handle a part of the table at a time.

use mesh_ebpf_core::{balance, flow};

use super::{Engine, Report};
use crate::{bpf::Bpf, codec, error::Failure};

/// One call of [`Engine::collect_flows`] visits up to this many entries, or 1/64 of the flow
/// table's capacity if that is more.
const FLOW_STEPS: usize = 8192;

impl Engine {
    /// Returns the flow table's `(entries, capacity)`. The number of entries comes from the last
    /// complete scan by [`Engine::collect_flows`].
    #[must_use]
    pub fn flows(&self) -> (u64, u64) {
        (self.flow_scan.live, self.bpf.flow_capacity.into())
    }

    /// Whether flows are still being migrated from an earlier release's flow tables. Each
    /// [`Engine::round`] advances the migration by one step.
    #[must_use]
    pub fn is_migrating(&self) -> bool {
        self.bpf.is_migrating()
    }

    /// Advances the migration from an earlier release's flow tables by one step, if one is running.
    pub(super) fn migrate(&mut self, report: &mut Report) {
        match self.bpf.migrate() {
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
        self.flow_scan.advance(&self.bpf, now_ns)
    }
}

/// A scan of the flow table, which starts again when it reaches the end.
#[derive(Debug, Default)]
pub(super) struct FlowScan {
    /// The key at which the scan resumes.
    cursor: Option<Vec<u8>>,
    /// How many live entries the current scan has found so far.
    seen: u64,
    /// How many live entries the last complete scan found.
    live: u64,
}

impl FlowScan {
    /// Scans the next part of the table, and returns how many entries it removed.
    fn advance(&mut self, bpf: &Bpf, now_ns: u64) -> usize {
        let table = &bpf.flows;
        let steps = FLOW_STEPS.max(bpf.flow_capacity as usize / 64);
        let mut removed = 0;

        for _ in 0..steps {
            let Ok(next) = table.next(self.cursor.as_deref()) else { break };
            let previous = std::mem::replace(&mut self.cursor, next);
            if previous.is_none() {
                self.seen = 0;
            }
            if self.cursor.is_none() {
                // The scan has reached the end of the flow table, so publish the number of live
                // entries. The last entry has not been checked for expiry yet, so count it as live.
                self.live = self.seen + u64::from(previous.is_some());
            }

            // Check the previous entry, not the one at the cursor. The check may delete the entry,
            // and the scan could not resume from a deleted key.
            let Some(key) = previous.as_deref().and_then(codec::flow_key) else {
                if self.cursor.is_none() {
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
                self.seen += 1;
            } else {
                // Delete the entries of both directions. If that deletes the cursor's key, the scan
                // restarts, which is harmless.
                for (key, value) in std::iter::once((key, value)).chain(partner.zip(other)) {
                    let bytes = codec::flow_bytes(&key);
                    // A BPF program may have deleted the entry first. It has then already lowered
                    // the backend's flow count, so do not count the flow's end twice.
                    let deleted = table.take(&bytes).unwrap_or(false);
                    removed += usize::from(deleted);
                    if deleted && balance::is_counted(key.kind, value.state) {
                        bpf.count_expired(value.endpoint);
                    }
                    if self.cursor.as_deref() == Some(bytes.as_slice()) {
                        self.seen = 0;
                    }
                }
            }
            if self.cursor.is_none() {
                break;
            }
        }
        removed
    }
}
