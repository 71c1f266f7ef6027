//! Keeps the room of a task or container that has ended for its successor.
//!
//! The records do not say whether one will follow, so the room is kept for a limited time. It is
//! kept by service, since the successor may have other ports. Containers count as one service.

use std::{collections::BTreeMap, time::Duration};

use mesh_types::ServiceId;

use super::entries::Entries;

/// A container that keeps failing waits for up to a minute.
pub(super) const KEPT_FOR: Duration = Duration::from_secs(90);

/// Some room for the tasks of each service.
pub(super) type Shares = BTreeMap<ServiceId, Entries>;

/// What a service's tasks had before one of them ended.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Peak {
    service: ServiceId,
    entries: Entries,
    /// When it was first aged.
    since: Option<Duration>,
}

/// The recent peaks that their services have not reached again.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Vacated(Vec<Peak>);

impl Vacated {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Notes which part of their room the tasks still use. Returns what is kept beyond that.
    pub(super) fn follow(&mut self, before: &Shares, used: &Shares) -> Shares {
        let used_by = |service: ServiceId| used.get(&service).copied().unwrap_or_default();
        for (&service, &entries) in before {
            self.0.retain(|peak| peak.service != service || !entries.holds(peak.entries));
            if !used_by(service).holds(entries) {
                self.0.push(Peak { service, entries, since: None });
            }
        }

        let mut kept = Shares::new();
        for peak in &self.0 {
            let share = kept.entry(peak.service).or_default();
            *share = share.at_least(peak.entries.without(used_by(peak.service)));
        }
        kept
    }

    /// No more than this is kept.
    pub(super) fn bound(&self) -> Entries {
        self.0.iter().map(|peak| peak.entries).sum()
    }

    /// Returns whether some room is no longer kept.
    pub(super) fn age(&mut self, now: Duration) -> bool {
        let count = self.0.len();
        self.0.retain_mut(|peak| now < *peak.since.get_or_insert(now) + KEPT_FOR);
        self.0.len() < count
    }
}
