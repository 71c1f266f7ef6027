//! Clusters with outbound-only members. Their NAT routers map outgoing datagrams to random ports,
//! and let only replies in.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use mesh_gossip::{
    Config, Event, Expected, Gossip, GossipKey, Health, Keyring, Member, Timings, Topology,
};
use mesh_types::{ClusterId, Epoch, NodeId};

use crate::net::{SEC, number};

/// The clock's step, and the delay of every datagram.
const TICK: Duration = Duration::from_millis(5);
/// How long a router keeps an unused mapping.
const MAPPING: Duration = Duration::from_secs(5);
/// Nodes from this number on are outbound-only. They all have the same public address.
const FIRST_OUTBOUND_ONLY: u8 = 100;

fn public(n: u8) -> SocketAddr {
    ([192, 0, 2, n.min(FIRST_OUTBOUND_ONLY)], 7946).into()
}

fn private(n: u8) -> SocketAddr {
    ([10, 0, 0, n], 7946).into()
}

#[derive(Default)]
struct Net {
    now: Duration,
    all: Vec<u8>,
    /// The nodes that share a private network.
    lan: Vec<u8>,
    nodes: BTreeMap<u8, Gossip>,
    /// The router's NAT table. It maps a sending node and a destination to a public port and the
    /// time when that port was last used.
    mappings: BTreeMap<(u8, SocketAddr), (u16, Duration)>,
    last_port: u16,
    /// The datagrams in flight: source, destination and content.
    wire: Vec<(SocketAddr, SocketAddr, Vec<u8>)>,
    deaths: Vec<u64>,
    suspected: bool,
}

impl Net {
    fn new(all: &[u8], lan: &[u8]) -> Self {
        let mut net = Self { all: all.to_vec(), lan: lan.to_vec(), ..Self::default() };
        all.iter().for_each(|n| net.start(*n, 1));
        net.run(5 * SEC);
        assert!(net.has_converged() && net.deaths.is_empty(), "{all:?}: {:?}", net.deaths);
        net.suspected = false;
        net
    }

    fn start(&mut self, n: u8, bump: u64) {
        let known = |n: u8| Expected { id: NodeId::from_bits(n.into()), address: public(n) };
        let config = Config {
            identity: Member {
                number: number(n.into()),
                id: known(n).id,
                address: public(n),
                bump,
            },
            cluster: ClusterId::from_bits(1),
            keys: Keyring::new(GossipKey { epoch: Epoch::MIN, secret: [7; 32] }),
            timings: Timings::LAN,
        };
        let mut seed = [n; 32];
        seed[..8].copy_from_slice(&bump.to_be_bytes());
        let mut node = Gossip::new(config, self.now, seed);
        let outbound_only = self.all.iter().copied().filter(|it| *it >= FIRST_OUTBOUND_ONLY);
        let near = self.lan.iter().copied().filter(|it| *it != n && self.lan.contains(&n));
        let topology = Topology {
            outbound_only: outbound_only.map(|it| number(it.into())).collect(),
            neighbours: near.map(|it| (number(it.into()), private(it))).collect(),
        };
        node.set_topology(self.now, topology);
        let members = self.all.iter().map(|it| (number((*it).into()), known(*it)));
        node.set_members(self.now, members.collect());
        self.nodes.insert(n, node);
    }

    fn receiver(&self, from: SocketAddr, to: SocketAddr) -> Option<u8> {
        let direct = |n: &u8| to == private(*n) || (*n < FIRST_OUTBOUND_ONLY && to == public(*n));
        let mapped = self.mappings.iter().find(|((_, peer), (port, _))| {
            to == SocketAddr::new(public(FIRST_OUTBOUND_ONLY).ip(), *port) && *peer == from
        });
        self.all.iter().copied().find(direct).or(mapped.map(|((n, _), _)| *n))
    }

    fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.now += TICK;
            let now = self.now;
            self.mappings.retain(|_, (_, used)| now < *used + MAPPING);
            for (from, to, datagram) in std::mem::take(&mut self.wire) {
                if let Some(node) = self.receiver(from, to).and_then(|n| self.nodes.get_mut(&n)) {
                    let _ = node.handle_datagram_from(now, from, &datagram);
                }
            }
            for (&n, node) in &mut self.nodes {
                if node.next_timer().is_some_and(|due| due <= now) {
                    node.handle_timer(now);
                }
                while let Some((to, datagram)) = node.poll_transmit() {
                    let from = if self.lan.iter().any(|it| private(*it) == to) {
                        private(n)
                    } else if n < FIRST_OUTBOUND_ONLY {
                        public(n)
                    } else {
                        let mapping = self.mappings.entry((n, to)).or_insert_with(|| {
                            self.last_port += 1;
                            (10_000 + self.last_port, now)
                        });
                        mapping.1 = now;
                        SocketAddr::new(public(n).ip(), mapping.0)
                    };
                    self.wire.push((from, to, datagram));
                }
                while let Some(event) = node.poll_event() {
                    if let Event::Down(dead) = event {
                        self.deaths.push(dead.get());
                    }
                }
                self.suspected |= node.members().any(|view| view.health == Health::Suspect);
            }
        }
    }

    fn has_converged(&self) -> bool {
        self.nodes.values().all(|node| node.members().count() + 1 == self.nodes.len())
    }
}

const CLUSTERS: [&[u8]; 3] =
    [&[1, 100], &[1, 100, 101, 102], &[1, 2, 3, 4, 5, 6, 100, 101, 102, 103, 104, 105]];

#[test]
fn nobody_is_suspected_across_nat() {
    for all in CLUSTERS {
        let mut net = Net::new(all, &[100, 101]);
        net.run(30 * SEC);
        assert!(net.has_converged() && !net.suspected, "{all:?}");
    }
}

#[test]
fn a_router_that_forgets_its_mappings_kills_nobody() {
    for all in CLUSTERS {
        let mut net = Net::new(all, &[]);
        for _ in 0..10 {
            net.mappings.clear();
            net.run(2 * SEC + 35 * TICK);
        }
        assert!(net.has_converged() && net.deaths.is_empty(), "{all:?}: {:?}", net.deaths);
    }
}

#[test]
fn only_the_dead_are_declared_dead_and_they_come_back() {
    for all in [&[1, 2, 100, 101, 102][..], CLUSTERS[2]] {
        let mut net = Net::new(all, &[]);
        for dead in [1, 2, 100] {
            net.nodes.remove(&dead);
            net.run(5 * SEC);
            assert!(net.has_converged(), "{all:?} without {dead}");
            net.start(dead, 1000);
            net.run(4 * SEC);
            assert!(net.has_converged(), "{all:?} with {dead} again");
            assert!(net.deaths.drain(..).all(|it| it == u64::from(dead)), "{all:?}, {dead}");
        }
    }
}

#[test]
fn a_quick_restart_of_the_only_forwarder_kills_nobody() {
    let mut net = Net::new(CLUSTERS[1], &[]);
    net.start(1, 1000);
    net.run(5 * SEC);
    assert!(net.has_converged() && net.deaths.is_empty(), "{:?}", net.deaths);
}

#[test]
fn a_datagram_for_another_member_does_not_move_its_sender() {
    let mut net = Net::new(&[1, 2, 100], &[]);
    let elsewhere = SocketAddr::from(([203, 0, 113, 9], 9));
    for _ in 0..1000 {
        let copied = |(from, to, _): &(SocketAddr, SocketAddr, Vec<u8>)| {
            from.ip() == public(FIRST_OUTBOUND_ONLY).ip() && *to == public(2)
        };
        let copies = net.wire.iter().filter(|sent| copied(sent));
        let copies: Vec<_> = copies.map(|sent| (elsewhere, public(1), sent.2.clone())).collect();
        net.wire.extend(copies);
        net.run(TICK);
        assert!(net.wire.iter().all(|(_, to, _)| *to != elsewhere));
    }
    assert!(!net.suspected);
}

#[test]
fn metered_members_outlast_a_router_that_forgets_its_mappings() {
    for all in CLUSTERS {
        let mut net = Net::new(all, &[]);
        for node in net.nodes.values_mut() {
            node.set_metered([number(100), number(101)].into());
        }
        for _ in 0..5 {
            net.run(13 * SEC);
            net.mappings.clear();
        }
        assert!(net.has_converged() && net.deaths.is_empty(), "{all:?}: {:?}", net.deaths);
    }
}

#[test]
fn a_member_learns_of_the_reports_that_its_router_has_dropped() {
    let mut net = Net::new(CLUSTERS[0], &[]);
    net.nodes.get_mut(&1).unwrap().set_silent(net.now, [number(100)].into());
    for _ in 0..150 {
        net.mappings.clear();
        net.run(TICK);
    }
    assert!(net.nodes[&100].accusations().is_empty());

    net.run(2 * SEC);
    assert!(net.nodes[&100].accusations().contains_key(&number(100)));
}
