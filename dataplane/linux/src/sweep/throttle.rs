//! Keeps a flood of new flows from filling the kernel's connection tracking.
//!
//! A full table evicts anybody's unanswered flows, and refuses new ones if it finds none. A flood
//! gets there in under a second, so a standing nft [`table`] stops it. The daemon only refills that
//! table's [`budget`]s, and adds the workloads that a sweep has chosen.

pub(crate) mod budget;
pub(crate) mod groups;
mod observed;
mod samples;
mod table;
pub(crate) mod unseen;

use std::{
    collections::{BTreeMap, BTreeSet},
    io, mem,
    path::{Path, PathBuf},
};

use mesh_dataplane::{Desired, Family, Key, PortEntry};
use mesh_net_types::traffic::Identity;

pub(super) use self::samples::{HOST_MUCH, is_throttled};
use self::{
    observed::Observed,
    samples::{LEVELS, Unseen},
    table::{FAMILIES, NAME, Table},
};
use super::usage::{ClosedTimeouts, Usage};
use crate::{
    error::OpError,
    netlink::Socket,
    netns::Netns,
    nft::{Backup, Nft},
};

/// A workload is throttled for so long after a sweep has found it too large.
const THROTTLED_NS: u64 = 30_000_000_000;
/// The pause after repeated failures, as on a kernel that lacks a module.
const RETRY_NS: u64 = 10_000_000_000;

/// Maintains the table of the namespace in which it was opened.
#[derive(Debug)]
pub(crate) struct Throttle {
    socket: Socket,
    pin_dir: PathBuf,
    /// The workloads that sweeps have chosen.
    until_ns: BTreeMap<Identity, u64>,
    /// Whether a sweep has found the host large since the last update.
    host_is_large: bool,
    retry_ns: u64,
    /// Why the last update failed.
    pub(crate) error: Option<OpError>,
}

impl Throttle {
    pub(crate) fn open(pin_dir: &Path) -> io::Result<Self> {
        let socket = Socket::open(libc::NETLINK_NETFILTER)?;
        Ok(Self {
            socket,
            pin_dir: pin_dir.to_owned(),
            until_ns: BTreeMap::new(),
            host_is_large: false,
            retry_ns: 0,
            error: None,
        })
    }

    pub(crate) fn add(&mut self, workload: Identity, now_ns: u64) {
        self.until_ns.insert(workload, now_ns + THROTTLED_NS);
    }

    /// The samples miss a host whose connections are old, or partly open and partly closed.
    pub(super) fn note_large_host(&mut self) {
        self.host_is_large = true;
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

        let throttled = ports.filter(|port| self.until_ns.contains_key(&port.identity));
        let chosen = throttled.filter_map(groups::group_of).collect();
        self.update(netns, desired, Some(&chosen), now_ns);
    }

    fn update(
        &mut self,
        netns: &Netns,
        desired: &Desired,
        chosen: Option<&BTreeSet<u32>>,
        now_ns: u64,
    ) {
        if now_ns < self.retry_ns {
            return;
        }

        let outcome = netns.run(|| Ok(self.apply(desired, chosen)));
        let error = outcome.unwrap_or_else(|error| Err(error.into())).err();

        if error.is_some() && self.error.is_some() {
            self.retry_ns = now_ns + RETRY_NS;
        }
        self.error = error;
    }

    fn apply(&mut self, desired: &Desired, chosen: Option<&BTreeSet<u32>>) -> Result<(), OpError> {
        let Some((usage, timeouts)) = Usage::read().zip(ClosedTimeouts::read()) else {
            return Ok(());
        };
        if usage.capacity == 0 {
            return remove_except(&self.pin_dir, None);
        }

        // An `inet` table would turn on the tracking of IPv6, which most nodes do without.
        let has_ipv6 = desired.objects.contains_key(&Key::Nft(Family::V6));
        let table = Table::new(if has_ipv6 { "inet" } else { "ip" }, usage.capacity, timeouts);

        let mut choice = Vec::new();
        if let Some(workloads) = chosen {
            // They get half of the room, because they spend the last budget until this one applies.
            let budget = usage.room_below(LEVELS[0].ceiling) / 2 / workloads.len().max(1);
            choice = table.choose(workloads, budget);
        }
        if mem::take(&mut self.host_is_large) {
            choice.extend(table.note_large_host());
        }

        // A firewall may have saved the table when it had the other family.
        remove_except(&self.pin_dir, Some(table.family))?;

        let backup = Backup::new(&self.pin_dir, (table.family, NAME));
        if let Some(observed) = Observed::read(&mut self.socket, table.family)?
            && observed.matches(&table)
        {
            backup.ensure(|| table.script());
            budget::update(&mut self.socket, table.family, &observed)?;
            return if choice.is_empty() { Ok(()) } else { budget::run(&choice) };
        }

        backup.remove();

        let mut lines = table.create(Unseen::all(usage));
        lines.extend(table::grant(table.family, &table.budget_chains, budget::rooms(usage)));
        if budget::needs_confirmation(usage) {
            lines.extend(table::confirm(table.family));
        }
        lines.extend(choice);
        budget::run(&lines)?;

        backup.save(&table.script());
        Ok(())
    }
}

/// The forms that the table can have.
pub(crate) fn tables() -> [(&'static str, &'static str); 2] {
    FAMILIES.map(|family| (family, NAME))
}

/// The commands that complete the saved script of an nft table, if that is this module's. The new
/// table has seen none of conntrack's present entries.
pub(crate) fn script_ending((family, name): (&str, &str)) -> String {
    match Usage::read() {
        Some(usage) if name == NAME => {
            table::allow_for(family, Unseen::all(usage)).join("\n") + "\n"
        }
        _ => String::new(),
    }
}

/// Removes the table from the calling thread's namespace, unless it has the family `kept`.
pub(crate) fn remove_except(pin_dir: &Path, kept: Option<&str>) -> Result<(), OpError> {
    for family in FAMILIES.into_iter().filter(|family| kept != Some(family)) {
        Backup::new(pin_dir, (family, NAME)).remove();

        let mut table = Nft::open((family, NAME))?;
        if !table.is_absent() {
            table.set(None)?;
        }
    }
    Ok(())
}
