//! The network between the simulated nodes, and their clocks.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, BinaryHeap},
    net::SocketAddr,
    time::Duration,
};

use mesh_gossip::{
    Config, Event, Expected, Gossip, GossipKey, Hint, HintState, Keyring, Member, Subject,
    SyncCall, Timings,
};
use mesh_types::{ClusterId, EndpointId, Epoch, NodeId, NodeNumber};
use rand::{RngExt, SeedableRng, rngs::StdRng};

pub(crate) const SEC: Duration = Duration::from_secs(1);

type InFlight = (Duration, u64, u64, Transmission);

/// A message in flight.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Transmission {
    Datagram(Vec<u8>),
    /// A request for a full-state sync. It travels over TCP, so packet loss does not affect it, but
    /// a partition drops it.
    Request(u64, Vec<u8>),
    Response(u64, Vec<u8>),
}

pub(crate) struct Sim {
    pub(crate) now: Duration,
    pub(crate) rng: StdRng,
    pub(crate) loss: f64,
    /// Whether requests for syncs are sent.
    pub(crate) has_syncs: bool,
    /// The distant nodes. Their messages to and from all others take 150 ± 30 ms longer, and suffer
    /// 2 % more packet loss.
    pub(crate) far: BTreeSet<u64>,
    pub(crate) nodes: BTreeMap<u64, Gossip>,
    /// When each node's timer is due. An entry is stale, and is skipped, if `woken_at` now has
    /// another time for its node.
    pub(crate) wakes: BinaryHeap<Reverse<(Duration, u64)>>,
    pub(crate) woken_at: BTreeMap<u64, Duration>,
    /// Frozen nodes and the datagrams queued in their sockets. Their timers do not run.
    pub(crate) stalled: BTreeMap<u64, Vec<Vec<u8>>>,
    pub(crate) cut: BTreeSet<(u64, u64)>,
    /// Messages in flight: arrival time, tie-breaker, receiver and message.
    pub(crate) wire: BinaryHeap<Reverse<InFlight>>,
    pub(crate) sent: u64,
    /// All bytes sent, including the IP, UDP, TCP and TLS headers.
    pub(crate) bytes: u64,
    /// The Ethernet bytes that each node has sent.
    pub(crate) bytes_of: BTreeMap<u64, u64>,
    pub(crate) log: Vec<(Duration, u64, Event)>,
}

/// The size of the IP and UDP headers.
pub(crate) const DATAGRAM_HEADERS: u64 = 28;
/// The overhead, in bytes, of opening and closing a TCP connection with mutual TLS 1.3. That takes
/// about 20 packets.
pub(crate) const STREAM_COST: u64 = 4500;

pub(crate) fn number(n: u64) -> NodeNumber {
    NodeNumber::new(n).unwrap()
}

pub(crate) fn address(n: u64) -> SocketAddr {
    let [.., high, low] = n.to_be_bytes();
    SocketAddr::from(([198, 18, high, low], 7946))
}

pub(crate) fn node_at(address: SocketAddr) -> u64 {
    let SocketAddr::V4(v4) = address else { panic!("not ours: {address}") };
    let [_, _, high, low] = v4.ip().octets();
    u64::from(u16::from_be_bytes([high, low]))
}

pub(crate) fn hint(endpoint: u64, owner: u64, generation: u64, state: HintState) -> Hint {
    let subject = Subject::Endpoint(EndpointId::new(endpoint).unwrap());
    Hint { subject, owner: number(owner), generation, state }
}

pub(crate) fn expected(nodes: impl IntoIterator<Item = u64>) -> BTreeMap<NodeNumber, Expected> {
    let node = |n| Expected { id: NodeId::from_bits(u128::from(n)), address: address(n) };
    nodes.into_iter().map(|n| (number(n), node(n))).collect()
}

impl Sim {
    pub(crate) fn new(seed: u64, count: u64) -> Self {
        let mut sim = Self {
            now: Duration::ZERO,
            rng: StdRng::seed_from_u64(seed),
            loss: 0.0,
            has_syncs: true,
            far: BTreeSet::new(),
            nodes: BTreeMap::new(),
            wakes: BinaryHeap::new(),
            woken_at: BTreeMap::new(),
            stalled: BTreeMap::new(),
            cut: BTreeSet::new(),
            wire: BinaryHeap::new(),
            sent: 0,
            bytes: 0,
            bytes_of: BTreeMap::new(),
            log: Vec::new(),
        };
        for n in 1..=count {
            sim.start(n, 1);
            let all = expected(1..=count);
            sim.with_node(n, |node, now| node.set_members(now, all));
        }
        sim
    }

    pub(crate) fn start(&mut self, n: u64, bump: u64) {
        let config = Config {
            identity: Member {
                number: number(n),
                id: NodeId::from_bits(u128::from(n)),
                address: address(n),
                bump,
            },
            cluster: ClusterId::from_bits(1),
            keys: Keyring::new(GossipKey { epoch: Epoch::MIN, secret: [7; 32] }),
            timings: Timings::LAN,
        };
        let seed = self.rng.random();
        self.nodes.insert(n, Gossip::new(config, self.now, seed));
    }

    pub(crate) fn post(&mut self, from: u64, to: u64, message: Transmission) {
        self.sent += 1;
        *self.bytes_of.entry(from).or_default() += match &message {
            Transmission::Datagram(bytes) => 14 + DATAGRAM_HEADERS + bytes.len() as u64,
            Transmission::Request(_, bytes) | Transmission::Response(_, bytes) => {
                STREAM_COST + bytes.len() as u64
            }
        };
        let (loss, delay) = match &message {
            Transmission::Datagram(bytes) => {
                assert!(bytes.len() <= 1400);
                self.bytes += DATAGRAM_HEADERS + bytes.len() as u64;
                (self.loss, 100..3000)
            }
            Transmission::Request(_, bytes) => {
                self.bytes += STREAM_COST + bytes.len() as u64;
                (0.0, 3000..30_000)
            }
            Transmission::Response(_, bytes) => {
                self.bytes += bytes.len() as u64;
                (0.0, 1000..10_000)
            }
        };
        let lost = self.rng.random_bool(loss) || self.cut.contains(&(from, to));
        let is_datagram = matches!(message, Transmission::Datagram(_));
        if !lost && let Some(distance) = self.cross(from, to, is_datagram) {
            let delay = distance + Duration::from_micros(self.rng.random_range(delay));
            self.wire.push(Reverse((self.now + delay, self.sent, to, message)));
        }
    }

    /// Returns the extra delay of a message to or from a distant node, or zero if neither node is
    /// distant. Returns `None` if the message is lost.
    pub(crate) fn cross(&mut self, from: u64, to: u64, may_lose: bool) -> Option<Duration> {
        if !self.far.contains(&from) && !self.far.contains(&to) {
            return Some(Duration::ZERO);
        }
        let lost = may_lose && self.rng.random_bool(0.02);
        (!lost).then(|| Duration::from_millis(self.rng.random_range(120..=180)))
    }

    pub(crate) fn with_node<T>(
        &mut self,
        n: u64,
        act: impl FnOnce(&mut Gossip, Duration) -> T,
    ) -> Option<T> {
        let node = self.nodes.get_mut(&n)?;
        let result = act(node, self.now);
        let (mut datagrams, mut calls) = (Vec::new(), Vec::new());
        while let Some(event) = node.poll_event() {
            self.log.push((self.now, n, event));
        }
        datagrams.extend(std::iter::from_fn(|| node.poll_transmit()));
        calls.extend(std::iter::from_fn(|| node.poll_sync()));
        if let Some(at) = node.next_timer()
            && self.woken_at.insert(n, at) != Some(at)
        {
            self.wakes.push(Reverse((at, n)));
        }
        for (to, datagram) in datagrams {
            self.post(n, node_at(to), Transmission::Datagram(datagram));
        }
        if !self.has_syncs {
            calls.clear();
        }
        for SyncCall { peer, request } in calls {
            self.post(n, peer.number.get(), Transmission::Request(n, request));
        }
        Some(result)
    }

    pub(crate) fn deliver(&mut self, to: u64, message: Transmission) {
        match message {
            Transmission::Datagram(datagram) => {
                if let Some(queue) = self.stalled.get_mut(&to) {
                    queue.push(datagram);
                } else {
                    self.with_node(to, |node, now| drop(node.handle_datagram(now, &datagram)));
                }
            }
            // Drop sync messages to a frozen node, because their TCP connections would time out.
            _ if self.stalled.contains_key(&to) => {}
            Transmission::Request(from, request) => {
                let id = NodeId::from_bits(u128::from(from));
                let answer = self.with_node(to, |node, now| node.handle_sync(now, id, &request));
                if let Some(Ok(answer)) = answer {
                    self.post(to, from, Transmission::Response(to, answer));
                }
            }
            Transmission::Response(from, response) => {
                self.with_node(to, |node, now| {
                    let peer = node.members().map(|v| v.member).find(|m| m.number == number(from));
                    // The response is dropped if its sender is no longer a member.
                    if let Some(peer) = peer {
                        drop(node.handle_sync_response(now, &peer, &response));
                    }
                });
            }
        }
    }

    pub(crate) fn run_until(&mut self, end: Duration) {
        loop {
            let timer = self.wakes.peek().map(|Reverse(wake)| *wake);
            let arrival = self.wire.peek().map(|Reverse((at, ..))| *at);
            match (timer, arrival) {
                (Some((at, n)), arrival) if at <= end && arrival.is_none_or(|a| at <= a) => {
                    self.wakes.pop();
                    if self.woken_at.get(&n) == Some(&at) && !self.stalled.contains_key(&n) {
                        self.woken_at.remove(&n);
                        self.now = self.now.max(at);
                        self.with_node(n, Gossip::handle_timer);
                    }
                }
                (_, Some(at)) if at <= end => {
                    let Reverse((at, _, to, message)) = self.wire.pop().unwrap();
                    self.now = self.now.max(at);
                    self.deliver(to, message);
                }
                _ => break,
            }
        }
        self.now = end;
    }

    pub(crate) fn run(&mut self, time: Duration) {
        self.run_until(self.now + time);
    }

    /// Runs until the condition holds, and returns how long that took.
    pub(crate) fn await_within(
        &mut self,
        limit: Duration,
        what: &str,
        done: impl Fn(&Self) -> bool,
    ) -> Duration {
        let start = self.now;
        while !done(self) {
            assert!(self.now < start + limit, "not within {limit:?}: {what}");
            self.run(Duration::from_millis(10));
        }
        self.now - start
    }

    pub(crate) fn sees(&self, n: u64) -> BTreeSet<u64> {
        self.nodes[&n].members().map(|view| view.member.number.get()).collect()
    }

    /// Returns whether every node's members are exactly the other running nodes.
    pub(crate) fn has_converged(&self) -> bool {
        let all: BTreeSet<u64> = self.nodes.keys().copied().collect();
        self.nodes.keys().all(|n| {
            let mut seen = self.sees(*n);
            seen.insert(*n);
            seen == all
        })
    }

    pub(crate) fn deaths(&self) -> Vec<&(Duration, u64, Event)> {
        self.log.iter().filter(|(_, _, event)| matches!(event, Event::Down(_))).collect()
    }

    pub(crate) fn restore(&mut self, n: u64) {
        // A node that resumes after a freeze has both overdue timers and queued datagrams. A real
        // daemon may handle either first. The simulation runs the timers first.
        let queue = self.stalled.remove(&n).unwrap();
        self.with_node(n, Gossip::handle_timer);
        for datagram in queue {
            self.with_node(n, |node, now| drop(node.handle_datagram(now, &datagram)));
        }
    }
}

impl Sim {
    /// Returns whether a node holds a hint.
    pub(crate) fn knows(&self, n: u64, hint: Hint) -> bool {
        self.nodes[&n].hints().any(|known| known == hint)
    }

    pub(crate) fn same_hints(&self) -> bool {
        let mut all = self.nodes.values().map(|node| node.hints().collect::<Vec<_>>());
        let first = all.next();
        all.all(|hints| Some(hints) == first)
    }

    pub(crate) fn partition_between(&mut self, left: &[u64], right: &[u64]) {
        for (a, b) in left.iter().flat_map(|a| right.iter().map(move |b| (*a, *b))) {
            self.cut.extend([(a, b), (b, a)]);
        }
    }
}

pub(crate) fn variable(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().unwrap())
}

impl Sim {
    /// Tells node `n` how much longer the round trip to each peer takes than on a LAN. A real node
    /// measures this with its data path probes.
    pub(crate) fn measure(&mut self, n: u64) {
        let distance = |peer: &u64| {
            let far = self.far.contains(&n) || self.far.contains(peer);
            (number(*peer), Duration::from_millis(if far { 250 } else { 0 }))
        };
        let distances = self.nodes.keys().map(distance).collect();
        self.with_node(n, |node, _| node.set_distances(distances));
    }
}
