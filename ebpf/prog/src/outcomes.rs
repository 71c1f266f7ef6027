//! Counts what becomes of the TCP connections to the backends of watched services.

pub mod answers;

use aya_ebpf::{
    bindings::BPF_F_NO_PREALLOC, helpers::generated::bpf_ktime_get_ns, macros::map, maps::HashMap,
};
use mesh_ebpf_abi::{
    FLOW_STATE_AWAITS_ANSWER, FLOW_STATE_WATCHED, Flow, FlowValue, OUTCOMES_CAPACITY, Outcomes,
};
use mesh_ebpf_core::outcome::{Outcome, of_segment};

use crate::{
    global::argument,
    maps::{NO_EXIST, add},
};

#[map]
static OUTCOMES: HashMap<u64, Outcomes> =
    HashMap::with_max_entries(OUTCOMES_CAPACITY, BPF_F_NO_PREALLOC);

/// The exact time. The coarse clock of flows is too slow for a handshake.
#[inline(always)]
fn now() -> u64 {
    // SAFETY: the helper takes no arguments.
    unsafe { bpf_ktime_get_ns() }
}

/// Counts a new connection, and writes the time of its SYN into both entries. `none` must be all
/// zeros. If the map is full, the backend is not counted.
#[inline(always)]
pub fn began(own: &mut Flow, partner: &mut Flow, none: &Outcomes) {
    own.base.state |= FLOW_STATE_AWAITS_ANSWER;
    own.started_ns = now();
    partner.started_ns = own.started_ns;
    let endpoint = &own.base.endpoint;
    let counts = OUTCOMES.get_ptr_mut(endpoint).or_else(|| {
        let _ = OUTCOMES.insert(endpoint, none, NO_EXIST);
        OUTCOMES.get_ptr_mut(endpoint)
    });
    if let Some(counts) = counts {
        // SAFETY: RCU keeps the entry alive for the program's run.
        add(unsafe { &raw mut (*counts).connections }, 1);
    }
}

/// Counts a segment, before it changes the flow's state. `started_ns` is 0 if unknown. This
/// is a [global](crate::global) BPF function.
#[inline(never)]
#[unsafe(no_mangle)]
pub extern "C" fn count_outcome(
    flow: *mut FlowValue,
    reply: u32,
    flags: u32,
    started_ns: u64,
) -> u32 {
    // SAFETY: the value is a map entry of integers, which RCU keeps alive.
    let Some(flow) = (unsafe { argument(flow) }) else { return 0 };
    let Some(outcome) = of_segment(flow.state, reply != 0, flags as u8) else { return 0 };
    let Some(counts) = OUTCOMES.get_ptr_mut(&{ flow.endpoint }) else { return 0 };
    // SAFETY: RCU keeps the entry alive for the program's run.
    unsafe {
        match outcome {
            Outcome::Accepted => add(&raw mut (*counts).accepted, 1),
            Outcome::Refused => add(&raw mut (*counts).refused, 1),
            Outcome::Reset => add(&raw mut (*counts).reset, 1),
        };
        if outcome != Outcome::Accepted {
            // The client's data in flight draws further resets.
            flow.state &= !FLOW_STATE_WATCHED;
        } else if started_ns != 0 {
            add(&raw mut (*counts).handshakes_ns, now().saturating_sub(started_ns));
        }
    }
    1
}
