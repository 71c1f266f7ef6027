//! Takes a failed node out of the balancing without waiting for a round.
//!
//! A round can wait for seconds: for `nft`, or for the kernel's lock on links and routes (RTNL),
//! which all namespaces share. So another thread patches the maps in place. It marks the node's
//! endpoints, and gives their slots and routes to other backends. It adds, moves and removes no
//! entry, so a plan that is under way stays valid. The next round writes the exact tables.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::{Arc, Weak, atomic::Ordering},
};

use mesh_dataplane::{Key, Op, Value};
use mesh_ebpf_abi::{self as abi, EP_CLOSED, EP_DRAINING, EP_WITHDRAWN};
use mesh_ebpf_core::balance;
use mesh_net_types::{
    NodeNumber,
    record::{EndpointState, RecordSet},
    traffic::Identity,
};
use parking_lot::Mutex;

use crate::{
    bpf_sys::{RawMap, SharedArray},
    codec::{bytes, is_exit, parse},
    error::OpError,
};

/// The nodes whose endpoints get no new flows, by the kind of network.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Withdrawn {
    pub clear: BTreeSet<NodeNumber>,
    pub encrypted: BTreeSet<NodeNumber>,
}

impl Withdrawn {
    /// The nodes that `other` lacks.
    #[must_use]
    pub fn without(&self, other: &Self) -> Self {
        Self { clear: &self.clear - &other.clear, encrypted: &self.encrypted - &other.encrypted }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.clear.is_empty() && self.encrypted.is_empty()
    }
}

/// Lets any thread withdraw nodes. It does nothing once its engine is gone.
#[derive(Debug, Clone)]
pub struct Withdrawals(Weak<Patches>);

impl Withdrawals {
    /// Withdraws these nodes until the next
    /// [`Engine::follow_withdrawn`](crate::Engine::follow_withdrawn). Returns whether they have
    /// any endpoints.
    ///
    /// # Errors
    /// The kernel has refused to read or write a map.
    pub fn add(&self, records: &RecordSet, nodes: &Withdrawn) -> io::Result<bool> {
        let Some(patches) = self.0.upgrade() else { return Ok(false) };
        if nodes.is_empty() {
            return Ok(false);
        }

        let new = Pending::find(records, nodes);
        if new.endpoints.is_empty() {
            return Ok(false);
        }
        patches.add(new)?;
        Ok(true)
    }
}

/// A service on a network: its identity, and the VNI.
type Group = (u64, u32);

/// The withdrawals that the engine may not know yet.
#[derive(Debug, Default)]
struct Pending {
    nodes: Withdrawn,
    endpoints: BTreeMap<u64, Group>,
    /// The other ready endpoints of those groups, oldest first.
    others: BTreeMap<Group, Vec<u64>>,
}

impl Pending {
    fn find(records: &RecordSet, nodes: &Withdrawn) -> Self {
        let mut pending = Self { nodes: nodes.clone(), ..Self::default() };
        for network in records.networks.values() {
            let withdrawn = if network.encrypted { &nodes.encrypted } else { &nodes.clear };
            let group = |service| (Identity::of_service(service).bits(), network.vni.get());
            let (failed, others): (Vec<_>, Vec<_>) = records
                .endpoints_on(network.id)
                .partition(|endpoint| withdrawn.contains(&endpoint.node));

            for endpoint in failed {
                pending.endpoints.insert(endpoint.id.get(), group(endpoint.service));
                pending.others.entry(group(endpoint.service)).or_default();
            }
            for endpoint in others {
                if endpoint.state == EndpointState::Ready
                    && let Some(ready) = pending.others.get_mut(&group(endpoint.service))
                {
                    ready.push(endpoint.id.get());
                }
            }
        }
        pending
    }
}

/// The maps that name backends, and what has been patched in them. The patches bypass the engine's
/// cached copies.
#[derive(Debug)]
pub(crate) struct Patches {
    endpoints: RawMap,
    services: RawMap,
    routes: RawMap,
    maglev: Arc<SharedArray>,
    /// Held for each write to these maps, and never for anything slower.
    pending: Mutex<Pending>,
}

impl Patches {
    pub(crate) fn new(
        endpoints: RawMap,
        services: RawMap,
        routes: RawMap,
        maglev: Arc<SharedArray>,
    ) -> Arc<Self> {
        Arc::new(Self { endpoints, services, routes, maglev, pending: Mutex::default() })
    }

    pub(crate) fn handle(self: &Arc<Self>) -> Withdrawals {
        Withdrawals(Arc::downgrade(self))
    }

    /// Whether a patch may change this object.
    pub(crate) fn may_change(key: &Key) -> bool {
        matches!(key, Key::Endpoint(_) | Key::Table(_) | Key::Gateway(..))
    }

    pub(crate) fn are_pending(&self) -> bool {
        !self.pending.lock().endpoints.is_empty()
    }

    /// Lets rounds overwrite the patches, and returns the nodes that they were for.
    pub(crate) fn release(&self) -> Withdrawn {
        std::mem::take(&mut *self.pending.lock()).nodes
    }

    /// Runs `apply`, and patches what it has written, since its plan may be older than a
    /// withdrawal.
    pub(crate) fn keep_through(
        &self,
        op: &Op,
        apply: impl FnOnce() -> Result<(), OpError>,
    ) -> Result<(), OpError> {
        if !Self::may_change(op.key()) && !matches!(op.key(), Key::Service(_)) {
            return apply();
        }

        let pending = self.pending.lock();
        apply()?;

        let Op::Put { key, value, .. } = op else { return Ok(()) };
        if pending.endpoints.is_empty() {
            return Ok(());
        }

        match (key, value) {
            (Key::Endpoint(id), _) if pending.endpoints.contains_key(&id.get()) => {
                self.mark(id.get())?;
            }
            (Key::Table(offset), Value::Table(table)) => {
                self.patch_table(&pending, *offset, table.len());
            }
            (_, Value::Service(entry)) => {
                self.patch_table(&pending, entry.offset, entry.len as usize);
            }
            (Key::Gateway(..), _) => self.patch_routes(&pending)?,
            _ => {}
        }
        Ok(())
    }

    fn add(&self, new: Pending) -> io::Result<()> {
        let mut pending = self.pending.lock();
        pending.nodes.clear.extend(new.nodes.clear);
        pending.nodes.encrypted.extend(new.nodes.encrypted);
        pending.endpoints.extend(&new.endpoints);
        pending.others.extend(new.others);

        for id in new.endpoints.keys() {
            self.mark(*id)?;
        }

        for (_, value) in self.services.dump(usize::MAX)? {
            if let Some(service) = parse::<abi::Service>(&value)
                && pending.others.contains_key(&(service.identity, service.vni))
            {
                self.patch_table(&pending, service.maglev_offset, service.maglev_len as usize);
            }
        }
        self.patch_routes(&pending)
    }

    fn endpoint(&self, id: u64) -> io::Result<Option<abi::Endpoint>> {
        Ok(self.endpoints.get(&bytes(&id))?.and_then(|value| parse(&value)))
    }

    /// The mark overrides affinities and the choices of IPVS, and moves unanswered connections.
    fn mark(&self, id: u64) -> io::Result<()> {
        let Some(mut endpoint) = self.endpoint(id)? else { return Ok(()) };
        endpoint.flags |= EP_WITHDRAWN;
        self.endpoints.put(&bytes(&id), &bytes(&endpoint))
    }

    /// The endpoints that can take new flows in place of a withdrawn one, oldest first.
    fn substitutes(&self, pending: &Pending, withdrawn: u64) -> Vec<u64> {
        let is_serving = |id: &u64| {
            let entry = self.endpoint(*id).ok().flatten();
            entry.is_some_and(|entry| entry.flags & (EP_WITHDRAWN | EP_DRAINING | EP_CLOSED) == 0)
        };

        let others = pending.endpoints.get(&withdrawn).and_then(|group| pending.others.get(group));
        others.into_iter().flatten().copied().filter(is_serving).collect()
    }

    /// A table without any substitute stays as it is, because the probes may be wrong.
    fn patch_table(&self, pending: &Pending, offset: u32, len: usize) {
        let mut failed = Vec::new();
        let mut others = Vec::new();
        for slot in self.maglev.slots().iter().skip(offset as usize).take(len) {
            let value = slot.load(Ordering::Relaxed);
            if pending.endpoints.contains_key(&balance::endpoint(value)) {
                failed.push(slot);
            } else {
                others.push(value);
            }
        }

        // Copying the table's other slots keeps its weights and preferences.
        let Some(first) = failed.first() else { return };
        if others.is_empty() {
            others = self.substitutes(pending, balance::endpoint(first.load(Ordering::Relaxed)));
        }

        for (slot, other) in failed.iter().zip(others.iter().cycle()) {
            slot.store(*other, Ordering::Release);
        }
    }

    fn patch_routes(&self, pending: &Pending) -> io::Result<()> {
        for (key, value) in self.routes.dump(usize::MAX)? {
            if let Some(route) = parse::<abi::Route>(&value)
                && !is_exit(&key)
                && let Some(&endpoint) = self.substitutes(pending, route.endpoint).first()
            {
                self.routes.put(&key, &bytes(&abi::Route { endpoint, ..route }))?;
            }
        }
        Ok(())
    }
}
