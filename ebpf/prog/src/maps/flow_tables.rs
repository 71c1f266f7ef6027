//! The two flow tables, and their previous versions while an upgrade migrates flows.
//!
//! The daemon then loads a copy of the programs with [`MIGRATING`] set. It finds an entry in either
//! version and updates it where it is, which works because values grow only at their end. In the
//! usual copy the verifier knows that the variable is 0, and removes all use of the old tables.

use aya_ebpf::{
    Global,
    macros::map,
    maps::{Array, HashMap, LruHashMap},
};
use mesh_ebpf_abi::{Flow, FlowKey, FlowValue, migration::INSERT_OLD};

/// The capacity for established flows, which take two entries each. The table is preallocated, so
/// that an insertion never fails for lack of memory in softirq context.
const FLOW_ENTRIES: u32 = 1 << 20;
/// The capacity for new and closing flows.
const NEW_FLOW_ENTRIES: u32 = 1 << 18;

/// Not 0 in the copy that uses both versions; set by the loader.
#[unsafe(no_mangle)]
static MIGRATING: Global<u64> = Global::new(0);

#[map]
static FLOWS: HashMap<FlowKey, Flow> = HashMap::with_max_entries(FLOW_ENTRIES, 0);
#[map]
static FLOWS_NEW: LruHashMap<FlowKey, Flow> = LruHashMap::with_max_entries(NEW_FLOW_ENTRIES, 0);
/// The loader of the migrating copy replaces these two maps with the pinned old tables.
#[map]
static OLD_FLOWS: HashMap<FlowKey, FlowValue> = HashMap::with_max_entries(1, 0);
#[map]
static OLD_FLOWS_NEW: LruHashMap<FlowKey, FlowValue> = LruHashMap::with_max_entries(1, 0);
#[map]
static MIGRATION: Array<u64> = Array::with_max_entries(1, 0);

#[inline(always)]
fn is_migrating() -> bool {
    MIGRATING.load() != 0
}

/// Returns the full [`Flow`] of an entry. Returns `None` during a migration, because the entry may
/// then be in an old table, whose values are shorter.
#[inline(always)]
pub fn whole(at: *mut FlowValue) -> Option<*mut Flow> {
    if is_migrating() { None } else { Some(at.cast()) }
}

macro_rules! table {
    ($(#[$doc:meta])* $name:ident, $new:ident, $old:ident) => {
        $(#[$doc])*
        pub mod $name {
            use super::*;

            /// Finds an entry. The new table takes precedence over the old table.
            #[inline(always)]
            pub fn get(key: &FlowKey) -> Option<*mut FlowValue> {
                match $new.get_ptr_mut(key) {
                    Some(at) => Some(at.cast()),
                    None if is_migrating() => $old.get_ptr_mut(key),
                    None => None,
                }
            }

            /// Writes an entry. The error is a negative `errno`.
            #[inline(always)]
            pub fn insert(key: &FlowKey, flow: &Flow, flags: u64) -> Result<(), i32> {
                if is_migrating() && MIGRATION.get(0).is_some_and(|to| *to == INSERT_OLD) {
                    return $old.insert(key, &flow.base, flags);
                }
                $new.insert(key, flow, flags)
            }

            /// Removes an entry. Returns `false` if there was none.
            #[inline(always)]
            pub fn remove(key: &FlowKey) -> bool {
                // Remove the old entry first. The daemon checks it again after it has made a copy,
                // so either it sees that the entry is gone, or its copy is removed here.
                if is_migrating() && $old.remove(key).is_ok() {
                    let _ = $new.remove(key);
                    return true;
                }
                $new.remove(key).is_ok()
            }
        }
    };
}

table! {
    /// `FLOWS`: flows whose client sent again after a reply.
    established, FLOWS, OLD_FLOWS
}
table! {
    /// `FLOWS_NEW`: half-open and closing flows.
    lru, FLOWS_NEW, OLD_FLOWS_NEW
}
