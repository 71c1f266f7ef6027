//! Simulates how a node chooses among relays that are slow, lossy or dead.

use std::time::Duration;

use mesh_esp::relay::Choice;
use mesh_net_types::NodeNumber;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

/// Simulates how one node chooses its relay. Times are in milliseconds, and relay `n` has the index
/// `n - 1`.
struct Simulation {
    choice: Choice,
    now: u64,
    /// The round trip through each relay, or `None` if it is dead.
    round_trips: Vec<Option<u64>>,
    /// The fraction of probes that get no reply. `jitter` is the maximum extra delay of a reply.
    loss: f64,
    jitter: u64,
    busy: bool,
    /// The replies on their way: when each arrives, its relay, and when its probe was sent.
    replies: Vec<(u64, NodeNumber, u64)>,
    probes: usize,
    changes: usize,
    random: StdRng,
}

fn number(n: u64) -> NodeNumber {
    NodeNumber::new(n).expect("a number")
}

impl Simulation {
    fn new(round_trips: &[u64], seed: u64) -> Self {
        let mut choice = Choice::new(None);
        choice.set_relays(&(1..=round_trips.len() as u64).map(number).collect::<Vec<_>>());
        Self {
            choice,
            now: 0,
            round_trips: round_trips.iter().copied().map(Some).collect(),
            loss: 0.0,
            jitter: 0,
            busy: true,
            replies: Vec::new(),
            probes: 0,
            changes: 0,
            random: StdRng::seed_from_u64(seed),
        }
    }

    /// Runs for `millis`, and returns the chosen relay if it is answering.
    fn run(&mut self, millis: u64) -> Option<u64> {
        let ms = Duration::from_millis;
        for now in self.now..self.now + millis {
            let before = self.choice.relay();
            for (_, relay, sent) in self.replies.extract_if(.., |reply| reply.0 <= now) {
                self.choice.answered(ms(now), relay, ms(sent));
            }
            self.changes += usize::from(before.is_some() && before != self.choice.relay());
            if !now.is_multiple_of(100) {
                continue;
            }
            for relay in self.choice.tick(ms(now), self.busy.then_some(ms(now))) {
                self.probes += 1;
                let took = self.round_trips[relay.get() as usize - 1];
                if let Some(took) = took.filter(|_| !self.random.random_bool(self.loss)) {
                    let late = self.random.random_range(0..=self.jitter);
                    self.replies.push((now + took + late, relay, now));
                }
            }
        }
        self.now += millis;
        self.choice.relay().filter(|_| self.choice.works()).map(NodeNumber::get)
    }
}

#[test]
fn the_nearest_relay_is_chosen_and_the_next_takes_over_within_two_seconds() {
    for round_trips in [[9, 1, 5], [90, 30, 60], [400, 300, 350]] {
        for failure in (3000..4000).step_by(50) {
            let mut pair = Simulation::new(&round_trips, 0);
            assert_eq!(pair.run(failure), Some(2));
            pair.round_trips[1] = None;
            assert_eq!(pair.run(2000), Some(3), "{round_trips:?} at {failure}");
        }
    }
}

#[test]
fn a_nearer_relay_takes_over_but_not_soon_after_it_failed() {
    let mut pair = Simulation::new(&[20, 100, 200], 0);
    assert_eq!(pair.run(1000), Some(1));
    pair.round_trips[0] = None;
    assert_eq!(pair.run(2000), Some(2));
    pair.round_trips[0] = Some(20);
    assert_eq!(pair.run(25_000), Some(2));
    assert_eq!(pair.run(10_000), Some(1));
    assert_eq!(pair.changes, 2);
}

#[test]
fn jitter_and_loss_rarely_change_the_relay() {
    for seed in 0..4 {
        let mut pair = Simulation::new(&[300, 300, 310], seed);
        // Model 1 % loss on each hop. A round trip through a relay has four hops, so about 4 % of
        // probes go unanswered.
        (pair.loss, pair.jitter) = (0.04, 40);
        assert!(pair.run(600_000).is_some());
        assert!(pair.changes <= 2, "{} changes with seed {seed}", pair.changes);
    }
}

#[test]
fn without_a_relay_few_probes_are_sent_and_one_that_returns_is_found() {
    let mut pair = Simulation::new(&[10, 10], 0);
    assert_eq!(pair.run(1000), Some(1));
    pair.round_trips = vec![None, None];
    assert_eq!(pair.run(20_000), None);
    assert_eq!(pair.choice.relay(), Some(number(1)), "packets still try the last one");
    pair.probes = 0;
    assert_eq!((pair.run(60_000), pair.probes), (None, 60));
    pair.round_trips[1] = Some(10);
    assert_eq!(pair.run(2100), Some(2));
}

#[test]
fn an_idle_pair_probes_seldom_and_recovers_when_traffic_begins() {
    let mut pair = Simulation::new(&[10, 20], 0);
    pair.busy = false;
    assert_eq!(pair.run(61_000), Some(1));
    assert!(pair.probes <= 17, "{}", pair.probes);
    (pair.round_trips[0], pair.busy) = (None, true);
    assert_eq!(pair.run(1000), Some(2));
}

#[test]
fn a_relay_is_inherited_until_the_tables_drop_it() {
    let mut pair = Simulation::new(&[10, 10], 0);
    pair.choice = Choice::new(Some(number(2)));
    pair.choice.set_relays(&[1, 2].map(number));
    // This reply's send time (9 s) is in the future, as happens if the packet process restarted
    // after it sent the probe. The reply must be ignored, so relay 2 stays chosen.
    pair.choice.answered(Duration::ZERO, number(1), Duration::from_secs(9));
    assert_eq!(pair.run(5000), Some(2));
    pair.choice.set_relays(&[number(1)]);
    assert_eq!((pair.choice.relay(), pair.run(200)), (None, Some(1)));
}
