//! Finds ended flows in the flow table, and counts the others.

use mesh_ebpf_core::{balance, flow};

use crate::{bpf::Bpf, codec};

/// One call of [`FlowScan::advance`] visits up to this many entries, or 1/64 of the flow
/// table's capacity if that is more.
const FLOW_STEPS: usize = 8192;

/// A scan of the flow table, which starts again when it reaches the end.
#[derive(Debug, Default)]
pub(super) struct FlowScan {
    /// The key at which the scan resumes.
    cursor: Option<Vec<u8>>,
    /// How many live entries the current scan has found so far.
    seen: u64,
    /// How many live entries the last complete scan found.
    pub(super) live: u64,
}

impl FlowScan {
    /// Scans the next part of the table, and returns how many entries it removed.
    pub(super) fn advance(&mut self, bpf: &Bpf, now_ns: u64) -> usize {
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
