//! The record of where each slot's [local data](super::local_data) is.
//!
//! Services are recorded by name, so a home outlives its tasks and its service. It ends with its
//! volume. It ends with its node too, unless it has data or a service still writes there.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
};

use mesh_types::{NodeId, Revision};
use serde::{Deserialize, Serialize};

use super::local_data::Source;

/// Names one slot's use of one volume or host directory.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct HomeKey {
    /// The service's name. It is empty for a volume that was placed before any service wrote to it.
    pub service: String,
    pub source: Source,
    pub slot: u64,
}

/// The node with the copy that a slot uses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Home {
    pub node: NodeId,
    /// When `node` became the home, in ms since the epoch.
    pub since_ms: u64,
    /// When a task last started or stopped there, or 0 if that is unknown.
    pub used_ms: u64,
    /// The revision of that use. Unlike times, revisions of different leaders can be compared.
    pub used: Revision,
    /// The other nodes on which the slot has run since the operator's last choice, and when it last
    /// did. Each of their copies may have data that `node` lacks.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub others: BTreeMap<NodeId, u64>,
    /// The nodes whose copies a move or a choice has made obsolete. A prune may take those.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub given_up: BTreeSet<NodeId>,
    /// The names of the nodes that were removed from the cluster while they had a copy.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub removed_nodes: BTreeMap<NodeId, String>,
    /// The revision at which the slot got its first task with this source.
    pub made: Revision,
    /// Whether `node` has last reported that the volume is empty, or has only an image's files.
    /// A host path is blank if the slot uses it as scratch space.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_blank: bool,
}

impl Home {
    /// Whether the slot has several copies, of which the operator must choose one.
    #[must_use]
    pub fn is_undecided(&self) -> bool {
        !self.others.is_empty()
    }

    /// Whether the slot may have data that another node could not make.
    #[must_use]
    pub fn has_data(&self) -> bool {
        !self.is_blank || self.is_undecided()
    }

    /// Whether one of the slot's copies is on this node.
    #[must_use]
    pub fn has_copy_on(&self, node: NodeId) -> bool {
        self.node == node || self.others.contains_key(&node)
    }

    /// The home after the copy on `node` is gone, or `None` if that was the only one.
    pub(crate) fn without(mut self, node: NodeId) -> Option<Self> {
        if self.node == node {
            let (newest, used_ms) = self.others.iter().max_by_key(|(_, used_ms)| **used_ms)?;
            self.node = *newest;
            self.used_ms = *used_ms;
            self.is_blank = false;
        }

        self.given_up.remove(&node);
        self.others.retain(|other, _| ![node, self.node].contains(other));
        Some(self)
    }
}

/// All homes, by service and by source. They are stored as a list.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(from = "Vec<(HomeKey, Home)>", into = "Vec<(HomeKey, Home)>")]
pub struct Homes {
    rows: BTreeMap<HomeKey, Home>,
    /// The services that have a row for each source.
    services: BTreeMap<Source, BTreeSet<String>>,
}

/// A row of [`Homes`].
pub type HomeRow<'a> = (&'a HomeKey, &'a Home);

impl Homes {
    /// Whether no slot has a home.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// All rows, sorted by service, source and slot.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = HomeRow<'_>> {
        self.rows.iter()
    }

    /// The rows of all services that have used a source.
    pub fn of_source<'a>(&'a self, source: &'a Source) -> impl Iterator<Item = HomeRow<'a>> {
        self.services_of(source).flat_map(move |service| self.slots(service, source, 0..=u64::MAX))
    }

    pub(crate) fn get(&self, key: &HomeKey) -> Option<&Home> {
        self.rows.get(key)
    }

    pub(crate) fn get_mut(&mut self, key: &HomeKey) -> Option<&mut Home> {
        self.rows.get_mut(key)
    }

    pub(crate) fn services_of(&self, source: &Source) -> impl Iterator<Item = &String> {
        self.services.get(source).into_iter().flatten()
    }

    pub(crate) fn of_service<'a>(&'a self, service: &'a str) -> impl Iterator<Item = HomeRow<'a>> {
        let first = HomeKey { service: service.to_owned(), source: Source::new(""), slot: 0 };
        self.rows.range(first..).take_while(move |(key, _)| key.service == service)
    }

    /// One service's rows for one source.
    pub(crate) fn slots<'a>(
        &'a self,
        service: &str,
        source: &Source,
        slots: RangeInclusive<u64>,
    ) -> impl Iterator<Item = HomeRow<'a>> + use<'a> {
        let key = |slot| HomeKey { service: service.to_owned(), source: source.clone(), slot };
        self.rows.range(key(*slots.start())..=key(*slots.end()))
    }

    pub(crate) fn insert(&mut self, key: HomeKey, home: Home) {
        self.services.entry(key.source.clone()).or_default().insert(key.service.clone());
        self.rows.insert(key, home);
    }

    pub(crate) fn remove(&mut self, key: &HomeKey) -> Option<Home> {
        let home = self.rows.remove(key)?;

        let was_last = self.slots(&key.service, &key.source, 0..=u64::MAX).next().is_none();
        if was_last && let Some(services) = self.services.get_mut(&key.source) {
            services.remove(&key.service);
            if services.is_empty() {
                self.services.remove(&key.source);
            }
        }
        Some(home)
    }
}

impl From<Vec<(HomeKey, Home)>> for Homes {
    fn from(rows: Vec<(HomeKey, Home)>) -> Self {
        let mut homes = Self::default();
        rows.into_iter().for_each(|(key, home)| homes.insert(key, home));
        homes
    }
}

impl From<Homes> for Vec<(HomeKey, Home)> {
    fn from(homes: Homes) -> Self {
        homes.rows.into_iter().collect()
    }
}
