//! Simulates the probes and the gossip of 5,000 nodes: what they send, and how soon all have
//! withdrawn a crashed one.
//!
//! One machine cannot hold 25 million pairs. So only the node that crashes and its watchers know
//! all others. The rest know those, their neighbours on the whole ring, and a random sample. Syncs
//! are left out, since such nodes could never agree.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use mesh_gossip::{Event, wire::Message};
use mesh_paths::probe::{Duty, Limits, Member, Probes, ROUND, Ring, TURN};
use rand::RngExt;

use crate::net::{SEC, Sim, address, expected, number};

const NODES: u64 = 5000;
const VICTIM: u64 = 7;
/// Each node picks so many others at random, and is picked about as often.
const SAMPLE: usize = 16;
/// One node in so many uses the victim.
const USER_EVERY: u64 = 50;
const STEP: Duration = Duration::from_millis(10);
/// The encrypted and the clear path, each with the Ethernet bytes of a probe or its answer.
const PATHS: [(Duty, u64); 2] = [(Duty::Main, 138), (Duty::Second, 96)];
const ETHERNET: u64 = 14;

struct Node {
    paths: [Probes; 2],
    /// How far its clock is ahead, which shifts its rounds.
    ahead: Duration,
    /// The bytes of its probes and of their answers.
    bytes: u64,
    /// When it had withdrawn the victim on both paths.
    withdrew_at: Option<Duration>,
}

struct Cluster {
    sim: Sim,
    nodes: BTreeMap<u64, Node>,
}

/// Chooses whom each node knows. Knowledge is mutual.
fn views(sim: &mut Sim, ring: &Ring) -> BTreeMap<u64, BTreeSet<u64>> {
    let mut views = BTreeMap::<u64, BTreeSet<u64>>::new();
    for n in 1..=NODES {
        let watched = |(duty, _)| ring.watched(number(n), duty, |peer| peer.get() == VICTIM);
        let mut peers = Vec::from_iter(PATHS.into_iter().flat_map(watched).map(|peer| peer.get()));
        if n == VICTIM || peers.contains(&VICTIM) {
            peers.extend(1..=NODES);
        }
        peers.extend((0..SAMPLE).map(|_| sim.rng.random_range(1..=NODES)));

        for peer in peers.into_iter().chain([n]) {
            views.entry(n).or_default().insert(peer);
            views.entry(peer).or_default().insert(n);
        }
    }
    views
}

/// Gives a node its members as the response to a sync does, so that it has no news to spread.
fn introduce(sim: &mut Sim, n: u64, view: &BTreeSet<u64>) {
    let others = view.iter().filter(|peer| **peer != n);
    let others = Vec::from_iter(others.map(|peer| *sim.nodes[peer].identity()));

    let mut response = [&[1][..], &[0; 16], &[1]].concat();
    response.extend((others.len() as u32).to_be_bytes());
    for member in &others {
        response.extend(Message::Hello(*member).encode().split_off(1));
        response.extend([0_u8; 3]);
    }
    response.extend(0_u32.to_be_bytes());

    sim.with_node(n, |node, now| {
        node.set_members(now, expected(view.iter().copied()));
        node.handle_sync_response(now, &others[0], &response).unwrap();
    });
}

impl Cluster {
    fn new(seed: u64) -> Self {
        let mut sim = Sim::new(seed, 0);
        sim.has_syncs = false;
        (1..=NODES).for_each(|n| sim.start(n, 1));

        let member = Member { is_metered: false, is_running: true };
        let ring = Arc::new(Ring::new((1..=NODES).map(|n| (number(n), member))));
        let mut nodes = BTreeMap::new();
        for (n, view) in views(&mut sim, &ring) {
            introduce(&mut sim, n, &view);

            let known = view.iter().map(|peer| (number(*peer), address(*peer).ip())).collect();
            let paths = PATHS.map(|(duty, _)| {
                let mut probes = Probes::new(number(n), Limits::DEFAULT);
                probes.share(Some(Arc::clone(&ring)), duty);
                probes.set_nodes(&known);
                probes
            });

            // The victim's watchers probe together, which is the worst case.
            let knows_all = view.len() as u64 == NODES;
            let steps: u32 = if knows_all { 0 } else { sim.rng.random_range(0..300) };
            nodes.insert(n, Node { paths, ahead: STEP * steps, bytes: 0, withdrew_at: None });
        }
        Self { sim, nodes }
    }

    fn run(&mut self, time: Duration) {
        let until = self.sim.now + time;
        while self.sim.now < until {
            self.sim.run(STEP);
            self.pass_on_reports();
            for (n, node) in &mut self.nodes {
                node.probe(*n, &mut self.sim);
            }
        }
    }

    fn pass_on_reports(&mut self) {
        for (_, n, event) in std::mem::take(&mut self.sim.log) {
            match event {
                Event::Hint(_) => {
                    let accusations = self.sim.nodes[&n].accusations();
                    for probes in &mut self.nodes.get_mut(&n).unwrap().paths {
                        probes.set_accused(&accusations);
                    }
                }
                Event::Down(peer) => assert_eq!(peer.get(), VICTIM),
                _ => {}
            }
        }
    }

    fn gossip_bytes(&self) -> u64 {
        self.sim.bytes + self.sim.sent * ETHERNET
    }
}

impl Node {
    /// Sends the probes that are due, which a live peer answers at once, and reports the results.
    fn probe(&mut self, n: u64, sim: &mut Sim) {
        let now = sim.now + self.ahead;
        for (probes, (_, size)) in self.paths.iter_mut().zip(PATHS) {
            if probes.wake() > now {
                continue;
            }
            for (peer, vtep, nonce) in probes.tick(now, &mut || sim.rng.random()) {
                self.bytes += 2 * size;
                if sim.nodes.contains_key(&peer.get()) {
                    probes.answered(now, peer, vtep, nonce);
                }
            }
        }
        if !self.paths.iter().any(Probes::has_changed) {
            return;
        }

        self.paths.iter_mut().for_each(Probes::mark_unchanged);
        let silent = self.paths.iter().flat_map(Probes::silent).collect();
        sim.with_node(n, |node, now| node.set_silent(now, silent));

        let withdrawn = Vec::from_iter(self.paths.iter().flat_map(Probes::withdrawn));
        assert!(withdrawn.iter().all(|peer| !sim.nodes.contains_key(&peer.get())));
        if withdrawn.len() == PATHS.len() {
            self.withdrew_at.get_or_insert(sim.now);
        }
    }
}

#[test]
fn idle_nodes_send_little_and_all_withdraw_a_crashed_one_within_a_second() {
    let mut cluster = Cluster::new(1);
    cluster.run(ROUND * 30);

    let sample = TURN * 2;
    let before = cluster.gossip_bytes();
    cluster.nodes.values_mut().for_each(|node| node.bytes = 0);
    cluster.run(sample);

    // On average a node answers as many probes as it sends.
    let probes = cluster.nodes.values().map(|node| node.bytes).max().unwrap() / sample.as_secs();
    let gossip = (cluster.gossip_bytes() - before) / NODES / sample.as_secs();
    println!("bytes a second and node: {probes} of probes, {gossip} of gossip");
    assert!(probes <= 2700 && gossip <= 500);

    let is_user = |n: &u64| n.is_multiple_of(USER_EVERY);
    for (_, node) in cluster.nodes.iter_mut().filter(|(n, _)| is_user(n)) {
        for probes in &mut node.paths {
            probes.set_in_use(&BTreeSet::from([number(VICTIM)]));
        }
    }
    cluster.run(ROUND * 2);

    // The watchers have just had their answers.
    let crashed_at = cluster.sim.now;
    cluster.sim.nodes.remove(&VICTIM);
    cluster.nodes.remove(&VICTIM);
    cluster.run(SEC * 3 / 2);

    let took = |node: &Node| node.withdrew_at.map_or(Duration::MAX, |at| at - crashed_at);
    let users = cluster.nodes.iter().filter(|(n, _)| is_user(n));
    let in_use = users.map(|(_, node)| took(node)).max().unwrap();
    let idle = cluster.nodes.values().map(took).max().unwrap();
    println!("withdrawn by the last user after {in_use:?}, by the last node after {idle:?}");
    assert!(in_use <= Duration::from_millis(600) && idle <= SEC);
}
