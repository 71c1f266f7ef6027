//! Counts the connections between services for the metrics. Only a limited number of
//! source-destination pairs get a count of their own.

use std::collections::BTreeMap;

use mesh_net_types::{
    policy::{Mode, Violation},
    traffic::{Peer, TrafficKey},
    traffic_report::Counts,
};

use super::{Names, SECOND};

/// A source-destination pair is dropped from the metrics after this long without a new connection.
const IDLE_MAX: u64 = 24 * 3600 * SECOND;
/// The metric label for all source-destination pairs that get no series of their own because
/// `Pairs::limit` is reached. It cannot clash with a service's name, which never has parentheses.
const OTHER: &str = "(other)";

/// Counts connections for each pair of source and destination, for the metrics. `Pairs::default()`
/// has a limit of zero pairs, and so counts nothing.
#[derive(Debug, Default)]
pub struct Pairs {
    limit: usize,
    attempts: Totals,
    /// The counts of network policy violations. The `limit` on source-destination pairs applies to
    /// them separately, so allowed connections cannot crowd them out.
    violations: Totals,
}

#[derive(Debug, Default)]
struct Totals {
    /// Each pair's totals, and when they last grew.
    named: BTreeMap<([String; 2], Option<Violation>), (Counts, u64)>,
    other: BTreeMap<Option<Violation>, Counts>,
}

impl Pairs {
    /// Counts up to `limit` source-destination pairs individually, and all further pairs in one
    /// sum. With a limit of zero, nothing is counted.
    #[must_use]
    pub fn new(limit: usize) -> Self {
        Self { limit, ..Self::default() }
    }

    /// Adds the connections that were counted since the previous reading of the kernel's counters.
    pub fn add(&mut self, increases: &[(TrafficKey, Counts)], names: &Names, now: u64) {
        if self.limit == 0 {
            return;
        }
        for totals in [&mut self.attempts, &mut self.violations] {
            totals.named.retain(|_, (_, updated_at)| now.saturating_sub(*updated_at) < IDLE_MAX);
        }
        for (key, counts) in increases {
            let pair = [key.source, key.destination].map(|peer| label(peer, names).to_owned());
            if key.violation.is_some() {
                *self.violations.counts_mut((pair.clone(), key.violation), self.limit, now) +=
                    *counts;
            }
            // In audit mode a forbidden connection is let through, so `increases` lists it twice:
            // as a violation and as an ordinary connection. Count only the ordinary entry as an
            // attempt.
            if key.violation.is_none_or(|violation| violation.mode == Mode::Enforce) {
                *self.attempts.counts_mut((pair, None), self.limit, now) += *counts;
            }
        }
    }

    /// Lists the labels and totals of all pairs. The denied connections are included.
    pub fn totals(&self) -> impl Iterator<Item = ([&str; 2], Counts)> {
        self.attempts.list().map(|(pair, _, counts)| (pair, counts))
    }

    /// Lists how many connections of each pair violated a network policy, whether they were denied
    /// or only counted (audit mode).
    pub fn violations(&self) -> impl Iterator<Item = ([&str; 2], Violation, u64)> {
        self.violations.list().filter_map(|(pair, kind, sum)| Some((pair, kind?, sum.connections)))
    }
}

impl Totals {
    fn counts_mut(
        &mut self,
        key: ([String; 2], Option<Violation>),
        limit: usize,
        now: u64,
    ) -> &mut Counts {
        if self.named.len() >= limit && !self.named.contains_key(&key) {
            return self.other.entry(key.1).or_default();
        }
        let (total, updated_at) = self.named.entry(key).or_default();
        *updated_at = now;
        total
    }

    fn list(&self) -> impl Iterator<Item = ([&str; 2], Option<Violation>, Counts)> {
        let named =
            self.named.iter().map(|(([from, to], kind), (sum, _))| ([&**from, &**to], *kind, *sum));
        named.chain(self.other.iter().map(|(kind, sum)| ([OTHER; 2], *kind, *sum)))
    }
}

/// The metric label for one end of a connection. All addresses outside the cluster share one label,
/// and all containers that are not tasks share another. Both come and go too quickly to get their
/// own time series.
fn label(peer: Peer, names: &Names) -> &str {
    match peer {
        Peer::Workload(identity) => match names.get(identity) {
            Some(known) if known.is_attachment => "(attachment)",
            Some(known) => &known.name,
            None => "(unknown)",
        },
        Peer::Node => "(node)",
        Peer::Outside(_) | Peer::OtherOutside => "(outside)",
    }
}
