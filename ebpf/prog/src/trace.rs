//! `meshctl trace`: records what the BPF programs do with the packets that match a filter.
//!
//! For a trace, the daemon loads a second copy of the BPF object with [`TRACING`] set, and attaches
//! its programs instead of the usual ones. In the usual copy the verifier knows that the variable
//! is 0, and removes the tracing code.
//!
//! The tracing code runs before and after a program's logic, never inside it, so no call chain gets
//! deeper. What the program did is inferred from its tc action, and from the changes to the packet
//! and to this CPU's counters.

use aya_ebpf::{
    Global,
    bindings::__sk_buff,
    helpers::generated as bpf,
    macros::map,
    maps::{Array, PerCpuArray, Queue},
};
use mesh_ebpf_abi::{
    Counter,
    trace::{AT_FROM_BARE, AT_FROM_SEALED, AT_TO_BARE, Event, Filter, Headers, PLACES},
};
use mesh_ebpf_core::trace::{self, Frame};

use crate::maps::{COUNTERS, config};

/// Nonzero in the copy of the BPF programs that is loaded for a trace. The loader sets it.
#[unsafe(no_mangle)]
pub static TRACING: Global<u64> = Global::new(0);

#[map]
static TRACE_FILTER: Array<Filter> = Array::with_max_entries(1, 0);
/// The queue of trace events for the daemon to read. Its capacity of 1 is a placeholder, which the
/// daemon raises when it loads the BPF programs for a trace.
#[map]
static TRACE_EVENTS: Queue<Event> = Queue::with_max_entries(1, 0);
/// The trace event that this CPU is building, for each hook (`AT_*`). Each hook needs its own entry
/// because hooks can nest: when a program sends a copy of its packet, the outgoing interface's
/// programs run before it returns.
#[map]
static TRACE_SCRATCH: PerCpuArray<Event> = PerCpuArray::with_max_entries(PLACES, 0);

/// The `place` of an event whose packet is not traced.
const UNWANTED: u32 = 0;

/// Runs `$action`, the body of the program at the hook `$place` (`AT_*`). During a trace, it also
/// reports what happened to a matching packet.
macro_rules! traced {
    ($ctx:expr, $place:ident, $action:expr) => {{
        let (skb, place) = ($ctx.skb.skb, mesh_ebpf_abi::trace::$place);
        let tracing = trace::TRACING.load() != 0;
        if tracing {
            trace::before(skb, place);
        }
        let action = $action;
        if tracing {
            trace::after(skb, place, action);
        }
        action
    }};
}
pub(crate) use traced;

/// Starts a trace event for the packet, if it matches the filter. This runs before the traced
/// program's logic.
///
/// Whether the packet matched is stored in the event. If it were returned, the verifier would check
/// the rest of the program once for each return value.
#[inline(never)]
pub fn before(skb: *mut __sk_buff, place: u32) {
    let (Some(filter), Some(event)) = (TRACE_FILTER.get(0), scratch(place)) else { return };
    event.place = UNWANTED;
    // SAFETY: the helper takes no arguments.
    let now = unsafe { bpf::bpf_ktime_get_ns() };
    if now >= filter.until_ns {
        return;
    }
    read(skb, u32::from(!is_l3_device(place)), &mut event.before);
    if !trace::is_wanted(filter, &event.before) {
        return;
    }
    (event.at_ns, event.place) = (now, place);
    // SAFETY: the context is valid for the program's run.
    (event.ifindex, event.frame) = unsafe { ((*skb).ifindex, (*skb).len) };
    count(event, 0);
    // SAFETY: the context is valid for the program's run.
    if place == AT_FROM_SEALED && unsafe { (*skb).tc_index } == DECRYPTED {
        let counted = &mut event.counted[Counter::BpfDecrypted as usize];
        *counted = counted.wrapping_sub(1);
    }
}

/// `tc_index` of a frame that a traced program has decrypted.
const DECRYPTED: u32 = 0x6d64;

/// Marks a frame as decrypted in BPF, so that its trace event at `from_sealed` shows
/// [`Counter::BpfDecrypted`]. The decrypting program cannot report this itself, because the trace
/// filter never matches an encrypted packet.
#[inline(always)]
pub fn mark_decrypted(skb: *mut __sk_buff) {
    if TRACING.load() != 0 {
        // SAFETY: the context is valid for the program's run.
        unsafe { (*skb).tc_index = DECRYPTED };
    }
}

/// Reports the packet that [`before`] recorded.
#[inline(never)]
pub fn after(skb: *mut __sk_buff, place: u32, action: i32) {
    let Some(event) = scratch(place).filter(|event| event.place != UNWANTED) else { return };
    event.action = action;
    // On an interface without Ethernet headers, the traced program may have added one in order to
    // forward the packet. The first four bits show whether it did: an IP header starts with 4 or 6,
    // and none of our MACs does.
    let lacks_ethernet = is_l3_device(event.place) && matches!(Skb(skb).word(0) >> 28, 4 | 6);
    read(skb, u32::from(!lacks_ethernet), &mut event.after);
    count(event, u32::MAX);
    // A failed push needs no counter: the reader detects an overflow by finding the queue full.
    let _ = TRACE_EVENTS.push(&*event, 0);
}

#[inline(always)]
fn scratch(place: u32) -> Option<&'static mut Event> {
    // SAFETY: the map is per CPU, so no other CPU uses this entry. If another run of the same
    // program preempts this one, the worst result is one garbled trace event.
    TRACE_SCRATCH.get_ptr_mut(place).map(|event| unsafe { &mut *event })
}

#[inline(always)]
const fn is_l3_device(place: u32) -> bool {
    matches!(place, AT_FROM_BARE | AT_TO_BARE)
}

/// Stores this CPU's packet counters in the trace event.
///
/// `since` is a bit mask. With 0, the counters' current values are stored. With all bits set, the
/// values already in the event are subtracted, which leaves each counter's increase.
#[inline(never)]
fn count(event: &mut Event, since: u32) {
    for (index, counted) in (0..Counter::CAPACITY).zip(&mut event.counted) {
        // Use `return`, not `continue`. With `continue`, the verifier would follow both outcomes of
        // each look-up, so its paths would double in every iteration.
        let Some(now) = COUNTERS.get(index) else { return };
        *counted = (*now as u8).wrapping_sub(*counted & since as u8);
    }
}

#[inline(never)]
fn read(skb: *mut __sk_buff, ethernet: u32, headers: &mut Headers) {
    let port = config().map_or(0, |config| u16::from_be(config.vxlan_port_be));
    trace::read(&Skb(skb), ethernet != 0, port, headers);
}

/// Reads a packet with `bpf_skb_load_bytes`. Direct access would require pulling the data into the
/// skb's linear part, which would change what the traced program sees.
struct Skb(*mut __sk_buff);

impl Frame for Skb {
    #[inline(always)]
    fn word(&self, at: u32) -> u32 {
        let mut word = 0u32;
        // SAFETY: the helper fills the four bytes, or clears them and fails.
        unsafe { bpf::bpf_skb_load_bytes(self.0.cast(), at, (&raw mut word).cast(), 4) };
        u32::from_be(word)
    }
}
