//! A bounded history of a node's connection counts.

use std::{collections::BTreeMap, time::Duration};

use mesh_net_types::{
    traffic::{Peer, TrafficCounts, TrafficEntry, TrafficKey},
    traffic_report::{Counts, TrafficReport, TrafficRequest, TrafficRow, workloads},
};

use super::{
    Names, SECOND, nanos,
    series::{PRECISION, Series, Span},
};

/// How long counts are kept: a week, so that the connections of weekly jobs appear in the history.
pub const RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);
/// The longest pause between two readings of the kernel's counters.
pub const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
/// The maximum number of keys in a [`Table`]. A table must keep every key that is still in the BPF
/// map of connection counters, so this limit is larger than that map.
pub(super) const KEYS_MAX: usize = 20_000;
/// The maximum error in the timestamp of a key's last packet. The BPF programs update the timestamp
/// only about once a second.
const LAST_SEEN_ERROR: u64 = 2 * SECOND;

/// The connection counts of each [`TrafficKey`] over time.
#[derive(Debug, Default)]
pub struct History {
    passed: Table,
    /// The connections that violated a network policy. They have their own table, so that allowed
    /// connections can never evict them.
    violations: Table,
    /// The connections that are counted under no key, because the BPF map of counters or this
    /// history was full.
    unlisted: Series,
    /// How many connections the BPF programs could not count because their map was full. This is
    /// their running total when the daemon last read it.
    overflow: u64,
    /// When the BPF programs began to count connections. They run without the daemon, so this may
    /// be long before the daemon first read their counters.
    counting_since: u64,
    first_reading: Option<u64>,
    last_reading: u64,
}

#[derive(Debug, Default)]
struct Table {
    rows: BTreeMap<TrafficKey, Row>,
}

#[derive(Debug, Default)]
struct Row {
    series: Series,
    last_seen: u64,
    /// The creation time and the totals of this key's BPF map entry, as of the last reading.
    entry: (u64, Counts),
    /// When this key was last seen in the BPF map of connection counters.
    read_at: u64,
}

impl History {
    /// Records a reading of the kernel's counters, and returns their increases since the previous
    /// reading. The first call returns none.
    pub fn record(&mut self, reading: &TrafficCounts, now: u64) -> Vec<(TrafficKey, Counts)> {
        let is_first = self.first_reading.is_none();
        if is_first {
            self.first_reading = Some(now);
            self.counting_since = now.saturating_sub(nanos(reading.counting_for));
            self.last_reading = self.counting_since;
        }
        let previous = std::mem::replace(&mut self.last_reading, now);
        let mut increases = Vec::new();
        for entry in &reading.entries {
            let table =
                if entry.key.violation.is_some() { &mut self.violations } else { &mut self.passed };
            let increase = table.rows.entry(entry.key).or_default().record(entry, previous, now);
            increases.extend(increase.filter(|_| !is_first).map(|counts| (entry.key, counts)));
        }
        let connections = reading.overflow.saturating_sub(self.overflow);
        self.overflow = reading.overflow;
        if connections > 0 {
            let counts = Counts { connections, refused: 0 };
            self.unlisted.add([Span { from: previous, to: now, counts }], now);
        }
        let horizon = now.saturating_sub(nanos(RETENTION));
        self.unlisted.forget(horizon);
        for table in [&mut self.passed, &mut self.violations] {
            table.rows.retain(|_, row| {
                row.series.forget(horizon);
                row.read_at == now || row.last_seen >= horizon
            });
            table.enforce_limit(&mut self.unlisted, now);
        }
        increases
    }

    fn rows(&self) -> impl Iterator<Item = (&TrafficKey, &Row)> {
        self.passed.rows.iter().chain(&self.violations.rows)
    }

    /// Lists the keys that have a history.
    pub fn keys(&self) -> impl Iterator<Item = &TrafficKey> {
        self.rows().map(|(key, _)| key)
    }

    /// Reports the connection counts that `request` selects, as of the last reading of the kernel's
    /// counters.
    #[must_use]
    pub fn report(&self, request: &TrafficRequest, names: &Names) -> TrafficReport {
        let now = self.last_reading;
        let ago = |time| Duration::from_nanos(now.saturating_sub(time));
        let watched = ago(self.counting_since).min(RETENTION);
        let window = nanos(request.window.unwrap_or(watched).min(watched));
        let window_start = now - window;
        let is_active =
            |row: &Row| row.last_seen >= window_start || row.series.since(window_start).count() > 0;
        let selected: Vec<_> = (self.rows())
            .filter(|(key, row)| is_active(row) && names.selects(request.selector.as_ref(), key))
            .collect();
        let start_of = |time| {
            let spans = selected.iter().flat_map(|(_, row)| row.series.since(time));
            spans.map(|span| span.from).fold(time, u64::min)
        };
        // The connections that the kernel counted before the daemon started have no individual
        // times, so they form one span that cannot be split. If that span begins long before the
        // requested window, it would inflate the counts. The report then leaves it out, and covers
        // a shorter window.
        let tolerance = (window / PRECISION).max(nanos(SAMPLE_INTERVAL));
        let is_partial = request.window.is_some_and(|window| window < ago(self.counting_since));
        let is_too_coarse = is_partial && window_start - start_of(window_start) > tolerance;
        let since = self.first_reading.filter(|_| is_too_coarse).unwrap_or(0).max(window_start);
        let minute = now.saturating_sub(60 * SECOND).max(self.first_reading.unwrap_or(0));
        let rows: Vec<_> = (selected.iter())
            .map(|(key, row)| TrafficRow {
                key: **key,
                counts: row.series.sum(since),
                last_minute: row.series.interpolate(minute),
                idle: ago(row.last_seen),
            })
            .collect();
        TrafficReport {
            names: names.of(rows.iter().map(|row| &row.key)),
            watched,
            covered: ago(start_of(since)),
            filtered: (self.rows().count() - rows.len()) as u64,
            unlisted: self.unlisted.sum(since).connections,
            rows,
            addresses: Vec::new(),
        }
    }
}

impl Table {
    /// Enforces [`KEYS_MAX`] by merging keys, so that no count is lost. Keys that differ only in an
    /// address outside the cluster are merged first, then keys that differ only in the port. So
    /// neither a flood of clients nor a port scan evicts the counts between two services.
    fn enforce_limit(&mut self, unlisted: &mut Series, now: u64) {
        let fold = |peer| if matches!(peer, Peer::Outside(_)) { Peer::OtherOutside } else { peer };
        let without_addresses = |key: TrafficKey| {
            Some(TrafficKey { source: fold(key.source), destination: fold(key.destination), ..key })
        };
        self.fold(without_addresses, unlisted, now);
        self.fold(|key| Some(TrafficKey { port: None, ..key }), unlisted, now);
        self.fold(|_| None, unlisted, now);
    }

    /// Merges keys until at most [`KEYS_MAX`] remain. A removed key's counts go to the key that
    /// `coarser` returns, or to `unlisted` if it returns `None`. A key that is still in the
    /// kernel's map must stay, or the next reading would count its total again.
    fn fold(
        &mut self,
        coarser: impl Fn(TrafficKey) -> Option<TrafficKey>,
        unlisted: &mut Series,
        now: u64,
    ) {
        if self.rows.len() <= KEYS_MAX {
            return;
        }
        let mut candidates: Vec<_> = (self.rows.iter())
            .filter(|(key, row)| row.read_at != now && coarser(**key) != Some(**key))
            .map(|(key, row)| {
                // A port scan leaves many keys that have one connection, or only refused ones. Such
                // keys do not count as in use, so they are the first to be merged when the table is
                // full.
                let totals = row.series.sum(0);
                let is_in_use = totals.connections > totals.refused.max(1);
                // Rank the keys: the lowest-ranked lose their own counts first, by being merged
                // into a less specific key. For policy violations `was_accepted` is always false,
                // so the rank depends on how many of the two ends are services or containers. A
                // single denial between two services is thus kept longer than many denials of
                // external clients.
                let was_accepted = is_in_use && key.violation.is_none();
                (was_accepted, workloads(key).count(), is_in_use, row.last_seen, *key)
            })
            .collect();
        candidates.sort_unstable();
        for (.., key) in candidates {
            if self.rows.len() <= KEYS_MAX {
                return;
            }
            let Some(row) = self.rows.remove(&key) else { continue };
            let series = match coarser(key) {
                Some(key) => {
                    let into = self.rows.entry(key).or_default();
                    into.last_seen = into.last_seen.max(row.last_seen);
                    &mut into.series
                }
                None => &mut *unlisted,
            };
            series.add(row.series.since(0), now);
        }
    }
}

impl Row {
    /// Updates this row from its entry in the BPF map of connection counters. Returns how much the
    /// counters grew since the last reading, which was at time `previous`, or `None` if they are
    /// unchanged.
    fn record(&mut self, entry: &TrafficEntry, previous: u64, now: u64) -> Option<Counts> {
        let totals = Counts { connections: entry.connections, refused: entry.refused };
        let (created, before) = std::mem::replace(&mut self.entry, (entry.created_ns, totals));
        let before = if created == entry.created_ns { before } else { Counts::default() };
        (self.read_at, self.last_seen) = (now, now.saturating_sub(nanos(entry.idle)));
        if totals == before {
            return None;
        }
        let counts = Counts {
            connections: totals.connections.saturating_sub(before.connections),
            refused: totals.refused.saturating_sub(before.refused),
        };
        let from = previous.max(entry.created_ns).min(now);
        let to = (self.last_seen.max(from) + LAST_SEEN_ERROR).min(now);
        self.series.add([Span { from, to, counts }], now);
        Some(counts)
    }
}
