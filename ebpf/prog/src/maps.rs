//! The map declarations. `mesh-ebpf-abi` defines the keys and values, and documents who writes each
//! map. The loader may change any capacity, except that of a single-entry array. The flow tables
//! are in [`flow_tables`].

pub mod flow_tables;

use core::intrinsics::{AtomicOrdering::SeqCst, atomic_xadd};

use aya_ebpf::{
    bindings::{BPF_F_MMAPABLE, BPF_F_NO_PREALLOC},
    macros::map,
    maps::{Array, HashMap, LpmTrie, LruHashMap, PerCpuArray},
};
use mesh_ebpf_abi::{
    AFFINITY_CAPACITY, Addr, AddrKey, AddrValue, Affinity, AffinityKey, BindingKey,
    COUNTERS_CAPACITY, Config, Counter, ENDPOINTS_CAPACITY, Endpoint, Load, Node, Port, Published,
    PublishedKey, Route, SENT_TO_CAPACITY, SHARED_PORTS_CAPACITY, Service, TURNS_CAPACITY,
    VIP_CLIENTS_CAPACITY, policy::POLICIES_CAPACITY,
};

/// The capacity of the maps that user space fills. Entries are allocated on demand.
const RECORDS: u32 = 1 << 16;
/// The maximum number of backends whose flows a node counts.
const BACKENDS: u32 = 1 << 17;
/// The maximum number of interfaces that other container runtimes can attach on a node.
const ATTACHED: u32 = 1 << 14;
/// The number of its latest backends whose service a node remembers.
const REMEMBERED: u32 = 1 << 12;
/// The total number of slots in all balancing tables.
const MAGLEV_SLOTS: u32 = 1 << 20;

#[map]
pub static ADDRESSES: HashMap<AddrKey, AddrValue> =
    HashMap::with_max_entries(ENDPOINTS_CAPACITY, BPF_F_NO_PREALLOC);
#[map]
pub static ENDPOINTS: HashMap<u64, Endpoint> =
    HashMap::with_max_entries(ENDPOINTS_CAPACITY, BPF_F_NO_PREALLOC);
#[map]
pub static PORTS: HashMap<u32, Port> = HashMap::with_max_entries(RECORDS, BPF_F_NO_PREALLOC);
#[map]
pub static NODES: HashMap<u64, Node> = HashMap::with_max_entries(RECORDS, BPF_F_NO_PREALLOC);
#[map]
pub static VTEPS: HashMap<Addr, u64> = HashMap::with_max_entries(RECORDS, BPF_F_NO_PREALLOC);
#[map]
pub static SERVICES: HashMap<u32, Service> = HashMap::with_max_entries(RECORDS, BPF_F_NO_PREALLOC);
#[map]
pub static PUBLISHED: HashMap<PublishedKey, Published> =
    HashMap::with_max_entries(RECORDS, BPF_F_NO_PREALLOC);
#[map]
pub static SHARED_PORTS: HashMap<BindingKey, Published> =
    HashMap::with_max_entries(SHARED_PORTS_CAPACITY, BPF_F_NO_PREALLOC);
#[map]
pub static BINDINGS: HashMap<BindingKey, u32> =
    HashMap::with_max_entries(RECORDS, BPF_F_NO_PREALLOC);
#[map]
pub static AFFINITY: LruHashMap<AffinityKey, Affinity> =
    LruHashMap::with_max_entries(AFFINITY_CAPACITY, 0);
#[map]
pub static MAGLEV: Array<u64> = Array::with_max_entries(MAGLEV_SLOTS, BPF_F_MMAPABLE);
#[map]
pub static LOCAL_ADDRS: HashMap<Addr, u32> = HashMap::with_max_entries(RECORDS, BPF_F_NO_PREALLOC);
#[map]
pub static LOCAL_RANGES: LpmTrie<Addr, u32> = LpmTrie::with_max_entries(RECORDS, 0);
#[map]
pub static ROUTES: LpmTrie<AddrKey, Route> = LpmTrie::with_max_entries(RECORDS, 0);
#[map]
pub static FIXED_MACS: HashMap<u64, [u16; 3]> =
    HashMap::with_max_entries(ATTACHED, BPF_F_NO_PREALLOC);
#[map]
pub static POLICY_NETNS: HashMap<u32, i32> =
    HashMap::with_max_entries(POLICIES_CAPACITY, BPF_F_NO_PREALLOC);
#[map]
pub static CONFIG: Array<Config> = Array::with_max_entries(1, 0);
#[map]
pub static COUNTERS: PerCpuArray<u64> = PerCpuArray::with_max_entries(COUNTERS_CAPACITY, 0);
#[map]
pub static VIP_CLIENTS: Array<u64> = Array::with_max_entries(VIP_CLIENTS_CAPACITY, 0);
#[map]
pub static SENT_TO: Array<[u8; 8]> = Array::with_max_entries(SENT_TO_CAPACITY, BPF_F_MMAPABLE);
#[map]
pub static TURNS: Array<u64> = Array::with_max_entries(TURNS_CAPACITY, 0);
#[map]
pub static LOADS: HashMap<u64, Load> = HashMap::with_max_entries(BACKENDS, BPF_F_NO_PREALLOC);
#[map]
pub static EXPIRED: HashMap<u64, u64> = HashMap::with_max_entries(BACKENDS, BPF_F_NO_PREALLOC);
#[map]
pub static OWN_BACKENDS: LruHashMap<u64, u64> = LruHashMap::with_max_entries(REMEMBERED, 0);
#[map]
pub static IPVS: HashMap<u32, u32> = HashMap::with_max_entries(1, BPF_F_NO_PREALLOC);

/// `BPF_NOEXIST`: an insertion fails if the key exists.
pub const NO_EXIST: u64 = 1;

/// Looks up a key in a BPF map, and returns a shared reference to the value.
macro_rules! get {
    ($map:expr, $key:expr) => {
        // SAFETY: RCU keeps the entry alive for the program's run. A reader can see a half-updated
        // entry only in a preallocated map. The maps that user space updates are not preallocated,
        // and a half-updated flow is harmless because each of its fields is used on its own.
        unsafe { $map.get($key) }
    };
}
pub(crate) use get;

/// A volatile read. Use it if another CPU or user space may write the field at any time, or if the
/// compiler must not keep it in a register.
macro_rules! load {
    ($place:expr) => {
        // SAFETY: the field is an aligned integer in a map's entry, whose memory lives at least
        // as long as the program runs.
        unsafe { (&raw const $place).read_volatile() }
    };
}
pub(crate) use load;

/// An index of [`COUNTERS`].
pub struct Index(u32);

impl From<Counter> for Index {
    fn from(counter: Counter) -> Self {
        Self(counter as u32)
    }
}

impl From<u32> for Index {
    fn from(index: u32) -> Self {
        Self(index)
    }
}

/// Counts a packet.
#[inline(always)]
pub fn count(counter: impl Into<Index>) {
    if let Some(value) = COUNTERS.get_ptr_mut(counter.into().0) {
        // SAFETY: the entry is this CPU's own. A program that is preempted here may lose a count.
        unsafe { *value = (*value).wrapping_add(1) }
    }
}

/// The node's settings.
#[inline(always)]
pub fn config() -> Result<&'static Config, Counter> {
    CONFIG.get(0).ok_or(Counter::DropHelper)
}

/// Atomically adds to a number in a shared map, and returns the previous value. It uses `SeqCst`,
/// because with relaxed ordering LLVM would emit the instruction that returns no value.
#[inline(always)]
pub fn add(at: *mut u64, amount: u64) -> u64 {
    // SAFETY: callers pass a field of a map's entry, which is aligned and alive. `core` offers no
    // atomic addition for this target, though the instruction set has one.
    unsafe { atomic_xadd::<u64, u64, { SeqCst }>(at, amount) }
}
