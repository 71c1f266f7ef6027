//! A map that only the daemon writes, with a copy of its entries.
//!
//! The kernel walks every bucket to list a hash map, however few entries it has: some 2 ms for all
//! of ours. A round that somebody waits for reads the copies instead.

use std::{
    collections::BTreeMap,
    io,
    sync::{Mutex, MutexGuard, PoisonError},
};

use crate::bpf_sys::RawMap;

/// Most entries that are listed. Larger maps are not healed beyond it.
const ENTRIES_MAX: usize = 1 << 20;

type Entries = BTreeMap<Vec<u8>, Vec<u8>>;

/// See the module.
#[derive(Debug)]
pub(crate) struct Mirrored {
    map: RawMap,
    /// What it held when it was listed, with our writes since. `None`: it is listed again.
    copy: Mutex<Option<Entries>>,
}

impl Mirrored {
    pub(crate) fn new(map: RawMap) -> Self {
        Self { map, copy: Mutex::new(None) }
    }

    /// Drops the copy, so that what others changed is seen.
    pub(crate) fn forget(&self) {
        *self.copy() = None;
    }

    /// Shows each key and value.
    pub(crate) fn each(&self, mut show: impl FnMut(&[u8], &[u8])) -> io::Result<()> {
        let mut copy = self.copy();
        let entries = match copy.take() {
            Some(entries) => entries,
            None => self.map.dump(ENTRIES_MAX)?.into_iter().collect(),
        };
        copy.insert(entries).iter().for_each(|(key, value)| show(key, value));
        Ok(())
    }

    pub(crate) fn put(&self, key: &[u8], value: &[u8]) -> io::Result<()> {
        self.map.put(key, value)?;
        if let Some(copy) = &mut *self.copy() {
            copy.insert(key.to_vec(), value.to_vec());
        }
        Ok(())
    }

    pub(crate) fn delete(&self, key: &[u8]) -> io::Result<()> {
        self.map.delete(key)?;
        if let Some(copy) = &mut *self.copy() {
            copy.remove(key);
        }
        Ok(())
    }

    fn copy(&self) -> MutexGuard<'_, Option<Entries>> {
        self.copy.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
