//! Simulates key agreement between nodes in virtual time. Each node has a real keyring and a
//! simulated packet process.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, BinaryHeap, HashMap},
    net::SocketAddr,
    time::Duration,
};

use mesh_esp::{
    Peer, SaId, Slot, Tables, TxSa,
    keys::{
        Answer, BackendKind, BpfAbility, Facts, Failure, Keyring, LOST, Output, Request, Settings,
        Wanted,
    },
};
use mesh_net_types::{Epoch, NodeNumber, Revision, Suite};
use rand::{Rng, RngExt, SeedableRng, rngs::StdRng};

pub(crate) const SEC: Duration = Duration::from_secs(1);
pub(crate) const MS: Duration = Duration::from_millis(1);

pub(crate) fn number(n: u64) -> NodeNumber {
    NodeNumber::new(n).unwrap()
}

pub(crate) fn address(n: u64) -> SocketAddr {
    SocketAddr::from(([10, 0, (n >> 8) as u8, n as u8], 4500))
}

/// The simulated store's revision at time `now`. It rises by one each millisecond, and no node lags
/// behind it.
pub(crate) fn revision_at(now: Duration) -> Revision {
    Revision::new(now.as_millis() as u64).unwrap()
}

/// A simulated packet process: its installed SAs, and their sequence counters, which survive a
/// restart.
#[derive(Default)]
pub(crate) struct Process {
    pub(crate) peers: Vec<Peer>,
    counters: HashMap<Slot, (SaId, u64)>,
    /// The BPF SAs whose sequence counters or replay windows the simulated kernel has lost.
    pub(crate) lost: BTreeSet<SaId>,
}

pub(crate) struct Node {
    pub(crate) keyring: Keyring,
    pub(crate) process: Process,
    pub(crate) settings: Settings,
    pub(crate) facts: Facts,
    /// Whether the node can send and receive on BPF SAs.
    pub(crate) bpf: BpfAbility,
    pub(crate) wanted: BTreeMap<NodeNumber, Wanted>,
    /// How far the node's clock is ahead of the simulation's.
    pub(crate) ahead: Duration,
    /// Incremented by each restart, so that events for an earlier daemon are dropped.
    incarnation: u64,
    /// Whether new SAs are being installed in the packet process. Only one installation runs at a
    /// time.
    installing: bool,
    wake: Option<Duration>,
}

impl Node {
    /// Tells a new keyring whether it can use BPF SAs, and which peers need keys.
    fn start(&mut self, now: Duration) {
        self.keyring.set_bpf(self.bpf);
        self.keyring.set_wanted(now, revision_at(now), &self.wanted);
    }
}

#[derive(Debug)]
enum Event {
    Tick,
    Installed(u64, Vec<Peer>),
    /// A request arrives at a node.
    Request {
        from: u64,
        incarnation: u64,
        id: u64,
        request: Request,
    },
    /// A call ends with an answer or a failure.
    Answered {
        id: u64,
        answer: Result<Answer, Failure>,
    },
    Packet {
        from: u64,
        sa: TxSa,
        sent: Duration,
        /// Whether the two nodes were known to lack matching keys when the packet was sent.
        broken: bool,
    },
}

/// An SA's sender, receiver, SPI and epoch.
type Identity = (u64, u64, u32, Epoch);

/// Where to deliver the answer to a request: the calling node, its `incarnation`, and the call's
/// id.
type ReplyTo = (u64, u64, u64);

pub(crate) struct Sim {
    pub(crate) now: Duration,
    pub(crate) rng: StdRng,
    pub(crate) nodes: BTreeMap<u64, Node>,
    /// The loss probability, applied to requests and to answers separately.
    pub(crate) loss: f64,
    pub(crate) duplicates: f64,
    /// The `(from, to)` pairs of nodes between which key agreement calls are blocked.
    pub(crate) cut: BTreeSet<(u64, u64)>,
    queue: BinaryHeap<Reverse<(Duration, u64, u64, u64)>>,
    events: HashMap<u64, Event>,
    serial: u64,
    returns: HashMap<u64, ReplyTo>,
    /// The `(from, to)` pairs that are known to lack matching keys, and since when. Their packets
    /// are allowed to fail decryption.
    pub(crate) broken: BTreeMap<(u64, u64), Duration>,
    /// When each node last lost its keys or had a clock jump. Packets that were in flight at that
    /// moment may be lost.
    disrupted: BTreeMap<u64, Duration>,
    /// Every key ever installed, with its SA and its last sequence number.
    keys: HashMap<([u8; 32], [u8; 4]), (Identity, u64)>,
    ids: HashMap<(u64, SaId), [u8; 32]>,
    /// When each node last installed an inbound SPI, and for which SA.
    spis: HashMap<(u64, u32), (Duration, SaId)>,
    pub(crate) delivered: u64,
    pub(crate) calls: u64,
}

impl Sim {
    /// A cluster in which every pair of nodes shares a network.
    pub(crate) fn new(seed: u64, count: u64, rotate: Duration) -> Self {
        Self::sharing(seed, count, rotate, |_, _| true)
    }

    /// Creates a cluster in which nodes `a` and `b` have a network in common if `shares(a, b)` is
    /// true. `shares` must be symmetric.
    pub(crate) fn sharing(
        seed: u64,
        count: u64,
        rotate: Duration,
        shares: impl Fn(u64, u64) -> bool,
    ) -> Self {
        let mut sim = Self {
            now: SEC,
            rng: StdRng::seed_from_u64(seed),
            nodes: BTreeMap::new(),
            loss: 0.0,
            duplicates: 0.0,
            cut: BTreeSet::new(),
            queue: BinaryHeap::new(),
            events: HashMap::new(),
            serial: 0,
            returns: HashMap::new(),
            broken: BTreeMap::new(),
            disrupted: BTreeMap::new(),
            keys: HashMap::new(),
            ids: HashMap::new(),
            spis: HashMap::new(),
            delivered: 0,
            calls: 0,
        };
        for n in 1..=count {
            let kernel = sim.rng.random_bool(0.2);
            let facts = Facts {
                node: number(n),
                queues: if kernel { 1 } else { sim.rng.random_range(1..=4) },
                backend: if kernel { BackendKind::Kernel } else { BackendKind::User },
                aes: sim.rng.random_bool(0.8),
            };
            let settings = Settings { rotate, ..Settings::default() };
            let peers = || (1..=count).filter(|m| *m != n && shares(n, *m));
            let wanted = peers()
                .map(|m| (number(m), Wanted { address: address(m), rotated: None }))
                .collect();
            let node = Node {
                keyring: Keyring::new(facts, settings, sim.entropy()),
                process: Process::default(),
                settings,
                facts,
                bpf: super::bpf::ABLE,
                wanted,
                ahead: SEC * sim.rng.random_range(0..100_000),
                incarnation: 0,
                installing: false,
                wake: None,
            };
            sim.nodes.insert(n, node);
            for m in peers() {
                sim.broken.insert((n, m), sim.now);
            }
        }
        for n in 1..=count {
            sim.update(n, Node::start);
        }
        sim
    }

    /// Prints a trace line for debugging, if `MESH_KEYS_SEED` is set.
    pub(crate) fn trace(&self, text: impl std::fmt::Display) {
        if std::env::var_os("MESH_KEYS_SEED").is_some() {
            println!("{:?} {text}", self.now);
        }
    }

    fn entropy(&mut self) -> Box<dyn mesh_esp::keys::Entropy> {
        let mut rng = StdRng::seed_from_u64(self.rng.random());
        Box::new(move |bytes: &mut [u8]| rng.fill_bytes(bytes))
    }

    fn schedule(&mut self, after: Duration, node: u64, event: Event) {
        self.serial += 1;
        let incarnation = self.nodes[&node].incarnation;
        self.queue.push(Reverse((self.now + after, self.serial, node, incarnation)));
        self.events.insert(self.serial, event);
    }

    /// Applies `act` to node `n`, then ticks its keyring and processes the outputs.
    pub(crate) fn update<T>(&mut self, n: u64, act: impl FnOnce(&mut Node, Duration) -> T) -> T {
        let now = self.now;
        let node = self.nodes.get_mut(&n).unwrap();
        let local = now + node.ahead;
        let result = act(node, local);
        node.keyring.tick(local);
        self.process_outputs(n);
        result
    }

    fn process_outputs(&mut self, n: u64) {
        let now = self.now;
        let node = self.nodes.get_mut(&n).unwrap();
        let local = now + node.ahead;
        let mut outputs = Vec::new();
        while let Some(output) = node.keyring.poll() {
            outputs.push(output);
        }
        if !node.installing
            && let Some((generation, peers)) = node.keyring.poll_peers()
        {
            node.installing = true;
            let took = match self.rng.random_range(0..50) {
                0 => MS * self.rng.random_range(500..3000),
                _ => MS * self.rng.random_range(0..30),
            };
            self.schedule(took, n, Event::Installed(generation, peers));
        }
        let node = self.nodes.get_mut(&n).unwrap();
        let wake = node.keyring.wake(local).map(|at| at.saturating_sub(node.ahead));
        if wake != node.wake
            && let Some(at) = wake
        {
            // Wait at least a millisecond, as the daemon's timer does.
            self.schedule(at.saturating_sub(now).max(MS), n, Event::Tick);
        }
        self.nodes.get_mut(&n).unwrap().wake = wake;
        for output in outputs {
            match output {
                Output::Call { id, peer, request } => self.call(n, id, peer.get(), request),
                Output::Answer { token, answer } => {
                    let Some((to, incarnation, id)) = self.returns.remove(&token) else { continue };
                    if self.nodes[&to].incarnation == incarnation
                        && !self.cut.contains(&(n, to))
                        && !self.rng.random_bool(self.loss)
                    {
                        let after = self.delay();
                        self.schedule(after, to, Event::Answered { id, answer: Ok(answer) });
                    }
                }
            }
        }
    }

    fn delay(&mut self) -> Duration {
        match self.rng.random_range(0..20) {
            0 => MS * self.rng.random_range(100..2000),
            _ => MS * self.rng.random_range(1..50),
        }
    }

    fn call(&mut self, from: u64, id: u64, to: u64, request: Request) {
        self.calls += 1;
        let incarnation = self.nodes[&from].incarnation;
        if self.cut.contains(&(from, to)) || !self.nodes.contains_key(&to) {
            let unsent = Failure::Unsent("cut off".into());
            let after = self.delay();
            return self.schedule(after, from, Event::Answered { id, answer: Err(unsent) });
        }
        let timeout = Failure::Unknown("no answer".into());
        self.schedule(5 * SEC, from, Event::Answered { id, answer: Err(timeout) });
        let copies = 1 + u32::from(self.rng.random_bool(self.duplicates));
        for _ in 0..copies {
            if !self.rng.random_bool(self.loss) {
                let after = self.delay();
                let request = request.clone();
                self.schedule(after, to, Event::Request { from, incarnation, id, request });
            }
        }
    }

    fn step(&mut self, until: Duration) -> bool {
        let Some(Reverse((at, serial, n, incarnation))) = self.queue.peek().copied() else {
            self.now = until;
            return false;
        };
        if at > until {
            self.now = until;
            return false;
        }
        self.queue.pop();
        let event = self.events.remove(&serial).unwrap();
        self.now = at;
        if !matches!(event, Event::Packet { .. } | Event::Tick) {
            let lost =
                if self.nodes[&n].incarnation == incarnation { "" } else { " (before a restart)" };
            self.trace(format_args!("{n}{lost}: {event:?}"));
        }
        if matches!(event, Event::Tick) {
            self.nodes.get_mut(&n).unwrap().wake = None;
        }
        let current = self.nodes[&n].incarnation == incarnation;
        match event {
            Event::Packet { from, sa, sent, broken } => {
                self.receive(n, from, &sa, (sent, broken));
            }
            // Install the new SAs, unless the daemon that asked for them has restarted since.
            Event::Installed(generation, peers) => {
                if current {
                    self.install(n, peers);
                    self.update(n, |node, now| {
                        node.installing = false;
                        node.keyring.installed(now, generation);
                    });
                }
            }
            Event::Tick if current => self.update(n, |_, _| {}),
            Event::Answered { id, answer } if current => {
                self.update(n, |node, now| node.keyring.answered(now, id, answer));
            }
            Event::Request { from, incarnation, id, request } => {
                let token = serial;
                self.returns.insert(token, (from, incarnation, id));
                self.update(n, |node, now| {
                    node.keyring.handle_request(now, token, number(from), request)
                });
            }
            Event::Tick | Event::Answered { .. } => {}
        }
        true
    }

    /// Installs new SAs in the packet process of node `n`, and asserts that no key or recent SPI is
    /// reused.
    fn install(&mut self, n: u64, peers: Vec<Peer>) {
        for peer in &peers {
            let from = peer.node.get();
            for sa in peer.inbound() {
                self.record_sa((from, n), sa.keys.key, sa.keys.salt, sa.spi.get(), sa.epoch, sa.id);
                let last = self.spis.insert((n, sa.spi.get()), (self.now, sa.id));
                if let Some((last, id)) = last {
                    let disrupted = self.disrupted.get(&n).is_some_and(|at| *at + 60 * SEC > last);
                    assert!(
                        id == sa.id || self.now - last >= 60 * SEC || disrupted,
                        "{n} gave SPI {} to another SA after {:?}",
                        sa.spi,
                        self.now - last
                    );
                }
            }
            for sa in peer.outbound() {
                self.record_sa((n, from), sa.keys.key, sa.keys.salt, sa.spi.get(), sa.epoch, sa.id);
            }
        }
        let slots: Vec<_> = peers.iter().flat_map(Peer::outbound).map(|sa| sa.slot).collect();
        let distinct: BTreeSet<_> = slots.iter().collect();
        assert_eq!(distinct.len(), slots.len(), "two SAs have one counter");
        let slots: Vec<_> =
            peers.iter().flat_map(Peer::inbound).map(|sa| Slot::of(sa.spi)).collect();
        let distinct: BTreeSet<_> = slots.iter().collect();
        assert_eq!(distinct.len(), slots.len(), "two SAs have one window");
        self.nodes.get_mut(&n).unwrap().process.peers = peers;
    }

    fn record_sa(
        &mut self,
        (from, to): (u64, u64),
        key: [u8; 32],
        salt: [u8; 4],
        spi: u32,
        epoch: Epoch,
        id: SaId,
    ) {
        let identity = (from, to, spi, epoch);
        let (known, _) = self.keys.entry((key, salt)).or_insert((identity, 0));
        assert_eq!(*known, identity, "two SAs have the same keys");
        let other = self.ids.entry((to, id)).or_insert(key);
        assert_eq!(*other, key, "two SAs have the same id");
    }

    /// Sends one packet from `from` to `to`, using one of the packet process's SAs. If the sender
    /// also has an SA for its BPF programs, sends a second packet with that SA.
    pub(crate) fn send(&mut self, from: u64, to: u64, delay: Duration) {
        let count = self.rng.random::<u32>() as usize;
        let node = &self.nodes[&from];
        let Some(peer) = node.process.peers.iter().find(|peer| peer.node == number(to)) else {
            return;
        };
        if peer.tx.is_empty() {
            let broken = self.broken.contains_key(&(from, to));
            assert!(broken, "at {:?} {from} has no keys for {to}", self.now);
            return;
        }
        let bulk = peer.tx[count % peer.tx.len()].clone();
        let bpf = peer.bpf_tx.clone().filter(|sa| !node.process.lost.contains(&sa.id));
        self.send_on(from, to, bulk, delay);
        if let Some(sa) = bpf {
            let excused = self.broken.contains_key(&(from, to));
            assert!(
                excused || self.can_decrypt(from, to, &sa),
                "at {:?} {from} sends on a BPF SA that {to} has not installed",
                self.now
            );
            self.send_on(from, to, sa, delay);
        }
    }

    fn send_on(&mut self, from: u64, to: u64, sa: TxSa, delay: Duration) {
        let node = self.nodes.get_mut(&from).unwrap();
        let (owner, counter) = node.process.counters.entry(sa.slot).or_insert((sa.id, 0));
        if *owner != sa.id {
            (*owner, *counter) = (sa.id, 0);
        }
        *counter += 1;
        let last = &mut self.keys.get_mut(&(sa.keys.key, sa.keys.salt)).unwrap().1;
        assert!(*last < *counter, "counter {counter} twice under one key, {from} to {to}");
        *last = *counter;
        let broken = self.broken.contains_key(&(from, to));
        self.schedule(delay, to, Event::Packet { from, sa, sent: self.now, broken });
    }

    pub(crate) fn can_decrypt(&self, from: u64, to: u64, sa: &TxSa) -> bool {
        self.nodes[&to].process.peers.iter().filter(|peer| peer.node == number(from)).any(|peer| {
            peer.inbound().any(|rx| {
                (rx.spi, &rx.keys, rx.suite, rx.id) == (sa.spi, &sa.keys, sa.suite, sa.id)
            })
        })
    }

    fn receive(&mut self, to: u64, from: u64, sa: &TxSa, (sent, broken): (Duration, bool)) {
        if self.can_decrypt(from, to, sa) {
            self.delivered += 1;
            return;
        }
        let excused = broken
            || [from, to].iter().any(|n| self.disrupted.get(n).is_some_and(|at| *at >= sent));
        assert!(
            excused,
            "at {:?} node {to} cannot decrypt a packet from {from}, sent at {sent:?} in epoch {}",
            self.now, sa.epoch
        );
    }

    /// Removes a (sender, receiver) pair from `broken` once the receiver can again decrypt with
    /// every key that the sender uses.
    fn clear_recovered_pairs(&mut self) {
        let broken: Vec<_> = self.broken.keys().copied().collect();
        for (from, to) in broken {
            if self.nodes[&from].installing || self.nodes[&to].installing {
                continue;
            }
            let peers = &self.nodes[&from].process.peers;
            let tx = peers.iter().find(|peer| peer.node == number(to)).map(|peer| &peer.tx);
            let Some(tx) = tx.filter(|tx| !tx.is_empty()) else { continue };
            if tx.iter().all(|sa| self.can_decrypt(from, to, sa)) {
                self.trace(format_args!("{to} can decrypt packets from {from}"));
                self.broken.remove(&(from, to));
            }
        }
    }

    pub(crate) fn run(&mut self, time: Duration) {
        let until = self.now + time;
        while self.step(until) {}
        self.clear_recovered_pairs();
    }

    /// Runs for `time`, while all nodes send packets to each other.
    pub(crate) fn traffic(&mut self, time: Duration) {
        let until = self.now + time;
        let names: Vec<_> = self.nodes.keys().copied().collect();
        while self.now < until {
            for from in &names {
                for to in names.iter().filter(|to| *to != from) {
                    let delay = match self.rng.random_range(0..4) {
                        0 => MS * self.rng.random_range(0..30_000),
                        _ => MS * self.rng.random_range(0..5),
                    };
                    self.send(*from, *to, delay);
                }
            }
            self.run(MS * 250);
        }
    }

    pub(crate) fn mark_disrupted(&mut self, n: u64) {
        self.disrupted.insert(n, self.now);
    }

    pub(crate) fn mark_keys_lost(&mut self, n: u64) {
        self.mark_disrupted(n);
        let others: Vec<_> = self.nodes.keys().copied().filter(|m| *m != n).collect();
        for m in others {
            self.broken.insert((n, m), self.now);
            self.broken.insert((m, n), self.now);
        }
    }

    /// Restarts the daemon. With `with_keys` its packet process survives; otherwise all keys are
    /// lost.
    pub(crate) fn restart(&mut self, n: u64, with_keys: bool) {
        let entropy = self.entropy();
        if !with_keys {
            self.mark_keys_lost(n);
        }
        let node = self.nodes.get_mut(&n).unwrap();
        node.incarnation += 1;
        (node.installing, node.wake) = (false, None);
        let now = self.now + node.ahead;
        if with_keys {
            let peers = node.process.peers.clone();
            let tables = Tables {
                node: number(n),
                ingress: None,
                peers,
                endpoints: Vec::new(),
                routes: mesh_esp::Routes::default(),
            };
            node.keyring = Keyring::restore(node.facts, node.settings, entropy, now, tables);
        } else {
            node.process = Process::default();
            node.keyring = Keyring::new(node.facts, node.settings, entropy);
        }
        self.update(n, Node::start);
    }

    pub(crate) fn request_rotation(&mut self, n: u64, m: u64) {
        let rotated = Some(revision_at(self.now));
        for (a, b) in [(n, m), (m, n)] {
            self.update(a, |node, now| {
                node.wanted.get_mut(&number(b)).unwrap().rotated = rotated;
                node.keyring.set_wanted(now, revision_at(now), &node.wanted);
            });
        }
    }

    pub(crate) fn change_settings(&mut self, n: u64, change: impl FnOnce(&mut Settings)) {
        self.update(n, |node, _| {
            change(&mut node.settings);
            node.keyring.set_settings(node.settings);
        });
    }

    pub(crate) fn await_within(
        &mut self,
        time: Duration,
        what: &str,
        done: impl Fn(&Self) -> bool,
    ) -> Duration {
        let start = self.now;
        while !done(self) {
            assert!(
                self.now - start < time,
                "{what}: timed out after {time:?}: {}",
                self.describe()
            );
            self.run(MS * 50);
        }
        self.now - start
    }

    pub(crate) fn describe(&self) -> String {
        let describe_node = |(n, node): (&u64, &Node)| {
            let pairs = node.keyring.status();
            let pair = |(m, status): (&NodeNumber, &mesh_esp::keys::Status)| {
                format!(
                    "{n}->{m} {:?} idle {} {:?}",
                    status.keys.map(|keys| keys.epoch.get()),
                    status.idle,
                    status.error
                )
            };
            pairs.iter().map(pair).collect::<Vec<_>>()
        };
        format!("{:#?}", self.nodes.iter().flat_map(describe_node).collect::<Vec<_>>())
    }

    /// Whether each pair uses the same epoch and suite in both directions, with no agreement in
    /// progress.
    pub(crate) fn agreed(&self) -> bool {
        self.nodes.iter().all(|(n, node)| {
            node.keyring.status().iter().all(|(m, status)| {
                let other = self.nodes[&m.get()].keyring.status();
                let Some(other) = other.get(&number(*n)) else { return false };
                let same = |s: &mesh_esp::keys::Status| s.keys.map(|k| (k.epoch, k.suite));
                status.idle && other.idle && status.keys.is_some() && same(status) == same(other)
            })
        })
    }

    pub(crate) fn converged(&self) -> bool {
        self.agreed() && self.broken.is_empty()
    }

    /// The largest number of inbound key generations that any node holds for one peer.
    pub(crate) fn generations(&self) -> usize {
        let count = |peer: &Peer| peer.rx.iter().map(|sa| sa.epoch).collect::<BTreeSet<_>>().len();
        self.nodes.values().flat_map(|node| &node.process.peers).map(count).max().unwrap_or(0)
    }

    pub(crate) fn epoch(&self, from: u64, to: u64) -> Option<u64> {
        let status = self.nodes[&from].keyring.status();
        status.get(&number(to))?.keys.map(|keys| keys.epoch.get())
    }

    pub(crate) fn suite(&self, from: u64, to: u64) -> Option<Suite> {
        self.nodes[&from].keyring.status().get(&number(to))?.keys.map(|keys| keys.suite)
    }

    /// Reports the packet process's counters to the keyring.
    pub(crate) fn count(&mut self, n: u64) {
        self.update(n, |node, _| {
            let lost = node.process.lost.iter().map(|id| (*id, LOST));
            let sent = node.process.counters.values().copied().chain(lost).collect();
            node.keyring.sent(&sent);
        });
    }
}
