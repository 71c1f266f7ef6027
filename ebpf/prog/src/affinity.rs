//! Affinity: a client's new flows go to the same backend as its previous flow.

use mesh_ebpf_abi::{
    Affinity, AffinityKey, EP_CLOSED, EP_DRAINING, EP_WITHDRAWN, FlowKey, Service, share::lru,
};
use mesh_ebpf_core::family::{Address, V6};

use crate::{
    balance::is_foreign,
    flows,
    global::argument,
    maps::{AFFINITY, ENDPOINTS, get},
    packet::opaque,
    share::{self, Lru},
};

const SECOND: u64 = 1_000_000_000;

#[inline(always)]
fn key_of(service: &Service, flow: &FlowKey) -> AffinityKey {
    AffinityKey { service: service.affinity_id, client: V6::narrow(flow.src).wide() }
}

#[inline(always)]
fn timeout_of(service: &Service) -> u64 {
    u64::from(service.affinity_secs) * SECOND
}

/// The backend recorded for the client, or 0 if there is none, the record has expired, or the
/// backend takes no new flows of this service.
#[inline(always)]
pub fn lookup(service: &Service, flow: &FlowKey) -> u64 {
    let Some(entry) = AFFINITY.get_ptr_mut(key_of(service, flow)) else { return 0 };
    // SAFETY: RCU keeps the entry's memory alive for the program's run, and it holds only integers.
    let Affinity { endpoint, last_ns, timeout_ns } = unsafe { entry.read() };
    let now = flows::now();
    let serves = get!(ENDPOINTS, &endpoint).is_some_and(|it| {
        it.vni == service.vni
            && it.flags & (EP_DRAINING | EP_WITHDRAWN | EP_CLOSED) == 0
            && !is_foreign(it, service)
    });
    if !serves || now.saturating_sub(last_ns) >= timeout_ns.min(timeout_of(service)) {
        return 0;
    }
    // SAFETY: RCU keeps the entry alive for the program's run, and it holds only integers.
    unsafe { ((*entry).last_ns, (*entry).timeout_ns) = (now, timeout_of(service)) };
    endpoint
}

/// Records the client's backend. If the map is full, the least recently used entry is evicted.
#[inline(always)]
pub fn remember(service: &Service, flow: &FlowKey, endpoint: u64) {
    let account = share::of(service.identity);
    let mut key = key_of(service, flow);
    opaque(room_for_client(&raw mut key, account.into()) as usize);

    let entry = Affinity { endpoint, last_ns: flows::now(), timeout_ns: timeout_of(service) };
    let _ = AFFINITY.insert(&key, entry, 0);
}

/// [`share::make_room`] in `AFFINITY`, as a [global](crate::global) function.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn room_for_client(key: *mut AffinityKey, account: u32) -> u32 {
    // SAFETY: the key is only read.
    let Some(key) = (unsafe { argument(key) }) else { return 0 };
    share::make_room::<Clients>(key, account as u16)
}

struct Clients;

impl Lru for Clients {
    type Key = AffinityKey;
    const INDEX: usize = lru::AFFINITY;

    #[inline(always)]
    fn last_ns(key: &AffinityKey) -> u64 {
        get!(AFFINITY, key).map_or(0, |entry| entry.last_ns)
    }

    #[inline(always)]
    fn evict(key: &AffinityKey) -> bool {
        let Some(entry) = get!(AFFINITY, key) else { return false };
        let is_valid = flows::now() < entry.last_ns.wrapping_add(entry.timeout_ns);
        let _ = AFFINITY.remove(key);
        is_valid
    }
}
