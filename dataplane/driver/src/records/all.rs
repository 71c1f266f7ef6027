//! Merges the cluster's records and the local store's records into one set, for the data plane and
//! the resolver.
//!
//! Each source publishes a task's records, including its network policy rules, before it assigns
//! the task. The merged set is built when it is read, so that it never lags behind a source and
//! keeps that guarantee. Without local records, the cluster's set is passed on unchanged. With
//! them, the cost of merging is proportional to the change.

use std::{collections::BTreeSet, sync::Arc};

use mesh_net_types::{
    NodeNumber, Revision,
    record::{Delta, EndpointRecord, Record, RecordKey, RecordSet},
};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::{History, Versions};

/// Numbers the versions of the local records, since the daemon's start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Generation(u64);

/// One version of the local store's records.
#[derive(Debug, Clone, Default)]
pub struct LocalRecords {
    pub generation: Generation,
    records: Arc<RecordSet>,
}

impl LocalRecords {
    /// Replaces the records with the endpoints of `new` and their networks, and returns whether
    /// anything changed. Networks without endpoints are dropped, since they need nothing from the
    /// kernel or the resolver.
    pub fn replace(&mut self, new: RecordSet) -> bool {
        let RecordSet { mut networks, endpoints, .. } = new;
        let used: BTreeSet<_> = endpoints.keys().map(|(network, _)| *network).collect();
        networks.retain(|id, _| used.contains(id));
        let new = RecordSet { networks, endpoints, ..RecordSet::default() };
        let differs = *self.records != new;
        if differs {
            *self = Self { generation: Generation(self.generation.0 + 1), records: Arc::new(new) };
        }
        differs
    }

    /// The keys at which two versions differ.
    fn difference(&self, other: &Self) -> Vec<RecordKey> {
        if self.generation == other.generation {
            return Vec::new();
        }
        let mut keys = Vec::new();
        for (a, b) in [(&self.records, &other.records), (&other.records, &self.records)] {
            let networks = a.networks.iter().filter(|(id, it)| b.networks.get(id) != Some(it));
            keys.extend(networks.map(|(id, _)| RecordKey::Network(*id)));
            let endpoints = a.endpoints.iter().filter(|(id, it)| b.endpoints.get(id) != Some(it));
            keys.extend(endpoints.map(|((network, id), _)| RecordKey::Endpoint(*network, *id)));
        }
        keys
    }
}

/// One version of all records.
#[derive(Debug, Clone, Default)]
pub struct Version {
    /// The merged cluster and local records. The set's revision, scopes and nodes come from the
    /// cluster alone.
    pub records: Arc<RecordSet>,
    pub local: LocalRecords,
    cluster: Arc<RecordSet>,
}

/// Watches all records. Each clone tracks which changes it has seen.
#[derive(Debug, Clone)]
pub struct AllRecords {
    /// This node's number in the data plane. It is written into the local store's endpoints when
    /// they are merged.
    node: NodeNumber,
    cluster: watch::Receiver<Arc<RecordSet>>,
    /// Which cluster records have changed recently. `None` outside a cluster.
    history: Option<History>,
    local: watch::Receiver<LocalRecords>,
    /// The cached result of the last merge. `None` while there are no local records to merge.
    merged: Arc<Mutex<Option<(Version, Versions)>>>,
}

impl AllRecords {
    /// The records of a member.
    pub fn new(
        node: NodeNumber,
        (cluster, history): (watch::Receiver<Arc<RecordSet>>, History),
        local: watch::Receiver<LocalRecords>,
    ) -> Self {
        Self { node, cluster, history: Some(history), local, merged: Arc::default() }
    }

    /// The records of a node outside any cluster.
    pub fn standalone(node: NodeNumber, local: watch::Receiver<LocalRecords>) -> Self {
        Self::frozen(node, Arc::default(), local)
    }

    /// The records of a node that gets no changes from its cluster.
    pub fn frozen(
        node: NodeNumber,
        cluster: Arc<RecordSet>,
        local: watch::Receiver<LocalRecords>,
    ) -> Self {
        let cluster = watch::channel(cluster).1;
        Self { node, cluster, history: None, local, merged: Arc::default() }
    }

    /// The other nodes of the cluster.
    pub(crate) fn peers(&self) -> BTreeSet<NodeNumber> {
        self.cluster.borrow().nodes.keys().copied().filter(|it| *it != self.node).collect()
    }

    /// Watches the cluster's records alone.
    pub fn cluster(&self) -> &watch::Receiver<Arc<RecordSet>> {
        &self.cluster
    }

    /// Whether the node is a member that lacks the cluster's records, because it has just joined or
    /// could not read the persisted ones.
    pub fn lack_cluster(&self) -> bool {
        self.history.is_some() && self.cluster.borrow().revision == Revision::MIN
    }

    /// Returns the current records.
    pub fn current(&self) -> Arc<RecordSet> {
        self.version().records
    }

    /// Returns the current version.
    pub fn version(&self) -> Version {
        // Read the cluster's and the local records under the lock, so that a concurrent caller
        // cannot replace the merged set with an older one.
        let mut merged = self.merged.lock();
        let cluster = Arc::clone(&self.cluster.borrow());
        let local = self.local.borrow().clone();
        let mut new = Version { records: Arc::clone(&cluster), local, cluster };
        if new.local.records.endpoints.is_empty() {
            *merged = None;
            return new;
        }
        let updated = merged.take().and_then(|(old, versions)| {
            let is_same = Arc::ptr_eq(&old.cluster, &new.cluster)
                && old.local.generation == new.local.generation;
            if !is_same {
                let delta = self.delta(&new, self.difference(&old, &new)?);
                drop(old);
                versions.modify(Some(delta.clone()), |records| {
                    records.apply(delta);
                    // Copy the node records as a whole. For peers behind the same NAT, this node
                    // switches them between public and private addresses by itself, so no delta
                    // reports that change.
                    if records.nodes != new.cluster.nodes {
                        records.nodes.clone_from(&new.cluster.nodes);
                    }
                    records.neighbours.clone_from(&new.cluster.neighbours);
                });
            }
            Some(versions)
        });
        let versions = updated.unwrap_or_else(|| {
            let mut records = RecordSet::clone(&new.cluster);
            records.apply(self.delta(&new, new.local.difference(&LocalRecords::default())));
            Versions::new(records)
        });
        new.records = versions.current();
        *merged = Some((new.clone(), versions));
        new
    }

    /// Returns the keys of all records that differ between two versions, and possibly some more.
    /// Returns `None` if the history of changes does not reach back to `old`.
    pub fn difference(&self, old: &Version, new: &Version) -> Option<BTreeSet<RecordKey>> {
        let mut keys = match Arc::ptr_eq(&old.cluster, &new.cluster) {
            true => BTreeSet::new(),
            false => self.history.as_ref()?.since(old.cluster.revision)?,
        };
        keys.extend(old.local.difference(&new.local));
        Some(keys)
    }

    /// Builds a delta that sets each of `keys` to its record in `version`, whether that is a
    /// cluster record or a local one.
    fn delta(&self, version: &Version, keys: impl IntoIterator<Item = RecordKey>) -> Delta {
        let Version { cluster, local, .. } = version;
        let (to, scopes) = (cluster.revision, cluster.scopes.clone());
        let mut delta = Delta { to, scopes, ..Delta::default() };
        let on_this_node = |record| match record {
            Record::Endpoint(it) => Record::Endpoint(EndpointRecord { node: self.node, ..it }),
            other => other,
        };
        for key in keys {
            match local.records.get(key).map(on_this_node).or_else(|| cluster.get(key)) {
                Some(record) => delta.upserts.push(record),
                None => delta.removals.push(key),
            }
        }
        delta
    }

    /// Waits until the cluster's or the local records change. A closed channel counts as never
    /// changing.
    pub async fn changed(&mut self) {
        tokio::select! {
            Ok(()) = self.cluster.changed() => {}
            Ok(()) = self.local.changed() => {}
            else => std::future::pending().await,
        }
    }

    /// Whether [`Self::changed`] would return at once.
    pub(crate) fn has_changed(&self) -> bool {
        self.cluster.has_changed().unwrap_or(false) || self.local.has_changed().unwrap_or(false)
    }

    /// Marks the cluster's and the local records as seen.
    pub fn mark_unchanged(&mut self) {
        self.cluster.mark_unchanged();
        self.local.mark_unchanged();
    }

    /// Waits for a version whose records satisfy `wanted`.
    pub async fn wait_for(&self, wanted: impl Fn(&RecordSet) -> bool) -> Version {
        let mut watched = self.clone();
        loop {
            watched.mark_unchanged();
            if let Some(version) = Some(watched.version()).filter(|it| wanted(&it.records)) {
                return version;
            }
            watched.changed().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use mesh_net_types::{
        EndpointId, NetworkId, TaskId, Vni,
        record::{EndpointState, NO_SERVICE, NetworkRecord, Scope},
    };

    use super::*;

    const BRIDGE: NetworkId = NetworkId::from_bits(1);
    const OVERLAY: NetworkId = NetworkId::from_bits(2);

    fn endpoint(network: NetworkId, id: u64, name: u64) -> Record {
        Record::Endpoint(EndpointRecord {
            id: EndpointId::new(1 + id).unwrap(),
            network,
            node: NodeNumber::MIN,
            address: [10, 0, 0, 2].into(),
            address6: None,
            task: TaskId::from_bits(1),
            task_name: name.to_string(),
            service: NO_SERVICE,
            state: EndpointState::Ready,
            host_ports: Vec::new(),
            bindings: Default::default(),
            aliases: Vec::new(),
            hostname: None,
            dotted_hostname: None,
            last_resort: false,
        })
    }

    fn bridge() -> RecordSet {
        let subnet = "172.17.0.0/16".parse().unwrap();
        let network = NetworkRecord::new(Vni::MIN, subnet, [172, 17, 0, 1].into());

        let mut records = RecordSet::default();
        records.insert(Record::Network(NetworkRecord { id: BRIDGE, ..network }));
        records
    }

    #[test]
    fn a_member_without_containers_gets_the_set_of_the_cluster_itself() {
        let (cluster, mut local) = (Versions::new(RecordSet::default()), LocalRecords::default());
        assert!(!local.replace(bridge()));
        let local = watch::channel(local).1;
        let feed = (cluster.subscribe(), cluster.history());
        let all = AllRecords::new(NodeNumber::MIN, feed, local.clone());
        assert!(Arc::ptr_eq(&all.current(), &cluster.current()));
        assert!(
            all.lack_cluster() && !AllRecords::standalone(NodeNumber::MIN, local).lack_cluster()
        );
    }

    #[test]
    fn every_version_is_the_union_of_its_sources_and_names_its_changes() {
        let mut seed = 1_u64;
        let mut random_below = |bound: u64| {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (seed >> 33) % bound
        };
        let (node, scope) = (NodeNumber::new(7).unwrap(), Scope::Network(OVERLAY));
        let cluster = Versions::new(RecordSet::default());
        let (local, mut own) = (watch::Sender::<LocalRecords>::default(), bridge());
        let feed = (cluster.subscribe(), cluster.history());
        let all = AllRecords::new(node, feed, local.subscribe());
        let (mut old, mut known) = (Version::default(), 0);
        for round in 1..2000 {
            match random_below(3) {
                0 => own.insert(endpoint(BRIDGE, random_below(3), round)),
                1 => own.remove(endpoint(BRIDGE, random_below(3), 0).key()),
                _ => cluster.apply(Delta {
                    to: Revision::new(round).unwrap(),
                    reset: [Scope::Cluster, scope]
                        .into_iter()
                        .filter(|_| random_below(40) == 0)
                        .collect(),
                    scopes: [Scope::Cluster, scope].into(),
                    upserts: vec![endpoint(OVERLAY, random_below(20), round)],
                    removals: vec![endpoint(OVERLAY, random_below(20), 0).key()],
                }),
            }
            local.send_if_modified(|local| local.replace(own.clone()));
            if random_below(2) == 0 {
                continue;
            }
            let (new, mut expected) = (all.version(), RecordSet::clone(&cluster.current()));
            for it in own.endpoints.values() {
                expected.networks.extend(own.networks.clone());
                expected.insert(Record::Endpoint(EndpointRecord { node, ..it.clone() }));
            }
            assert_eq!(*new.records, expected, "{round}");
            if let Some(keys) = all.difference(&old, &new) {
                known += 1;
                for (network, id) in old.records.endpoints.keys().chain(expected.endpoints.keys()) {
                    let key = RecordKey::Endpoint(*network, *id);
                    assert!(old.records.get(key) == expected.get(key) || keys.contains(&key));
                }
            }
            old = new;
        }
        assert!(known > 800, "{known}");
    }
}
