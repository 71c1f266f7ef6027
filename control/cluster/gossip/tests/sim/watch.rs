//! Tests how gossip spreads the results of data path probes, in clusters where each node is probed
//! by only a few others.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
    time::Duration,
};

use mesh_gossip::{Hint, HintState, Subject};
use mesh_paths::probe::{Limits, Probes};
use rand::RngExt;

use crate::net::{SEC, Sim, expected, number};

/// Each step advances virtual time by this much.
const STEP: Duration = Duration::from_millis(10);

/// A cluster whose nodes probe each other's data paths. As in the daemon, each node gossips its own
/// probe results, and feeds other nodes' results into its `Probes`.
struct Watch {
    sim: Sim,
    probes: BTreeMap<u64, Probes>,
    /// Nodes whose data path is cut.
    cut: BTreeSet<u64>,
    /// The probe replies in flight: arrival time, receiver, sender and nonce.
    answers: BTreeSet<(Duration, u64, u64, u64)>,
    nonce: u64,
    sent: u64,
}

fn vtep_of(n: u64) -> IpAddr {
    Ipv4Addr::from_bits(u32::try_from(n).unwrap()).into()
}

/// A node's own clock, which gives its rounds their phase.
fn clock_of(n: u64, now: Duration) -> Duration {
    now + STEP * u32::try_from(n).unwrap()
}

impl Watch {
    /// Starts a cluster whose nodes know each other.
    fn new(seed: u64, count: u64, limits: Limits) -> Self {
        let mut sim = Sim::new(seed, count);
        sim.await_within(60 * SEC, "membership converges", Sim::has_converged);
        let nodes = (1..=count).map(|n| (number(n), vtep_of(n))).collect();
        let mut probes = BTreeMap::new();
        for n in 1..=count {
            let mut own_probes = Probes::new(number(n), limits);
            own_probes.set_nodes(&nodes);
            probes.insert(n, own_probes);
        }
        let mut watch =
            Self { sim, probes, cut: BTreeSet::new(), answers: BTreeSet::new(), nonce: 0, sent: 0 };
        watch.run(SEC);
        watch
    }

    fn step(&mut self) {
        self.sim.run(STEP);
        let now = self.sim.now;
        while let Some((_, n, peer, nonce)) = self.answers.first().copied().filter(|it| it.0 <= now)
        {
            self.answers.pop_first();
            self.probes.get_mut(&n).unwrap().answered(
                clock_of(n, now),
                number(peer),
                vtep_of(peer),
                nonce,
            );
        }
        for (n, probes) in &mut self.probes {
            if !self.sim.nodes.contains_key(n) {
                continue;
            }
            let accusations = self.sim.with_node(*n, |node, _| node.accusations()).unwrap();
            probes.set_accused(&accusations);
            let own_now = clock_of(*n, now);
            if probes.wake() <= own_now {
                let nonce = &mut self.nonce;
                let sent = probes.tick(own_now, &mut || {
                    *nonce += 1;
                    *nonce
                });
                self.sent += sent.len() as u64;
                for (peer, vtep, nonce) in sent {
                    let both_ways = 1.0 - (1.0 - self.sim.loss).powi(2);
                    let lost = self.sim.rng.random_bool(both_ways);
                    if lost || self.cut.contains(n) || self.cut.contains(&peer.get()) {
                        continue;
                    }
                    let outbound = self.sim.cross(*n, peer.get(), true);
                    match outbound.zip(self.sim.cross(peer.get(), *n, true)).map(|(a, b)| a + b) {
                        Some(Duration::ZERO) => probes.answered(own_now, peer, vtep, nonce),
                        Some(took) => self.answers.extend([(now + took, *n, peer.get(), nonce)]),
                        None => {}
                    }
                }
            }
            let silent = probes.silent();
            self.sim.with_node(*n, |node, now| node.set_silent(now, silent));
        }
    }

    fn run(&mut self, time: Duration) {
        let until = self.sim.now + time;
        while self.sim.now < until {
            self.step();
        }
    }

    /// Counts the other nodes that have withdrawn a peer from their load balancing.
    fn withdrawn_by(&self, peer: u64) -> usize {
        let out = |(n, probes): &(&u64, &Probes)| {
            **n != peer && !self.cut.contains(n) && probes.withdrawn().contains(&number(peer))
        };
        self.probes.iter().filter(out).count()
    }

    /// Runs until `wanted` returns true, and returns how long that took. `wanted` is given the
    /// number of nodes that have taken `peer` out of their load balancing.
    fn until_withdrawn_by(&mut self, peer: u64, wanted: impl Fn(usize) -> bool) -> Duration {
        let start = self.sim.now;
        while !wanted(self.withdrawn_by(peer)) {
            assert!(self.sim.now < start + 5 * SEC, "{} of {peer}", self.withdrawn_by(peer));
            self.step();
        }
        self.sim.now - start
    }
}

#[test]
fn a_dead_node_is_withdrawn_everywhere_in_about_a_second_with_few_watchers() {
    const NODES: usize = 160;
    for seed in 1..=2 {
        let mut watch = Watch::new(seed, NODES as u64, Limits::DEFAULT);
        watch.sim.loss = 0.01;
        let before = watch.sent;
        watch.run(SEC);
        let per_node = (watch.sent - before) / NODES as u64;
        assert!(per_node <= 170, "{per_node} probes per second and node");
        watch.sim.nodes.remove(&7);
        watch.cut.insert(7);
        let start = watch.sim.now;
        let took_most = watch.until_withdrawn_by(7, |out| out * 100 >= (NODES - 1) * 99);
        watch.until_withdrawn_by(7, |out| out == NODES - 1);
        let all = watch.sim.now - start;
        // The node's data path recovers while its daemon is still down.
        watch.run(2 * SEC);
        watch.cut.clear();
        let back = watch.until_withdrawn_by(7, |out| out == 0);
        println!(
            "seed {seed}: out at 99 % after {took_most:?}, at all after {all:?}, back {back:?}"
        );
        assert!(took_most <= Duration::from_millis(800), "99 % after {took_most:?}");
        assert!(all <= SEC, "all after {all:?}");
        assert!(back <= SEC, "back after {back:?}");
        watch.run(2 * SEC);
        // A node that loses three probes in a row may briefly take a healthy peer out of its load
        // balancing. That mistake must not spread to a second node.
        assert!((1..=NODES as u64).all(|n| watch.withdrawn_by(n) <= 1));

        // The surveys of loss had not begun at the first count, so they must end before the second.
        // All nodes still probe the recovered node, for which the assertion leaves room.
        watch.sim.loss = 0.0;
        watch.run(8 * SEC);
        let before = watch.sent;
        watch.run(SEC);
        assert!((watch.sent - before) / NODES as u64 <= per_node + 11);
    }
}

#[test]
fn a_distant_dead_node_is_withdrawn_everywhere_in_three_seconds_with_few_watchers() {
    const NODES: u64 = 40;
    for seed in 1..=3 {
        let mut watch = Watch::new(seed, NODES, Limits { peers: 20, ..Limits::DEFAULT });
        // Move the nodes far apart, and reset their probes so that they forget what they measured
        // on the LAN.
        watch.sim.far.extend(1..=NODES);
        let nodes = (1..=NODES).map(|n| (number(n), vtep_of(n))).collect();
        for probes in watch.probes.values_mut() {
            probes.set_nodes(&BTreeMap::new());
            probes.set_nodes(&nodes);
        }
        (1..=NODES).for_each(|n| watch.sim.measure(n));
        for _ in 0..50 {
            watch.run(10 * STEP);
            assert!(watch.probes.values().all(|it| it.withdrawn().is_empty()), "seed {seed}");
        }
        watch.sim.nodes.remove(&7);
        watch.cut.insert(7);
        let took = watch.until_withdrawn_by(7, |out| out as u64 == NODES - 1);
        println!("seed {seed}: out everywhere after {took:?}");
        assert!(took <= 3 * SEC, "seed {seed}: {took:?}");
    }
}

#[test]
fn forged_reports_withdraw_no_node() {
    let limits = Limits { peers: 5, watchers: 6, quorum: 3 };
    let mut watch = Watch::new(4, 20, limits);
    // Node 3 falsely reports every data path as dead. It sends each report in its own name and in
    // every other node's name.
    for (owner, peer) in (1..=20).flat_map(|o| (1..=20).map(move |p| (o, p))) {
        let subject = Subject::DataPath(number(peer));
        let lie =
            Hint { subject, owner: number(owner), generation: 1 << 40, state: HintState::Dead };
        watch.sim.with_node(3, |node, now| node.hint(now, lie));
    }
    for _ in 0..500 {
        watch.step();
        assert!((1..=20).all(|n| watch.withdrawn_by(n) == 0));
    }
    // Node 3 forged reports of dead peers in the names of other nodes. Those nodes must have
    // retracted the forgeries, so only reports in node 3's own name remain.
    let accused = watch.sim.with_node(1, |node, _| node.accusations()).unwrap();
    assert!(accused.values().all(|by| by.iter().all(|n| n.get() == 3)), "{accused:?}");
}

#[test]
fn reports_of_an_earlier_instance_are_retracted() {
    let limits = Limits { peers: 2, watchers: 3, quorum: 1 };
    let mut watch = Watch::new(5, 8, limits);
    watch.cut.insert(2);
    watch.until_withdrawn_by(2, |out| out == 7);
    let accusations = watch.sim.with_node(1, |node, _| node.accusations()).unwrap();
    let accuser = accusations[&number(2)].first().unwrap().get();
    // Restart a node that reported node 2's data path as dead, and repair the path meanwhile. The
    // restarted node must retract the report that it made before the restart.
    watch.sim.nodes.remove(&accuser);
    watch.cut.clear();
    watch.run(SEC);
    watch.sim.start(accuser, 2);
    watch.sim.with_node(accuser, |node, now| node.set_members(now, expected(1..=8)));
    watch.run(5 * SEC);
    for n in 1..=8 {
        let accused = watch.sim.with_node(n, |node, _| node.accusations()).unwrap();
        assert!(accused.is_empty(), "{n} still has {accused:?}");
    }
}
