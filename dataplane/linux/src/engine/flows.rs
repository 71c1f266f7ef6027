//! The flow table: entries of flows that ended go in slices.

use mesh_ebpf_core::{balance, flow};

use super::Engine;
use crate::codec;

/// Entries that the flow collector looks at in one call.
const FLOW_STEPS: usize = 8192;

impl Engine {
    /// How many entries the flow table has, as the collector's last whole walk found it, and how
    /// many it has room for.
    #[must_use]
    pub fn flows(&self) -> (u64, u64) {
        (self.flows, self.bpf.flow_capacity.into())
    }

    /// Collects flows that ended: a slice of the table in each call, so that a call every second
    /// costs little. Returns how many entries it removed. `now_ns` is CLOCK_MONOTONIC.
    pub fn collect_flows(&mut self, now_ns: u64) -> usize {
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
                // Of the entry before the end nothing more will be said than that it was there.
                self.flows = self.flows_seen + u64::from(previous.is_some());
            }
            // The entry before the cursor is judged: once removed it cannot lead on.
            let Some(key) = previous.as_deref().and_then(codec::flow_key) else {
                if self.flow_cursor.is_none() {
                    break;
                }
                continue;
            };
            let read = |key: &_| {
                let value = table.get(&codec::flow_bytes(key)).ok()??;
                codec::flow_value(&value)
            };
            let Some(value) = read(&key) else { continue };
            let partner = flow::partner(&key, &value);
            let other = partner.as_ref().and_then(read);
            if !flow::expired(now_ns, &key, &value, other.as_ref()) {
                self.flows_seen += 1;
            } else {
                // The cursor may be the partner: then the walk begins anew, which is harmless.
                for (key, value) in std::iter::once((key, value)).chain(partner.zip(other)) {
                    let bytes = codec::flow_bytes(&key);
                    // A program that was first has counted the flow's end itself.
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
