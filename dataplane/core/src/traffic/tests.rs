//! Tests the traffic history by feeding it the flow counters of a simulated kernel.

use std::{collections::BTreeMap, net::Ipv4Addr, time::Duration};

use mesh_net_types::{
    Protocol, ServiceId,
    policy::{Direction, Mode, Violation},
    traffic::{Identity, Peer, TrafficCounts, TrafficEntry, TrafficKey},
    traffic_report::{Counts, Selector, TrafficReport, TrafficRequest},
};

use super::{
    History, Names, Pairs, SECOND,
    history::KEYS_MAX,
    series::{SPANS_MAX, Series, Span},
};

const DAY: u64 = 24 * 3600;

/// A node whose kernel has counted since second 0.
#[derive(Default)]
struct Node {
    seconds: u64,
    entries: BTreeMap<TrafficKey, TrafficEntry>,
    overflow: u64,
    history: History,
    names: Names,
}

impl Node {
    fn connect(&mut self, key: TrafficKey, connections: u64, refused: u64) {
        let (created_ns, idle) = (self.seconds * SECOND, Duration::ZERO);
        let new = TrafficEntry { key, connections: 0, refused: 0, created_ns, idle };
        let entry = self.entries.entry(key).or_insert(new);
        entry.connections += connections;
        entry.refused += refused;
        entry.idle = idle;
    }

    fn read_after(&mut self, seconds: u64) -> Vec<(TrafficKey, Counts)> {
        self.seconds += seconds;
        self.entries.values_mut().for_each(|entry| entry.idle += Duration::from_secs(seconds));
        let reading = TrafficCounts {
            entries: self.entries.values().copied().collect(),
            overflow: self.overflow,
            counting_for: Duration::from_secs(self.seconds),
            ..TrafficCounts::default()
        };
        self.history.record(&reading, self.seconds * SECOND)
    }

    /// Makes one connection a second.
    fn steady(&mut self, seconds: u64) {
        for _ in 0..seconds / 10 {
            self.connect(key(1, 2), 10, 0);
            self.read_after(10);
        }
    }

    fn last(&self, seconds: u64) -> TrafficReport {
        let request = TrafficRequest { window: Some(Duration::from_secs(seconds)), selector: None };
        self.history.report(&request, &self.names)
    }
}

fn key(from: u128, to: u128) -> TrafficKey {
    let [source, destination] =
        [from, to].map(|id| Peer::Workload(Identity::of_service(ServiceId::from_bits(id))));
    TrafficKey { source, destination, protocol: Protocol::Tcp, port: Some(80), violation: None }
}

fn forbidden(key: TrafficKey, mode: Mode) -> TrafficKey {
    TrafficKey { violation: Some(Violation { direction: Direction::Inbound, mode }), ..key }
}

fn total(report: &TrafficReport) -> u64 {
    report.rows.iter().map(|row| row.counts.connections).sum()
}

#[test]
fn counts_are_exact_and_cover_about_the_window() {
    let mut node = Node::default();
    node.steady(8 * DAY);
    for window in [10, 60, 600, 3600, DAY, 6 * DAY, 7 * DAY] {
        let report = node.last(window);
        let covered = report.covered.as_secs();
        assert_eq!(total(&report), covered);
        assert!((window..=window + window / 8).contains(&covered), "{covered} for {window}");
        assert_eq!((report.rows[0].last_minute, report.watched.as_secs()), (60, 7 * DAY));
    }
    node.entries.clear();
    node.read_after(7 * DAY);
    assert_eq!(node.history.keys().count(), 0);
}

#[test]
fn a_window_longer_than_the_history_returns_all_of_it() {
    let mut node = Node::default();
    node.steady(100);
    let report = node.last(u64::MAX);
    assert_eq!((total(&report), report.covered.as_secs(), report.unlisted), (100, 100, 0));
}

#[test]
fn an_old_connection_is_listed_while_it_carries_packets() {
    let mut node = Node::default();
    node.connect(key(1, 2), 1, 0);
    node.connect(key(1, 3), 1, 0);
    node.read_after(600);
    node.connect(key(1, 2), 0, 0);
    assert_eq!(node.read_after(10), []);
    let report = node.last(60);
    assert_eq!((report.rows.len(), total(&report), report.filtered), (1, 0, 1));
    assert_eq!((report.rows[0].idle.as_secs(), report.covered.as_secs()), (10, 60));
}

#[test]
fn an_entry_that_expires_and_returns_adds_to_its_history() {
    let mut node = Node::default();
    for _ in 0..2 {
        node.connect(key(1, 2), 5, 1);
        node.read_after(10);
        node.entries.clear();
    }
    assert_eq!(node.last(60).rows[0].counts, Counts { connections: 10, refused: 2 });
}

#[test]
fn totals_from_before_a_restart_do_not_inflate_a_short_window() {
    let mut node = Node::default();
    node.steady(3600);
    node.history = History::default();
    assert_eq!(node.read_after(0), [], "the metrics must not count them again");
    node.steady(120);
    for (window, covered) in [(60, 60), (600, 120), (DAY, 3720)] {
        let report = node.last(window);
        assert_eq!((total(&report), report.covered.as_secs()), (covered, covered));
        assert_eq!(report.watched.as_secs(), 3720);
    }
}

#[test]
fn totals_of_many_weeks_inflate_neither_one_week_nor_the_rate() {
    let mut node = Node::default();
    node.connect(key(1, 2), 1 << 30, 0);
    node.seconds = 100 * DAY;
    node.read_after(0);
    node.steady(20);
    let report = node.last(7 * DAY);
    assert_eq!(
        (total(&report), report.covered.as_secs(), report.rows[0].last_minute),
        (20, 20, 20)
    );
}

#[test]
fn a_port_in_use_outlives_a_later_scan() {
    let mut node = Node::default();
    node.connect(key(1, 2), 2, 0);
    for ports in [1000..12_000, 12_000..23_000] {
        node.read_after(600);
        node.entries.clear();
        ports.for_each(|port| node.connect(TrafficKey { port: Some(port), ..key(3, 2) }, 1, 0));
    }
    node.read_after(10);
    assert_eq!(node.history.keys().next(), Some(&key(1, 2)));
}

#[test]
fn an_old_refusal_survives_a_flood_of_clients_and_no_count_is_lost() {
    let mut node = Node::default();
    node.connect(key(1, 2), 1, 1);
    node.read_after(600);
    for wave in 0..3 {
        node.entries.clear();
        for client in 0..10_000 {
            let source = Peer::Outside(Ipv4Addr::from_bits(wave << 16 | client).into());
            node.connect(TrafficKey { source, ..key(1, 2) }, 1, 0);
        }
        node.read_after(10);
    }
    let report = node.last(DAY);
    assert_eq!((report.rows.len(), total(&report), report.unlisted), (KEYS_MAX, 30_001, 0));
    assert_eq!((report.rows[0].key, report.rows[0].counts.refused), (key(1, 2), 1));
}

#[test]
fn overflowed_connections_are_reported_within_their_window() {
    let mut node = Node { overflow: 7, ..Node::default() };
    for wave in 0..2 {
        node.entries.clear();
        (0..10_005).for_each(|server| node.connect(key(wave, server), 1, 0));
        node.read_after(100);
    }
    let report = node.last(DAY);
    assert_eq!((report.rows.len(), report.unlisted), (KEYS_MAX, 17));
    assert_eq!(node.last(50).unlisted, 0);
}

#[test]
fn overlapping_spans_stay_bounded() {
    let mut series = Series::default();
    let counts = Counts { connections: 1, refused: 0 };
    series.add((1..=1000).map(|to| Span { from: 0, to: to * SECOND, counts }), 1000 * SECOND);
    assert!(series.since(0).count() <= SPANS_MAX);
    assert_eq!(series.sum(0).connections, 1000);
}

#[test]
fn a_removed_service_keeps_its_name_while_it_has_a_history() {
    let mut node = Node::default();
    node.names.learn_service(ServiceId::from_bits(1), "job");
    node.names.learn_service(ServiceId::from_bits(9), "quiet");
    node.connect(key(1, 2), 1, 0);
    node.connect(key(3, 2), 1, 0);
    for _ in 0..2 {
        node.names.prune(&node.names.of(node.history.keys()));
        node.read_after(10);
    }
    let selector = Some(Selector { name: "job".into(), identity: None });
    let report = node.history.report(&TrafficRequest { window: None, selector }, &node.names);
    assert_eq!((report.rows.len(), report.filtered), (1, 1));
    assert_eq!(Vec::from_iter(report.names.values().map(|it| &it.name)), ["job"]);
    assert!(node.names.of([key(9, 9)].iter()).is_empty());
}

#[test]
fn pairs_are_off_by_default_and_bounded() {
    let mut names = Names::default();
    names.learn_service(ServiceId::from_bits(1), "web");
    names.learn_service(ServiceId::from_bits(2), "db");
    let keys = [key(1, 2), key(2, 1), TrafficKey { port: Some(1), ..key(1, 2) }];
    let increases = keys.map(|key| (key, Counts { connections: 1, refused: 0 }));
    let add = |pairs: &mut Pairs, increases: &[_], now| {
        pairs.add(increases, &names, now);
        Vec::from_iter(pairs.totals().map(|([a, b], sum)| format!("{a} {b} {}", sum.connections)))
    };
    assert!(add(&mut Pairs::default(), &increases, 0).is_empty());
    let mut pairs = Pairs::new(1);
    assert_eq!(add(&mut pairs, &increases, 0), ["web db 2", "(other) (other) 1"]);
    assert_eq!(add(&mut pairs, &increases[1..2], DAY * SECOND), ["db web 1", "(other) (other) 1"]);
}

/// Records one denied connection between two services. Ten minutes later, floods the history with
/// more keys than it can hold, and asserts that the denial is still reported.
fn assert_a_denial_survives(flood: impl Fn(u16) -> TrafficKey) -> TrafficReport {
    let (mut node, denial) = (Node::default(), forbidden(key(1, 2), Mode::Enforce));
    node.connect(denial, 1, 0);
    node.read_after(600);
    for wave in [1000..12_000, 12_000..23_000] {
        node.entries.clear();
        wave.for_each(|number| node.connect(flood(number), 5, 0));
        node.read_after(10);
    }
    let report = node.last(DAY);
    let row = report.rows.iter().find(|row| row.key == denial).unwrap();
    assert_eq!((row.counts.connections, row.idle.as_secs()), (1, 620));
    assert_eq!(total(&report) + report.unlisted, 1 + 5 * 22_000);
    report
}

#[test]
fn a_denial_survives_a_flood_of_allowed_flows() {
    let report = assert_a_denial_survives(|client| key(client.into(), 2));
    assert_eq!(report.rows.len(), KEYS_MAX + 1);
}

#[test]
fn a_denial_between_services_survives_a_flood_of_denials_from_outside() {
    let report = assert_a_denial_survives(|number| {
        let source = Peer::Outside(Ipv4Addr::from_bits(number.into()).into());
        forbidden(TrafficKey { source, port: Some(number), ..key(1, 2) }, Mode::Enforce)
    });
    assert_eq!((report.rows.len(), report.unlisted), (KEYS_MAX, 0));
    assert!(report.rows.iter().all(|row| row.key.violation.is_some()));
}

#[test]
fn violations_have_their_own_limit_of_pairs() {
    let (mut names, mut pairs) = (Names::default(), Pairs::new(1));
    names.learn_service(ServiceId::from_bits(1), "web");
    names.learn_service(ServiceId::from_bits(2), "db");
    let keys = [key(1, 2), forbidden(key(2, 1), Mode::Enforce), forbidden(key(1, 2), Mode::Audit)];
    pairs.add(&keys.map(|key| (key, Counts { connections: 3, refused: 0 })), &names, 0);
    assert_eq!(
        Vec::from_iter(pairs.totals().map(|(pair, sum)| (pair, sum.connections))),
        [(["web", "db"], 3), (["(other)"; 2], 3)]
    );
    assert_eq!(
        Vec::from_iter(pairs.violations().map(|(pair, kind, sum)| (pair, kind.mode, sum))),
        [(["db", "web"], Mode::Enforce, 3), (["(other)"; 2], Mode::Audit, 3)]
    );
}
