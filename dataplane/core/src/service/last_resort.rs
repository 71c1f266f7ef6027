//! Decides when a draining backend gets new flows again, if its service has no other.
//!
//! Most drains end within a moment. A client then does better to wait for the successor, as TCP
//! does by itself, than to reach a program that is closing its listener. So only a drain that lasts
//! makes its endpoints a last resort.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use mesh_net_types::record::{RecordKey, RecordSet};

use crate::eject::BackendKey;

/// With a node's tick of a second, this serves the SYN that a client repeats after 3 s.
const DELAY: Duration = Duration::from_millis(1500);

/// Since when this node has known each endpoint whose record offers it as a last resort.
#[derive(Debug, Default)]
pub struct LastResorts(BTreeMap<BackendKey, Duration>);

impl LastResorts {
    /// Takes note of new records. `changed` has the keys of those that differ, if they are known.
    pub fn follow(
        &mut self,
        records: &RecordSet,
        changed: Option<&BTreeSet<RecordKey>>,
        now: Duration,
    ) {
        let is_offered =
            |key: &BackendKey| records.endpoints.get(key).is_some_and(|record| record.last_resort);
        self.0.retain(|key, _| is_offered(key));

        let Some(changed) = changed else {
            for (key, _) in records.endpoints.iter().filter(|(_, record)| record.last_resort) {
                self.0.entry(*key).or_insert(now);
            }
            return;
        };
        for key in changed {
            if let RecordKey::Endpoint(network, id) = *key
                && is_offered(&(network, id))
            {
                self.0.entry((network, id)).or_insert(now);
            }
        }
    }

    /// The endpoints that have drained for long enough.
    #[must_use]
    pub fn due(&self, now: Duration) -> BTreeSet<BackendKey> {
        let due = self.0.iter().filter(|(_, since)| now.saturating_sub(**since) >= DELAY);
        due.map(|(key, _)| *key).collect()
    }
}
