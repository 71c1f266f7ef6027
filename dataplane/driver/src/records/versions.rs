//! Publishes versions of the records at a cost proportional to each delta.
//!
//! Readers hold on to the current version, so it can seldom be changed in place. To avoid copying
//! it, an earlier version that no reader holds any more is brought up to date and reused.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::Arc,
};

use mesh_net_types::{
    EndpointId, Revision, ServiceId,
    record::{Delta, Record, RecordKey, RecordSet, Scope},
};
use parking_lot::Mutex;
use tokio::sync::watch;

/// The maximum number of earlier versions that are kept. The data plane, the resolver and the
/// encrypted link can each be reading a different one.
const SPARES_MAX: usize = 3;
/// The maximum number of deltas that are queued to bring an earlier version of the records (a
/// [`Spare`]) up to date.
const MISSED_MAX: usize = 256;
/// The maximum number of keys in the [`History`].
const KEYS_MAX: usize = 1024;

/// The keys that the latest deltas wrote or removed.
#[derive(Debug, Clone)]
pub struct History(Arc<Mutex<Keys>>);

#[derive(Debug, Default)]
struct Keys {
    /// The keys of the changed records, oldest change first. Each is paired with the record set's
    /// revision just before that change.
    keys: VecDeque<(Revision, RecordKey)>,
    /// The history is incomplete up to and including this revision. It can list only the changes
    /// since a later revision.
    forgotten: Option<Revision>,
}

impl History {
    /// Returns the keys of all records that have changed since `revision`, possibly with some extra
    /// keys. Returns `None` if the history does not reach back that far.
    pub(crate) fn since(&self, revision: Revision) -> Option<BTreeSet<RecordKey>> {
        let Keys { keys, forgotten } = &*self.0.lock();
        let later = keys.iter().rev().take_while(|(before, _)| *before >= revision);
        (*forgotten < Some(revision)).then(|| later.map(|(_, key)| *key).collect())
    }

    /// Starts over after a change whose keys are unknown.
    fn forget(&self, before: Revision) {
        *self.0.lock() = Keys { keys: VecDeque::new(), forgotten: Some(before) };
    }

    fn add(&self, before: &RecordSet, delta: &Delta) {
        // A delta can reset or drop a whole scope, and does not list the keys that this removes.
        let mut cleared = Vec::new();
        for scope in delta.reset.iter().chain(before.scopes.difference(&delta.scopes)) {
            let Scope::Network(id) = *scope else {
                return self.forget(before.revision);
            };
            let services = before.services.range((id, ServiceId::from_bits(0))..);
            let services = services.map(|((network, id), _)| RecordKey::Service(*network, *id));
            let endpoints = before.endpoints.range((id, EndpointId::MIN)..);
            let endpoints = endpoints.map(|((network, id), _)| RecordKey::Endpoint(*network, *id));
            cleared.extend(services.take_while(|key| key.scope() == *scope));
            cleared.extend(endpoints.take_while(|key| key.scope() == *scope));
        }
        let written = delta.upserts.iter().map(Record::key).chain(delta.removals.iter().copied());
        let Keys { keys, forgotten } = &mut *self.0.lock();
        for key in written.chain(cleared) {
            if keys.len() == KEYS_MAX {
                *forgotten = keys.pop_front().map(|(revision, _)| revision);
            }
            keys.push_back((before.revision, key));
        }
    }
}

/// An earlier version of the records, with the deltas since.
#[derive(Debug)]
struct Spare {
    records: Arc<RecordSet>,
    missed: Vec<Arc<Delta>>,
}

impl Spare {
    /// Applies the deltas that this version has missed, so that the result equals `current`.
    fn catch_up(self, current: &RecordSet) -> RecordSet {
        let mut records = Arc::unwrap_or_clone(self.records);
        self.missed.into_iter().for_each(|delta| records.apply(Arc::unwrap_or_clone(delta)));
        // Replaying the deltas is not enough for node records, so copy them. The record of a node
        // behind NAT can switch between its public and private addresses without a delta.
        if records.nodes != current.nodes {
            records.nodes.clone_from(&current.nodes);
        }
        records.neighbours.clone_from(&current.neighbours);
        records
    }
}

/// The current version of the node's records, and a few earlier versions. An earlier version is
/// updated and reused as the next one, which avoids copying all records.
#[derive(Debug)]
pub struct Versions {
    current: watch::Sender<Arc<RecordSet>>,
    /// Earlier versions for reuse, oldest first. They are accessed only under the lock of
    /// `current`.
    spares: Mutex<Vec<Spare>>,
    history: History,
}

impl Versions {
    /// Begins with these records. A set at revision 0 means that they are not known yet.
    pub fn new(records: RecordSet) -> Self {
        // The data plane starts with no records, and asks the history what has changed since
        // `Revision::MIN`. The history does not list the records that were loaded from disk, so
        // mark it as incomplete for that revision.
        let keys = Keys { forgotten: Some(Revision::MIN), ..Keys::default() };
        let history = History(Arc::new(Mutex::new(keys)));
        Self { current: watch::Sender::new(Arc::new(records)), spares: Mutex::default(), history }
    }

    /// Watches the current version.
    pub fn subscribe(&self) -> watch::Receiver<Arc<RecordSet>> {
        self.current.subscribe()
    }

    /// Returns the current version.
    pub fn current(&self) -> Arc<RecordSet> {
        Arc::clone(&self.current.borrow())
    }

    /// Returns the list of recent changes.
    pub fn history(&self) -> History {
        self.history.clone()
    }

    /// Publishes the version that a delta leads to. Deltas take effect in the order of the calls,
    /// so the caller must discard one that arrives after a newer one.
    pub fn apply(&self, delta: Delta) {
        self.modify(Some(delta.clone()), |records| records.apply(delta));
    }

    /// Publishes a new version of the records, made by `edit`.
    ///
    /// `edit` must apply `delta`, because earlier versions are brought up to date by replaying it.
    /// Beyond that, `edit` may change only `nodes` and `neighbours`.
    pub fn modify(&self, delta: Option<Delta>, edit: impl FnOnce(&mut RecordSet)) {
        // Freeing a version is slow, so discarded versions are dropped only after the new version
        // is published.
        let mut discarded = Vec::new();
        self.current.send_modify(|current| {
            let mut spares = self.spares.lock();
            if Arc::get_mut(current).is_none() {
                let free = spares.iter().position(|spare| Arc::strong_count(&spare.records) == 1);
                let next = match free {
                    Some(at) => spares.remove(at).catch_up(current),
                    None => RecordSet::clone(current),
                };
                let records = std::mem::replace(current, Arc::new(next));
                spares.push(Spare { records, missed: Vec::new() });
            }
            if delta.is_none() {
                self.history.forget(current.revision);
            }
            if let Some(delta) = delta.map(Arc::new) {
                self.history.add(current, &delta);
                spares.iter_mut().for_each(|spare| spare.missed.push(Arc::clone(&delta)));
            }
            let lagging = spares.iter().take_while(|spare| spare.missed.len() > MISSED_MAX).count();
            let surplus = lagging.max(spares.len().saturating_sub(SPARES_MAX));
            discarded.extend(spares.drain(..surplus));
            edit(Arc::make_mut(current));
        });
        drop(discarded);
    }

    /// Runs `work` while no other version can be published.
    pub fn locked(&self, work: impl FnOnce()) {
        self.current.send_if_modified(|_| {
            work();
            false
        });
    }
}

#[cfg(test)]
mod tests {
    use mesh_net_types::{NetworkId, record::ServiceRecord, spec::EndpointMode};

    use super::*;

    const NETWORK: NetworkId = NetworkId::from_bits(1);

    fn service(id: u64, name: u64) -> Record {
        Record::Service(ServiceRecord {
            network: NETWORK,
            id: ServiceId::from_bits(id.into()),
            name: name.to_string(),
            aliases: Vec::new(),
            mode: EndpointMode::Vip,
            vip: None,
            vip6: None,
            ports: Vec::new(),
            bindings: Default::default(),
            idle: false,
            balancing: Default::default(),
            stack: None,
            private_aliases: None,
        })
    }

    #[test]
    fn readers_of_any_version_get_the_next_one_and_all_keys_that_differ() {
        let mut seed = 1_u64;
        let mut random_below = |bound: u64| {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (seed >> 33) % bound
        };
        let (versions, mut expected) = (Versions::new(RecordSet::default()), RecordSet::default());
        let (mut readers, mut known) = (vec![versions.current(); 5], 0);
        for round in 0..1000 {
            let scope = Scope::Network(NETWORK);
            let mut upserts = vec![service(random_below(30), round)];
            // Now and then, add `KEYS_MAX` more upserts, so that the history of changed records
            // overflows and drops its earlier entries.
            upserts
                .extend(vec![service(0, round); if random_below(100) == 0 { KEYS_MAX } else { 0 }]);
            let delta = Delta {
                // Give some consecutive deltas the same revision. That happens in a real cluster
                // when a delta changes only which scopes (groups of records) the node receives.
                to: Revision::new(1 + round * 2 / 3).unwrap(),
                reset: (random_below(100) == 0).then_some(scope).into_iter().collect(),
                scopes: (random_below(100) > 0).then_some(scope).into_iter().collect(),
                upserts,
                removals: vec![service(random_below(30), 0).key()],
            };
            expected.apply(delta.clone());
            versions.apply(delta);
            assert_eq!(*versions.current(), expected);
            let Some(reader) = readers.get_mut(random_below(7) as usize) else { continue };
            let old = std::mem::replace(reader, versions.current());
            let Some(keys) = versions.history().since(old.revision) else { continue };
            known += 1;
            for key in old.services.keys().chain(expected.services.keys()) {
                let is_same = old.services.get(key) == expected.services.get(key);
                assert!(is_same || keys.contains(&RecordKey::Service(key.0, key.1)), "{round}");
            }
        }
        assert!(known > 400, "{known}");
    }
}
