//! What this node remembers about the services' backends, beyond their records.

use std::{collections::BTreeSet, time::Duration};

use mesh_dataplane::{
    Tables,
    eject::{BackendKey, Ejector},
    service::LastResorts,
};
use mesh_net_types::{
    ids::NodeNumber,
    record::{RecordKey, RecordSet},
};

use super::own_backends::OwnBackends;
use crate::clock::monotonic_ns;

/// The state that changes as backends come, fail and go.
#[derive(Debug)]
pub(super) struct Backends {
    /// The services' backend tables for the eBPF balancer.
    pub(super) tables: Tables,
    pub(super) ejector: Ejector,
    pub(super) own: OwnBackends,
    last_resorts: LastResorts,
}

impl Backends {
    /// `slots` is the capacity of the map `MAGLEV`.
    pub(super) fn new(slots: usize) -> Self {
        Self {
            tables: Tables::new(slots.try_into().unwrap_or(u32::MAX)),
            ejector: Ejector::default(),
            own: OwnBackends::default(),
            last_resorts: LastResorts::default(),
        }
    }

    pub(super) fn follow_changes(
        &mut self,
        node: NodeNumber,
        [old, new]: [&RecordSet; 2],
        keys: Option<&BTreeSet<RecordKey>>,
    ) {
        self.last_resorts.follow(new, keys, Duration::from_nanos(monotonic_ns()));
        self.own.follow(node, [old, new], keys);
    }

    pub(super) fn due_last_resorts(&self) -> BTreeSet<BackendKey> {
        self.last_resorts.due(Duration::from_nanos(monotonic_ns()))
    }
}
