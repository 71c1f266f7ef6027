//! Seeded simulations of one path that is probed on the real schedule. They check which missing
//! answers count as packet loss.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr},
    ops::Range,
    time::Duration,
};

use mesh_net_types::NodeNumber;

use crate::probe::{Limits, Probes};

const SEEDS: Range<u64> = 0..100;
const PEER: NodeNumber = NodeNumber::MIN;
const VTEP: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));

/// A node, and its path to one peer. Times are in milliseconds.
struct Path {
    probes: Probes,
    now: u64,
    random: u64,
    /// The answers in flight, as arrival time and nonce. Nonces increase, so answers with the same
    /// arrival time stay in sending order.
    answers: BTreeSet<(u64, u64)>,
    nonce: u64,
    /// The share of probes that are lost, in percent.
    drops: u64,
    round_trip: Range<u64>,
    /// Simulates a stalled peer: no answer arrives before this time.
    stalled_until: u64,
}

impl Path {
    /// A path that has been healthy for a minute.
    fn new(seed: u64, round_trip: Range<u64>) -> Self {
        let own = NodeNumber::new(2).unwrap();
        let mut probes = Probes::new(own, Limits::DEFAULT);
        probes.set_nodes(&[(own, VTEP), (PEER, VTEP)].into());
        assert!(probes.losses().is_empty());
        let answers = BTreeSet::new();
        let mut path = Self {
            probes,
            now: 0,
            random: seed,
            answers,
            nonce: 0,
            drops: 0,
            round_trip,
            stalled_until: 0,
        };
        path.run(60_000);
        path
    }

    fn draw(&mut self, range: Range<u64>) -> u64 {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        range.start + (self.random >> 33) % (range.end - range.start)
    }

    fn run(&mut self, time: u64) {
        let until = self.now + time;
        while self.now < until {
            let now = Duration::from_millis(self.now);
            // Run the probe timer before delivering the answers. If the probing node has just been
            // stalled, this order is the stricter test: answers that arrived during the stall are
            // still queued, and could be mistaken for losses.
            if self.probes.wake() <= now {
                let mut next_nonce = || {
                    self.nonce += 1;
                    self.nonce
                };
                for (_, _, nonce) in self.probes.tick(now, &mut next_nonce) {
                    if self.draw(0..100) >= self.drops {
                        let arrival = self.now + self.draw(self.round_trip.clone());
                        self.answers.insert((arrival.max(self.stalled_until), nonce));
                    }
                }
            }
            while self.answers.first().is_some_and(|(at, _)| *at <= self.now) {
                self.probes.answered(now, PEER, VTEP, self.answers.pop_first().unwrap().1);
            }
            let wake = u64::try_from(self.probes.wake().as_millis()).unwrap();
            let arrival = self.answers.first().map_or(until, |(at, _)| *at);
            self.now = wake.min(arrival).clamp(self.now + 1, until);
        }
    }

    fn cut(&mut self, time: Range<u64>) {
        let time = self.draw(time);
        self.drops = 100;
        self.run(time);
        self.drops = 0;
    }

    /// Simulates one second, and returns whether the path is then flagged as lossy.
    fn poll(&mut self) -> bool {
        self.run(1000);
        self.probes.lossy().contains(&PEER)
    }

    fn percent(&self) -> f64 {
        self.probes.losses().get(&PEER).map_or(0.0, |loss| loss.percent())
    }

    fn shows_no_loss(&mut self, seconds: u64) -> bool {
        (0..seconds).all(|_| !self.poll() && self.percent() <= 0.0)
    }
}

#[test]
fn loss_is_measured_and_reported_until_it_ends() {
    for (drops, round_trip) in [(8, 1..3), (8, 270..330), (15, 1..3), (40, 1..3)] {
        let (mut begins, mut ends, mut missed, mut sum) = (Vec::new(), Vec::new(), 0, 0.0);
        for seed in SEEDS {
            let mut path = Path::new(seed, round_trip.clone());
            path.drops = drops;
            begins.push((0..180).position(|_| path.poll()).expect("a warning"));
            missed += (0..100).filter(|_| !path.poll()).count();
            sum += path.percent();
            path.drops = 0;
            path.run(3000);
            ends.push(3 + (0..60).position(|_| !path.poll()).expect("the end of the warning"));
            assert!((0..60).all(|_| !path.poll()) && path.shows_no_loss(1), "seed {seed}");
        }
        begins.sort_unstable();
        ends.sort_unstable();
        let (begin, end, mean) = (begins[50], ends[50], sum / 100.0);
        println!("{drops} %: measured {mean:.1} %, warned after {begin} s, ended after {end} s");
        assert!(begin <= 45 && end <= 40);
        assert!((mean / drops as f64 - 1.0).abs() < 0.1);
        assert!(missed < 200, "no warning in {missed} of 10,000 polls");
    }
}

/// Both ends probe a path, and the warning of either names it.
#[test]
fn heavy_loss_is_reported_soon_after_it_outlasts_a_burst() {
    for drops in [20, 30, 50, 70] {
        let tenths_until_warning = |seed| {
            let mut path = Path::new(seed, 1..3);
            path.drops = drops;
            let warns = |_: &u32| {
                path.run(100);
                path.probes.lossy().contains(&PEER)
            };
            (1..900).find(warns).unwrap_or(900)
        };
        let of_either = |seed| tenths_until_warning(seed).min(tenths_until_warning(seed + 1000));

        let mut tenths = Vec::from_iter(SEEDS.map(of_either));
        tenths.sort_unstable();
        println!("{drops} %: median {}, worst {}", tenths[50], tenths[99]);
        assert!(tenths[50] <= 115 && tenths[99] <= 140, "{drops} %: {tenths:?}");
    }
}

#[test]
fn slight_loss_gives_no_warning() {
    for seed in SEEDS {
        let mut path = Path::new(seed, 1..3);
        path.drops = 1;
        assert!((0..120).all(|_| !path.poll()), "seed {seed}");
    }
}

#[test]
fn repeated_outages_do_not_count_as_loss() {
    for seed in SEEDS {
        let mut path = Path::new(seed, 1..3);
        for longest in [1000, 1000, 3000, 30_000].repeat(5) {
            path.cut(600..longest);
            assert!(path.shows_no_loss(1 + seed % 5), "seed {seed}");
        }
    }
}

#[test]
fn restarts_and_key_changes_do_not_count_as_loss() {
    for seed in SEEDS {
        let mut path = Path::new(seed, 1..3);
        for _ in 0..6 {
            path.cut(50..600);
            assert!(path.shows_no_loss(31), "seed {seed}");
        }
    }
}

#[test]
fn a_burst_of_loss_gives_no_warning() {
    for seed in SEEDS {
        let mut path = Path::new(seed, 1..3);
        path.drops = 30;
        path.run(10_000);
        path.drops = 0;
        assert!((0..10).all(|_| !path.poll()), "seed {seed}");
    }
}

#[test]
fn late_and_reordered_answers_do_not_count_as_loss() {
    for seed in SEEDS {
        let mut path = Path::new(seed, 1..2 + seed * 19);
        for longest in [500, 3000, 20_000].repeat(10) {
            let stall = path.draw(100..longest);
            match path.draw(0..2) {
                0 => path.now += stall,
                _ => path.stalled_until = path.stalled_until.max(path.now + stall),
            }
            assert!(path.shows_no_loss(4), "seed {seed}");
        }
    }
}

#[test]
fn a_lossy_path_that_goes_down_is_no_longer_lossy() {
    let mut path = Path::new(1, 1..3);
    path.drops = 20;
    assert!((0..60).any(|_| path.poll()));
    path.cut(10_000..11_000);
    assert!(path.probes.losses().is_empty() && path.shows_no_loss(30));
}
