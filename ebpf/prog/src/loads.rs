//! Counts each backend's flows in `LOADS`.

use mesh_ebpf_abi::Load;

use crate::maps::{LOADS, NO_EXIST, add};

/// Adds a new flow to a backend's total in `LOADS`. If the backend has no entry yet, it is created
/// from `none`, which must be all zeros.
#[inline(always)]
pub fn began(endpoint: &u64, none: &Load) {
    let load = LOADS.get_ptr_mut(endpoint).or_else(|| {
        // Ignore a failure. Either another CPU has just created the entry, or the map is full and
        // the backend's flows are not counted.
        let _ = LOADS.insert(endpoint, none, NO_EXIST);
        LOADS.get_ptr_mut(endpoint)
    });
    if let Some(load) = load {
        // SAFETY: RCU keeps the entry alive for the program's run.
        add(unsafe { &raw mut (*load).total }, 1);
    }
}

/// Records that a flow of the backend became established.
#[inline(always)]
pub fn opened(endpoint: &u64) {
    if let Some(load) = LOADS.get_ptr_mut(endpoint) {
        // SAFETY: RCU keeps the entry alive for the program's run.
        add(unsafe { &raw mut (*load).open }, 1);
    }
}

/// Records that an established flow of the backend ended.
#[inline(always)]
pub fn closed(endpoint: &u64) {
    let Some(load) = LOADS.get_ptr_mut(endpoint) else { return };
    // The count may already be 0, because the flow may be older than the `LOADS` entry.
    //
    // SAFETY: RCU keeps the entry alive for the program's run.
    unsafe {
        if (*load).open != 0 {
            add(&raw mut (*load).open, 1u64.wrapping_neg());
        }
    }
}
