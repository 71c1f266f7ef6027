//! Running totals for a bounded number of pairs of services, for the metrics.

use std::collections::BTreeMap;

use mesh_types::{
    policy::{Mode, Violation},
    traffic::{Peer, TrafficKey},
    traffic_report::Counts,
};

use super::{Names, SECOND};

/// A pair without a new connection for this long is evicted.
const IDLE_MAX: u64 = 24 * 3600 * SECOND;
/// The metric label under which the pairs beyond the limit are summed. It cannot clash with a
/// service's name, which never has parentheses.
const OTHER: &str = "(other)";

/// Connection totals by the metric labels of source and destination. The default value tracks
/// nothing.
#[derive(Debug, Default)]
pub struct Pairs {
    limit: usize,
    attempts: Totals,
    /// The totals of network policy violations. They may have up to `limit` pairs of their own, so
    /// allowed connections never displace them.
    violations: Totals,
}

#[derive(Debug, Default)]
struct Totals {
    /// Each pair's totals, and when they last grew.
    named: BTreeMap<([String; 2], Option<Violation>), (Counts, u64)>,
    other: BTreeMap<Option<Violation>, Counts>,
}

impl Pairs {
    /// Tracks up to `limit` pairs separately, and sums all others. A limit of zero disables
    /// tracking.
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
            // In audit mode a forbidden connection passes, so it also appears under a key without a
            // violation. Skip it here, or it would be counted twice.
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
