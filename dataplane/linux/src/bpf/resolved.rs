//! Lets the DNS resolver process record, in the BPF map `POLICY_RESOLVED`, the addresses of DNS
//! names that network policy allows. The resolver opens the pinned map itself, so this works while
//! the daemon is down.

use std::{fs, io, net::IpAddr, os::unix::fs::MetadataExt as _, path::Path};

use mesh_ebpf_abi::policy::{Name, RESOLVED, Resolved, ResolvedKey};
use mesh_types::{record::wide, traffic::Identity};

use super::pins;
use crate::bpf_sys::RawMap;

/// The BPF map `POLICY_RESOLVED`. Outbound policy rules can allow DNS names, and this map records
/// which addresses those names have resolved to.
#[derive(Debug, Default)]
pub struct ResolvedNames {
    /// The open map, and the device and inode numbers of its pin. The numbers reveal when the pin
    /// is replaced.
    open: Option<(RawMap, (u64, u64))>,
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
        let mut names = Resolved::default();
        let (words, _) = value.as_chunks::<4>();
        for (name, pair) in names.iter_mut().zip(words.as_chunks::<2>().0) {
            let [id, until_secs] = pair.map(u32::from_ne_bytes);
            *name = Name { id, until_secs };
        }
        Ok(names)
    }

    /// Records which DNS names have resolved to `address` for `workload`.
    ///
    /// # Errors
    /// The map is not open, or the kernel rejects the call.
    pub fn put(&self, workload: Identity, address: IpAddr, names: &Resolved) -> io::Result<()> {
        let value = names.map(|name| [name.id, name.until_secs].map(u32::to_ne_bytes));
        self.map()?.put(&key(workload, address), value.as_flattened().as_flattened())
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
