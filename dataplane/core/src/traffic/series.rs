//! Connection counts over time, stored in time spans. Spans are merged as they age, so older counts
//! have a coarser resolution. A period without connections takes no memory.

use mesh_net_types::traffic_report::Counts;

/// Two time spans are merged once their age is at least this many times their combined length. A
/// query that begins inside a span includes the whole span, so this limits the error to `1 /
/// PRECISION` of the queried window.
pub(super) const PRECISION: u64 = 8;
/// The maximum number of spans. A week of steady traffic needs about 100.
pub(super) const SPANS_MAX: usize = 128;

/// The connections that began between two times.
#[derive(Debug, Clone, Copy)]
pub(super) struct Span {
    pub(super) from: u64,
    pub(super) to: u64,
    pub(super) counts: Counts,
}

/// Spans, ordered by their end.
#[derive(Debug, Default)]
pub(super) struct Series(Vec<Span>);

impl Series {
    /// Adds spans, and merges those that have become old enough.
    pub(super) fn add(&mut self, spans: impl IntoIterator<Item = Span>, now: u64) {
        self.0.extend(spans);
        self.0.sort_by_key(|span| span.to);
        self.merge(|length, to| length <= now.saturating_sub(to) / PRECISION);
        // There may still be more than `SPANS_MAX` spans, if the counters are read very often or
        // many series were combined into this one. Merge further, the shortest spans first.
        let mut length_max = 1_u64 << 20;
        while self.0.len() > SPANS_MAX {
            self.merge(|length, _| length <= length_max);
            length_max = length_max.saturating_mul(2);
        }
    }

    /// Merges adjacent spans wherever `allows(length, end)` is true for the merged span.
    fn merge(&mut self, allows: impl Fn(u64, u64) -> bool) {
        self.0.dedup_by(|later, earlier| {
            let from = earlier.from.min(later.from);
            let merges = allows(later.to.saturating_sub(from), later.to);
            if merges {
                (earlier.from, earlier.to) = (from, later.to);
                earlier.counts += later.counts;
            }
            merges
        });
    }

    /// Drops the spans that had ended by `time`.
    pub(super) fn forget(&mut self, time: u64) {
        self.0.drain(..self.0.partition_point(|span| span.to <= time));
    }

    /// Lists the spans that end after `time`. Some may begin before it.
    pub(super) fn since(&self, time: u64) -> impl Iterator<Item = Span> {
        self.0.iter().rev().take_while(move |span| span.to > time).copied()
    }

    /// Sums the spans that end after `time`.
    pub(super) fn sum(&self, time: u64) -> Counts {
        let mut sum = Counts::default();
        self.since(time).for_each(|span| sum += span.counts);
        sum
    }

    /// Estimates the number of connections since `time`. A span that straddles `time` counts
    /// proportionally.
    pub(super) fn interpolate(&self, time: u64) -> u64 {
        let part = |Span { from, to, counts }| {
            let share = if from < time { (to - time) as f64 / (to - from) as f64 } else { 1.0 };
            counts.connections as f64 * share
        };
        self.since(time).map(part).sum::<f64>().round() as u64
    }
}
