//! Keeps a flood of new flows from filling the kernel's connection tracking.
//!
//! A full table evicts anybody's unanswered flows, and refuses new ones if it finds none. A flood
//! gets there in under a second, so a standing nft [`table`] stops it. The daemon only refills that
//! table's budgets, and adds the workloads that a sweep has chosen.

mod remaining;
mod table;

use std::{collections::BTreeMap, io};

use mesh_dataplane::{Desired, Family, Key, PortEntry, host_name};
use mesh_types::traffic::Identity;

use self::table::{BURST_MAX, Budgets, CONFIRMED_SECONDS, LEVELS, NAME, Table};
use super::usage::{Timeouts, Usage, tracked_addresses};
use crate::{
    error::OpError,
    netlink::Socket,
    netns::Netns,
    nft::{self, Nft},
};

/// A workload is throttled for so long after a sweep has found it too large.
const THROTTLED_NS: u64 = 30_000_000_000;
/// The pause after repeated failures, as on a kernel that lacks a module.
const RETRY_NS: u64 = 10_000_000_000;
/// The budgets are confirmed while so many percent are used. Below that the samples miss too little
/// to matter, and most nodes never run `nft` for it.
const CONFIRMED_FROM: usize = 10;
const CONFIRM_INTERVAL_NS: u64 = CONFIRMED_SECONDS * 1_000_000_000 / 2;

/// Maintains the table of the namespace in which it was opened.
#[derive(Debug)]
pub(crate) struct Throttle {
    socket: Socket,
    /// The workloads that sweeps have chosen.
    until_ns: BTreeMap<Identity, u64>,
    retry_ns: u64,
    /// When the budgets are next confirmed.
    confirm_ns: u64,
    /// Why the last update failed.
    pub(crate) error: Option<OpError>,
}

impl Throttle {
    pub(crate) fn open() -> io::Result<Self> {
        let socket = Socket::open(libc::NETLINK_NETFILTER)?;
        Ok(Self { socket, until_ns: BTreeMap::new(), retry_ns: 0, confirm_ns: 0, error: None })
    }

    pub(crate) fn add(&mut self, workload: Identity, now_ns: u64) {
        self.until_ns.insert(workload, now_ns + THROTTLED_NS);
    }

    /// Creates or repairs the table, and refills budgets that run low. Mostly it only reads.
    pub(crate) fn maintain(&mut self, netns: &Netns, desired: &Desired, now_ns: u64) {
        self.update(netns, desired, None, now_ns);
    }

    /// Grants the chosen workloads their next budget. Call it every second.
    pub(crate) fn renew<'a>(
        &mut self,
        netns: &Netns,
        desired: &Desired,
        ports: impl Iterator<Item = &'a PortEntry>,
        now_ns: u64,
    ) {
        if self.until_ns.is_empty() {
            return;
        }
        self.until_ns.retain(|_, until_ns| *until_ns > now_ns);

        let mut links: BTreeMap<Identity, Vec<String>> = BTreeMap::new();
        for port in ports {
            if self.until_ns.contains_key(&port.identity) && !tracked_addresses(port).is_empty() {
                links.entry(port.identity).or_default().push(host_name(port.endpoint));
            }
        }

        let chosen = Vec::from_iter(links.into_values());
        self.update(netns, desired, Some(chosen.as_slice()), now_ns);
    }

    fn update(
        &mut self,
        netns: &Netns,
        desired: &Desired,
        chosen: Option<&[Vec<String>]>,
        now_ns: u64,
    ) {
        if now_ns < self.retry_ns {
            return;
        }

        let outcome = netns.run(|| Ok(self.apply(desired, chosen, now_ns)));
        let error = outcome.unwrap_or_else(|error| Err(error.into())).err();

        if error.is_some() && self.error.is_some() {
            self.retry_ns = now_ns + RETRY_NS;
        }
        self.error = error;
    }

    fn apply(
        &mut self,
        desired: &Desired,
        chosen: Option<&[Vec<String>]>,
        now_ns: u64,
    ) -> Result<(), OpError> {
        let Some((usage, timeouts)) = Usage::read().zip(Timeouts::read()) else { return Ok(()) };
        if usage.capacity == 0 {
            return remove_except(None);
        }

        // An `inet` table would turn on the tracking of IPv6, which most nodes do without.
        let has_ipv6 = desired.objects.contains_key(&Key::Nft(Family::V6));
        let table = Table::new(if has_ipv6 { "inet" } else { "ip" }, usage.capacity, timeouts);

        // In the other order, the flows between the two readings would count in neither.
        let remaining = remaining::read(&mut self.socket, &table)?;
        let usage = Usage::read().unwrap_or(usage);

        let mut lines = Vec::new();
        if remaining.is_none() {
            remove_except(Some(table.family))?;
            lines = table.create();
            self.confirm_ns = 0;
        }
        if let Some(budgets) = refill(usage, remaining) {
            lines.extend(table.grant(budgets));
        }
        if usage.room_below(CONFIRMED_FROM) == 0 && now_ns >= self.confirm_ns {
            lines.extend(table.confirm());
            self.confirm_ns = now_ns + CONFIRM_INTERVAL_NS;
        }
        if let Some(workloads) = chosen {
            // They get half of the room, because they spend the last budget until this one applies.
            let budget = usage.room_below(LEVELS[0].ceiling) / 2 / workloads.len().max(1);
            lines.extend(table.choose(workloads, budget));
        }

        if lines.is_empty() { Ok(()) } else { nft::run(&(lines.join("\n") + "\n")) }
    }
}

/// Removes the table from the calling thread's namespace, unless it has the family `kept`.
pub(crate) fn remove_except(kept: Option<&str>) -> Result<(), OpError> {
    for family in ["ip", "inet"] {
        let mut table = Nft::open((family, NAME))?;
        if kept != Some(family) && !table.is_absent() {
            table.set(None)?;
        }
    }
    Ok(())
}

/// The next budgets, unless the remaining ones will do. The levels are refilled together, so that a
/// flood which the first one stops leaves some of the second to its neighbours.
fn refill(usage: Usage, remaining: Option<Budgets>) -> Option<Budgets> {
    let rooms = LEVELS.map(|level| usage.room_below(level.ceiling).min(BURST_MAX));
    let Some(remaining) = remaining else { return Some(rooms) };

    // A budget outgrows its room by the entries that pass no rule, such as the host's IPv6.
    let slack = usage.capacity.div_ceil(100);
    let mut levels = rooms.into_iter().zip(remaining);
    if levels.all(|(room, left)| (room / 3..=room + slack).contains(&left)) {
        return None;
    }

    // A flood may spend the old budget before the new one applies.
    let withheld = remaining[0].min(rooms[0] / 2);
    Some(rooms.map(|room| room - withheld))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_old_and_the_new_budget_fit_into_the_room() {
        for (used, remaining, next) in [
            (100, None, Some([840, 870])),
            (100, Some([400, 430]), None),
            (100, Some([200, 230]), Some([640, 670])),
            (940, Some([0, 30]), None),
            (950, Some([0, 2]), Some([0, 20])),
            (1000, Some([1, 1]), None),
        ] {
            assert_eq!(refill(Usage { used, capacity: 1000 }, remaining), next, "{used}");
        }
    }
}
