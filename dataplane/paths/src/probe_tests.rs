//! Tests when a peer is withdrawn from load balancing and when it returns, given this node's probes
//! and other nodes' reports.

use proptest::prelude::*;

use super::*;

fn number(n: u64) -> NodeNumber {
    NodeNumber::new(n).unwrap()
}

fn vtep_of(n: u64) -> IpAddr {
    IpAddr::from([192, 0, (n >> 8) as u8, n as u8])
}

fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

fn nodes(count: u64) -> BTreeMap<NodeNumber, IpAddr> {
    (1..=count).map(|n| (number(n), vtep_of(n))).collect()
}

/// Two nodes and the simulated link between them.
struct Pair {
    probes: Probes,
    now: Duration,
    next: u64,
    round_trip: Duration,
    in_flight: Vec<(Duration, u64)>,
}

impl Pair {
    fn new(round_trip: Duration) -> Self {
        let mut probes = Probes::new(number(1), Limits::DEFAULT);
        probes.set_nodes(&nodes(2));
        Self { probes, now: ms(1000), next: 0, round_trip, in_flight: Vec::new() }
    }

    /// Simulates `duration` in steps of 10 ms. `up` says when the link carries packets. Returns how
    /// often the peer was withdrawn from load balancing.
    fn run(&mut self, duration: Duration, up: impl Fn(Duration) -> bool) -> usize {
        let until = self.now + duration;
        let mut failures = 0;
        while self.now < until {
            let before = self.is_withdrawn();
            let now = self.now;
            let (arrived, in_flight) =
                std::mem::take(&mut self.in_flight).into_iter().partition(|(at, _)| *at <= now);
            self.in_flight = in_flight;
            for (_, nonce) in arrived {
                self.probes.answered(now, number(2), vtep_of(2), nonce);
            }
            if self.probes.wake() <= now {
                let next = &mut self.next;
                let mut nonce = || {
                    *next += 1;
                    *next
                };
                for (_, _, nonce) in self.probes.tick(now, &mut nonce) {
                    if up(now) {
                        self.in_flight.push((now + self.round_trip, nonce));
                    }
                }
            }
            failures += usize::from(self.is_withdrawn() && !before);
            self.now += ms(10);
        }
        failures
    }

    fn is_withdrawn(&self) -> bool {
        !self.probes.withdrawn().is_empty()
    }
}

#[test]
fn silence_withdraws_within_half_a_second_and_an_answer_restores_at_once() {
    let mut pair = Pair::new(ms(10));
    assert_eq!(pair.run(ms(5000), |_| true), 0);
    assert!(pair.probes.reached(pair.now).contains(&number(2)));
    assert_eq!(pair.run(ms(500), |_| false), 1);
    assert!(pair.probes.reached(pair.now).is_empty());
    pair.run(ms(120), |_| true);
    assert!(!pair.is_withdrawn());
}

#[test]
fn a_long_round_trip_causes_no_timeout_and_no_extra_probes() {
    for round_trip in [30, 280, 360, 700] {
        let mut pair = Pair::new(ms(round_trip));
        assert_eq!(pair.run(ms(5000), |_| true), 0, "at {round_trip} ms");
        let before = pair.next;
        pair.run(ms(3000), |_| true);
        assert_eq!(pair.next - before, 10, "at {round_trip} ms");
        assert_eq!(pair.run(ms(2600), |_| false), 1, "at {round_trip} ms");
    }
}

#[test]
fn a_peer_that_was_overloaded_soon_has_the_timeout_of_a_lan_again() {
    let mut pair = Pair::new(ms(10));
    pair.run(ms(1000), |_| true);
    pair.round_trip = ms(900);
    pair.run(ms(60_000), |_| true);
    pair.round_trip = ms(10);
    pair.run(ms(400), |_| true);
    assert_eq!(pair.probes.distances()[&number(2)], Duration::ZERO);
    pair.run(ms(10_000), |_| true);
    assert_eq!(pair.run(ms(650), |_| false), 1);
}

/// A peer cannot be sent encrypted probes until keys are agreed with it. `start_over` is called at
/// that point, and the time before it must not count as a failure to answer.
#[test]
fn a_peer_that_could_not_be_probed_is_not_silent_when_probing_starts() {
    let mut pair = Pair::new(ms(300));
    assert_eq!(pair.run(ms(3000), |_| false), 1);
    pair.probes.start_over([number(2)]);
    assert!(!pair.is_withdrawn());
    assert_eq!(pair.run(ms(3000), |_| true), 0);
}

/// A simulated cluster, as seen from node 1. Node 2 is near. The paths to all others have 150 ms of
/// delay, 30 ms of jitter, and 2 % loss in each direction.
struct Spread {
    probes: Probes,
    now: Duration,
    random: u64,
    in_flight: BTreeSet<(Duration, NodeNumber, u64)>,
}

impl Spread {
    fn new(seed: u64) -> Self {
        let mut probes = Probes::new(number(1), Limits::DEFAULT);
        probes.set_nodes(&nodes(10));
        Self { probes, now: ms(1000), random: seed, in_flight: BTreeSet::new() }
    }

    /// Runs until a peer is withdrawn from load balancing, and returns how long that took, or
    /// `None` after `limit`. The peer `dead` never answers.
    fn until_withdrawn(&mut self, limit: Duration, dead: Option<u64>) -> Option<Duration> {
        let start = self.now;
        while self.now < start + limit {
            let wake = self.probes.wake().max(self.now);
            if let Some((at, peer, nonce)) =
                self.in_flight.first().copied().filter(|it| it.0 <= wake)
            {
                self.in_flight.pop_first();
                self.now = at;
                self.probes.answered(at, peer, vtep_of(peer.get()), nonce);
                continue;
            }
            self.now = wake;
            let mut random = || {
                self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                self.random >> 24
            };
            for (peer, _, nonce) in self.probes.tick(wake, &mut random) {
                let (elapsed, lost) = match peer.get() {
                    2 => (1, false),
                    _ => (240 + random() % 61 + random() % 61, random() % 100 < 4),
                };
                if !lost && dead != Some(peer.get()) {
                    self.in_flight.insert((wake + ms(elapsed), peer, nonce));
                }
            }
            if !self.probes.withdrawn().is_empty() {
                return Some(self.now - start);
            }
        }
        None
    }
}

#[test]
fn hours_of_distance_jitter_and_loss_withdraw_nobody() {
    let mut spread = Spread::new(1);
    assert_eq!(spread.until_withdrawn(Duration::from_secs(12 * 3600), None), None);
}

#[test]
fn a_far_peer_that_crashes_is_withdrawn_in_two_seconds_and_a_near_one_as_on_a_lan() {
    for seed in 0..200 {
        for (dead, within) in [(2, ms(610)), (3, ms(2000))] {
            let mut spread = Spread::new(seed);
            assert_eq!(spread.until_withdrawn(ms(5000 + seed * 7), None), None, "seed {seed}");
            let elapsed = spread.until_withdrawn(ms(5000), Some(dead)).unwrap();
            assert!(elapsed <= within, "node {dead} after {elapsed:?} with seed {seed}");
            assert_eq!(spread.probes.withdrawn(), BTreeSet::from([number(dead)]));
        }
    }
}

#[test]
fn a_flapping_link_does_not_flap_the_peer() {
    let mut pair = Pair::new(ms(10));
    pair.run(ms(1000), |_| true);
    // The path to the peer alternates between one second up and one second down. After a few cycles
    // the peer must stay marked as unreachable, even while the path is up.
    let start = pair.now;
    let failures = pair.run(ms(60_000), |now| (now - start).as_secs().is_multiple_of(2));
    assert!(failures <= 3, "{failures}");
    pair.run(ms(20_000), |_| true);
    assert!(!pair.is_withdrawn());
}

#[test]
fn a_stalled_node_withdraws_no_peer() {
    let mut pair = Pair::new(ms(10));
    pair.run(ms(1000), |_| true);
    pair.now += ms(30_000);
    assert_eq!(pair.run(ms(2000), |_| true), 0);
}

#[test]
fn stalls_neither_withdraw_a_far_peer_nor_keep_a_dead_one_for_long() {
    let mut pair = Pair::new(ms(300));
    pair.run(ms(2000), |_| true);
    for stall in [200, 500, 1500, 30_000].repeat(20) {
        pair.now += ms(stall);
        assert_eq!(pair.run(ms(730), |_| true), 0, "after a stall of {stall} ms");
    }
    pair.run(ms(10_000), |_| true);
    assert_eq!(pair.run(ms(1400), |_| false), 0);
    pair.now += ms(300);
    assert_eq!(pair.run(ms(800), |_| false), 1);
}

#[test]
fn only_answers_to_own_probes_count() {
    let mut probes = Probes::new(number(1), Limits::DEFAULT);
    probes.set_nodes(&nodes(2));
    let sent = probes.tick(ms(100), &mut || 7);
    assert_eq!(sent.len(), 1);
    probes.answered(ms(110), number(2), vtep_of(2), 8);
    probes.answered(ms(110), number(2), vtep_of(3), 7);
    assert!(probes.reached(ms(110)).is_empty());
    probes.answered(ms(110), number(2), vtep_of(2), 7);
    assert_eq!(probes.reached(ms(110)), BTreeSet::from([number(2)]));
}

#[test]
fn every_node_of_a_large_cluster_has_enough_watchers() {
    let nodes = nodes(300);
    let mut watchers: BTreeMap<NodeNumber, usize> = BTreeMap::new();
    for own in nodes.keys() {
        let watched = watched(*own, &nodes, &Limits::DEFAULT);
        assert!(watched.len() < 60, "{}", watched.len());
        for peer in watched {
            *watchers.entry(peer).or_default() += 1;
        }
    }
    assert_eq!(watchers.len(), 300);
    assert!(watchers.values().all(|count| *count >= 8));
}

/// Probing limits that are low enough to make a small test cluster behave like a large one: only
/// some of the nodes watch each peer.
const FEW: Limits = Limits { peers: 2, watchers: 4, quorum: 2 };

/// Sets up a cluster of twelve. Returns one node's probe state, a peer that this node is not
/// assigned to watch, and the nodes that do watch that peer.
fn non_watcher() -> (Probes, NodeNumber, Vec<NodeNumber>) {
    let nodes = nodes(12);
    let peer = number(5);
    let watchers = watchers(peer, &nodes, &FEW);
    let own = nodes.keys().find(|own| **own != peer && !watchers.contains(own)).unwrap();
    let mut probes = Probes::new(*own, FEW);
    probes.set_nodes(&nodes);
    (probes, peer, watchers.into_iter().collect())
}

fn accuse(peer: NodeNumber, by: &[NodeNumber]) -> BTreeMap<NodeNumber, BTreeSet<NodeNumber>> {
    BTreeMap::from([(peer, by.iter().copied().collect())])
}

/// Simulates probing between the times `from` and `to`, in steps of 10 ms. A peer replies after 2
/// ms if `answers` returns true for it. Returns how often each peer was probed.
fn run(
    probes: &mut Probes,
    from: Duration,
    to: Duration,
    answers: impl Fn(NodeNumber) -> bool,
) -> BTreeMap<NodeNumber, usize> {
    let mut probed = BTreeMap::new();
    let mut nonce = from.as_millis() as u64 * 1000;
    for at in (from.as_millis()..to.as_millis()).step_by(10) {
        let now = ms(at as u64);
        if probes.wake() > now {
            continue;
        }
        let sent = probes.tick(now, &mut || {
            nonce += 1;
            nonce
        });
        for (peer, vtep, nonce) in sent {
            *probed.entry(peer).or_default() += 1;
            if answers(peer) {
                probes.answered(now + ms(2), peer, vtep, nonce);
            }
        }
    }
    probed
}

#[test]
fn a_quorum_of_watchers_makes_other_nodes_probe() {
    let (mut probes, peer, watchers) = non_watcher();
    let non_watchers: Vec<_> =
        (1..=12).map(number).filter(|n| *n != peer && !watchers.contains(n)).collect();
    run(&mut probes, ms(1000), ms(1100), |_| true);
    // Other nodes report the peer as silent, but not enough of them count, so this node must not
    // start probing it. In the first case only one of the peer's assigned watchers reports. In the
    // second, many nodes report, but none is a watcher.
    for by in [vec![watchers[0]], non_watchers] {
        probes.set_accused(&accuse(peer, &by));
        assert!(probes.wake() > ms(1100), "{by:?}");
    }
    probes.set_accused(&accuse(peer, &watchers[..2]));
    let probed = run(&mut probes, ms(1100), ms(1420), |p| p != peer);
    assert_eq!(probed[&peer], 4);
    assert_eq!(probes.withdrawn(), BTreeSet::from([peer]));
    // This node is not assigned to monitor the peer, so it must not report it as silent.
    assert!(probes.silent().is_empty());
}

#[test]
fn own_probes_override_the_reports_of_other_nodes() {
    let (mut probes, peer, watchers) = non_watcher();
    probes.set_accused(&accuse(peer, &watchers));
    run(&mut probes, ms(1000), ms(5000), |_| true);
    assert!(probes.withdrawn().is_empty() && probes.reached(ms(5000)).contains(&peer));
    run(&mut probes, ms(5000), ms(5700), |p| p != peer);
    assert_eq!(probes.withdrawn(), BTreeSet::from([peer]));
    // The other nodes stop reporting the peer as silent. It must still count as unreachable,
    // because this node's own probes still fail.
    probes.set_accused(&BTreeMap::new());
    run(&mut probes, ms(5700), ms(6000), |p| p != peer);
    assert_eq!(probes.withdrawn(), BTreeSet::from([peer]));
    run(&mut probes, ms(6000), ms(6200), |_| true);
    assert!(probes.withdrawn().is_empty());
    // After the peer has been stable for `FLAP_WINDOW`, this node must go back to probing it only
    // occasionally.
    run(&mut probes, ms(6200), ms(36_000), |_| true);
    assert!(run(&mut probes, ms(36_000), ms(39_000), |_| true)[&peer] <= 2);
}

#[test]
fn non_watchers_also_detect_a_flapping_link() {
    let (mut probes, peer, watchers) = non_watcher();
    let mut failures = 0;
    // The peer is down every other second. The nodes that monitor it report it as silent while it
    // is down, and retract their reports while it is up.
    for second in 1..60 {
        let up = second % 2 == 0;
        let by = if up { &[] } else { &watchers[..] };
        probes.set_accused(&accuse(peer, by));
        let before = probes.withdrawn().contains(&peer);
        run(&mut probes, ms(second * 1000), ms(second * 1000 + 1000), |p| up || p != peer);
        failures += usize::from(probes.withdrawn().contains(&peer) && !before);
    }
    assert!((1..=3).contains(&failures), "{failures}");
}

#[test]
fn a_dead_peer_is_probed_rarely_until_its_watchers_see_it() {
    let (mut probes, peer, watchers) = non_watcher();
    probes.set_accused(&accuse(peer, &watchers));
    run(&mut probes, ms(1000), ms(7000), |p| p != peer);
    let probed = run(&mut probes, ms(7000), ms(17_000), |p| p != peer);
    assert!((9..=11).contains(&probed[&peer]), "{probed:?}");
    probes.set_accused(&accuse(peer, &watchers[..1]));
    run(&mut probes, ms(17_000), ms(17_100), |_| true);
    assert!(probes.withdrawn().is_empty());
}

proptest! {
    /// A peer that answers probes is never withdrawn from load balancing, whichever nodes report it
    /// as silent.
    #[test]
    fn no_report_withdraws_a_peer_that_answers(
        reports in prop::collection::vec(prop::collection::btree_map(
            (1u64..=12).prop_map(number),
            prop::collection::btree_set((1u64..=14).prop_map(number), 0..14),
            0..12,
        ), 1..12),
        own in (1u64..=12).prop_map(number),
    ) {
        let mut probes = Probes::new(own, FEW);
        probes.set_nodes(&nodes(12));
        for (round, accusations) in reports.iter().enumerate() {
            let now = ms(round as u64 * 700);
            probes.set_accused(accusations);
            run(&mut probes, now, now + ms(700), |_| true);
            prop_assert!(probes.withdrawn().is_empty());
        }
    }
}

/// Other nodes have not yet told a daemon that has just started which peers are silent. So it must
/// probe every peer to find the dead ones.
#[test]
fn a_starting_node_probes_every_peer() {
    let nodes = nodes(300);
    let own = number(1);
    let mut probes = Probes::new(own, Limits::DEFAULT);
    assert!(probes.is_settled(), "there are no peers");
    probes.set_nodes(&nodes);
    assert!(!probes.is_settled());
    let share = watched(own, &nodes, &Limits::DEFAULT);
    let dead = *nodes.keys().rev().find(|peer| !share.contains(peer)).unwrap();
    let probed = run(&mut probes, ms(1000), ms(2010), |peer| peer != dead);
    assert_eq!(probed.len(), 299);
    assert!(probes.is_settled());
    assert_eq!(probes.withdrawn(), BTreeSet::from([dead]));
}

/// In a large cluster, each node closely watches only some peers. It must still probe all the
/// others now and then, because no third node can see a fault on the path between two nodes.
#[test]
fn every_path_is_probed_even_in_a_large_cluster() {
    let nodes = nodes(300);
    let own = number(1);
    let mut probes = Probes::new(own, Limits::DEFAULT);
    probes.set_nodes(&nodes);
    let share = watched(own, &nodes, &Limits::DEFAULT);
    run(&mut probes, ms(1000), ms(2000), |_| true);
    let probed = run(&mut probes, ms(2000), ms(5000), |_| true);
    assert_eq!(probed.len(), 299);
    let sent: usize = probed.values().sum();
    assert!(sent <= 300 + share.len() * 10, "{sent} probes in three seconds");
    for peer in nodes.keys().filter(|peer| **peer != own && !share.contains(peer)).step_by(50) {
        let from = probes.round;
        run(&mut probes, from, from + ms(3600), |other| other != *peer);
        assert_eq!(probes.withdrawn(), BTreeSet::from([*peer]));
        assert!(probes.silent().is_empty(), "only watchers report");
        run(&mut probes, from + ms(3600), from + ms(3800), |_| true);
        assert!(probes.withdrawn().is_empty());
    }
}

#[test]
fn a_node_with_no_pending_probe_sleeps_between_rounds() {
    let mut probes = Probes::new(number(1), Limits::DEFAULT);
    probes.set_nodes(&nodes(129));
    run(&mut probes, ms(1000), ms(2000), |_| true);
    let mut ticks = 0;
    for now in (2000..5000).map(ms) {
        if probes.wake() <= now {
            ticks += 1;
            assert_eq!(run(&mut probes, now, now + ms(1), |_| true).len(), 128);
        }
    }
    assert_eq!(ticks, 10);
}
