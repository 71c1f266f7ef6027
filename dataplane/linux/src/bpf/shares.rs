//! Sets up and reads the accounts by which workloads share the programs' tables.

use std::{
    mem::offset_of,
    path::Path,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use mesh_ebpf_abi::{
    map, policy,
    share::{self as abi, ACCOUNTS, Account, Surplus, Table, lru},
};
use mesh_ebpf_core::share::{account_of, period_ns};
use mesh_net_types::traffic::Identity;

use super::pins::{self, open_map};
use crate::{
    bpf_sys::{self, RawMap, SharedArray},
    error::{OpenError, failed},
};

/// The shared LRU tables, in the order of [`lru`].
pub(super) const LRU_TABLES: [&str; lru::COUNT] =
    [map::FLOWS_NEW, policy::STREAMS, policy::DATAGRAMS, map::AFFINITY];
/// The surplus entries of all workloads fill one in so many places of a table.
pub(super) const SURPLUS_DIVISOR: u32 = 2;
/// The same for one workload's allowance.
const ALLOWANCE_DIVISOR: u64 = 8;

/// The map `SHARES`.
pub(crate) struct Shares {
    words: SharedArray,
    flow_capacity: u64,
    has_flow_shares: bool,
    lru_capacities: [u64; lru::COUNT],
    surplus_capacity: u64,
    has_shares: [bool; lru::COUNT],
}

impl Shares {
    pub(super) fn open(
        pin_dir: &Path,
        flow_capacity: u32,
        has_shares: impl Fn(&str, u64) -> bool,
    ) -> Result<Self, OpenError> {
        let size = size_of::<abi::Shares>();
        let (accounts, _) = open_map(&pins::path(pin_dir, abi::SHARES), (4, size))?;
        let words = SharedArray::map(accounts.as_fd(), size / 8);
        let (_, places) = open_map(&pins::path(pin_dir, abi::SURPLUS), (4, size_of::<Surplus>()))?;

        // A map that was pinned already has kept its size.
        let mut lru_capacities = [0; lru::COUNT];
        for (capacity, name) in lru_capacities.iter_mut().zip(LRU_TABLES) {
            let table = RawMap::open(&pins::path(pin_dir, name));
            let info = table.and_then(|table| bpf_sys::map_info(table.as_fd()));
            *capacity = u64::from(info.map_err(failed("cannot open the shared tables"))?.2);
        }

        let shares = Self {
            words: words.map_err(failed("cannot map the workloads' shares"))?,
            flow_capacity: flow_capacity.into(),
            has_flow_shares: has_shares(map::FLOWS, flow_capacity.into()),
            lru_capacities,
            surplus_capacity: places.into(),
            has_shares: std::array::from_fn(|at| has_shares(LRU_TABLES[at], lru_capacities[at])),
        };
        shares.write_sizes();
        Ok(shares)
    }

    /// Tells the programs how much room there is.
    pub(crate) fn write_sizes(&self) {
        // A capacity of 0 limits nobody.
        let shared_flows = if self.has_flow_shares { self.flow_capacity } else { 0 };
        self.word(offset_of!(abi::Shares, capacity)).store(shared_flows, Relaxed);

        let all: u64 = self.lru_capacities.iter().sum();
        let places = self.surplus_capacity.min(all / u64::from(SURPLUS_DIVISOR));
        let mut start = 0;
        for (table, capacity) in self.lru_capacities.into_iter().enumerate() {
            let len = places * capacity / all;
            // An allowance that is earned in no time limits nobody.
            let earned_in_ns = if self.has_shares[table] { period_ns(table) } else { 0 };
            let interval_ns = earned_in_ns * ALLOWANCE_DIVISOR / capacity;
            self.of_table(table, offset_of!(Table, ring_start)).store(start, Relaxed);
            self.of_table(table, offset_of!(Table, ring_len)).store(len, Relaxed);
            self.of_table(table, offset_of!(Table, interval_ns)).store(interval_ns, Relaxed);
            start += len;
        }
    }

    /// The entries in the table of established flows.
    pub(crate) fn total(&self) -> u64 {
        let total = self.word(offset_of!(abi::Shares, held)).load(Relaxed);
        total.cast_signed().max(0).cast_unsigned().min(self.flow_capacity)
    }

    /// Each account's entries in that table.
    pub(crate) fn held(&self) -> impl Iterator<Item = i64> {
        let held = |account| self.of_account(account, offset_of!(Account, held)).load(Relaxed);
        (0..ACCOUNTS).map(held).map(u64::cast_signed)
    }

    /// Adds to an account's entries, and to the total.
    pub(crate) fn charge(&self, account: usize, entries: i64) {
        let entries = entries.cast_unsigned();
        self.of_account(account, offset_of!(Account, held)).fetch_add(entries, Relaxed);
        self.word(offset_of!(abi::Shares, held)).fetch_add(entries, Relaxed);
    }

    /// Makes the total the sum of the accounts, in case it was damaged.
    pub(crate) fn restore_total(&self) {
        let sum = self.held().fold(0, i64::wrapping_add);
        self.word(offset_of!(abi::Shares, held)).store(sum.cast_unsigned(), Relaxed);
    }

    pub(crate) fn owner(&self, account: usize) -> Identity {
        Identity::from_bits(self.of_account(account, offset_of!(Account, identity)).load(Relaxed))
    }

    /// Who last gave up an entry of this LRU table that it still needed, and when.
    pub(crate) fn overrun(&self, table: usize) -> (Identity, u64) {
        let by = self.of_table(table, offset_of!(Table, overrun_by)).load(Relaxed);
        let at_ns = self.of_table(table, offset_of!(Table, overrun_ns)).load(Relaxed);
        (self.owner(by as usize), at_ns)
    }

    /// Until `until_ns`, the workload opens no TCP connection through the host.
    pub(crate) fn refuse(&self, workload: Identity, until_ns: u64) {
        let account = account_of(workload.bits()).into();
        self.of_account(account, offset_of!(Account, refused_until_ns)).store(until_ns, Relaxed);
    }

    /// Ends the refusals that last beyond `latest_ns`, which only damage can have written.
    pub(crate) fn limit_refusals(&self, latest_ns: u64) {
        for account in 0..ACCOUNTS {
            let until_ns = self.of_account(account, offset_of!(Account, refused_until_ns));
            if until_ns.load(Relaxed) > latest_ns {
                until_ns.store(0, Relaxed);
            }
        }
    }

    fn of_account(&self, account: usize, field: usize) -> &AtomicU64 {
        let start = offset_of!(abi::Shares, accounts) + account % ACCOUNTS * size_of::<Account>();
        self.word(start + field)
    }

    fn of_table(&self, table: usize, field: usize) -> &AtomicU64 {
        self.word(offset_of!(abi::Shares, tables) + table * size_of::<Table>() + field)
    }

    fn word(&self, offset: usize) -> &AtomicU64 {
        &self.words.slots()[offset / 8]
    }
}
