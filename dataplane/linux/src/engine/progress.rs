//! What one round leaves for the next, so that the cost of a round follows the change.

use std::{collections::BTreeSet, sync::Arc};

use mesh_dataplane::{Change, Desired, desired::desired};
use mesh_net_types::record::RecordKey;

use super::inputs::Inputs;

/// Planning is incremental only from this many records on. With fewer, recomputing the whole
/// desired state is about as fast as finding what changed.
const INCREMENTAL_FROM: usize = 500;

/// The desired state, and how far the kernel has followed it.
#[derive(Debug, Default)]
pub(super) struct Progress {
    /// The cached desired state, and the inputs that it was computed from.
    pub(super) wanted: Option<(Inputs, Arc<Desired>)>,
    /// The keys of the records that may have changed since the cached desired state (`wanted`) was
    /// computed. `None` if any record may have changed.
    pub(super) changed: Option<BTreeSet<RecordKey>>,
    /// Whether the cached desired state (`wanted`) has been updated incrementally since it was last
    /// computed from all records.
    pub(super) patched: bool,
    /// The desired state that the last reconciliation applied, perhaps with failures.
    pub(super) last: Option<Arc<Desired>>,
    /// Whether the last reconciliation left the kernel in the desired state, so that the next one
    /// may plan incrementally.
    pub(super) settled: bool,
    /// Whether the maps have [patches](crate::withdrawals) that this round overwrites.
    pub(super) replaces_patches: bool,
    /// The number of kernel objects that reconciliation has repaired so far.
    pub(super) healed: u64,
}

impl Progress {
    /// Notes which records the next reconciliation must look at. `None` stands for all.
    pub(super) fn note_changed(&mut self, keys: Option<BTreeSet<RecordKey>>, record_count: usize) {
        // While the underlay cannot be read, reconciliation fails and the keys pile up. Once they
        // outnumber the records, drop them, which forces a comparison of all records.
        let pending = self.changed.take().filter(|keys| keys.len() <= record_count);
        self.changed = pending.zip(keys).map(|(pending, keys)| &pending | &keys);
    }

    pub(super) fn count_repairs(&mut self, count: usize) {
        self.healed = self.healed.saturating_add(count as u64);
    }

    /// Computes the desired state from all records.
    pub(super) fn desired_from(&mut self, inputs: Inputs) -> Arc<Desired> {
        self.changed = Some(BTreeSet::new());

        // Reuse the cached desired state if its inputs are unchanged, as they usually are.
        // Computing it is expensive with hundreds of tasks.
        let cached = self.wanted.as_ref().filter(|(before, _)| !self.patched && *before == inputs);
        if let Some((_, desired)) = cached {
            return Arc::clone(desired);
        }

        let desired = Arc::new(desired(&inputs.borrowed()));
        self.wanted = Some((inputs, Arc::clone(&desired)));
        self.patched = false;
        desired
    }

    /// Prepares an incremental plan. Returns what has changed since the last reconciliation,
    /// together with the previous desired state. Returns `None` if a full plan is needed.
    pub(super) fn change_to(
        &self,
        inputs: &Inputs,
        record_count: usize,
    ) -> Option<(Change, Arc<Desired>)> {
        let (old, full) = self.wanted.as_ref()?;
        let is_installed = self.settled && Arc::ptr_eq(self.last.as_ref()?, full);
        if !is_installed || record_count < INCREMENTAL_FROM {
            return None;
        }

        let change =
            Change::between(&old.borrowed(), &inputs.borrowed(), full, self.changed.as_ref())?;
        Some((change, Arc::clone(full)))
    }
}
