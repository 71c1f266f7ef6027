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
    /// entries take 160 MiB.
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

    /// Whether an LRU table of this capacity gets shares. They must not take from a workload the
    /// long-lived entries that release 0.4 kept for it.
    pub(super) fn has_shares(&self, table: &str, capacity: u64) -> bool {
        let promised = match table {
            map::AFFINITY => AFFINITY_CAPACITY,
            policy::DATAGRAMS => policy::DATAGRAMS_CAPACITY,
            _ => 0,
        };
        capacity >= u64::from(promised / self.divisor() * SURPLUS_DIVISOR)
    }

    /// The capacity of each map that these sizes decide, on a machine with `cpus` possible CPUs. A
    /// map that is pinned already keeps its own.
    pub(super) fn capacities(&self, cpus: u32) -> impl Iterator<Item = (&'static str, u32)> {
        let divisor = self.divisor();
        // Shares keep a part of a table free. The smallest machines have no memory to add for it.
        let with_room =
            |full: u32, room: u32| if divisor < DIVISOR_MAX { full + room } else { full };
        let records = [map::PORTS, map::NODES, map::VTEPS, map::BINDINGS, map::LOCAL_ADDRS];
        let lru = [
            (map::AFFINITY, with_room(AFFINITY_CAPACITY, AFFINITY_CAPACITY)),
            (policy::RESOLVED, with_room(policy::RESOLVED_CAPACITY, policy::RESOLVED_CAPACITY / 4)),
            (policy::STREAMS, policy::STREAMS_CAPACITY),
            (policy::DATAGRAMS, with_room(policy::DATAGRAMS_CAPACITY, policy::DATAGRAMS_CAPACITY)),
        ];
        let lru = lru.map(|(name, full)| (name, full / divisor)).into_iter();
        let lru = lru.chain([FRAGMENTS, (map::FLOWS_NEW, self.flows_new)]);
        let shared = lru.clone().filter(|(name, _)| LRU_TABLES.contains(name));
        let surplus: u32 = shared.map(|(_, size)| size / SURPLUS_DIVISOR).sum();
        let lru = lru.map(move |(name, size)| (name, size.max(cpus * LRU_ENTRIES_PER_CPU)));
        lru.chain(records.map(|name| (name, (1 << 16) / divisor))).chain([
            (map::ADDRESSES, self.endpoints),
            (map::ENDPOINTS, self.endpoints),
            (map::LOADS, self.endpoints / 2),
            (map::EXPIRED, self.endpoints / 2),
            (map::OUTCOMES, OUTCOMES_CAPACITY / divisor),
            (map::SERVICES, self.services),
            (map::PUBLISHED, self.services),
            (map::MAGLEV, self.maglev),
            (map::FLOWS, self.flows),
            (share::SURPLUS, surplus),
            (policy::RULES, self.policy_rules),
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
            assert!(sizes.capacities(1).all(|(name, size)| sizes.has_shares(name, size.into())));
        }
        assert!(!MapSizes::default().has_shares(map::AFFINITY, 32_768));
    }

    #[test]
    fn the_maps_hold_the_ports_that_the_stores_admit() {
        use mesh_types::port_ranges::{NODE_PAIRS_MAX, NODE_PORTS_MAX, NODE_SHARED_PAIRS_MAX};

        let full = Vec::from_iter(MapSizes::default().capacities(1));
        assert!(full.contains(&(map::PUBLISHED, NODE_PORTS_MAX as u32)));
        assert!(full.contains(&(map::BINDINGS, NODE_PAIRS_MAX as u32)));
        assert_eq!(mesh_ebpf_abi::SHARED_PORTS_CAPACITY as usize, NODE_SHARED_PAIRS_MAX);
    }
}
