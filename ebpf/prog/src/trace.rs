//! `meshctl trace`: what a program does with the packets that somebody asks for.
//!
//! The daemon loads a second copy of the object with [`TRACING`] set, and puts its programs in the
//! place of the usual ones for as long as a trace lasts. In the usual copy the verifier knows that
//! the variable is 0, and removes all of this.
//!
//! Nothing here is called from within a decision, so none has less stack. What a program decided
//! shows in the packet, in its action, and in the counters of this CPU.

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

/// Not 0 in the traced copy; set by the loader.
#[unsafe(no_mangle)]
pub static TRACING: Global<u64> = Global::new(0);

#[map]
static TRACE_FILTER: Array<Filter> = Array::with_max_entries(1, 0);
/// The loader of the traced copy makes it longer.
#[map]
static TRACE_EVENTS: Queue<Event> = Queue::with_max_entries(1, 0);
/// The event of the packet that this CPU is at, by place. A program that sends a copy of its packet
/// runs the programs of the outgoing link before it ends itself.
#[map]
static TRACE_SCRATCH: PerCpuArray<Event> = PerCpuArray::with_max_entries(PLACES, 0);

/// The place of no event.
const UNWANTED: u32 = 0;

/// The action of a program at a place (`AT_*`), which is reported where a trace wants the packet.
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

/// Notes a packet as it comes, if it is wanted. Whether it is stays in the event: for each value
/// that this gave, the verifier would walk the whole decision.
#[inline(never)]
pub fn before(skb: *mut __sk_buff, place: u32) {
    let (Some(filter), Some(event)) = (TRACE_FILTER.get(0), scratch(place)) else { return };
    event.place = UNWANTED;
    // SAFETY: takes nothing.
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
    // SAFETY: as above.
    if place == AT_FROM_SEALED && unsafe { (*skb).tc_index } == DECRYPTED {
        let counted = &mut event.counted[Counter::BpfDecrypted as usize];
        *counted = counted.wrapping_sub(1);
    }
}

/// `tc_index` of a frame that a traced program has decrypted.
const DECRYPTED: u32 = 0x6d64;

/// Makes the frame's event at `from_sealed` show [`Counter::BpfDecrypted`]. The program that
/// decrypted it reports nothing, because no filter matches an encrypted packet.
#[inline(always)]
pub fn mark_decrypted(skb: *mut __sk_buff) {
    if TRACING.load() != 0 {
        // SAFETY: the context is valid for the program's run.
        unsafe { (*skb).tc_index = DECRYPTED };
    }
}

/// Reports the packet that [`before`] noted.
#[inline(never)]
pub fn after(skb: *mut __sk_buff, place: u32, action: i32) {
    let Some(event) = scratch(place).filter(|event| event.place != UNWANTED) else { return };
    event.action = action;
    // `from_bare` puts an Ethernet header before what is the mesh's. No MAC of ours begins like IP.
    let bare = is_l3_device(event.place) && matches!(Skb(skb).word(0) >> 28, 4 | 6);
    read(skb, u32::from(!bare), &mut event.after);
    count(event, u32::MAX);
    // That the queue was full its reader sees by how much it holds.
    let _ = TRACE_EVENTS.push(&*event, 0);
}

#[inline(always)]
fn scratch(place: u32) -> Option<&'static mut Event> {
    // SAFETY: the entry is this CPU's own. A program that is preempted may spoil one event.
    TRACE_SCRATCH.get_ptr_mut(place).map(|event| unsafe { &mut *event })
}

#[inline(always)]
const fn is_l3_device(place: u32) -> bool {
    matches!(place, AT_FROM_BARE | AT_TO_BARE)
}

/// Notes this CPU's counters; with all bits of `since` set, by how much they grew since then.
#[inline(never)]
fn count(event: &mut Event, since: u32) {
    for (index, counted) in (0..Counter::CAPACITY).zip(&mut event.counted) {
        // No way that goes on: each would double those that the verifier walks.
        let Some(now) = COUNTERS.get(index) else { return };
        *counted = (*now as u8).wrapping_sub(*counted & since as u8);
    }
}

#[inline(never)]
fn read(skb: *mut __sk_buff, ethernet: u32, headers: &mut Headers) {
    let port = config().map_or(0, |config| u16::from_be(config.vxlan_port_be));
    trace::read(&Skb(skb), ethernet != 0, port, headers);
}

/// By copies: making the packet linear would change what the program finds.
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
