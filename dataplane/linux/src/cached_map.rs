//! A BPF map that only the daemon writes, with a cached copy of its entries.
//!
//! To list a hash map the kernel walks every bucket, however few entries there are. That takes
//! about 2 ms for all our maps. So a reconciliation that someone is waiting for, as when a task
//! starts, reads the cached copies instead. An audit looks up the entries of a small copy, and
//! walks the map only if they, or the kernel's count of them, differ.

use std::{collections::BTreeMap, io};

use parking_lot::Mutex;

use crate::bpf_sys::{Cursor, RawMap};

/// The maximum number of entries that are read from one map. Reconciliation does not see any
/// further entries, and so cannot repair them.
const ENTRIES_MAX: usize = 1 << 20;

/// How many cached entries one call of [`CachedMap::compare`] looks up in the kernel.
const LOOKUPS: usize = 1024;

/// Looking up more entries than this takes longer than a walk of the map.
const FEW: usize = 128;

type Entries = BTreeMap<Vec<u8>, Vec<u8>>;

/// A BPF map is compared with its cached copy in batches. This is where the next batch starts.
#[derive(Debug)]
pub(crate) enum Position {
    /// First phase: iterate over the kernel's entries, to find added and changed ones.
    Kernel(Cursor),
    /// Second phase: iterate over the cached entries from this key on, to find those that were
    /// deleted from the kernel's map.
    Copy(Vec<u8>),
}

impl Default for Position {
    fn default() -> Self {
        Self::Kernel(Cursor::default())
    }
}

/// A map with a write-through cache.
#[derive(Debug)]
pub(crate) struct CachedMap {
    map: RawMap,
    /// The entries as last read from the kernel, plus our writes since then. If this is `None`, the
    /// next read fetches the whole map again.
    copy: Mutex<Option<Entries>>,
    /// The number of entries at the last walk, and the map's [memory](RawMap::memory) then.
    walked: Mutex<Option<(usize, u64)>>,
}

impl CachedMap {
    pub(crate) fn new(map: RawMap) -> Self {
        Self { map, copy: Mutex::new(None), walked: Mutex::new(None) }
    }

    /// Makes the next read see changes by other processes.
    pub(crate) fn forget(&self) {
        let is_held = |(key, value): (&Vec<u8>, &Vec<u8>)| {
            self.map.get(key).is_ok_and(|held| held.as_ref() == Some(value))
        };
        let walked = *self.walked.lock();
        self.copy.lock().take_if(|copy| {
            let has_same_count =
                |(len, memory)| len == copy.len() && self.map.memory() == Some(memory);
            !(copy.len() <= FEW && walked.is_some_and(has_same_count) && copy.iter().all(is_held))
        });
    }

    /// Calls `visit` with each key and value.
    pub(crate) fn each(&self, mut visit: impl FnMut(&[u8], &[u8])) -> io::Result<()> {
        let mut copy = self.copy.lock();
        let entries = match copy.take() {
            Some(entries) => entries,
            None => {
                let (memory, entries) = (self.map.memory(), self.map.dump(ENTRIES_MAX)?);
                *self.walked.lock() = memory.map(|memory| (entries.len(), memory));
                entries.into_iter().collect()
            }
        };
        copy.insert(entries).iter().for_each(|(key, value)| visit(key, value));
        Ok(())
    }

    /// Compares the next batch of entries between the kernel's map and the cached copy. Returns
    /// whether they are equal, and the position for the next call unless the comparison is
    /// complete. The map may be written between calls.
    pub(crate) fn compare(&self, at: &Position) -> io::Result<(bool, Option<Position>)> {
        let copy = self.copy.lock();
        let Some(copy) = &*copy else { return Ok((true, None)) };
        match at {
            Position::Kernel(cursor) => {
                let (entries, next) = self.map.batch(cursor)?;
                let equal = entries.iter().all(|(key, value)| copy.get(key) == Some(value));
                Ok((equal, Some(next.map_or(Position::Copy(Vec::new()), Position::Kernel))))
            }
            Position::Copy(from) => {
                let mut entries = copy.range(from.clone()..);
                for (key, value) in entries.by_ref().take(LOOKUPS) {
                    // Compare the value too: looking up a deleted entry in an LPM trie can still
                    // succeed, with the value of a shorter prefix.
                    if self.map.get(key)?.as_ref() != Some(value) {
                        return Ok((false, None));
                    }
                }
                Ok((true, entries.next().map(|(key, _)| Position::Copy(key.clone()))))
            }
        }
    }

    pub(crate) fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        match &*self.copy.lock() {
            Some(copy) => Ok(copy.get(key).cloned()),
            None => self.map.get(key),
        }
    }

    pub(crate) fn put(&self, key: &[u8], value: &[u8]) -> io::Result<()> {
        self.map.put(key, value)?;
        if let Some(copy) = &mut *self.copy.lock() {
            copy.insert(key.to_vec(), value.to_vec());
        }
        Ok(())
    }

    pub(crate) fn delete(&self, key: &[u8]) -> io::Result<()> {
        self.map.delete(key)?;
        if let Some(copy) = &mut *self.copy.lock() {
            copy.remove(key);
        }
        Ok(())
    }
}
