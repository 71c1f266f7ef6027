//! Choosing the backend of a new flow.

use aya_ebpf::{macros::map, maps::Array};
use mesh_ebpf_abi::{
    Endpoint, FlowKey, Load, SERVICE_ALGORITHM, SERVICE_BY_SOURCE, SERVICE_DRAINING,
    SERVICE_IN_TURN, SERVICE_LEAST_LOADED, Service, TURNS_CAPACITY,
};
use mesh_ebpf_core::{balance, family::Address, hash};

use crate::{
    affinity, flows,
    maps::{EXPIRED, LOADS, MAGLEV, SERVICES, TURNS, add, get},
};

const SILENT_CAPACITY: u32 = 1024;
/// The backends that have recently ignored a SYN, each as a [`silence`], at its id modulo the
/// capacity. Several may be gone, and a retransmission should not try them all.
#[map]
static SILENT: Array<u64> = Array::with_max_entries(SILENT_CAPACITY, 0);

/// Picks a service's backend for the new flow with this hash and key.
#[inline(always)]
pub fn pick<A: Address>(service: &Service, index: u32, hash: u32, key: &FlowKey) -> Option<u64> {
    let len = service.maglev_len;
    if len == 0 {
        return None;
    }
    if service.affinity_secs != 0 {
        let id = affinity::lookup(service, key);
        if id != 0 {
            return Some(id);
        }
    }
    let slot = match service.flags & SERVICE_ALGORITHM {
        SERVICE_BY_SOURCE => hash::slot(balance::source_hash(A::narrow(key.src).digest()), len),
        SERVICE_IN_TURN => turn(index, len),
        SERVICE_LEAST_LOADED => least_loaded(service, turn(index, len)),
        _ => hash::slot(hash, len),
    };
    let id = backend_in(service.maglev_offset.wrapping_add(slot))?;
    if service.affinity_secs != 0 {
        affinity::remember(service, key, id);
    }
    Some(id)
}

/// An endpoint's id, below the number of the period in which it was silent. A period has 69 s.
#[inline(always)]
fn silence(id: u64, period: u64) -> u64 {
    period << 40 | id
}

/// Notes that the backend `id` has ignored a SYN. Returns the index in `MAGLEV`, plus one, of
/// another backend, if possible of one that has not done so. Returns 0 if none is found, or if the
/// service keeps its clients on their backends. It is a [global](crate::global) BPF function, so
/// the verifier checks it only once.
#[inline(never)]
#[unsafe(no_mangle)]
pub extern "C" fn slot_avoiding(index: u32, id: u64, mut hash: u32) -> u32 {
    const TRIES: u32 = 64;
    /// The last tries accept a silent backend, which may only have been busy.
    const CHOOSY_TRIES: u32 = 56;
    let is_free =
        |it: &&Service| it.affinity_secs == 0 && it.flags & SERVICE_ALGORITHM != SERVICE_BY_SOURCE;
    let Some(service) = get!(SERVICES, &index).filter(|it| is_free(it) && it.maglev_len != 0)
    else {
        return 0;
    };
    let period = flows::now() >> 36;
    if let Some(at) = SILENT.get_ptr_mut(id as u32 % SILENT_CAPACITY) {
        // SAFETY: the entry is aligned, and lives as long as the map. Any writer may win.
        unsafe { at.write_volatile(silence(id, period)) };
    }
    let is_silent = |other: u64| {
        let noted = SILENT.get(other as u32 % SILENT_CAPACITY).map_or(0, |noted| *noted);
        // The note is of this period or of the one before.
        silence(other, period).wrapping_sub(noted) & !silence(0, 1) == 0
    };
    for tries in 0..TRIES {
        hash = hash.wrapping_add(0x9e37_79b9);
        let at = service.maglev_offset.wrapping_add(hash::slot(hash, service.maglev_len));
        if backend_in(at)
            .is_some_and(|other| other != id && (tries >= CHOOSY_TRIES || !is_silent(other)))
        {
            return at.wrapping_add(1);
        }
    }
    0
}

/// The backend at an index of `MAGLEV`.
#[inline(always)]
pub fn backend_in(slot: u32) -> Option<u64> {
    Some(balance::endpoint(*MAGLEV.get(slot)?)).filter(|id| *id != 0)
}

/// Whether a service has no backend, not even a draining one. Returns `false` if `SERVICES` has no
/// entry for it, because the map is then damaged and the daemon will repair it.
#[inline(always)]
pub fn is_empty(index: u32) -> bool {
    get!(SERVICES, &index).is_some_and(|it| it.maglev_len == 0 && it.flags & SERVICE_DRAINING == 0)
}

/// Whether a backend is known to belong to another service.
#[inline(always)]
pub fn is_foreign(backend: &Endpoint, service: &Service) -> bool {
    // The identity 0 is an unknown one.
    backend.identity != service.identity && backend.identity != 0 && service.identity != 0
}

/// Whether a service has no backend for a new flow.
#[inline(always)]
pub fn is_unserved(index: u32) -> bool {
    get!(SERVICES, &index).is_some_and(|it| it.maglev_len == 0)
}

/// Returns the next of a service's `len` slots, in round-robin order.
#[inline(always)]
fn turn(index: u32, len: u32) -> u32 {
    let turns = TURNS.get_ptr_mut(index % TURNS_CAPACITY).map_or(0, |turns| add(turns, 1));
    turns.checked_rem(len.into()).unwrap_or(0) as u32
}

/// Returns the slot of the backend table whose backend has the fewest flows per unit of weight.
///
/// Ties go to the first slot from `start`, which rotates. That spreads a burst of new flows, which
/// do not count as load until they are established.
///
/// This is inlined because another frame would overflow the stack on older kernels, which round
/// each frame up to 32 bytes.
#[inline(always)]
fn least_loaded(service: &Service, start: u32) -> u32 {
    let (mut best, mut least) = (start, u64::MAX);
    for step in 0..balance::COMPARED_MAX {
        if step >= service.maglev_len {
            break;
        }
        let at = start.wrapping_add(step).checked_rem(service.maglev_len).unwrap_or(0);
        let Some(&slot) = MAGLEV.get(service.maglev_offset.wrapping_add(at)) else { break };
        let id = balance::endpoint(slot);
        let open = get!(LOADS, &id).map_or(0, |load| load.open);
        let expired = get!(EXPIRED, &id).copied().unwrap_or(0);
        let pressure = balance::pressure(Load::established(open, expired), slot);
        if pressure < least {
            (best, least) = (at, pressure);
        }
    }
    best
}
