//! Tests the shared watching of idle peers on both data paths: what it costs, and how soon every
//! node withdraws a failed peer. No manager takes part.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
    sync::Arc,
    time::Duration,
};

use mesh_gossip::Event;
use mesh_paths::probe::{Duty, Limits, METERED_ROUND, Member, Probes, ROUND, Ring, TURN};
use mesh_types::NodeNumber;
use rand::RngExt;

use crate::net::{SEC, Sim, number};

const STEP: Duration = Duration::from_millis(10);
const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
/// The encrypted and the clear path, each with the size of a probe's Ethernet frame.
const PATHS: [(Duty, u64); 2] = [(Duty::Main, 138), (Duty::Second, 96)];
/// The bytes a second that probes and answers may cost an idle node.
const BUDGET: u64 = 2700;
const METERED_BUDGET: u64 = 200;

struct Node {
    paths: [Probes; 2],
    /// How far the node's clock is ahead, which sets the phase of its rounds.
    ahead: Duration,
    /// The peers that the encrypted path has withdrawn.
    withdrawn: BTreeSet<NodeNumber>,
}

struct Cluster {
    sim: Sim,
    size: u64,
    /// The nodes whose daemons run. The others still answer probes.
    nodes: BTreeMap<u64, Node>,
    metered: BTreeSet<u64>,
    /// Whether a path loses the packets from one node to another.
    is_lost: Box<dyn Fn(Duty, u64, u64) -> bool>,
    bytes: BTreeMap<u64, u64>,
}

impl Cluster {
    fn new(size: u64, metered: impl IntoIterator<Item = u64>) -> Self {
        let mut sim = Sim::new(size, size);
        sim.await_within(120 * SEC, "membership converges", Sim::has_converged);

        let all = (1..=size).map(|n| (number(n), ADDRESS)).collect();
        let mut nodes = BTreeMap::new();
        for n in 1..=size {
            let mut paths = PATHS.map(|_| Probes::new(number(n), Limits::DEFAULT));
            paths.iter_mut().for_each(|probes| probes.set_nodes(&all));
            let ahead = STEP * sim.rng.random_range(0..300);
            nodes.insert(n, Node { paths, ahead, withdrawn: BTreeSet::new() });
        }

        let metered = BTreeSet::from_iter(metered);
        let is_lost = Box::new(|_, _, _| false);
        let mut cluster = Self { sim, size, nodes, metered, is_lost, bytes: BTreeMap::new() };
        cluster.run(SEC);
        cluster
    }

    /// The ring as gossip shows it to a node.
    fn ring(&self, own: u64) -> Arc<Ring> {
        let running = self.sim.nodes[&own].members().map(|view| view.member.number.get());
        let running = BTreeSet::from_iter(running);
        let member =
            |n| Member { is_metered: self.metered.contains(&n), is_running: running.contains(&n) };
        Arc::new(Ring::new((1..=self.size).map(|n| (number(n), member(n)))))
    }

    fn watchers(&self, peer: u64) -> Vec<u64> {
        let ring = self.ring(peer);
        let watches = |n, duty| ring.watched(number(n), duty, |_| false).contains(&number(peer));
        (1..=self.size).filter(|n| PATHS.iter().any(|(duty, _)| watches(*n, *duty))).collect()
    }

    /// A node that does not watch the peer.
    fn stranger(&self, peer: u64) -> u64 {
        let watchers = self.watchers(peer);
        *self.nodes.keys().find(|n| **n != peer && !watchers.contains(n)).unwrap()
    }

    fn set_in_use(&mut self, n: u64, peer: u64) {
        for probes in &mut self.nodes.get_mut(&n).unwrap().paths {
            probes.set_in_use(&[number(peer)].into());
        }
    }

    fn stop(&mut self, n: u64) {
        self.sim.nodes.remove(&n);
        self.nodes.remove(&n);
    }

    fn crash(&mut self, crashed: Vec<u64>) {
        crashed.iter().for_each(|n| self.stop(*n));
        self.is_lost = Box::new(move |_, _, to| crashed.contains(&to));
    }

    /// Passes on what gossip has learned, as the daemon does.
    fn follow_gossip(&mut self) {
        let mut has_new_members = BTreeMap::<u64, bool>::new();
        for (_, n, event) in self.sim.log.drain(..) {
            *has_new_members.entry(n).or_default() |= !matches!(event, Event::Hint(_));
        }
        has_new_members.retain(|n, _| self.nodes.contains_key(n));

        for (n, has_new_members) in has_new_members {
            let ring = has_new_members.then(|| self.ring(n));
            let accusations = self.sim.nodes[&n].accusations();
            for (probes, (duty, _)) in self.nodes.get_mut(&n).unwrap().paths.iter_mut().zip(PATHS) {
                if ring.is_some() {
                    probes.share(ring.clone(), duty);
                }
                probes.set_accused(&accusations);
            }
        }
    }

    fn step(&mut self) {
        self.sim.run(STEP);
        self.follow_gossip();

        for (n, node) in &mut self.nodes {
            let now = self.sim.now + node.ahead;
            for (probes, (duty, size)) in node.paths.iter_mut().zip(PATHS) {
                if probes.wake() > now {
                    continue;
                }
                for (peer, _, nonce) in probes.tick(now, &mut || self.sim.rng.random()) {
                    let mut crosses = |from, to| {
                        *self.bytes.entry(from).or_default() += size;
                        !(self.is_lost)(duty, from, to) && !self.sim.rng.random_bool(self.sim.loss)
                    };
                    if crosses(*n, peer.get()) && crosses(peer.get(), *n) {
                        probes.answered(now, peer, ADDRESS, nonce);
                    }
                }
            }

            if node.paths.iter().any(Probes::has_changed) {
                node.paths.iter_mut().for_each(Probes::mark_unchanged);
                node.withdrawn = node.paths[0].withdrawn();
                let silent = node.paths.iter().flat_map(Probes::silent).collect();
                self.sim.with_node(*n, |gossip, now| gossip.set_silent(now, silent));
            }
        }
    }

    fn run(&mut self, time: Duration) {
        let end = self.sim.now + time;
        while self.sim.now < end {
            self.step();
        }
    }

    fn within(&mut self, limit: Duration, what: &str, holds: impl Fn(&Self) -> bool) -> Duration {
        let start = self.sim.now;
        while !holds(self) {
            assert!(self.sim.now < start + limit, "{} nodes: not in {limit:?}: {what}", self.size);
            self.step();
        }

        let took = self.sim.now - start;
        println!("{} nodes, {what}: {took:?}", self.size);
        took
    }

    fn misses(&self, n: u64, peer: u64) -> bool {
        self.nodes[&n].withdrawn.contains(&number(peer))
    }

    fn all_miss(&self, peer: u64) -> bool {
        self.nodes.keys().all(|n| *n == peer || self.misses(*n, peer))
    }

    fn heal(&mut self, limit: Duration) {
        self.is_lost = Box::new(|_, _, _| false);
        self.sim.cut.clear();
        self.within(limit, "back", |c| c.nodes.values().all(|node| node.withdrawn.is_empty()));
    }

    /// The most bytes a second that one of these nodes sends.
    fn rate(&mut self, nodes: impl IntoIterator<Item = u64>, seconds: u32) -> u64 {
        self.bytes.clear();
        self.run(SEC * seconds);

        let rate = nodes.into_iter().map(|n| self.bytes[&n]).max().unwrap() / u64::from(seconds);
        println!("{} nodes: {rate} B/s", self.size);
        rate
    }
}

fn is_cheap_and_quick(size: u64) {
    let mut cluster = Cluster::new(size, []);
    assert!(cluster.rate(1..=size, 30) <= BUDGET);

    let user = cluster.stranger(2);
    cluster.set_in_use(user, 2);
    cluster.run(SEC);
    cluster.sim.loss = 0.01;
    cluster.crash(vec![2]);
    let took = cluster.within(2 * ROUND, "out in use", |c| c.misses(user, 2));
    cluster.within(SEC - took, "then out everywhere", |c| c.all_miss(2));

    cluster.sim.loss = 0.0;
    cluster.run(15 * SEC);
    cluster.heal(SEC);

    cluster.is_lost = Box::new(|_, from, _| from == 3);
    cluster.within(SEC, "out after one-way loss", |c| c.all_miss(3));
    let others = size as usize - 1;
    cluster.within(SEC, "then misses all", |c| c.nodes[&3].withdrawn.len() == others);
}

#[test]
fn five_idle_nodes_send_little_and_withdraw_a_dead_one_in_a_second() {
    is_cheap_and_quick(5);
}

#[test]
fn hundreds_of_idle_nodes_send_no_more_and_take_no_longer() {
    is_cheap_and_quick(100);
    is_cheap_and_quick(450);
}

#[test]
fn a_node_is_watched_although_its_watchers_are_dead_stopped_or_metered() {
    for fate in ["dead", "stopped", "metered"] {
        let mut cluster = Cluster::new(30, []);
        let watchers = cluster.watchers(7);
        let mut crashed = vec![7];
        assert_eq!(watchers.len(), 3);

        match fate {
            "metered" => cluster = Cluster::new(30, watchers),
            "stopped" => watchers.into_iter().for_each(|n| cluster.stop(n)),
            _ => {
                crashed.extend(&watchers);
                cluster.crash(watchers);
            }
        }
        cluster.run(20 * SEC);

        cluster.crash(crashed);
        cluster.within(SEC, fate, |c| c.all_miss(7));
    }
}

#[test]
fn a_node_that_dies_with_its_watchers_takes_half_a_second_longer() {
    let mut cluster = Cluster::new(30, []);
    let mut crashed = cluster.watchers(7);
    crashed.push(7);

    cluster.crash(crashed);
    cluster.within(SEC * 3 / 2, "out with its watchers", |c| c.all_miss(7));
}

#[test]
fn each_side_of_a_partition_finds_the_whole_other_side() {
    let mut cluster = Cluster::new(100, []);
    let is_apart = |one: u64, other: u64| (one <= 30) != (other <= 30);
    let pairs = (1..=100).flat_map(|one| (1..=100).map(move |other| (one, other)));

    cluster.sim.cut = pairs.filter(|(one, other)| is_apart(*one, *other)).collect();
    cluster.is_lost = Box::new(move |_, from, to| is_apart(from, to));
    cluster.within(2 * SEC, "apart", |c| c.sim.cut.iter().all(|(n, peer)| c.misses(*n, *peer)));

    cluster.run(20 * SEC);
    cluster.heal(SEC);
}

#[test]
fn without_gossip_every_node_finds_a_crash_itself() {
    let mut cluster = Cluster::new(60, []);
    cluster.sim.cut = (1..=60).flat_map(|one| (1..=60).map(move |other| (one, other))).collect();
    let is_alone = |c: &Cluster| c.sim.nodes.values().all(|node| node.members().count() < 30);
    cluster.within(300 * SEC, "gossip fails", is_alone);

    cluster.crash(vec![7]);
    cluster.within(TURN + SEC, "without gossip", |c| c.all_miss(7));
}

#[test]
fn a_false_report_costs_its_subject_two_packets_for_each_node_and_path() {
    let mut cluster = Cluster::new(60, []);
    cluster.sim.with_node(3, |gossip, now| gossip.set_silent(now, [number(7)].into()));

    let once: u64 = PATHS.iter().map(|(_, size)| size * 60).sum();
    assert!(cluster.rate([7], 6) <= BUDGET + 2 * once / 6);
}

#[test]
fn a_broken_idle_pair_is_found_in_its_turn_or_at_its_first_use() {
    for is_used in [false, true] {
        let mut cluster = Cluster::new(5, []);
        let user = cluster.stranger(2);
        cluster.is_lost = Box::new(move |_, from, to| from == user && to == 2);

        if is_used {
            cluster.set_in_use(user, 2);
        }
        let limit = if is_used { ROUND + STEP } else { TURN * 2 + ROUND };
        cluster.within(limit, "a pair", |c| c.misses(user, 2));

        cluster.run(10 * SEC);
        assert!(cluster.nodes.keys().all(|n| *n == user || !cluster.misses(*n, 2)));
    }
}

#[test]
fn a_node_that_only_its_watchers_reach_is_reported_by_its_user() {
    let mut cluster = Cluster::new(30, []);
    let mut spared = cluster.watchers(7);
    spared.push(7);
    let others = Vec::from_iter((1..=30).filter(|n| !spared.contains(n)));

    cluster.set_in_use(others[0], 7);
    cluster.is_lost = Box::new(move |_, from, to| to == 7 && !spared.contains(&from));
    cluster.within(3 * SEC, "by a user", |c| others.iter().all(|n| c.misses(*n, 7)));
}

#[test]
fn a_port_that_is_closed_everywhere_costs_nothing_and_hides_no_crash() {
    let mut cluster = Cluster::new(30, []);
    cluster.is_lost = Box::new(|duty, _, _| duty == Duty::Second);
    cluster.run(20 * SEC);
    assert!(cluster.rate(1..=30, 30) <= BUDGET);

    cluster.stop(7);
    cluster.is_lost = Box::new(|duty, _, to| duty == Duty::Second || to == 7);
    cluster.within(SEC, "with a closed port", |c| c.all_miss(7));
}

#[test]
fn a_metered_node_pays_little_unless_it_is_in_use() {
    for (size, metered) in [(5, 2..=2), (30, 2..=2), (30, 2..=27)] {
        let mut cluster = Cluster::new(size, metered.clone());
        assert!(cluster.rate(metered, 120) <= METERED_BUDGET);

        let user = cluster.stranger(2);
        cluster.set_in_use(user, 2);
        cluster.run(SEC);
        cluster.is_lost = Box::new(|_, _, to| to == 2);
        cluster.within(2 * ROUND, "metered, in use", |c| c.misses(user, 2));
    }

    let mut cluster = Cluster::new(30, [2]);
    cluster.is_lost = Box::new(|_, _, to| to == 2);
    cluster.within(METERED_ROUND + 2 * SEC, "metered, idle", |c| c.all_miss(2));
}
