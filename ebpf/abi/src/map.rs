//! The names of the BPF maps, which are used both in the object file and for their pins in bpffs.

/// The version of a map's layout. The map is pinned at `v<version>/maps/<name>`.
///
/// Raise it when the value grows, when a field changes its meaning, or when an array needs more
/// entries. [`FLOWS`] and [`FLOWS_NEW`] always have the same version.
#[must_use]
pub fn version(name: &str) -> u32 {
    match name {
        OUTCOMES | OWN_BACKENDS | SENT_TO => 5,
        super::share::SHARES | super::share::SURPLUS => 5,
        ROUTES => 4,
        ADDRESSES | ENDPOINTS | PORTS | SERVICES | MAGLEV | LOADS | EXPIRED => 3,
        FLOWS | FLOWS_NEW | COUNTERS | AFFINITY | BINDINGS | SHARED_PORTS => 3,
        super::esp::PEERS | super::esp::INBOUND => 3,
        _ if super::traffic::MAPS.contains(&name) => 3,
        _ if super::policy::MAPS.contains(&name) => 3,
        _ => super::SCHEMA,
    }
}

/// hash: `AddrKey` -> `AddrValue`.
pub const ADDRESSES: &str = "ADDRESSES";
/// hash: endpoint id `u64` -> `Endpoint`.
pub const ENDPOINTS: &str = "ENDPOINTS";
/// hash: ifindex `u32` -> `Port`.
pub const PORTS: &str = "PORTS";
/// hash: node number `u64` -> `Node`.
pub const NODES: &str = "NODES";
/// hash: VTEP `Addr` -> node number `u64`; used to check that a tunnel packet comes from a node.
pub const VTEPS: &str = "VTEPS";
/// hash: index `u32` -> `Service`.
pub const SERVICES: &str = "SERVICES";
/// hash: `PublishedKey` -> `Published`.
pub const PUBLISHED: &str = "PUBLISHED";
/// hash: `BindingKey` -> ifindex `u32`. The published port answers only on that interface, or on
/// all interfaces if the value is 0.
pub const BINDINGS: &str = "BINDINGS";
/// hash: `BindingKey` -> `Published`. If several containers publish the same port at different
/// addresses, this selects the container. An entry for the unspecified address matches all other
/// addresses of its family.
pub const SHARED_PORTS: &str = "SHARED_PORTS";
/// LRU hash: `AffinityKey` -> `Affinity`; the backend that each client last used. The BPF programs
/// write it.
pub const AFFINITY: &str = "AFFINITY";
/// array, mmapable: the services' backend tables, for every balancing algorithm. Each table is a
/// slice of `u64`, whose offset and length are in `SERVICES`.
pub const MAGLEV: &str = "MAGLEV";
/// hash: the node's own addresses `Addr` -> `u32`, which is [`super::ADDR_ANSWERS`] if published
/// ports answer at the address.
pub const LOCAL_ADDRS: &str = "LOCAL_ADDRS";
/// LPM trie: `RangeKey` -> `u32`. If the value is [`super::ADDR_ANSWERS`], published ports answer
/// at every address in the range, unless a host route forwards that address elsewhere.
pub const LOCAL_RANGES: &str = "LOCAL_RANGES";
/// hash: endpoint id `u64` -> MAC (6 bytes). It lists the interfaces whose MAC the user chose. All
/// other MACs are derived from the endpoint id.
pub const FIXED_MACS: &str = "FIXED_MACS";
/// LPM trie: `RouteKey` -> `Route`; the ranges for which a service is an overlay's gateway.
pub const ROUTES: &str = "ROUTES";
/// array of one `u64`, not pinned: until when the lists of multicast groups hold, in nanoseconds of
/// `CLOCK_MONOTONIC`. Only a running daemon hears of new listeners, so later each group goes to
/// every node.
pub const GROUPS_UNTIL: &str = "GROUPS_UNTIL";
/// array of one `Config`.
pub const CONFIG: &str = "CONFIG";
/// per-CPU array: `Counter` -> `u64`.
pub const COUNTERS: &str = "COUNTERS";
/// hash: `FlowKey` -> `Flow`; established flows. The BPF programs write it, and user space removes
/// the entries for which `mesh_ebpf_core::flow::expired` is true.
pub const FLOWS: &str = "FLOWS";
/// LRU hash: `FlowKey` -> `Flow`; half-open and closing flows. The BPF programs write it.
pub const FLOWS_NEW: &str = "FLOWS_NEW";
/// array: ifindex of a task's veth, modulo the capacity -> `u64`. The BPF programs set it to
/// non-zero once the task has sent to a VIP. Until then, packets to the task skip the flow look-up.
pub const VIP_CLIENTS: &str = "VIP_CLIENTS";
/// array: service index, modulo the capacity -> `u64`; the counter with which the BPF programs pick
/// backends in round-robin order.
pub const TURNS: &str = "TURNS";
/// hash: endpoint id `u64` -> `Load`; each backend's flow counts. The BPF programs write it, and
/// user space removes an entry together with its endpoint.
pub const LOADS: &str = "LOADS";
/// hash: endpoint id `u64` -> `u64`; how many of a backend's flows timed out without being closed.
/// User space removes such flows, so `LOADS` still counts them as open. The backend's load is the
/// count in `LOADS` minus this value.
pub const EXPIRED: &str = "EXPIRED";
/// hash of one entry at most: 0 `u32` -> ifindex `u32`. Packets that IPVS should balance are
/// redirected to this interface, which leads to IPVS's network namespace.
pub const IPVS: &str = "IPVS";
/// hash: endpoint id `u64` -> `Outcomes`. The BPF programs write it for watched services, and user
/// space removes the entries of other backends.
pub const OUTCOMES: &str = "OUTCOMES";
/// LRU hash: endpoint id `u64` -> identity `u64`; the service of each backend of published ports
/// that this node has or had. User space writes it, and removes nothing.
pub const OWN_BACKENDS: &str = "OWN_BACKENDS";
/// array, mmapable: a byte for each [mark](super::sent_to_mark), eight in an entry. The programs
/// set it when they tunnel a packet to the node, and user space clears it.
pub const SENT_TO: &str = "SENT_TO";
