//! How large the maps are.

use mesh_ebpf_abi::{AFFINITY_CAPACITY, ENDPOINTS_CAPACITY, OUTCOMES_CAPACITY, map, policy, share};

use super::shares::{LRU_TABLES, SURPLUS_DIVISOR};

/// The map of fragmented datagrams and its usual capacity. It is not pinned.
const FRAGMENTS: (&str, u32) = ("FRAGMENTS", 4096);
/// The least capacity of an LRU map, for each possible CPU. Older kernels, such as Linux 6.1, hand
/// each CPU 128 free entries at a time, and evict live ones to find them. Newer ones keep half of a
/// map out of those reserves, and so does this.
const LRU_ENTRIES_PER_CPU: u32 = 256;
/// The maps of the smallest machines are so many times smaller than the default.
const DIVISOR_MAX: u32 = 16;
/// `FLOWS` has one entry in reserve for so many, which `mesh_ebpf_core::share::has_room` needs.
const FLOWS_PER_RESERVED: u32 = 24;

/// The capacity of each map, in entries. Each one limits what the node can hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MapSizes {
    /// The capacity of `ENDPOINTS`, which holds the endpoints of all networks that have tasks on
    /// this node. `ADDRESSES` gets the same capacity. `LOADS` and `EXPIRED`, which count each
    /// backend's flows, get half as much. The larger maps that have no field here shrink with it,
    /// to no less than a sixteenth.
    pub endpoints: u32,
    /// The capacity of `SERVICES` (services with VIPs or published ports) and of `PUBLISHED` (the
    /// ports).
    pub services: u32,
    /// The total number of slots in all services' Maglev tables. For example, a service with 3 to
    /// 10 backends takes 1021 slots. If there is no room for those, it gets only one slot per
    /// backend.
    pub maglev: u32,
    /// The capacity of the table of established flows. Each flow takes two entries, and a million
    /// entries take 160 MiB. A reserve for other workloads comes on top, also of `flows_new`.
    pub flows: u32,
    /// Half-open and closing flows.
    pub flows_new: u32,
    /// The capacity of `POLICY_RULES`, which all network policy rules on the node share.
    pub policy_rules: u32,
}

impl Default for MapSizes {
    fn default() -> Self {
        Self {
            endpoints: ENDPOINTS_CAPACITY,
            services: 32_768,
            maglev: mesh_dataplane::tables::CAPACITY,
            flows: 1 << 20,
            flows_new: 1 << 18,
            policy_rules: policy::RULES_CAPACITY,
        }
    }
}

impl MapSizes {
    /// The sizes for a machine with this many bytes of memory. From about 4 GiB on they are the
    /// default. The balancing tables never shrink, because all nodes must choose the same backends.
    #[must_use]
    pub fn for_memory(bytes: u64) -> Self {
        // The kernel keeps some memory for itself, so a machine reports less than it has.
        let (flows, records) = match bytes >> 20 {
            3072.. => (1, 1),
            1536.. => (4, 1),
            768.. => (16, 4),
            _ => (64, 16),
        };
        let full = Self::default();
        Self {
            endpoints: full.endpoints / records,
            services: full.services / records,
            flows: full.flows / flows,
            flows_new: full.flows_new / flows,
            ..full
        }
    }

    fn divisor(&self) -> u32 {
        (ENDPOINTS_CAPACITY / self.endpoints.max(1)).clamp(1, DIVISOR_MAX)
    }

    /// The entries of a shared table that one workload can count on.
    fn assured(&self, table: &str) -> u32 {
        match table {
            map::FLOWS => self.flows,
            map::FLOWS_NEW => self.flows_new,
            map::AFFINITY => AFFINITY_CAPACITY / self.divisor(),
            policy::STREAMS => policy::STREAMS_CAPACITY / self.divisor(),
            policy::DATAGRAMS => policy::DATAGRAMS_CAPACITY / self.divisor(),
            _ => policy::RESOLVED_CAPACITY / self.divisor(),
        }
    }

    /// Those entries, and the ones that shares keep free for the workload's neighbours.
    fn with_reserve(&self, table: &str) -> u32 {
        let assured = self.assured(table);
        let reserve = match table {
            map::FLOWS => assured.div_ceil(FLOWS_PER_RESERVED),
            policy::RESOLVED => assured / 4,
            _ => assured * (SURPLUS_DIVISOR - 1),
        };
        assured.saturating_add(reserve)
    }

    /// Whether a table of this capacity gets shares. Without its reserve they would take entries
    /// that a workload can count on.
    pub(super) fn has_shares(&self, table: &str, capacity: u64) -> bool {
        capacity >= u64::from(self.with_reserve(table))
    }

    /// Whether a pinned `FLOWS` of this capacity stays. The reserve alone is not worth a migration,
    /// which needs the memory twice, and again at a downgrade.
    pub(super) fn keeps_flow_table(&self, capacity: u32) -> bool {
        capacity == self.flows.max(1) || capacity == self.with_reserve(map::FLOWS)
    }

    /// The capacity of each map that these sizes decide, on a machine with `cpus` possible CPUs. A
    /// map that is pinned already keeps its own.
    pub(super) fn capacities(&self, cpus: u32) -> impl Iterator<Item = (&'static str, u32)> {
        let divisor = self.divisor();
        let records = [map::PORTS, map::NODES, map::VTEPS, map::BINDINGS, map::LOCAL_ADDRS];
        let record_capacity = (1 << 16) / divisor;

        // The smallest machines have no memory for the reserves of the LRU tables.
        let has_reserves = divisor < DIVISOR_MAX;
        let sized = |name: &'static str| {
            (name, if has_reserves { self.with_reserve(name) } else { self.assured(name) })
        };
        let rings = LRU_TABLES.map(|name| self.assured(name));
        let surplus: u32 = if has_reserves { rings.iter().sum() } else { 0 };

        let lru = LRU_TABLES.map(sized).into_iter().chain([sized(policy::RESOLVED), FRAGMENTS]);
        let lru = lru.map(move |(name, size)| (name, size.max(cpus * LRU_ENTRIES_PER_CPU)));
        lru.chain(records.map(|name| (name, record_capacity))).chain([
            (map::ADDRESSES, self.endpoints),
            (map::ENDPOINTS, self.endpoints),
            (map::LOADS, self.endpoints / 2),
            (map::EXPIRED, self.endpoints / 2),
            (map::OUTCOMES, OUTCOMES_CAPACITY / divisor),
            (map::SERVICES, self.services),
            (map::PUBLISHED, self.services),
            (map::MAGLEV, self.maglev),
            (map::FLOWS, self.with_reserve(map::FLOWS)),
            (share::SURPLUS, surplus),
            (policy::RULES, self.policy_rules),
            // Each entry belongs to an interface in `PORTS`.
            (policy::NAMESPACES, policy::POLICIES_CAPACITY.min(record_capacity)),
        ])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_small_lru_maps_grow_with_the_cpus() {
        let grown = |mib: u64, cpus| {
            let sizes = MapSizes::for_memory(mib << 20);
            let both = sizes.capacities(cpus).zip(sizes.capacities(1));
            Vec::from_iter(both.filter(|(many, one)| many != one).map(|(many, _)| many))
        };
        assert_eq!((grown(470, 4), grown(8000, 16)), (vec![], vec![]));
        assert_eq!(grown(470, 8), [(policy::RESOLVED, 2048)]);
        assert_eq!(grown(8000, 128), [(policy::RESOLVED, 32_768), (FRAGMENTS.0, 32_768)]);
    }

    #[test]
    fn only_a_table_with_room_to_spare_has_shares() {
        for mib in [900_u64, 8000] {
            let sizes = MapSizes::for_memory(mib << 20);
            for (name, size) in sizes.capacities(1) {
                if name == map::FLOWS || LRU_TABLES.contains(&name) {
                    assert!(sizes.has_shares(name, size.into()), "{name}");
                    assert!(!sizes.has_shares(name, sizes.assured(name).into()), "{name}");
                }
            }
        }
    }

    #[test]
    fn one_workload_gets_all_configured_flows() {
        for flows in [1024, 1 << 20, 1 << 24] {
            let sizes = MapSizes { flows, ..MapSizes::default() };
            let held = u64::from(flows - 1);
            let capacity = sizes.with_reserve(map::FLOWS);

            assert!(mesh_ebpf_core::share::has_room(held, held, capacity.into()));
            assert!(sizes.keeps_flow_table(flows) && sizes.keeps_flow_table(capacity));
        }
    }

    #[test]
    fn the_maps_hold_the_ports_that_the_stores_admit() {
        use mesh_net_types::port_ranges::{NODE_PAIRS_MAX, NODE_PORTS_MAX, NODE_SHARED_PAIRS_MAX};

        let full = Vec::from_iter(MapSizes::default().capacities(1));
        assert!(full.contains(&(map::PUBLISHED, NODE_PORTS_MAX as u32)));
        assert!(full.contains(&(map::BINDINGS, NODE_PAIRS_MAX as u32)));
        assert_eq!(mesh_ebpf_abi::SHARED_PORTS_CAPACITY as usize, NODE_SHARED_PAIRS_MAX);
    }
}
