//! Allocates slots. A slot is the index at which an SA keeps its sequence counter or replay window.
//!
//! A released slot stays reserved while an installed SA still uses it. It is then quarantined, so
//! that no new SA gets the slot while packets of the old SA are in flight. The slot that has been
//! free longest is reused first.

use std::{collections::VecDeque, time::Duration};

use crate::Slot;

/// How long a slot stays unused after its SA was uninstalled. This is longer than packets stay in
/// flight.
pub(super) const QUARANTINE: Duration = Duration::from_secs(60);

/// The slot allocator for either the inbound or the outbound SAs.
#[derive(Debug)]
pub(super) struct Slots {
    /// Which slots have ever been allocated.
    used: Vec<bool>,
    /// The number of slots that have never been allocated.
    unused: usize,
    /// All slots below this index have been allocated at some time.
    next: usize,
    /// Released slots whose SAs may still be installed. Each comes with the first version of the SA
    /// tables that no longer uses it.
    released: VecDeque<(u64, Slot)>,
    /// Slots whose SAs have been uninstalled, each with the time at which that happened.
    quarantined: VecDeque<(Duration, Slot)>,
}

impl Slots {
    pub(super) fn new() -> Self {
        Self {
            used: vec![false; Slot::COUNT],
            unused: Slot::COUNT,
            next: 0,
            released: VecDeque::new(),
            quarantined: VecDeque::new(),
        }
    }

    /// After a daemon restart, reserves the slot of an SA that is still installed. Returns `false`
    /// if the slot is already taken.
    pub(super) fn restore(&mut self, slot: Slot) -> bool {
        let used = &mut self.used[usize::from(slot.0)];
        if *used {
            return false;
        }
        *used = true;
        self.unused -= 1;
        true
    }

    /// Allocates `count` slots, or returns `None` if there are not enough.
    pub(super) fn take(&mut self, now: Duration, count: usize) -> Option<Vec<Slot>> {
        let reusable = |(since, _): &&(Duration, Slot)| now.saturating_sub(*since) >= QUARANTINE;
        let reusable = self.quarantined.iter().take(count).take_while(reusable).count();
        if self.unused + reusable < count {
            return None;
        }
        Some((0..count).map_while(|_| self.take_one()).collect())
    }

    fn take_one(&mut self) -> Option<Slot> {
        while let Some(used) = self.used.get_mut(self.next) {
            let slot = Slot(self.next as u16);
            self.next += 1;
            if !std::mem::replace(used, true) {
                self.unused -= 1;
                return Some(slot);
            }
        }
        self.quarantined.pop_front().map(|(_, slot)| slot)
    }

    /// Releases slots. `generation` is the first version of the SA tables that no longer uses them,
    /// and their quarantine starts once it is installed.
    pub(super) fn release(&mut self, generation: u64, slots: impl IntoIterator<Item = Slot>) {
        self.released.extend(slots.into_iter().map(|slot| (generation, slot)));
    }

    /// Records that version `generation` of the SA tables is installed, and starts the quarantine
    /// of the slots that it no longer uses.
    pub(super) fn installed(&mut self, now: Duration, generation: u64) {
        while let Some((_, slot)) = self.released.pop_front_if(|(until, _)| *until <= generation) {
            self.quarantined.push_back((now, slot));
        }
    }

    /// The number of slots that were never allocated or are in quarantine.
    #[cfg(test)]
    fn free(&self) -> usize {
        self.unused + self.quarantined.len()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const SEC: Duration = Duration::from_secs(1);

    #[test]
    fn a_slot_is_quarantined_before_it_is_reused() {
        let mut slots = Slots::new();
        let all = slots.take(SEC, Slot::COUNT).unwrap();
        assert_eq!(all.iter().collect::<BTreeSet<_>>().len(), Slot::COUNT);
        assert_eq!(slots.take(SEC, 1), None);
        slots.release(3, [Slot(5), Slot(6)]);
        slots.installed(SEC, 2);
        assert_eq!((slots.take(9 * QUARANTINE, 1), slots.free()), (None, 0), "still in use");
        slots.installed(SEC, 4);
        assert_eq!((slots.take(SEC, 1), slots.free()), (None, 2), "still in quarantine");
        assert_eq!(slots.take(SEC + QUARANTINE, 3), None);
        assert_eq!(slots.take(SEC + QUARANTINE, 2), Some(vec![Slot(5), Slot(6)]));
        assert_eq!(slots.take(9 * QUARANTINE, 1), None);
    }

    #[test]
    fn new_slots_come_before_old_ones() {
        let mut slots = Slots::new();
        assert_eq!(slots.take(SEC, 2), Some(vec![Slot(0), Slot(1)]));
        slots.release(1, [Slot(0), Slot(1)]);
        slots.installed(SEC, 1);
        assert_eq!(slots.take(9 * QUARANTINE, 1), Some(vec![Slot(2)]));
    }

    #[test]
    fn a_restored_slot_is_not_allocated() {
        let mut slots = Slots::new();
        assert!(slots.restore(Slot(1)));
        assert!(!slots.restore(Slot(1)), "the slot is already taken");
        assert_eq!(slots.take(SEC, 2), Some(vec![Slot(0), Slot(2)]));
        slots.release(1, [Slot(1)]);
        slots.installed(SEC, 1);
        assert_eq!(slots.take(SEC, 1), Some(vec![Slot(3)]), "slot 1 is in quarantine");
        assert_eq!(slots.free(), Slot::COUNT - 3);
    }
}
