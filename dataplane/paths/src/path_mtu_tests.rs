//! Tests path MTU discovery over simulated paths with a chosen MTU and loss rate.

use proptest::prelude::*;

use super::*;
use crate::probe::PERIOD;

const FULL_SIZE: u32 = 1450;

fn number(number: u64) -> NodeNumber {
    NodeNumber::new(number).unwrap()
}

struct World {
    paths: PathMtus,
    now: Duration,
    /// The real path MTU to each peer.
    passes: BTreeMap<NodeNumber, u32>,
    /// Every n-th probe is lost. 0 disables this loss.
    drop_every: u64,
    /// Random loss of probes. The first value is the loss rate in percent, and the second is the
    /// state of the random generator.
    random_loss: (u64, u64),
    sent: u64,
    /// The peer that gets traffic.
    in_use: Option<u64>,
    round_trip: Duration,
    /// The answers in flight from distant peers, as arrival time, peer and nonce.
    in_flight: Vec<(Duration, NodeNumber, u64)>,
}

impl World {
    fn new(peers: u64, max_size: u32, passes: u32) -> Self {
        let passes: BTreeMap<_, _> = (1..=peers).map(|peer| (number(peer), passes)).collect();
        let mut paths = PathMtus::new(Mtu::new(max_size).unwrap());
        let all = passes.keys().copied().collect();
        paths.set_peers(&all, &all);
        let (now, round_trip, in_flight) = (Duration::ZERO, Duration::ZERO, Vec::new());
        Self {
            paths,
            now,
            passes,
            drop_every: 0,
            random_loss: (0, 0),
            sent: 0,
            in_use: Some(1),
            round_trip,
            in_flight,
        }
    }

    /// A simulation in which all paths were found to carry the full MTU a while ago.
    fn at_full_size(peers: u64) -> Self {
        let mut world = Self::new(peers, FULL_SIZE, FULL_SIZE);
        world.wait(10);
        assert!(world.is_correct());
        world
    }

    fn tick(&mut self) {
        if let Some(peer) = self.in_use {
            self.paths.busy(number(peer));
        }
        let now = self.now;
        for (_, peer, nonce) in self.in_flight.extract_if(.., |(at, ..)| *at <= now) {
            self.paths.answered(now, peer, nonce);
        }
        let mut nonce = self.sent;
        let probes = self.paths.tick(self.now, &mut || {
            nonce += 1;
            nonce
        });
        assert!(probes.len() < BURST_MAX + 16, "{} at once", probes.len());
        for (peer, size, nonce) in probes {
            self.sent += 1;
            let lost = self.drop_every != 0 && self.sent.is_multiple_of(self.drop_every);
            let (percent, state) = &mut self.random_loss;
            *state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let lost = lost || (*state >> 33) % 100 < *percent;
            if size.get() > self.passes[&peer] || lost {
                continue;
            }
            if !self.round_trip.is_zero() {
                self.in_flight.push((now + self.round_trip, peer, nonce));
            } else {
                assert!(self.paths.answered(self.now, peer, nonce));
                assert!(!self.paths.answered(self.now, peer, nonce), "a duplicate is ignored");
            }
        }
        self.now += PERIOD;
    }

    /// Runs for `seconds`, and returns the number of probes sent.
    fn wait(&mut self, seconds: u64) -> u64 {
        let before = self.sent;
        (0..seconds * 10).for_each(|_| self.tick());
        self.sent - before
    }

    fn found(&self, peer: u64) -> Option<u32> {
        self.paths.found().get(&number(peer)).map(|mtu| mtu.get())
    }

    fn is_correct(&self) -> bool {
        let found = self.paths.found();
        self.passes.iter().all(|(peer, passes)| {
            found.get(peer).map(|mtu| mtu.get()) == Some(self.paths.shared.max_size.min(*passes))
        })
    }

    /// Runs until all results are correct and none is uncertain. Returns the seconds that this
    /// took.
    fn until_correct(&mut self) -> f32 {
        let began = self.now;
        while !self.is_correct() || self.paths.may_be_stale() {
            self.tick();
            assert!(self.now < began + Duration::from_secs(120), "{:?}", self.paths.found());
        }
        (self.now - began).as_secs_f32()
    }
}

#[test]
fn a_full_size_path_takes_one_probe() {
    let mut world = World::new(1, FULL_SIZE, 9000);
    world.tick();
    assert_eq!((world.sent, world.found(1), world.paths.searching()), (1, Some(FULL_SIZE), false));
}

#[test]
fn an_idle_node_sends_one_probe_a_minute_however_many_peers_it_has() {
    for (peers, passes) in [(1, FULL_SIZE), (4, FULL_SIZE), (450, FULL_SIZE), (4, 1270)] {
        let mut world = World { in_use: None, ..World::new(peers, FULL_SIZE, passes) };
        world.wait(10);
        assert_eq!(world.wait(420), 7, "with {peers} peers");
    }
}

#[test]
fn a_limit_on_the_local_link_is_found_without_traffic() {
    let mut world = World { in_use: None, ..World::new(4, FULL_SIZE, FULL_SIZE) };
    world.wait(1);
    world.passes.values_mut().for_each(|passes| *passes = 1270);
    assert!(world.until_correct() < 65.0);
}

#[test]
fn a_metered_path_is_measured_once_and_then_at_its_first_use() {
    let mut world = World { in_use: None, ..World::new(1, FULL_SIZE, FULL_SIZE) };
    world.paths.set_metered([number(1)].into());
    assert_eq!(world.wait(600), 1);

    world.passes.insert(number(1), 1270);
    world.in_use = Some(1);
    assert!(world.until_correct() < 3.5);
}

#[test]
fn a_path_that_shrinks_under_traffic_is_found_soon_and_grows_again() {
    let mut world = World::at_full_size(200);
    world.passes.insert(number(150), 1270);
    world.wait(5);
    assert_eq!(world.found(150), Some(FULL_SIZE), "the idle path has not had its turn");
    world.in_use = Some(150);
    assert!(world.until_correct() < 3.5);
    world.wait(5);
    for size in [1300, 900, FULL_SIZE] {
        world.passes.insert(number(150), size);
        assert!(world.until_correct() < 9.0, "to {size}");
    }
}

#[test]
fn a_limit_on_the_local_link_is_found_from_traffic_to_one_peer() {
    for (peers, within) in [(4, 5.0), (100, 20.0)] {
        let mut world = World::at_full_size(peers);
        world.passes.values_mut().for_each(|passes| *passes = 1270);
        let took = world.until_correct();
        assert!(took < within, "{took} s with {peers} peers");
    }
}

#[test]
fn a_brief_outage_is_not_mistaken_for_a_limit() {
    for ticks in 1..30 {
        let mut world = World::at_full_size(1);
        world.drop_every = 1;
        (0..ticks).for_each(|_| world.tick());
        world.drop_every = 0;
        for _ in 0..50 {
            world.tick();
            assert_eq!(world.found(1), Some(FULL_SIZE), "after {ticks} ticks");
        }
    }
}

#[test]
fn a_peer_that_answers_no_large_probe_is_rarely_probed() {
    let mut world = World::new(1, FULL_SIZE, 0);
    assert_eq!((world.wait(50), world.found(1)), (6, None));
    assert_eq!(world.wait(60), 6);
    world.passes.insert(number(1), FULL_SIZE);
    assert!(world.until_correct() < 60.0);
}

#[test]
fn an_unreachable_peer_is_not_probed() {
    let mut world = World::at_full_size(1);
    let peer = BTreeSet::from([number(1)]);
    world.paths.set_peers(&peer, &BTreeSet::new());
    assert_eq!(world.wait(100), 0);
    assert!(world.paths.settled(number(1)), "nothing to wait for");
    // The peer comes back over a different route.
    world.passes.insert(number(1), 1350);
    world.paths.set_peers(&peer, &peer);
    assert!(world.paths.may_be_stale() && world.until_correct() < 3.0);
    // The underlay's own MTU shrinks.
    world.paths.set_max_size(Mtu::new(1000).unwrap());
    assert_eq!(world.found(1), Some(1000));
    world.paths.set_peers(&BTreeSet::new(), &BTreeSet::new());
    assert_eq!(world.found(1), None);
}

#[test]
fn no_two_probes_of_a_round_are_alike_once_they_are_padded() {
    for passes in 1300..1310 {
        let mut world = World::new(1, 1408, passes);
        world.paths = world.paths.in_steps_of(4);
        for _ in 0..100 {
            world.tick();
            let searches = world.paths.paths.values().filter_map(|path| path.search.as_ref());
            assert!(searches.flat_map(|it| &it.round.sizes).all(|size| size.is_multiple_of(4)));
        }
        assert_eq!(world.found(1), Some(passes & !3));
    }
}

#[test]
fn a_limit_outlasts_an_outage() {
    let mut world = World::new(1, FULL_SIZE, 1270);
    world.until_correct();
    world.drop_every = 1;
    world.wait(10);
    assert_eq!(world.found(1), Some(1270));
}

#[test]
fn a_path_that_stays_silent_is_seldom_searched() {
    let mut world = World::at_full_size(10);
    world.passes.insert(number(1), 0);
    let mut busy_for = |seconds| -> u64 {
        let second = |_| {
            world.paths.busy(number(1));
            world.wait(1)
        };
        (0..seconds).map(second).sum()
    };
    busy_for(60);
    let sent = busy_for(120);
    assert!(sent < 200, "{sent} probes");
}

#[test]
fn hours_of_heavy_loss_do_not_lower_the_mtu() {
    for (passes, percent) in
        [(FULL_SIZE, 30), (FULL_SIZE, 40), (FULL_SIZE, 50), (1270, 30), (1270, 50)]
    {
        let mut world = World::new(2, FULL_SIZE, passes);
        world.until_correct();
        world.random_loss = (percent, percent);
        for second in 0..6 * 3600 {
            world.wait(1);
            assert!(
                world.is_correct(),
                "{:?} after {second} s at {percent} %",
                world.paths.found()
            );
        }
    }
}

#[test]
fn a_far_path_is_measured_and_costs_no_more_probes() {
    for round_trip in [300, 700].map(Duration::from_millis) {
        let mut world = World { round_trip, ..World::new(1, FULL_SIZE, FULL_SIZE) };
        world.paths.set_distances(&[(number(1), round_trip)].into());
        world.wait(10);
        assert!((7..=10).contains(&world.wait(20)), "one probe for each confirmation");
        world.random_loss = (4, 1);
        world.passes.insert(number(1), 1270);
        assert!(world.until_correct() < 15.0);
        for second in 0..3 * 3600 {
            world.wait(1);
            assert!(world.is_correct(), "{:?} after {second} s", world.paths.found());
        }
    }
}

#[test]
fn a_limit_is_found_under_heavy_loss() {
    for seed in 0..100 {
        let mut world = World::at_full_size(1);
        world.random_loss = (30 + seed % 21, seed);
        world.passes.insert(number(1), 1270);
        let took = world.until_correct();
        assert!(took < 40.0, "{took} s with seed {seed}");
    }
}

#[test]
fn the_hint_is_dropped_when_no_path_has_that_limit() {
    let mut world = World::new(1, FULL_SIZE, 1270);
    world.until_correct();
    assert_eq!(world.paths.shared.hint, Some(1270));
    world.passes.insert(number(1), FULL_SIZE);
    world.wait(10);
    assert_eq!(world.paths.shared.hint, None);
}

#[test]
fn a_busy_node_sends_twenty_probes_a_second_and_leaves_no_path_out() {
    let mut world = World::at_full_size(400);
    let second = |world: &mut World| {
        (1..=400).for_each(|peer| world.paths.busy(number(peer)));
        world.wait(1)
    };
    let sent: u64 = (0..30).map(|_| second(&mut world)).sum();
    assert!(sent <= 21 * 30, "{sent} probes");
    world.passes.insert(number(200), 1270);
    world.passes.insert(number(400), 1270);
    world.paths.search(number(400));
    for seconds in 1..=25 {
        second(&mut world);
        assert!(seconds < 5 || world.found(400) == Some(1270), "the search was delayed");
    }
    assert!(world.is_correct());
}

#[test]
fn a_limit_on_the_local_link_is_reported_during_constant_searches() {
    let mut world = World::at_full_size(100);
    world.passes.values_mut().for_each(|passes| *passes = 1270);
    let reported = (0..150).any(|tick| {
        world.paths.search(number(1 + tick % 100));
        world.tick();
        assert!(world.paths.may_be_stale());
        assert!(tick > 50 || !world.paths.is_reportable(world.now), "the report waits");
        world.paths.is_reportable(world.now) && world.is_correct()
    });
    assert!(reported, "{:?}", world.paths.found());
}

proptest! {
    /// The path MTU is found to the byte, even when some probes are lost.
    #[test]
    fn the_exact_path_mtu_is_found(max_size in 600u32..=9000, passes in 576u32..=9000,
                                        drop_every in prop_oneof![Just(0u64), 17u64..30]) {
        let mut world = World { drop_every, ..World::new(1, max_size, passes) };
        prop_assert!(world.until_correct() < 4.5);
        prop_assert!(world.sent <= 160, "{} probes", world.sent);
    }
}
