//! Remembers the addresses of external DNS names beyond their TTLs. A network policy rule for a
//! name is often added long after a task resolved the name and connected, and must then allow that
//! connection.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use mesh_net_types::TaskId;

use super::{
    Grant, Source,
    reply::{ADDRESSES_MAX, Reply},
};

pub(super) const NAMES_MAX: usize = 4096;
/// The maximum number of addresses in the history of DNS answers, summed over all names.
const GRANTS_MAX: usize = 32_768;
/// How many of the tasks that asked for a name are remembered.
const ASKERS_MAX: usize = 16;

type Key = (Source, Arc<str>);

/// A bounded history of DNS answers. When it is full, it evicts the least recently answered name.
#[derive(Default)]
pub(super) struct History {
    /// Each DNS name with its addresses. The key is a counter's value at the name's latest answer,
    /// so the least recently answered name comes first.
    names: BTreeMap<u64, (Key, Vec<Grant>)>,
    serials: HashMap<Key, u64>,
    askers: HashMap<Key, Vec<TaskId>>,
    last_serial: u64,
    grants: usize,
}

impl History {
    /// Adds a reply's addresses to the history. Addresses from earlier replies for the same name
    /// are kept too.
    pub(super) fn insert(&mut self, source: Source, reply: Reply) {
        let key: Key = (source, reply.name.into());
        self.last_serial += 1;
        let serial = self.serials.insert(key.clone(), self.last_serial);
        let known = serial.and_then(|serial| self.names.remove(&serial));
        let (key, mut grants) = known.unwrap_or((key, Vec::new()));
        self.grants -= grants.len();
        for grant in reply.grants {
            match grants.iter_mut().find(|known| known.address == grant.address) {
                Some(known) => known.until_secs = known.until_secs.max(grant.until_secs),
                None => grants.push(grant),
            }
        }
        if grants.len() > ADDRESSES_MAX {
            grants.sort_by_key(|grant| Reverse(grant.until_secs));
            grants.truncate(ADDRESSES_MAX);
        }
        self.grants += grants.len();
        self.names.insert(self.last_serial, (key, grants));
        while self.names.len() > NAMES_MAX || self.grants > GRANTS_MAX {
            let Some((_, (key, grants))) = self.names.pop_first() else { break };
            self.serials.remove(&key);
            self.askers.remove(&key);
            self.grants -= grants.len();
        }
    }

    /// Notes that a task was given the addresses of a known name.
    pub(super) fn asked(&mut self, task: TaskId, source: Source, name: &str) {
        let key: Key = (source, name.into());
        if self.serials.contains_key(&key) {
            let askers = self.askers.entry(key).or_default();
            if !askers.contains(&task) {
                askers.truncate(ASKERS_MAX - 1);
                askers.insert(0, task);
            }
        }
    }

    /// Lists all names with the tasks that asked for them, the newest first.
    pub(super) fn all(&self) -> impl Iterator<Item = (&[TaskId], &str, &[Grant])> {
        let names = self.names.values().rev();
        names.filter_map(|(key, grants)| Some((&self.askers.get(key)?[..], &*key.1, &grants[..])))
    }

    /// Lists the DNS names that were resolved through one of the upstream servers in `sources`,
    /// each with the addresses from the answers.
    pub(super) fn newest_first(
        &self,
        sources: &BTreeSet<Source>,
    ) -> impl Iterator<Item = (&str, &[Grant])> {
        let names = self.names.values().rev().filter(|((source, _), _)| sources.contains(source));
        names.map(|((_, name), grants)| (&**name, grants.as_slice()))
    }
}
