//! Gives the resolver process access to the pinned BPF map of resolved addresses, which network
//! policy uses for rules that name a DNS name.

use std::{io, net::IpAddr, path::Path, time::Duration};

use mesh_dns::learn::{Resolved, ResolvedMap};
use mesh_linux::{ResolvedNames, monotonic_ns};
use mesh_types::traffic::Identity;

#[derive(Default)]
pub(super) struct PinnedMap(ResolvedNames);

impl ResolvedMap for PinnedMap {
    fn follow(&mut self, pin_dir: &Path) -> io::Result<bool> {
        self.0.follow(pin_dir)
    }

    fn get(&self, workload: Identity, address: IpAddr) -> io::Result<Resolved> {
        self.0.get(workload, address)
    }

    fn put(&self, workload: Identity, address: IpAddr, names: &Resolved) -> io::Result<()> {
        self.0.put(workload, address, names)
    }

    fn now_secs(&self) -> u32 {
        Duration::from_nanos(monotonic_ns()).as_secs() as u32
    }
}
