//! Remembers the addresses of ended endpoints until a sweep for them has succeeded.
//!
//! Once an address has a new owner, nothing else tells that the kernel has stale entries of it. So
//! each address is also an empty directory beside the pins, which last as long as those entries.

use std::{
    collections::BTreeSet,
    fs, io, mem,
    net::IpAddr,
    path::{Path, PathBuf},
};

use mesh_ebpf_abi::SCHEMA;
use mesh_net_types::record::{from_wide, wide};

use crate::bpf::list_pins;

/// The addresses whose endpoints have ended.
#[derive(Debug)]
pub(crate) struct Ended {
    directory: PathBuf,
    /// Those that wait for the next sweep.
    waiting: BTreeSet<IpAddr>,
}

impl Ended {
    /// Begins with the addresses that earlier daemons have left.
    pub(super) fn open(pin_dir: &Path) -> io::Result<Self> {
        let directory = pin_dir.join(format!("v{SCHEMA}/unswept"));
        let waiting = list_pins(&directory)?.iter().filter_map(|path| address_at(path)).collect();
        Ok(Self { directory, waiting })
    }

    pub(crate) fn add(&mut self, address: IpAddr) {
        // A failure matters only to the next daemon, and must not keep this one from sweeping.
        let _ = fs::create_dir_all(self.path_of(address));
        self.waiting.insert(address);
    }

    pub(super) fn is_waiting(&self, address: &IpAddr) -> bool {
        self.waiting.contains(address)
    }

    pub(crate) fn begin_sweep(&mut self) -> BTreeSet<IpAddr> {
        mem::take(&mut self.waiting)
    }

    pub(super) fn retry(&mut self, addresses: &BTreeSet<IpAddr>) {
        self.waiting.extend(addresses);
    }

    /// Forgets swept addresses, unless their next owners have ended meanwhile.
    pub(super) fn forget(&self, addresses: &BTreeSet<IpAddr>) {
        for address in addresses.difference(&self.waiting) {
            // A directory that stays only costs the next daemon a sweep.
            let _ = fs::remove_dir(self.path_of(*address));
        }
    }

    /// The address is written as a number, because a bpffs refuses names with dots.
    fn path_of(&self, address: IpAddr) -> PathBuf {
        self.directory.join(format!("{:x}", u128::from_be_bytes(wide(address))))
    }
}

fn address_at(path: &Path) -> Option<IpAddr> {
    let bits = u128::from_str_radix(path.file_name()?.to_str()?, 16).ok()?;
    Some(from_wide(bits.to_be_bytes()))
}
