//! Running totals for a bounded number of pairs of services, for the metrics.

use std::collections::BTreeMap;

use mesh_types::{
    traffic::{Peer, TrafficKey},
    traffic_report::Counts,
};

use super::{Names, SECOND};

/// A pair without a new connection for this long gives up its place.
const IDLE_MAX: u64 = 24 * 3600 * SECOND;
/// The label of the pairs beyond the limit. No service's name has parentheses.
const OTHER: &str = "(other)";

/// Totals by the labels of source and destination. The default keeps none.
#[derive(Debug, Default)]
pub struct Pairs {
    limit: usize,
    /// Each pair's totals, and when they last grew.
    totals: BTreeMap<[String; 2], (Counts, u64)>,
    other: Option<Counts>,
}

impl Pairs {
    /// Keeps up to `limit` pairs apart, and sums all others. A limit of zero keeps nothing.
    #[must_use]
    pub fn new(limit: usize) -> Self {
        Self { limit, ..Self::default() }
    }

    /// Adds the increases of a reading.
    pub fn add(&mut self, increases: &[(TrafficKey, Counts)], names: &Names, now: u64) {
        if self.limit == 0 {
            return;
        }
        self.totals.retain(|_, (_, grown)| now.saturating_sub(*grown) < IDLE_MAX);
        for (key, counts) in increases {
            let pair = [key.source, key.destination].map(|peer| label(peer, names).to_owned());
            if self.totals.len() < self.limit || self.totals.contains_key(&pair) {
                let (total, grown) = self.totals.entry(pair).or_default();
                *total += *counts;
                *grown = now;
            } else {
                *self.other.get_or_insert_default() += *counts;
            }
        }
    }

    /// Lists the labels and totals of all pairs.
    pub fn totals(&self) -> impl Iterator<Item = ([&str; 2], Counts)> {
        let named = self.totals.iter().map(|([from, to], (counts, _))| ([&**from, &**to], *counts));
        named.chain(self.other.map(|counts| ([OTHER; 2], counts)))
    }
}

/// Addresses and attachments come and go too quickly to get series of their own.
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
