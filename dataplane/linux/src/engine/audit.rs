//! Decides when a reconciliation round must read all BPF maps from the kernel, which is called an
//! audit.
//!
//! With many records, an audit takes a second or more, and changes would wait for it. So between
//! audits the engine checks the large maps a small part at a time. Any difference from what it
//! wrote triggers an audit.

use std::{
    sync::atomic::Ordering,
    time::{Duration, Instant},
};

use mesh_dataplane::{Change, MapId};

use super::Engine;
use crate::cached_map::Position;

/// With fewer records than this, reading all BPF maps (an audit) is fast enough to do in every
/// periodic reconciliation.
const STEPWISE_FROM: usize = 2000;
/// The interval between full reads of the BPF maps (audits) is this time multiplied by the number
/// of records.
///
/// Audits are needed even if the maps show no damage: other reconciliations only patch the desired
/// state, whereas an audit recomputes it from all records.
const PAUSE_PER_RECORD: Duration = Duration::from_millis(20);
/// While reconciliation fails, the interval between full reads of the BPF maps is this time per
/// record, instead of [`PAUSE_PER_RECORD`]. The last plan is then only partly applied, so the
/// incremental [`Engine::check_maps`] cannot detect damage, and full reads must be more frequent.
const PAUSE_WHILE_FAILING: Duration = Duration::from_micros(500);
/// The maximum work of one [`Engine::check_maps`] call on the backend selection tables (`MAGLEV`).
/// It starts no further table after comparing this many slots.
const SLOTS_PER_STEP: usize = 1 << 17;

/// The part of the BPF maps that the next call of [`Engine::check_maps`] compares with what the
/// engine wrote.
#[derive(Debug)]
enum Step {
    /// One BPF map, from the given position on. The number is the map's index in [`large_maps`].
    Map(usize, Position),
    /// The backend selection tables in `MAGLEV`, from this slot on.
    Tables(u32),
}

/// How far [`Engine::check_maps`] has got since the BPF maps were last read in full.
#[derive(Debug)]
pub(super) struct Audit {
    ended: Instant,
    next: Step,
    pub(super) found_damage: bool,
}

impl Audit {
    pub(super) fn new() -> Self {
        Self { ended: Instant::now(), next: Step::Tables(0), found_damage: false }
    }
}

/// The maps that an incremental round does not list.
fn large_maps() -> impl Iterator<Item = MapId> {
    Change::MAPS.into_iter().chain(Change::NODE_MAPS)
}

impl Engine {
    /// Whether the next periodic reconciliation should be a full [`Engine::round`], whose cost
    /// grows with the number of records. Otherwise the cheaper [`Engine::follow`] is enough, as
    /// long as [`Engine::check_maps`] is called too.
    #[must_use]
    pub fn is_audit_due(&self) -> bool {
        let count = self.record_count();
        let pause = if self.progress.settled { PAUSE_PER_RECORD } else { PAUSE_WHILE_FAILING };
        count < STEPWISE_FROM
            || self.audit.found_damage
            || self.audit.ended.elapsed() >= pause * count as u32
            || self.is_migrating()
    }

    /// Compares about a thousand entries of the large BPF maps with what the engine wrote.
    /// Successive calls cover all entries. After a difference, [`Engine::is_audit_due`] asks for a
    /// full reconciliation.
    pub fn check_maps(&mut self) {
        if !self.progress.settled || self.is_audit_due() {
            return;
        }
        self.check_policies();
        // The other BPF maps are small enough to read whole. Drop their cached
        // copies, so that the next reconciliation reads them from the kernel and repairs any
        // damage.
        let small = MapId::ALL.into_iter().filter(|map| large_maps().all(|large| large != *map));
        small.for_each(|map| self.bpf.map(map).forget());
        let (is_equal, next) = match &self.audit.next {
            Step::Map(index, position) => self.check_entries(*index, position),
            Step::Tables(offset) => self.check_tables(*offset),
        };
        self.audit.found_damage = !is_equal && !self.bpf.patches.are_pending();
        self.audit.next = next;
    }

    fn check_entries(&self, index: usize, position: &Position) -> (bool, Step) {
        let Some(map) = large_maps().nth(index) else { return self.check_tables(0) };
        // An unreadable map counts as damaged. That triggers a full reconciliation, which reports
        // the error.
        match self.bpf.map(map).compare(position).unwrap_or((false, None)) {
            (is_equal, Some(next)) => (is_equal, Step::Map(index, next)),
            (is_equal, None) => (is_equal, Step::Map(index + 1, Position::default())),
        }
    }

    fn check_tables(&self, from: u32) -> (bool, Step) {
        let (slots, mut compared, mut is_equal) = (self.bpf.maglev.slots(), 0, true);
        for (offset, table) in self.backends.tables.placed_from(from) {
            if compared >= SLOTS_PER_STEP {
                return (is_equal, Step::Tables(offset));
            }
            let actual =
                slots.iter().skip(offset as usize).map(|slot| slot.load(Ordering::Relaxed));
            is_equal &= table.iter().zip(actual).all(|(slot, actual)| slot.bits() == actual);
            compared += table.len();
        }
        (is_equal, Step::Map(0, Position::default()))
    }
}
