//! Keeps one workload from taking its neighbours' room in the tables. `ebpf/README.md` has the
//! rules under "Shares".

use aya_ebpf::{bindings::BPF_F_MMAPABLE, macros::map, maps::Array};
use mesh_ebpf_abi::share::{ACCOUNTS, Account, Shares, Surplus, Table};
use mesh_ebpf_core::share;

use crate::{
    flows,
    maps::{PORTS, add, get, load},
};

const MINUTE_NS: u64 = 60_000_000_000;
/// A table counts as shared for this long after a second workload has used it.
const SHARED_NS: u64 = 24 * 60 * MINUTE_NS;
/// An entry may have the exact time, which is ahead of the coarse clock by less than this.
const TICKS_NS: u64 = 20_000_000;
/// How many places of a ring one insertion looks at.
const ATTEMPTS: u32 = 4;

#[map]
static SHARES: Array<Shares> = Array::with_max_entries(1, BPF_F_MMAPABLE);
#[map]
static SURPLUS: Array<Surplus> = Array::with_max_entries(1, 0);

#[inline(always)]
fn shares() -> Option<&'static mut Shares> {
    // SAFETY: the entry lives as long as the map, and holds only integers. The counts are changed
    // atomically, and a lost write of another field misplaces one entry at most.
    SHARES.get_ptr_mut(0).map(|at| unsafe { &mut *at })
}

#[inline(always)]
fn account(accounts: &mut [Account; ACCOUNTS], index: u16) -> &mut Account {
    // The barrier keeps the mask, which the verifier needs even where the compiler knows the bound.
    &mut accounts[crate::packet::opaque(index.into()) % ACCOUNTS]
}

/// Returns a workload's account, and records whose it is.
#[inline(always)]
pub fn of(identity: u64) -> u16 {
    let index = share::account_of(identity);
    if let Some(shares) = shares() {
        account(&mut shares.accounts, index).identity = identity;
    }
    index
}

/// Like [`of`], for the task at this link, or else for the host.
#[inline(always)]
pub fn of_link(ifindex: u32) -> u16 {
    of(get!(PORTS, &ifindex).map_or(0, |port| port.identity))
}

/// Whether the account may have another established flow.
#[inline(always)]
pub fn has_room(index: u16) -> bool {
    let Some(shares) = shares() else { return true };
    share::has_room(account(&mut shares.accounts, index).held, shares.held, shares.capacity)
}

/// Adds a signed number to the account's established entries.
#[inline(always)]
pub fn charge(index: u16, entries: u64) {
    if entries != 0
        && let Some(shares) = shares()
    {
        add(&raw mut account(&mut shares.accounts, index).held, entries);
        add(&raw mut shares.held, entries);
    }
}

/// Returns 1 if the workload has used up its share of the host's connection tracking. This is a
/// [global](crate::global) function.
#[inline(never)]
#[unsafe(no_mangle)]
pub extern "C" fn is_refused_by_host(identity: u64) -> u32 {
    let Some(shares) = shares() else { return 0 };
    let own = account(&mut shares.accounts, share::account_of(identity));
    u32::from(own.refused_until_ns > flows::now())
}

/// An LRU table that workloads share.
pub trait Lru {
    /// It consists of whole words, and fits into [`Surplus::key`].
    type Key;
    /// A constant of [`mesh_ebpf_abi::share::lru`].
    const INDEX: usize;

    /// When the entry was last used, or 0 if there is none.
    fn last_ns(key: &Self::Key) -> u64;
    /// Removes the entry. Returns whether its workload is likely to miss it.
    fn evict(key: &Self::Key) -> bool;
}

/// Prepares the insertion of an entry. Beyond the account's allowance this removes an earlier
/// surplus entry, so that the kernel evicts none of a neighbour.
///
/// The result means nothing. Linux 6.1 requires one of the global functions that call this.
#[inline(always)]
pub fn make_room<T: Lru>(key: &T::Key, index: u16) -> u32 {
    let Some(Shares { accounts, tables, .. }) = shares() else { return 0 };
    let table = &mut tables[T::INDEX];
    let now = flows::now();
    let own = account(accounts, index);

    let period_ns = share::period_ns(T::INDEX);
    if !is_shared(table, index, now)
        || share::take_allowance(&mut own.due_ns[T::INDEX], now, table.interval_ns, period_ns)
    {
        return 0;
    }

    // The loop reads the clock again, because the stack has no room to keep the time.
    for attempt in 1..=ATTEMPTS {
        let Some(place) = next_place(table) else { return 0 };
        if place.last_ns != 0 {
            // A busy neighbour has surplus entries too, which this keeps longer than a flood's.
            if place.account != u32::from(index) && attempt < ATTEMPTS {
                continue;
            }

            // SAFETY: the place begins with a key, which holds only integers.
            let earlier = unsafe { &*(&raw const *place).cast::<T::Key>() };
            let used_ns = T::last_ns(earlier);
            if used_ns > place.last_ns {
                place.last_ns = used_ns;
                continue;
            }
            if T::evict(earlier) && load!(place.account) == u32::from(index) {
                table.overrun_ns = flows::now();
                table.overrun_by = index.into();
            }
        }

        write_key(place, key);
        place.account = index.into();
        place.last_ns = flows::now().wrapping_add(TICKS_NS);
        return 1;
    }
    0
}

/// Notes that the account uses the table, and returns whether another has lately done so.
#[inline(always)]
fn is_shared(table: &mut Table, index: u16, now_ns: u64) -> bool {
    let user = u64::from(index) + 1;
    let until_ns = now_ns.wrapping_add(SHARED_NS);

    // All CPUs read these fields, so they are written once a minute at most.
    if table.user != user && table.shared_until_ns < until_ns.wrapping_sub(MINUTE_NS) {
        if table.user != 0 {
            table.shared_until_ns = until_ns;
        }
        table.user = user;
    }
    table.shared_until_ns > now_ns
}

#[inline(always)]
fn next_place(table: &mut Table) -> Option<&'static mut Surplus> {
    let offset = add(&raw mut table.hand, 1).checked_rem(table.ring_len)?;
    let place = SURPLUS.get_ptr_mut(table.ring_start.wrapping_add(offset) as u32)?;
    // SAFETY: the entry lives as long as the map, and the hand gives it to one CPU at a time.
    Some(unsafe { &mut *place })
}

#[inline(always)]
fn write_key<K>(place: &mut Surplus, key: &K) {
    const { assert!(size_of::<K>() <= size_of::<[u32; 11]>() && align_of::<K>() >= 4) };

    let words = core::ptr::from_ref(key).cast::<u32>();
    for word in 0..size_of::<K>() / 4 {
        // SAFETY: the word lies within the key. A volatile read keeps LLVM from calling `memmove`.
        place.key[word] = unsafe { words.add(word).read_volatile() };
    }
}
