//! Decides when the connections of withheld [resets](super::resets) are looked for.
//!
//! Each report leads to a search, so each retransmission does. A last one precedes the reset.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use mesh_types::floating::{Ends, WithheldReset};

use super::turns::FLOWS_MAX;

/// This node may not know a new backend yet, or the backend's daemon may be restarting. The
/// programs withhold resets a little longer.
const SEARCH_TIMEOUT: Duration = Duration::from_millis(1500);
/// The most resets that wait. A further one is lost, and a retransmission draws another.
const WAITING_MAX: usize = 16 * FLOWS_MAX;
/// The most new reports in a request. The rest is left for the overdue resets.
pub(super) const REPORTS_MAX: usize = FLOWS_MAX * 3 / 4;

/// The resets that have not been sent.
#[derive(Default)]
pub(super) struct Searches(BTreeMap<Ends, Waiting>);

struct Waiting {
    reset: WithheldReset,
    due: Instant,
}

/// What one request asks for.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Search {
    pub(super) reported: Vec<WithheldReset>,
    /// These resets are sent unless this search finds their connections.
    pub(super) overdue: Vec<WithheldReset>,
}

impl Searches {
    pub(super) fn is_idle(&self) -> bool {
        self.0.is_empty()
    }

    /// New reports come first, since the connections that are overdue have most likely ended.
    pub(super) fn next(&mut self, now: Instant, reported: Vec<WithheldReset>) -> Option<Search> {
        for reset in &reported {
            let ends = reset.connection.ends();

            if let Some(waiting) = self.0.get_mut(&ends) {
                waiting.reset = *reset;
            } else if self.0.len() < WAITING_MAX {
                self.0.insert(ends, Waiting { reset: *reset, due: now + SEARCH_TIMEOUT });
            }
        }

        let room = FLOWS_MAX.saturating_sub(reported.len());
        let due = self.0.extract_if(.., |_, waiting| waiting.due <= now);
        let overdue = Vec::from_iter(due.take(room).map(|(_, waiting)| waiting.reset));

        let is_empty = reported.is_empty() && overdue.is_empty();
        (!is_empty).then_some(Search { reported, overdue })
    }

    /// Discards the resets of the connections that a search has found.
    pub(super) fn end(&mut self, found: BTreeSet<Ends>) {
        for ends in found {
            self.0.remove(&ends);
        }
    }
}

#[cfg(test)]
mod tests {
    use mesh_types::{EndpointId, Protocol, floating::Connection};

    use super::*;

    fn reset(client_port: u16, sequence: u32) -> WithheldReset {
        let client = ([198, 51, 100, 7].into(), client_port);
        let called = ([198, 18, 0, 1].into(), 80);
        let connection = Connection(client, called, Protocol::Tcp, EndpointId::new(1).unwrap());
        WithheldReset { connection, sequence: Some(sequence) }
    }

    #[test]
    fn only_the_newest_reset_of_a_missing_connection_becomes_overdue() {
        let mut searches = Searches::default();
        let began = Instant::now();

        let first = searches.next(began, vec![reset(1, 10), reset(2, 20)]).unwrap();
        assert_eq!(first.overdue, []);
        searches.end([reset(1, 10).connection.ends()].into());

        let repeated = searches.next(began + SEARCH_TIMEOUT / 2, vec![reset(2, 21)]);
        assert_eq!(repeated, Some(Search { reported: vec![reset(2, 21)], overdue: vec![] }));
        assert_eq!(searches.next(began + SEARCH_TIMEOUT / 2, vec![]), None);

        let last = searches.next(began + SEARCH_TIMEOUT, vec![]);
        assert_eq!(last, Some(Search { reported: vec![], overdue: vec![reset(2, 21)] }));
        assert!(searches.is_idle());
    }

    #[test]
    fn a_scan_fills_neither_a_request_nor_the_memory_beyond_their_limits() {
        let mut searches = Searches::default();
        let mut now = Instant::now();
        let mut ports = 0..;
        let mut report = || Vec::from_iter(ports.by_ref().take(REPORTS_MAX).map(|it| reset(it, 0)));

        for _ in 0..40 {
            searches.next(now, report());
        }
        assert_eq!(searches.0.len(), WAITING_MAX);

        now += SEARCH_TIMEOUT;
        let search = searches.next(now, report()).unwrap();
        assert_eq!(search.overdue.len(), FLOWS_MAX - REPORTS_MAX);
        assert_eq!(searches.next(now, vec![]).unwrap().overdue.len(), FLOWS_MAX);
    }
}
