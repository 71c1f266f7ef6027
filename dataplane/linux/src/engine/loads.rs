//! Counts the flows that this node has assigned to each backend.
//!
//! The BPF programs keep the counts in `LOADS`. When the daemon removes an expired flow, it cannot
//! decrement that map without losing their concurrent updates. So it counts such flows in
//! `EXPIRED`, and readers subtract that count.

use std::{cell::LazyCell, collections::BTreeMap};

use mesh_dataplane::{BackendState, Key, Op};
use mesh_net_types::{
    balance::Weight,
    ids::{EndpointId, NetworkId, ServiceId},
};

use super::Engine;
use crate::{bpf::Bpf, codec};

/// A backend, with the flows that this node has assigned to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BackendLoad {
    /// The backend's network.
    pub network: NetworkId,
    /// The backend's service.
    pub service: ServiceId,
    /// The backend's endpoint.
    pub endpoint: EndpointId,
    /// Whether the backend gets new flows from this node.
    pub state: BackendState,
    /// The backend's weight.
    pub weight: Weight,
    /// Flows that are established now.
    pub flows: u64,
    /// All flows so far.
    pub total: u64,
}

impl Engine {
    /// Lowers each backend's load by the number of its flows that
    /// [`FlowTable::forget`](crate::floating::FlowTable::forget) has removed.
    pub fn count_ended(&mut self, ended: BTreeMap<EndpointId, u64>) {
        for (backend, flows) in ended {
            for _ in 0..flows {
                self.bpf.count_expired(backend.get());
            }
        }
    }

    /// Says to which nodes packets are tunnelled.
    #[must_use]
    pub fn sent_to(&self) -> crate::SentTo {
        self.bpf.sent_to.clone()
    }

    /// Lists a service's backends as of the last reconciliation, each with its current flow counts.
    /// This works the same with the eBPF and the IPVS balancer.
    #[must_use]
    pub fn loads(&self, service: ServiceId) -> Vec<BackendLoad> {
        let services = self.progress.last.iter().flat_map(|desired| &desired.services);
        let mut loads = BTreeMap::new();
        for entry in services.filter(|entry| entry.id == service) {
            for backend in &entry.backends {
                let (flows, total) = self.bpf.load_of(backend.endpoint.get());
                // A backend may be listed twice: for the routing mesh, and later for a host port.
                // Keep the first entry.
                loads.entry(backend.endpoint).or_insert(BackendLoad {
                    network: entry.network,
                    service,
                    endpoint: backend.endpoint,
                    state: backend.state,
                    weight: backend.weight,
                    flows,
                    total,
                });
            }
        }
        loads.into_values().collect()
    }
}

impl Bpf {
    /// Returns two counts for an endpoint: the flows that are established now, and all flows so
    /// far.
    pub(super) fn load_of(&self, endpoint: u64) -> (u64, u64) {
        let load = self.loads.get(&endpoint.to_ne_bytes()).ok().flatten();
        let load = load.as_deref().and_then(codec::load).unwrap_or_default();
        (mesh_ebpf_abi::Load::established(load.open, self.expired_of(endpoint)), load.total)
    }

    fn expired_of(&self, endpoint: u64) -> u64 {
        let count = self.expired.get(&endpoint.to_ne_bytes()).ok().flatten();
        count.and_then(|bytes| bytes.try_into().ok()).map_or(0, u64::from_ne_bytes)
    }

    /// Records that user space has removed an established flow to this endpoint.
    pub(super) fn count_expired(&self, endpoint: u64) {
        if self.load_of(endpoint).0 > 0 {
            let count = self.expired_of(endpoint) + 1;
            // If `EXPIRED` is full, the flow keeps counting as open until its backend is removed.
            let _ = self.expired.put(&endpoint.to_ne_bytes(), &count.to_ne_bytes());
        }
    }

    /// Deletes the flow counts of every endpoint that `ops` deletes.
    pub(super) fn forget_loads(&self, ops: &[Op]) {
        // During an upgrade, delete from the earlier version of `LOADS` too. An entry left there
        // would be copied to the current map again, and never be removed.
        let earlier = LazyCell::new(|| self.earlier_loads());
        for op in ops {
            if let Op::Delete { key: Key::Endpoint(endpoint), .. } = op {
                for map in [&self.loads, &self.expired].into_iter().chain(earlier.iter()) {
                    // Errors are ignored. Most endpoints have no entry to delete anyway.
                    let _ = map.delete(&endpoint.get().to_ne_bytes());
                }
            }
        }
    }
}
