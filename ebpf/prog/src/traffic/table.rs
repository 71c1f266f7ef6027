//! The table of connection counts, its quotas, and the queue of events.
//!
//! The BPF programs never evict an entry. If there is no room for a connection's key, the
//! connection is *folded*: it is counted without its external peer's address, and if that fails
//! too, without its port.

use aya_ebpf::{
    bindings::{BPF_F_MMAPABLE, BPF_F_NO_PREALLOC},
    macros::map,
    maps::{Array, HashMap, Queue},
};
use mesh_ebpf_abi::traffic::{
    CAPACITY, Counts, EVENTS_CAPACITY, Event, Key, PEER_ADDRESS, PEER_OTHER, POOL, PROBE_TOS,
    QUOTA, state,
};
use mesh_ebpf_core::traffic;

use crate::{
    flows,
    global::argument,
    maps::{NO_EXIST, add, get},
    packet::{opaque, settle, zero},
};

#[map]
static TRAFFIC: HashMap<Key, Counts> = HashMap::with_max_entries(CAPACITY, BPF_F_NO_PREALLOC);
#[map]
static TRAFFIC_DENIED: HashMap<Key, Counts> =
    HashMap::with_max_entries(CAPACITY, BPF_F_NO_PREALLOC);
#[map]
static TRAFFIC_QUOTAS: HashMap<Key, u64> =
    HashMap::with_max_entries(2 * CAPACITY, BPF_F_NO_PREALLOC);
#[map]
static TRAFFIC_STATE: Array<u64> = Array::with_max_entries(state::LEN, BPF_F_MMAPABLE);
#[map]
static TRAFFIC_EVENTS: Queue<Event> = Queue::with_max_entries(EVENTS_CAPACITY, 0);

/// A change to the counts.
#[repr(C)]
pub struct Update {
    /// The connection to count. If it is neither new nor refused, only its last-seen time is
    /// updated.
    pub event: Event,
    /// 1 if the event only guesses which end is the server. A wrong guess should match no entry. So
    /// the update does not fall back to the catch-all entry with port 0, which would match either
    /// way.
    pub is_guess: u32,
}

/// Whether a packet with this TOS byte is a probe of `doctor` or `trace`.
#[inline(always)]
pub fn is_probe(tos: u8) -> bool {
    tos & !3 == PROBE_TOS && flows::now() < read(state::PROBES_UNTIL_NS)
}

/// Counts a connection, and queues its event if a listener is active.
#[inline(always)]
pub fn apply(update: &mut Update) {
    let Update { event, is_guess } = update;
    if event.opened | event.refused != 0
        && event.at_ns < read(state::LISTEN_UNTIL_NS)
        && TRAFFIC_EVENTS.push(&*event, 0).is_err()
    {
        increment(state::LOST_EVENTS);
    }
    let mut is_counted = traffic_count(event) != 0;
    if is_counted {
        return;
    }
    if event.key.peer_kind == PEER_ADDRESS {
        (event.key.peer_kind, event.key.peer) = (PEER_OTHER, [zero(), zero()]);
        is_counted = traffic_count(event) != 0;
    }
    if !is_counted && *is_guess == 0 {
        event.key.port_be = 0;
        is_counted = traffic_count(event) != 0;
    }
    if event.opened != 0 {
        increment(if is_counted { state::FOLDED } else { state::OVERFLOW });
    }
}

/// Adds an event to the counts for its key. A missing entry is created only for a new connection.
/// Returns 0 if there is still no entry. This is a [global](crate::global) function.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn traffic_count(event: *mut Event) -> u32 {
    // SAFETY: the callers make the pointer from an exclusive reference.
    let Some(event) = (unsafe { argument(event) }) else { return 0 };
    let mut found = table(event).get_ptr_mut(&copy(&event.key));
    if found.is_none() && event.opened != 0 && has_room(event) {
        create(event);
        found = table(event).get_ptr_mut(&copy(&event.key));
    }
    let Some(counts) = found else { return 0 };
    // SAFETY: RCU keeps the entry alive for the program's run.
    unsafe {
        (*counts).last_ns = event.at_ns;
        if event.opened != 0 {
            add(&raw mut (*counts).connections, 1);
        }
        if event.refused != 0 {
            add(&raw mut (*counts).refused, 1);
        }
    }
    1
}

#[inline(always)]
fn table(event: &Event) -> &'static HashMap<Key, Counts> {
    if event.key.violation == 0 { &TRAFFIC } else { &TRAFFIC_DENIED }
}

/// Whether an entry may be created for this key. Two limits apply: the quota of the key's workload
/// or pair of peers, and a pool that all workloads share. The check is not atomic, so racing CPUs
/// may exceed a limit by one entry each.
#[inline(always)]
fn has_room(Event { key, .. }: &Event) -> bool {
    if !key.has_quota() {
        return true;
    }
    let used = get!(TRAFFIC_QUOTAS, &key.quota()).copied().unwrap_or(0);
    used < QUOTA && traffic::pool(key, used).is_none_or(|pool| read(pool) < POOL)
}

/// Creates an empty entry and counts it against its quota, unless the table is full or another CPU
/// has just created it.
#[inline(always)]
fn create(event: &mut Event) {
    settle(event);
    let is_created = {
        let (none, now) = (zero(), event.at_ns);
        let empty = Counts { connections: none, refused: none, created_ns: now, last_ns: now };
        table(event).insert(&copy(&event.key), &empty, NO_EXIST).is_ok()
    };
    if !is_created || !event.key.has_quota() {
        return;
    }
    let quota = event.key.quota();
    let _ = TRAFFIC_QUOTAS.insert(&quota, &0, NO_EXIST);
    let used = TRAFFIC_QUOTAS.get_ptr_mut(&quota).map_or(QUOTA, |used| add(used, 1));
    if let Some(pool) = traffic::pool(&event.key, used) {
        increment(pool);
    }
}

/// Copies a key to the stack. Passing one word through `opaque` keeps LLVM from compiling the copy
/// to a call of `memmove`, which is a loop in BPF.
#[inline(always)]
fn copy(key: &Key) -> Key {
    Key { peer: [opaque(key.peer[0] as usize) as u64, key.peer[1]], ..*key }
}

#[inline(always)]
fn read(index: u32) -> u64 {
    TRAFFIC_STATE.get(index).copied().unwrap_or(0)
}

#[inline(always)]
fn increment(index: u32) {
    if let Some(value) = TRAFFIC_STATE.get_ptr_mut(index) {
        add(value, 1);
    }
}
