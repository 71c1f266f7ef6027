//! Notices clients that wait in vain for a server that speaks first, as with SMTP or MySQL.
//!
//! They send nothing, like bare TCP checks. But checks close at once, and the balancer spreads them
//! over all backends alike.

use mesh_net_types::{balance::Algorithm, load::Outcomes};

use crate::service::Service;

/// Below this probability, it is no chance that a backend got only checks.
const CHANCE_MAX: f64 = 1e-9;
/// A connection that this many polls in a row have seen is no check.
const POLLS_MIN: u32 = 2;

/// Whether each backend gets the same mix of checks and clients. Otherwise one may get only checks.
pub(super) fn spreads_checks(service: &Service) -> bool {
    service.affinity.is_none()
        && !matches!(service.algorithm, Algorithm::SourceHash | Algorithm::LeastConnections)
}

/// What has happened since a backend's last answer.
#[derive(Debug, Clone, Default)]
pub(super) struct Ungreeted {
    /// The connections that it has accepted.
    accepted: u64,
    /// Those that all backends of its service have accepted, and their answers.
    all_accepted: u64,
    all_answered: u64,
    /// The least number of its open connections.
    open_min: Option<u64>,
    /// At how many polls in a row it had more.
    polls_above: u32,
}

impl Ungreeted {
    /// Takes what one poll has added to the backend's counts, and to those of its whole service.
    pub(super) fn record(&mut self, own: Outcomes, all: Outcomes) {
        if own.answers.answered() > 0 {
            *self = Self::default();
        } else if self.accepted > 0 || own.accepted > 0 {
            self.accepted += own.accepted;
            self.all_accepted += all.accepted;
            self.all_answered += all.answers.answered();
        }
    }

    /// Counts the backend's open connections, unless it is idle.
    pub(super) fn count_open(&mut self, count: impl FnOnce() -> u64) {
        if self.accepted == 0 && self.open_min.is_some() {
            return;
        }

        let open = count();
        if self.open_min.is_some_and(|least| open > least) {
            self.polls_above = self.polls_above.saturating_add(1);
        } else {
            self.open_min = Some(open);
            self.polls_above = 0;
        }
    }

    /// The connections that the backend should have answered, or 0 if all may be checks.
    pub(super) fn clients(&self) -> u64 {
        let empty = self.all_accepted.saturating_sub(self.all_answered).max(self.accepted);
        let share = empty as f64 / self.all_accepted.max(1) as f64;
        let chance = share.powf(self.accepted as f64);

        if self.polls_above >= POLLS_MIN && chance < CHANCE_MAX { self.accepted } else { 0 }
    }
}
