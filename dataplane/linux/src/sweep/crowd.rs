//! Makes room in the kernel's connection tracking when one workload takes most of it.
//!
//! A full table refuses the new connections of all tasks and of the host. Only the largest workload
//! gives up entries, and never those of open TCP connections.
//!
//! The standing throttle counts from samples. A sweep knows exact counts, so it applies the same
//! levels to the largest workload.

use std::{cell::Cell, collections::BTreeMap, net::IpAddr, sync::OnceLock};

use mesh_dataplane::{Desired, Family, PortEntry};
use mesh_ebpf_core::wire::PROTOCOL_TCP;
use mesh_net_types::traffic::Identity;

use super::{
    throttle::{HOST_MUCH, is_throttled},
    usage::{Usage, senders_on},
};
use crate::{
    conntrack::{Connection, Conntrack, Entry, Scope},
    error::OpError,
};

/// The table is short from this many percent on.
const SHORT: usize = 90;
/// A sweep brings it down to this many percent.
const RELIEVED: usize = 80;
/// Any workload may keep this many percent.
const ASSURED: usize = 25;

/// A table that is short.
#[derive(Debug)]
pub(crate) struct Crowd {
    owners: BTreeMap<IpAddr, Identity>,
    /// The largest workload, once the sweep has found it.
    pub(super) chosen: OnceLock<Identity>,
    used: usize,
    capacity: usize,
}

/// The workload that had more than its share.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Largest {
    pub(crate) workload: Identity,
    /// Whether its open TCP connections keep the table short, so that it must open no more.
    pub(crate) is_refused: bool,
}

/// What a sweep has found in a table that is short.
#[derive(Debug, Default)]
pub(super) struct Census {
    pub(super) largest: Option<Largest>,
    /// The entries that the largest workload must give up.
    pub(super) surplus: Vec<Entry>,
    /// Whether the host holds so much that small tasks are not to blame.
    pub(super) host_is_large: bool,
}

impl Crowd {
    /// Returns `None` if the table of the calling thread's namespace has room.
    pub(crate) fn find<'a>(
        ports: impl Iterator<Item = &'a PortEntry>,
        desired: &Desired,
    ) -> Option<Self> {
        let Usage { used, capacity } = Usage::read()?;
        if capacity == 0 || used * 100 < capacity * SHORT {
            return None;
        }

        let mut owners = BTreeMap::new();
        for port in ports {
            owners.extend(senders_on(port, desired).into_iter().map(|from| (from, port.identity)));
        }
        Some(Self { owners, chosen: OnceLock::new(), used, capacity })
    }

    pub(super) fn census(&self, conntrack: &mut Conntrack) -> Result<Census, OpError> {
        let owner = |connection: &Connection| self.owners.get(&connection.original.source.ip());
        let mut by_owner: BTreeMap<Identity, Vec<Entry>> = BTreeMap::new();
        let of_host = Cell::new(0);
        let is_of_workload = |connection: &Connection| {
            let has_owner = owner(connection).is_some();
            of_host.set(of_host.get() + usize::from(!has_owner));
            has_owner
        };

        for family in [Family::V4, Family::V6] {
            for entry in conntrack.list(Scope::All(family), is_of_workload)? {
                if let Some(workload) = owner(&entry.connection) {
                    by_owner.entry(*workload).or_default().push(entry);
                }
            }
        }

        let host_is_large = self.percent(of_host.get()) >= HOST_MUCH;
        let nobody = Census { host_is_large, ..Census::default() };

        let largest = by_owner.into_iter().max_by_key(|(_, entries)| entries.len());
        let Some((workload, mut entries)) = largest else { return Ok(nobody) };

        // A flood reaches its limit while the table is listed, and on a busy node the next sweep
        // is a minute away.
        let peak = Usage::read().map_or(self.used, |now| now.used.max(self.used));

        let excess = self.excess(entries.len());
        let must_wait =
            is_throttled(self.percent(entries.len()), self.percent(peak), host_is_large);
        if excess == 0 && !must_wait {
            return Ok(nobody);
        }

        entries.retain(|entry| !entry.connection.is_open());
        entries.sort_by_key(|entry| worth(&entry.connection));
        entries.truncate(excess);

        let stays_short = (self.used - entries.len()) * 100 >= self.capacity * SHORT;
        let is_refused = stays_short && entries.len() < excess;
        let largest = Some(Largest { workload, is_refused });
        Ok(Census { largest, surplus: entries, host_is_large })
    }

    fn percent(&self, entries: usize) -> usize {
        entries * 100 / self.capacity
    }

    /// How many of its `held` entries the largest workload has too many.
    fn excess(&self, held: usize) -> usize {
        let wanted = self.used.saturating_sub(self.capacity * RELIEVED / 100);
        wanted.min(held.saturating_sub(self.capacity * ASSURED / 100))
    }
}

/// Closed TCP connections go first, and answered datagrams last.
fn worth(connection: &Connection) -> u8 {
    match (connection.is_answered, connection.original.protocol) {
        (true, PROTOCOL_TCP) => 0,
        (false, _) => 1,
        (true, _) => 2,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_workload_does_not_pay_for_the_hosts_own_entries() {
        let crowd =
            Crowd { owners: BTreeMap::new(), chosen: OnceLock::new(), used: 1000, capacity: 1000 };
        assert_eq!([990, 300, 250, 10].map(|held| crowd.excess(held)), [200, 50, 0, 0]);
    }
}
