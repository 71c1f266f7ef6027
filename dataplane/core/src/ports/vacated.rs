//! Keeps the room of a task or container that has ended for its successor.
//!
//! The records do not say whether one will follow, so the room is kept for a limited time. It is
//! kept by service, since the successor may have other ports. Containers count as one service.
//! Whoever asks for the ended task's own ports may use their room too.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use mesh_net_types::ServiceId;

use super::{PortKey, entries::Entries};

/// A container that keeps failing waits for up to a minute.
pub(super) const KEPT_FOR: Duration = Duration::from_secs(90);

/// The room that is kept for the tasks of each service.
pub(super) type Shares = BTreeMap<ServiceId, Share>;

#[derive(Debug, Clone, Default)]
pub(super) struct Share {
    pub(super) entries: Entries,
    /// The ports that the ended tasks had.
    pub(super) ports: BTreeSet<PortKey>,
}

/// What has become of the room of one service's tasks in a round.
#[derive(Debug, Default)]
pub(super) struct Holding {
    pub(super) before: Entries,
    /// The part that is still claimed.
    pub(super) used: Entries,
    /// The ports that the service's tasks no longer claim.
    pub(super) left: BTreeSet<PortKey>,
}

/// What a service's tasks had before one of them ended.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Peak {
    service: ServiceId,
    entries: Entries,
    left: Arc<BTreeSet<PortKey>>,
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

    /// Notes which part of their room the tasks still use.
    pub(super) fn follow(&mut self, holdings: &BTreeMap<ServiceId, Holding>) {
        for (&service, Holding { before, used, left }) in holdings {
            self.0.retain(|peak| peak.service != service || !before.holds(peak.entries));
            if !used.holds(*before) {
                let left = Arc::new(left.clone());
                self.0.push(Peak { service, entries: *before, left, since: None });
            }
        }
    }

    /// The room that is kept beyond what is in use. `inherited` tells how much others use with the
    /// ports that a service's tasks have left.
    pub(super) fn kept(
        &self,
        holdings: &BTreeMap<ServiceId, Holding>,
        inherited: impl Fn(ServiceId, &BTreeSet<PortKey>) -> Entries,
    ) -> Shares {
        let mut kept = Shares::new();
        for peak in &self.0 {
            let used = holdings.get(&peak.service).map_or(Entries::NONE, |holding| holding.used);
            let vacant = peak.entries.without(used + inherited(peak.service, &peak.left));

            let share = kept.entry(peak.service).or_default();
            share.entries = share.entries.at_least(vacant);
            share.ports.extend(peak.left.iter());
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
