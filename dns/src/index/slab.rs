//! Keeps records in numbered slots, so that other tables refer to one with four bytes.

use std::{collections::BTreeSet, hash::Hash, sync::Arc};

use super::name_table::Claims;

const SLOTS_PER_PAGE: usize = 32;

/// A record's place, which another record may get after its removal.
pub(super) type Slot = u32;

/// A record that contains its id.
pub(super) trait Identified: Clone {
    type Id: Copy + Ord + Hash;

    fn id(&self) -> Self::Id;
}

/// Records of one kind, by their slots and by their ids.
#[derive(Debug)]
pub(super) struct Slab<T> {
    pages: Pages<T>,
    ids: Claims<Slot>,
    /// The lowest is used first, so that the last pages become empty.
    vacated: BTreeSet<Slot>,
    len: Slot,
}

/// The records of a [`Slab`]. A clone shares each page until the slab changes it.
#[derive(Debug, Clone)]
pub(super) struct Pages<T>(Vec<Arc<Vec<Option<T>>>>);

impl<T> Default for Slab<T> {
    fn default() -> Self {
        Self { pages: Pages(Vec::new()), ids: Claims::default(), vacated: BTreeSet::new(), len: 0 }
    }
}

impl<T: Identified> Slab<T> {
    pub(super) fn len(&self) -> usize {
        self.len as usize
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(super) fn pages(&self) -> &Pages<T> {
        &self.pages
    }

    pub(super) fn get(&self, id: T::Id) -> Option<&T> {
        self.at(self.slot_of(id)?)
    }

    pub(super) fn at(&self, slot: Slot) -> Option<&T> {
        let (page, offset) = locate(slot);
        self.pages.0.get(page)?.get(offset)?.as_ref()
    }

    /// Adds a record, whose id must not be present.
    pub(super) fn insert(&mut self, record: T) -> Slot {
        let slot = self.vacated.pop_first().unwrap_or(self.len);
        self.ids.set(record.id(), slot, true);
        self.len += 1;

        let (page, offset) = locate(slot);
        if page == self.pages.0.len() {
            self.pages.0.push(Arc::default());
        }

        let records = Arc::make_mut(&mut self.pages.0[page]);
        if records.len() <= offset {
            records.resize(offset + 1, None);
        }
        records[offset] = Some(record);
        slot
    }

    pub(super) fn remove(&mut self, id: T::Id) -> Option<(Slot, T)> {
        let slot = self.slot_of(id)?;
        let (page, offset) = locate(slot);
        let records = Arc::make_mut(&mut self.pages.0[page]);
        let record = records[offset].take()?;
        if records.iter().all(Option::is_none) {
            *records = Vec::new();
        }

        self.ids.set(id, slot, false);
        self.vacated.insert(slot);
        self.len -= 1;
        Some((slot, record))
    }

    fn slot_of(&self, id: T::Id) -> Option<Slot> {
        self.ids.claims(id).find(|slot| self.at(*slot).is_some_and(|record| record.id() == id))
    }
}

impl<T: Identified> Pages<T> {
    pub(super) fn iter(&self) -> impl Iterator<Item = &T> {
        self.0.iter().flat_map(|page| page.iter().flatten())
    }

    /// The records in the order of their ids.
    pub(super) fn sorted(&self) -> Vec<&T> {
        let mut records: Vec<&T> = self.iter().collect();
        records.sort_unstable_by_key(|record| record.id());
        records
    }
}

/// A slot's page, and its place in that page.
fn locate(slot: Slot) -> (usize, usize) {
    (slot as usize / SLOTS_PER_PAGE, slot as usize % SLOTS_PER_PAGE)
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Identified for u32 {
        type Id = Self;

        fn id(&self) -> Self {
            *self
        }
    }

    #[test]
    fn slots_are_reused_while_a_clone_keeps_the_old_records() {
        let mut slab = Slab::<u32>::default();
        for id in 0..100 {
            slab.insert(id);
        }
        let before = slab.pages().clone();

        for id in 0..70 {
            assert_eq!(slab.remove(id), Some((id, id)));
        }
        for id in 100..180 {
            assert!(slab.insert(id) < 110);
        }

        assert!((0..200).filter_map(|id| slab.get(id)).copied().eq(70..180_u32));
        assert!(before.iter().copied().eq(0..100_u32));
    }
}
