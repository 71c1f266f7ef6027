//! Finds the policy records that a change of the store affects, and derives only those again.

use std::collections::{BTreeMap, BTreeSet};

use mesh_types::{policy::PolicyRecord, traffic::Identity};

use super::{Selector, ServiceView, closed_by, derive, identity_of, workloads};
use crate::store::{ObjectId, Store};

/// A many-to-many relation between objects and keys, which can be read from both sides.
#[derive(Debug)]
pub(super) struct Relation<K> {
    keys: BTreeMap<ObjectId, BTreeSet<K>>,
    objects: BTreeMap<K, BTreeSet<ObjectId>>,
}

impl<K> Default for Relation<K> {
    fn default() -> Self {
        Self { keys: BTreeMap::new(), objects: BTreeMap::new() }
    }
}

impl<K: Ord + Clone> Relation<K> {
    /// Replaces an object's keys. Returns the keys that it gained or lost.
    pub(super) fn set(&mut self, object: ObjectId, keys: BTreeSet<K>) -> BTreeSet<K> {
        let changed = &self.keys.remove(&object).unwrap_or_default() ^ &keys;
        for key in &changed {
            let objects = self.objects.entry(key.clone()).or_default();
            if keys.contains(key) {
                objects.insert(object);
            } else if objects.remove(&object) && objects.is_empty() {
                self.objects.remove(key);
            }
        }
        if !keys.is_empty() {
            self.keys.insert(object, keys);
        }
        changed
    }

    fn objects_with(&self, key: &K) -> impl Iterator<Item = ObjectId> {
        self.objects.get(key).into_iter().flatten().copied()
    }

    /// The policy identities of the workloads that are related to `key`.
    pub(super) fn identities(&self, key: &K) -> BTreeSet<Identity> {
        self.objects_with(key).filter_map(identity_of).collect()
    }
}

/// Tracks which store objects each workload's policy record is derived from. The index stays empty
/// until the cluster first uses network policy.
#[derive(Debug, Default)]
pub(crate) struct PolicyIndex {
    is_built: bool,
    /// The selectors that match each workload.
    selected_by: Relation<Selector>,
    /// The selectors with which each workload's policy rules refer to other workloads.
    selects: Relation<Selector>,
    /// Maps each service, task and attachment on a `mesh.policy=deny` network to the workloads that
    /// it is part of. Those workloads' connections are denied unless a rule allows them.
    closes: Relation<ObjectId>,
    /// The workloads that were on a network with `mesh.policy=deny` when their records were last
    /// derived.
    closed: BTreeSet<ObjectId>,
}

impl PolicyIndex {
    /// Updates the index after the store objects in `changes` have changed. `None` means that any
    /// object may have changed.
    ///
    /// Returns the workloads whose network policy may be affected, each with its current policy
    /// record, if any.
    pub(crate) fn update(
        &mut self,
        store: &Store,
        changes: Option<&BTreeSet<ObjectId>>,
    ) -> Vec<(Identity, Option<PolicyRecord>)> {
        let affected = match changes {
            Some(changes) if self.is_built => self.apply_changes(store, changes),
            _ if self.is_built || uses_policy(store, changes) => {
                self.is_built = true;
                let known = self.selected_by.keys.keys().chain(self.closes.keys.keys()).copied();
                let all = store.objects().chain(workloads(store)).chain(known).collect();
                self.apply_changes(store, &all)
            }
            _ => BTreeSet::new(),
        };
        let derived = |workload| Some((identity_of(workload)?, self.record(store, workload)));
        affected.into_iter().filter_map(derived).collect()
    }

    /// Updates the index for the changed objects. Returns the workloads whose policy records must
    /// be derived again.
    fn apply_changes(&mut self, store: &Store, changes: &BTreeSet<ObjectId>) -> BTreeSet<ObjectId> {
        let (mut affected, mut selectors) = (BTreeSet::new(), BTreeSet::new());
        let mut members = BTreeSet::new();
        for &object in changes {
            let closed = closed_by(store, object).into_iter().map(|(workload, _)| workload);
            members.extend(self.closes.set(object, closed.collect()));
            if identity_of(object).is_some() {
                affected.insert(object);
                selectors.extend(self.selected_by.set(object, Selector::all_of(store, object)));
            }
        }
        affected.extend(selectors.iter().flat_map(|selector| self.selects.objects_with(selector)));
        // A workload's connections are denied by default while any of its members (the service, a
        // task or an attachment) is on a `mesh.policy=deny` network. So its record changes only
        // when the first member joins such a network, or the last member leaves.
        for workload in members {
            let has_changed = match self.closes.objects.contains_key(&workload) {
                true => self.closed.insert(workload),
                false => self.closed.remove(&workload),
            };
            affected.extend(has_changed.then_some(workload));
        }
        affected
    }

    fn record(&mut self, store: &Store, workload: ObjectId) -> Option<PolicyRecord> {
        let mut looked_up = BTreeSet::new();
        let record = derive(store, workload, self.closed.contains(&workload), |selector| {
            let found = self.selected_by.identities(&selector);
            looked_up.insert(selector);
            found
        });
        self.selects.set(workload, looked_up);
        record
    }
}

/// Whether one of the changed objects has a policy label in effect.
fn uses_policy(store: &Store, changes: Option<&BTreeSet<ObjectId>>) -> bool {
    let Some(changes) = changes else { return !store.policy_users().is_empty() };
    changes.iter().any(|object| match *object {
        ObjectId::Service(id) => ServiceView::get(store, id)
            .is_some_and(|it| it.has_policy || super::confines(it.confinements)),
        ObjectId::Network(id) => store.denies(id),
        _ => false,
    })
}
