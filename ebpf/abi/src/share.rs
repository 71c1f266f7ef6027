//! The accounts by which workloads share the tables that the programs fill.

/// array of one [`Shares`], mmapable.
pub const SHARES: &str = "SHARES";
/// array of [`Surplus`]: one ring for each LRU table.
pub const SURPLUS: &str = "SURPLUS";

/// The number of accounts. Account 0 has the flows whose workload is unknown.
pub const ACCOUNTS: usize = 4096;

/// The indexes of the LRU tables.
pub mod lru {
    /// `FLOWS_NEW`.
    pub const FLOWS: usize = 0;
    /// `POLICY_STREAMS`.
    pub const STREAMS: usize = 1;
    /// `POLICY_DGRAMS`.
    pub const DATAGRAMS: usize = 2;
    /// `AFFINITY`.
    pub const AFFINITY: usize = 3;
    /// How many there are.
    pub const COUNT: usize = 4;
}

/// The value of [`SHARES`]. All zeros limit nobody. Times are those of `CLOCK_MONOTONIC`.
#[repr(C)]
#[derive(Debug)]
pub struct Shares {
    /// By `mesh_ebpf_core::share::account_of`.
    pub accounts: [Account; ACCOUNTS],
    /// By the constants of [`lru`].
    pub tables: [Table; lru::COUNT],
    /// The capacity of `FLOWS`. User space writes it.
    pub capacity: u64,
    /// The entries in `FLOWS`. It is signed, and user space corrects it when it has counted them.
    pub held: u64,
}

/// What one workload uses. It fills a cache line.
#[repr(C)]
#[derive(Debug)]
pub struct Account {
    /// The workload that last used the account.
    pub identity: u64,
    /// Its part of [`Shares::held`].
    pub held: u64,
    /// For each LRU table, when its allowance is whole again.
    pub due_ns: [u64; lru::COUNT],
    /// Until when it opens no TCP connection through the host. User space writes it.
    pub refused_until_ns: u64,
    /// Must be zero.
    pub pad: u64,
}

/// How one LRU table is shared. User space writes the first three fields.
#[repr(C)]
#[derive(Debug)]
pub struct Table {
    /// Where its ring begins in [`SURPLUS`].
    pub ring_start: u64,
    /// The length of its ring.
    pub ring_len: u64,
    /// The time in which a workload earns the allowance for one entry.
    pub interval_ns: u64,
    /// The next place in the ring, modulo its length.
    pub hand: u64,
    /// An account that has used the table, plus one.
    pub user: u64,
    /// Until when the table counts as used by several workloads.
    pub shared_until_ns: u64,
    /// When a workload last replaced an entry of its own that was still needed.
    pub overrun_ns: u64,
    /// That workload's account.
    pub overrun_by: u64,
}

/// An entry that a workload has put into an LRU table beyond its allowance.
#[repr(C)]
#[derive(Debug)]
pub struct Surplus {
    /// The entry's key, in as many words as it needs.
    pub key: [u32; 11],
    /// The workload's account.
    pub account: u32,
    /// The entry's time of last use when it was last looked at, or 0 for a free place.
    pub last_ns: u64,
}

const _: () = {
    assert!(size_of::<Account>() == 64);
    assert!(size_of::<Table>() == 64);
    assert!(size_of::<Surplus>() == 56);
};
