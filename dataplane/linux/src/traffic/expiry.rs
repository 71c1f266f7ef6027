//! Decides which idle entries to remove from the BPF maps that count connections.

use std::{collections::BTreeMap, time::Duration};

use mesh_ebpf_abi::traffic::{CAPACITY, Counts, Key, PEER_ADDRESS, POOL, QUOTA};
use mesh_ebpf_core::traffic::pool;

/// The shorter idle timeout that applies when a port scan or a flood has left too little room for
/// new entries.
const CROWDED_IDLE: Duration = Duration::from_secs(600);
/// Once a map of connection counts has this many entries, the idle timeout is capped at
/// [`CROWDED_IDLE`]. A less crowded map keeps idle entries for longer, because counts in the kernel
/// survive a restart of the daemon.
const CROWDED_ENTRIES: usize = CAPACITY as usize / 4 * 3;

/// How many map entries are charged to each quota and pool. A quota limits the entries of one
/// workload or pair of peers. A pool is a limit that all workloads share.
#[derive(Default)]
pub(super) struct Usage {
    pub(super) quotas: BTreeMap<Key, u64>,
    pools: BTreeMap<u32, u64>,
}

impl Usage {
    pub(super) fn count<'a>(keys: impl Iterator<Item = &'a Key>) -> Self {
        let mut usage = Self::default();
        for key in keys.filter(|key| key.has_quota()) {
            let used = usage.quotas.entry(key.quota()).or_default();
            if let Some(pool) = pool(key, *used) {
                *usage.pools.entry(pool).or_default() += 1;
            }
            *used += 1;
        }
        usage
    }

    pub(super) fn pool(&self, index: u32) -> u64 {
        self.pools.get(&index).copied().unwrap_or(0)
    }

    /// Whether this key's quota or pool is exhausted, so that the BPF programs would count new
    /// ports or addresses under a catch-all key.
    fn is_crowded(&self, key: &Key) -> bool {
        let used = self.quotas.get(&key.quota()).copied().unwrap_or(0);
        used >= QUOTA || pool(key, used).is_some_and(|index| self.pool(index) >= POOL)
    }
}

/// The keys of the entries to remove from one table.
pub(super) fn expired(
    entries: &BTreeMap<Key, Counts>,
    now_ns: u64,
    max_idle: Duration,
) -> Vec<Key> {
    let usage = Usage::count(entries.keys());
    let max_idle =
        if entries.len() < CROWDED_ENTRIES { max_idle } else { max_idle.min(CROWDED_IDLE) };
    let is_expired = |key: &Key, counts: &Counts| {
        let idle = Duration::from_nanos(now_ns.saturating_sub(counts.last_ns));
        let is_dispensable = key.peer_kind == PEER_ADDRESS
            || (key.has_quota() && counts.connections <= counts.refused.max(1));
        idle >= max_idle || (idle >= CROWDED_IDLE && is_dispensable && usage.is_crowded(key))
    };
    entries.iter().filter(|(key, counts)| is_expired(key, counts)).map(|(key, _)| *key).collect()
}

#[cfg(test)]
mod tests {
    use mesh_ebpf_abi::traffic::{PEER_WORKLOAD, RESERVED_PORTS, state};

    use super::*;

    const KEY: Key = Key {
        workload: 1,
        peer: [2, 0],
        peer_kind: PEER_WORKLOAD,
        outbound: 0,
        violation: 0,
        protocol: 6,
        port_be: 80,
    };
    const ONCE: Counts = Counts { connections: 1, refused: 0, created_ns: 0, last_ns: 0 };

    fn expired_after_ten_minutes(keys: impl Iterator<Item = Key>) -> Vec<Key> {
        expired(&keys.map(|key| (key, ONCE)).collect(), 600_000_000_000, Duration::MAX)
    }

    #[test]
    fn denied_addresses_use_their_own_pool_and_expire_before_a_denied_service() {
        let denial = Key { violation: mesh_ebpf_abi::policy::INBOUND, ..KEY };
        let client =
            |n| Key { workload: n / QUOTA, peer: [n, 0], peer_kind: PEER_ADDRESS, ..denial };
        let flood = Vec::from_iter((0..POOL).map(client));
        let usage = Usage::count(flood.iter());
        assert_eq!(
            [state::ADDRESSES, state::VIOLATION_ADDRESSES].map(|it| usage.pool(it)),
            [0, POOL]
        );
        assert_eq!(expired_after_ten_minutes(flood.iter().copied().chain([denial])), flood);
    }

    #[test]
    fn a_crowded_table_gives_up_its_idle_entries() {
        for (entries, expected) in [(CROWDED_ENTRIES - 1, 0), (CROWDED_ENTRIES, CROWDED_ENTRIES)] {
            let keys = (0..entries as u64).map(|workload| Key { workload, ..KEY });
            assert_eq!(expired_after_ten_minutes(keys).len(), expected);
        }
    }

    #[test]
    fn a_scan_expires_early_and_other_traffic_does_not() {
        let entry = |client, port_be, refused: u64| {
            let key = Key { peer: [client, 0], port_be, ..KEY };
            (key, Counts { connections: 2, refused: 2 * refused, created_ns: 0, last_ns: 0 })
        };
        let mut scan: BTreeMap<_, _> = (2..QUOTA as u16).map(|port| entry(2, port, 1)).collect();
        let (unanswered, counts) = entry(2, 1, 0);
        scan.insert(unanswered, Counts { connections: 1, ..counts });
        let mut all = scan.clone();
        all.extend([entry(2, 80, 0), entry(2, 0, 1), entry(3, 81, 1)]);
        assert_eq!(Usage::count(all.keys()).pool(state::EXTRA_PORTS), QUOTA - RESERVED_PORTS);
        let after = |secs: u64| expired(&all, secs * 1_000_000_000, Duration::from_secs(3600));
        assert_eq!(after(599), []);
        assert_eq!(after(600), Vec::from_iter(scan.into_keys()));
        assert_eq!(after(3600).len(), all.len());
    }
}
