//! The two flow tables, and their previous versions while an upgrade migrates flows.
//!
//! During a migration the daemon loads a copy of the BPF programs with [`MIGRATING`] set. That copy
//! looks for an entry in both versions of a table and updates it in place, which works because a
//! new version only appends fields to the value. In the usual copy the verifier knows that the
//! variable is 0, and removes all use of the old tables.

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

/// Nonzero while an upgrade migrates flows, so that both the old and the new flow tables are used.
/// The loader sets it.
#[unsafe(no_mangle)]
static MIGRATING: Global<u64> = Global::new(0);

#[map]
static FLOWS: HashMap<FlowKey, Flow> = HashMap::with_max_entries(FLOW_ENTRIES, 0);
#[map]
static FLOWS_NEW: LruHashMap<FlowKey, Flow> = LruHashMap::with_max_entries(NEW_FLOW_ENTRIES, 0);
/// Placeholders. During a migration, the loader replaces these two maps with the pinned old tables.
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

/// Casts a flow table entry to the full [`Flow`]. Returns `None` while an upgrade migrates flows:
/// the entry may then be in an old table, which stores only the shorter `FlowValue`.
#[inline(always)]
pub fn whole(at: *mut FlowValue) -> Option<*mut Flow> {
    if is_migrating() { None } else { Some(at.cast()) }
}

macro_rules! table {
    ($(#[$doc:meta])* $name:ident, $new:ident, $old:ident) => {
        $(#[$doc])*
        pub mod $name {
            use super::*;

            /// Looks up a flow. While an upgrade migrates flows, a miss falls back to the previous
            /// version of the table.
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
                // During an upgrade, the daemon may be copying this entry from the old table to the
                // new one right now, which could bring a removed flow back. Removing from the old
                // table first prevents that, because the daemon rechecks the old table after each
                // copy. Either the daemon sees that the entry is gone, or the second `remove` here
                // deletes its copy.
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
    /// `FLOWS`: established flows. A flow is established once the server has replied and the client
    /// has then sent another packet.
    established, FLOWS, OLD_FLOWS
}
table! {
    /// `FLOWS_NEW`: half-open and closing flows.
    lru, FLOWS_NEW, OLD_FLOWS_NEW
}
