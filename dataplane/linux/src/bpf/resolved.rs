//! Lets the DNS resolver process record, in the BPF map `POLICY_RESOLVED`, the addresses of DNS
//! names that network policy allows. The resolver opens the pinned map itself, so this works while
//! the daemon is down.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    fs, io,
    net::IpAddr,
    os::unix::fs::MetadataExt as _,
    path::Path,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
};

use mesh_ebpf_abi::policy::{Name, RESOLVED, Resolved, ResolvedKey};
use mesh_net_types::{record::wide, traffic::Identity};

use super::pins;
use crate::{
    bpf_sys::{self, RawMap},
    clock::monotonic_ns,
};

/// The BPF map `POLICY_RESOLVED`. Outbound policy rules can allow DNS names, and this map records
/// which addresses those names have resolved to.
#[derive(Debug, Default)]
pub struct ResolvedNames {
    /// The open map, and the device and inode numbers of its pin. The numbers reveal when the pin
    /// is replaced.
    open: Option<(RawMap, (u64, u64))>,
    /// How many entries may be added before the map is counted again.
    room: AtomicUsize,
}

impl ResolvedNames {
    /// Opens the pinned map on the first call, and reopens it whenever the pin has been replaced.
    /// Returns whether it opened a map.
    ///
    /// If the pin has been deleted, the map that is already open is kept, because the BPF programs
    /// still read it.
    ///
    /// # Errors
    /// The pin cannot be opened, or its map has another layout.
    pub fn follow(&mut self, pin_dir: &Path) -> io::Result<bool> {
        let path = pins::path(pin_dir, RESOLVED);
        let named = |e: io::Error| io::Error::new(e.kind(), format!("{}: {e}", path.display()));
        let pin = match fs::metadata(&path) {
            Ok(file) => (file.dev(), file.ino()),
            Err(_) if self.open.is_some() => return Ok(false),
            Err(error) => return Err(named(error)),
        };
        if self.open.as_ref().is_some_and(|(_, opened)| *opened == pin) {
            return Ok(false);
        }
        let map = RawMap::open(&path).map_err(named)?;
        if map.sizes() != (size_of::<ResolvedKey>(), size_of::<Resolved>()) {
            return Err(named(io::Error::other("the map has an unexpected layout")));
        }
        self.open = Some((map, pin));
        Ok(true)
    }

    /// Reads which DNS names have resolved to `address` for `workload`. If the map has no such
    /// entry, the result lists no names.
    ///
    /// # Errors
    /// The map is not open, or the kernel rejects the call.
    pub fn get(&self, workload: Identity, address: IpAddr) -> io::Result<Resolved> {
        let value = self.map()?.get(&key(workload, address))?.unwrap_or_default();
        Ok(decode(&value))
    }

    /// Records which DNS names have resolved to `address` for `workload`.
    ///
    /// # Errors
    /// The map is not open, or the kernel rejects the call.
    pub fn put(&self, workload: Identity, address: IpAddr, names: &Resolved) -> io::Result<()> {
        let value = names.map(|name| [name.id, name.until_secs].map(u32::to_ne_bytes));
        let key = key(workload, address);
        if self.map()?.get(&key)?.is_none() {
            self.make_room()?;
        }
        self.map()?.put(&key, value.as_flattened().as_flattened())
    }

    /// Keeps a sixteenth of the map free, because the kernel would evict any workload's entries.
    fn make_room(&self) -> io::Result<()> {
        if let Some(left) = self.room.load(Relaxed).checked_sub(1) {
            self.room.store(left, Relaxed);
            return Ok(());
        }

        let map = self.map()?;
        let capacity = bpf_sys::map_info(map.as_fd())?.2 as usize;
        let now_secs = (monotonic_ns() / 1_000_000_000) as u32;
        for key in surplus(&map.dump(capacity)?, capacity / 8 * 7, now_secs) {
            map.delete(key)?;
        }
        self.room.store(capacity / 16, Relaxed);
        Ok(())
    }

    fn map(&self) -> io::Result<&RawMap> {
        let map = self.open.as_ref().map(|(map, _)| map);
        map.ok_or_else(|| io::Error::other(format!("{RESOLVED} is not open")))
    }
}

/// Encodes a [`ResolvedKey`].
fn key(workload: Identity, address: IpAddr) -> Vec<u8> {
    [&workload.bits().to_ne_bytes()[..], &wide(address)].concat()
}

fn decode(value: &[u8]) -> Resolved {
    let mut names = Resolved::default();
    let (words, _) = value.as_chunks::<4>();
    for (name, pair) in names.iter_mut().zip(words.as_chunks::<2>().0) {
        let [id, until_secs] = pair.map(u32::from_ne_bytes);
        *name = Name { id, until_secs };
    }
    names
}

/// The keys beyond `kept` entries: the expired ones first, and then those that expire first of the
/// workloads that have the most.
fn surplus(entries: &[(Vec<u8>, Vec<u8>)], kept: usize, now_secs: u32) -> Vec<&[u8]> {
    let deadline = |value: &[u8]| decode(value).iter().map(|name| name.until_secs).max();
    let mut entries = Vec::from_iter(entries);
    entries.sort_by_cached_key(|(_, value)| Reverse(deadline(value)));

    let mut counts = BTreeMap::new();
    let mut ranked = Vec::new();
    for (key, value) in entries {
        let rank = counts.entry(key.first_chunk::<8>()).or_insert(0_usize);
        *rank += 1;
        let has_expired = deadline(value) < Some(now_secs);
        ranked.push(((has_expired, *rank), key.as_slice()));
    }

    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().skip(kept).map(|(_, key)| key).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_workload_with_the_most_addresses_loses_its_oldest() {
        let entries = [(1, 1_u8), (2, 9), (2, 7), (2, 8)].map(|(workload, until_secs)| {
            let key = key(Identity::from_bits(workload), [192, 0, 2, until_secs].into());
            (key, [1, u32::from(until_secs)].map(u32::to_ne_bytes).concat())
        });

        assert_eq!(surplus(&entries, 3, 0), [entries[2].0.as_slice()]);
        assert_eq!(surplus(&entries, 3, 5), [entries[0].0.as_slice()]);
        assert!(surplus(&entries, 4, 5).is_empty());
    }
}
