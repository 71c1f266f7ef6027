//! Keeps the room of a task or container that has ended for its successor.
//!
//! The records do not say whether one will follow, so the room is kept for a limited time. It is
//! kept by service, since the successor may have other ports. Containers count as one service.

use std::{collections::BTreeMap, time::Duration};

use mesh_types::ServiceId;

use super::{Claim, PortKey, entries::Entries};

/// A container that keeps failing waits for up to a minute.
pub(super) const KEPT_FOR: Duration = Duration::from_secs(90);

/// Some room for the tasks of each service.
pub(super) type Shares = BTreeMap<ServiceId, Entries>;

/// The ports of each service's tasks, with their room.
pub(super) type Holdings = BTreeMap<ServiceId, BTreeMap<PortKey, Entries>>;

/// What a service's tasks had before one of them ended.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Peak {
    service: ServiceId,
    ports: BTreeMap<PortKey, Entries>,
    /// When it was first aged.
    since: Option<Duration>,
}

impl Peak {
    fn entries(&self) -> Entries {
        self.ports.values().copied().sum()
    }
}

/// The recent peaks that their services have not reached again.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Vacated(Vec<Peak>);

impl Vacated {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Notes which part of their room the tasks still use. Returns what is kept beyond that.
    pub(super) fn follow(&mut self, before: Holdings, claims: &BTreeMap<PortKey, Claim>) -> Shares {
        let mut used = Shares::new();
        for (service, ports) in before {
            let entries: Entries = ports.values().copied().sum();
            let still_used = ports.iter().filter_map(|(port, entries)| {
                let claim = claims.get(port).filter(|claim| is_of_task(claim, service))?;
                Some(claim.room.entries().at_most(*entries))
            });
            let still_used: Entries = still_used.sum();
            used.insert(service, still_used);

            self.0.retain(|peak| peak.service != service || !entries.holds(peak.entries()));
            if !still_used.holds(entries) {
                self.0.push(Peak { service, ports, since: None });
            }
        }

        // No successor can have a port that has gone to somebody else, so its room goes along.
        for Peak { service, ports, .. } in &mut self.0 {
            ports
                .retain(|port, _| claims.get(port).is_none_or(|claim| is_of_task(claim, *service)));
        }
        self.0.retain(|peak| !peak.ports.is_empty());

        let mut kept = Shares::new();
        for peak in &self.0 {
            let used = used.get(&peak.service).copied().unwrap_or_default();
            let share = kept.entry(peak.service).or_default();
            *share = share.at_least(peak.entries().without(used));
        }
        kept
    }

    /// No more than this is kept.
    pub(super) fn bound(&self) -> Entries {
        self.0.iter().map(Peak::entries).sum()
    }

    /// Returns whether some room is no longer kept.
    pub(super) fn age(&mut self, now: Duration) -> bool {
        let count = self.0.len();
        self.0.retain_mut(|peak| now < *peak.since.get_or_insert(now) + KEPT_FOR);
        self.0.len() < count
    }
}

fn is_of_task(claim: &Claim, service: ServiceId) -> bool {
    claim.service == service && claim.room.is_of_task
}
