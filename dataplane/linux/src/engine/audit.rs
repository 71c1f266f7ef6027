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

/// With fewer records than this an audit is short, and every periodic round is an audit.
const STEPWISE_FROM: usize = 2000;
/// The time between audits, per record, while the maps show no damage.
///
/// Audits are needed even then: other rounds only patch the desired state, and an audit recomputes
/// it from all records.
const PAUSE_PER_RECORD: Duration = Duration::from_millis(20);
/// The time between audits, per record, while reconciliation fails. The maps then lack a part of
/// the last plan, so [`Engine::check_maps`] cannot compare them with it.
const PAUSE_WHILE_FAILING: Duration = Duration::from_micros(500);
/// A step ends once it has compared this many slots of `MAGLEV`.
const SLOTS_PER_STEP: usize = 1 << 17;

/// The part of the maps that the next step compares.
#[derive(Debug)]
enum Step {
    /// A part of the map with this index in [`Change::MAPS`].
    Map(usize, Position),
    /// The backend selection tables in `MAGLEV`, from this slot on.
    Tables(u32),
}

/// The progress of the stepwise comparison since the last audit.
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

impl Engine {
    /// Whether a periodic round should be an [`Engine::round`], whose cost grows with the records.
    /// Otherwise [`Engine::follow`] is enough, as long as [`Engine::check_maps`] is called too.
    #[must_use]
    pub fn is_audit_due(&self) -> bool {
        let count = self.record_count();
        let pause = if self.settled { PAUSE_PER_RECORD } else { PAUSE_WHILE_FAILING };
        count < STEPWISE_FROM
            || self.audit.found_damage
            || self.audit.ended.elapsed() >= pause * count as u32
            || self.is_migrating()
    }

    /// Compares about a thousand entries of the large maps with what the engine wrote. Successive
    /// calls cover all entries, and a difference makes an audit due.
    pub fn check_maps(&mut self) {
        if !self.settled || self.is_audit_due() {
            return;
        }
        self.check_policies();
        // Drop the cached copies of the small maps, so that the next round reads them from the
        // kernel and repairs them.
        let small = MapId::ALL.into_iter().filter(|map| !Change::MAPS.contains(map));
        small.for_each(|map| self.bpf.map(map).forget());
        let (is_equal, next) = match &self.audit.next {
            Step::Map(index, position) => self.check_entries(*index, position),
            Step::Tables(offset) => self.check_tables(*offset),
        };
        (self.audit.found_damage, self.audit.next) = (!is_equal, next);
    }

    fn check_entries(&self, index: usize, position: &Position) -> (bool, Step) {
        let Some(map) = Change::MAPS.get(index) else { return self.check_tables(0) };
        // An unreadable map counts as damaged. That triggers an audit, which reports the error.
        match self.bpf.map(*map).compare(position).unwrap_or((false, None)) {
            (is_equal, Some(next)) => (is_equal, Step::Map(index, next)),
            (is_equal, None) => (is_equal, Step::Map(index + 1, Position::default())),
        }
    }

    fn check_tables(&self, from: u32) -> (bool, Step) {
        let (slots, mut compared, mut is_equal) = (self.bpf.maglev.slots(), 0, true);
        for (offset, table) in self.tables.placed_from(from) {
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
