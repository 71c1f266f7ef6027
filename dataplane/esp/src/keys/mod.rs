//! Key agreement, rotation and expiry for each pair of nodes.
//!
//! Each generation of a pair's keys, called an *epoch*, comes from its own X25519 agreement over
//! mutual TLS. Either side may start an agreement: when it has no keys or the peer has lost them,
//! when the keys are old or have encrypted many packets, when the cluster's records request a
//! rotation, or when packets do not arrive. `pair.rs` has a diagram of the exchange. The protocol
//! guarantees:
//!
//! - A node never sends packets that its peer cannot yet decrypt. It uses new keys only after a
//!   message from the peer ([`message::Answer::Accept`], [`message::Body::Confirm`]), and the peer
//!   sends that message only once its inbound SAs are installed ([`Keyring::installed`]).
//! - Old inbound keys are kept for packets in flight. They are dropped only 60 s after the peer is
//!   known to send with newer keys.
//! - An epoch may have one extra SA per direction, with which the BPF programs encrypt. It exists
//!   if the sender's BPF programs can encrypt and the receiver announced an SPI for it. It is
//!   created and dropped together with the epoch's ordinary SAs.
//! - The outbound epoch only increases. If both sides start an agreement at once, the higher epoch
//!   wins, and on a tie the lower node number.
//! - Lost messages only cost time. If a peer is unreachable or has lost its state, calls are
//!   retried with a backoff that doubles up to 10 s.
//!
//! [`Keyring`] reads no clock, draws no randomness and does no IO: the caller passes events in and
//! polls for actions. All times are measured since boot.

#[cfg(feature = "fuzz")]
pub mod fuzz;
pub mod message;
mod pace;
mod pair;
mod slots;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    fmt,
    net::SocketAddr,
    time::Duration,
};

use mesh_net_types::{Epoch, NodeNumber, Revision, Spi, Suite};
use x25519_dalek::{PublicKey, StaticSecret};
use zeroize::Zeroize;

pub use self::message::{Abilities, Answer, BackendKind, Body, BpfAbility, EPOCH_MAX, Request};
pub use self::pace::Urgency;
use self::{pace::Pace, pair::Pair, slots::Slots};
use crate::{Peer, Queue, RxSa, SaId, Slot, Tables, TxSa, suite::BPF_SUITE};

/// An SA with which the BPF programs encrypt is replaced after this many packets, which is half of
/// its sequence numbers.
pub const BPF_PACKETS: u64 = 1 << 31;
/// Pass this to [`Keyring::sent`] as an SA's packet count if the SA has lost its sequence counter
/// or replay window, and so needs new keys.
pub const LOST: u64 = u64::MAX;

/// The maximum number of key exchange requests in flight. Requests to unreachable peers are slow to
/// fail, so they have a lower limit of their own.
const CALLS_MAX: usize = 32;
const CALLS_UNREACHABLE_MAX: usize = 8;
const NO_SLOTS: &str = "no slots are left for SAs: too many peers, or too many queues";

/// A source of cryptographically secure random bytes.
pub trait Entropy: Send {
    /// Fills `bytes` with random data.
    fn fill(&mut self, bytes: &mut [u8]);
}

impl<F: FnMut(&mut [u8]) + Send> Entropy for F {
    fn fill(&mut self, bytes: &mut [u8]) {
        self(bytes);
    }
}

/// This node's number and capabilities.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Facts {
    /// The node's number.
    pub node: NodeNumber,
    /// The number of packet queues that this node processes in parallel, from 1 to [`Queue::MAX`].
    /// It is always 1 with [`BackendKind::Kernel`].
    pub queues: u8,
    /// The encryption backend.
    pub backend: BackendKind,
    /// Whether the processor has AES instructions.
    pub aes: bool,
}

/// The key settings that apply to all peers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Settings {
    /// Keys are replaced after this time.
    pub rotate: Duration,
    /// Keys are also replaced after one SA has sent this many packets.
    pub packets: u64,
    /// The cipher suite. With `None`, a pair uses AES-256-GCM if both nodes have AES instructions,
    /// and ChaCha20-Poly1305 otherwise. Setting AES-256-GCM explicitly turns off encryption in the
    /// BPF programs, which support only ChaCha20-Poly1305.
    pub suite: Option<Suite>,
}

impl Default for Settings {
    fn default() -> Self {
        Self { rotate: Duration::from_secs(12 * 3600), packets: 1 << 40, suite: None }
    }
}

/// A peer that shares an encrypted network with this node, according to the records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Wanted {
    /// The peer's address and ESP port.
    pub address: SocketAddr,
    /// The latest revision at which a key rotation was requested for any network that this node
    /// shares with the peer.
    pub rotated: Option<Revision>,
}

/// Why new keys are needed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RekeyReason {
    NoKeys,
    Unknown,
    Suite,
    Packets,
    Requested,
    Silent,
    Unfinished,
    Age,
    Bpf,
}

/// An action for the caller. The result of each [`Output::Call`] must be passed to
/// [`Keyring::answered`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Send a request to another node.
    Call {
        /// The id to pass to [`Keyring::answered`].
        id: u64,
        /// The node to call.
        peer: NodeNumber,
        /// The request to send.
        request: Request,
    },
    /// Answer another node's request.
    Answer {
        /// The token that was passed to [`Keyring::handle_request`].
        token: u64,
        /// The answer.
        answer: Answer,
    },
}

/// Why a call has no answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Failure {
    /// The peer never received the request.
    Unsent(String),
    /// The peer may have processed the request.
    Unknown(String),
}

/// The state of the keys shared with one peer, for display.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    /// The peer's encryption backend. `None` until the peer has announced it.
    pub backend: Option<BackendKind>,
    /// The current outbound keys, if there are any.
    pub keys: Option<Current>,
    /// Whether no key agreement is in progress.
    pub idle: bool,
    /// Why the last attempt to agree on keys failed, if it did.
    pub error: Option<String>,
}

/// Describes a node's current outbound keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Current {
    /// The cipher suite of the keys.
    pub suite: Suite,
    /// The generation of the keys.
    pub epoch: Epoch,
    /// When the keys were agreed on.
    pub since: Duration,
}

/// The part of the keyring's state that is not specific to one peer.
struct LocalNode {
    facts: Facts,
    /// The most bulk SAs that a peer gets in each direction.
    sas_max: u8,
    settings: Settings,
    /// Whether this node can send and receive packets that BPF programs encrypt. `None` until
    /// [`Keyring::set_bpf`] is called.
    bpf: Option<BpfAbility>,
    boot: [u8; 16],
    entropy: Box<dyn Entropy>,
    rx_slots: Slots,
    tx_slots: Slots,
    /// The version of the desired SA tables, incremented on every change. `polled` is the last
    /// version that the caller fetched, and `installed` is the version that the encryption backend
    /// uses.
    generation: u64,
    polled: u64,
    installed: u64,
    /// The latest known revision of the records.
    revision: Revision,
    /// The key exchange requests in flight, by id. Each has its peer, and whether that peer counted
    /// as reachable when the request was made. Requests to unreachable peers have a lower
    /// concurrency limit.
    calls: BTreeMap<u64, (NodeNumber, bool)>,
    next_call: u64,
    pace: Pace,
    outputs: VecDeque<Output>,
}

impl LocalNode {
    fn random<const N: usize>(&mut self) -> [u8; N] {
        let mut bytes = [0; N];
        self.entropy.fill(&mut bytes);
        bytes
    }

    fn secret(&mut self) -> StaticSecret {
        let mut bytes = self.random();
        let secret = StaticSecret::from(bytes);
        bytes.zeroize();
        secret
    }

    /// A random duration between 75 and 125 % of `pause`.
    fn jittered(&mut self, pause: Duration) -> Duration {
        let [byte] = self.random();
        pause.saturating_mul(384 + u32::from(byte)) / 512
    }

    /// Whether this node's encryption backend and cipher suite allow it to send and to receive
    /// packets that BPF programs encrypt. `None` if that is not known yet.
    fn bpf_ability(&self) -> Option<BpfAbility> {
        if self.settings.suite.is_some_and(|suite| suite != BPF_SUITE) {
            return Some(BpfAbility::default());
        }
        // The BPF programs encrypt outgoing packets at the packet process's TAP. A node that uses
        // the kernel's ESP instead has no TAP, so it cannot send BPF-encrypted packets.
        let has_tap = self.facts.backend == BackendKind::User;
        self.bpf.map(|bpf| BpfAbility { sends: bpf.sends && has_tap, ..bpf })
    }

    fn accepts_variation(&self) -> bool {
        self.facts.backend == BackendKind::User
    }

    /// Builds this node's half of a key agreement. Returns `None` if too few replay window slots
    /// are free.
    ///
    /// The half offers `bulk` inbound SPIs for ordinary SAs. If this node can receive packets that
    /// the peer's BPF programs encrypt, it offers one more SPI for them.
    ///
    /// `spare` holds the SPIs of an earlier offer that never reached the peer. They are reused if
    /// exactly that many are needed, and freed otherwise.
    fn half(
        &mut self,
        now: Duration,
        peer: NodeNumber,
        secret: &StaticSecret,
        bulk: u8,
        spare: Vec<Spi>,
    ) -> Option<message::Half> {
        let bpf = self.bpf_ability().unwrap_or_default();
        let count = bulk.min(self.sas_max) + u8::from(bpf.receives);
        let mut spis = if spare.len() == usize::from(count) {
            spare
        } else {
            self.release_spis(now, spare);
            self.spis(now, peer, count)?
        };
        let bpf_spi = spis.pop_if(|_| bpf.receives);
        Some(message::Half {
            public: PublicKey::from(secret).to_bytes(),
            boot: self.boot,
            spis,
            queues: self.facts.queues,
            backend: self.facts.backend,
            aes: self.facts.aes,
            revision: self.revision,
            bpf_sends: bpf.sends,
            bpf_spi,
            accepts_variation: self.accepts_variation(),
        })
    }

    /// Allocates `count` inbound SPIs, and assigns them to this node's queues in turn.
    fn spis(&mut self, now: Duration, peer: NodeNumber, count: u8) -> Option<Vec<Spi>> {
        let queues = u64::from(self.facts.queues);
        let slots = self.rx_slots.take(now, count.into())?;
        let mut spis = Vec::with_capacity(slots.len());
        for (i, slot) in (0..).zip(slots) {
            // A peer with fewer queues than this node sends to only some of this node's receive
            // queues. Start at a different queue for each peer, so that the load spreads over all
            // queues.
            let queue = Queue(((peer.get() % queues + i) % queues) as u8);
            // Draw again if the SPI is reserved (below 256), which is rare.
            let spi =
                std::iter::repeat_with(|| slot.spi(queue, u16::from_be_bytes(self.random::<2>())));
            spis.extend(spi.flatten().next());
        }
        Some(spis)
    }

    /// Records that the desired SA tables have changed, and returns their new generation number.
    fn change(&mut self) -> u64 {
        self.generation += 1;
        self.generation
    }

    fn release_rx<'a>(&mut self, now: Duration, sas: impl Iterator<Item = &'a RxSa>) {
        let spis: Vec<_> = sas.map(|sa| sa.spi).collect();
        if !spis.is_empty() {
            self.change();
            self.release_spis(now, spis);
        }
    }

    fn release_spis(&mut self, now: Duration, spis: impl IntoIterator<Item = Spi>) {
        self.rx_slots.release(self.generation, spis.into_iter().map(Slot::of));
        self.rx_slots.installed(now, self.installed);
    }

    fn release_tx<'a>(&mut self, now: Duration, sas: impl IntoIterator<Item = &'a TxSa>) {
        self.tx_slots.release(self.generation, sas.into_iter().map(|sa| sa.slot));
        self.tx_slots.installed(now, self.installed);
    }

    fn may_call(&self, reached: bool) -> bool {
        let unreachable_calls = || self.calls.values().filter(|(_, reached)| !reached).count();
        self.calls.len() < CALLS_MAX && (reached || unreachable_calls() < CALLS_UNREACHABLE_MAX)
    }

    fn call(&mut self, peer: NodeNumber, reached: bool, body: Body) -> u64 {
        let id = self.next_call;
        self.next_call += 1;
        self.calls.insert(id, (peer, reached));
        let request = Request { from: self.facts.node, to: peer, body };
        self.outputs.push_back(Output::Call { id, peer, request });
        id
    }

    fn answer(&mut self, token: u64, answer: Answer) {
        self.outputs.push_back(Output::Answer { token, answer });
    }
}

/// One node's keys with all its peers.
pub struct Keyring {
    own: LocalNode,
    pairs: BTreeMap<NodeNumber, Pair>,
    /// The peer that got the latest key exchange request. Only a limited number of requests may be
    /// in flight, so the next tick starts after this peer to give every peer a turn. It begins
    /// at this node, so that nodes that start together call different peers.
    cursor: NodeNumber,
    /// Whether [`Keyring::set_wanted`] has supplied the peers from the cluster's records. Until
    /// then, the keyring knows only the peers that [`Keyring::restore`] took over.
    has_records: bool,
}

impl fmt::Debug for Keyring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Keyring").field("facts", &self.own.facts).finish_non_exhaustive()
    }
}

impl Keyring {
    /// Creates a keyring without keys. `facts.queues` is clamped to its valid range.
    #[must_use]
    pub fn new(mut facts: Facts, settings: Settings, mut entropy: Box<dyn Entropy>) -> Self {
        facts.queues = facts.queues.clamp(1, Queue::MAX as u8);
        let mut boot = [0; 16];
        entropy.fill(&mut boot);
        let own = LocalNode {
            facts,
            settings,
            bpf: None,
            sas_max: Queue::MAX as u8,
            boot,
            entropy,
            rx_slots: Slots::new(),
            tx_slots: Slots::new(),
            generation: 0,
            polled: 0,
            installed: 0,
            revision: Revision::MIN,
            calls: BTreeMap::new(),
            next_call: 0,
            pace: Pace::default(),
            outputs: VecDeque::new(),
        };
        Self { own, pairs: BTreeMap::new(), cursor: facts.node, has_records: false }
    }

    /// Creates a keyring from the SAs in `tables`, which a previous keyring installed and which
    /// still carry traffic. Each peer is asked to confirm that it has the same keys.
    #[must_use]
    pub fn restore(
        facts: Facts,
        settings: Settings,
        entropy: Box<dyn Entropy>,
        now: Duration,
        tables: Tables,
    ) -> Self {
        let mut keyring = Self::new(facts, settings, entropy);
        if tables.node != facts.node {
            return keyring;
        }
        for peer in tables.peers {
            let node = peer.node;
            if let Some(pair) = Pair::restore(&mut keyring.own, now, peer) {
                keyring.pairs.insert(node, pair);
            } else {
                keyring.own.change();
            }
        }
        keyring
    }

    /// Sets the peers that need keys according to the records at `revision`. The keys of all other
    /// peers are dropped.
    pub fn set_wanted(
        &mut self,
        now: Duration,
        revision: Revision,
        wanted: &BTreeMap<NodeNumber, Wanted>,
    ) {
        let own = &mut self.own;
        own.revision = revision;
        // A silent peer gets new keys several times in a row, so leave room for eight generations,
        // each with a BPF SA. Four SAs fit three times even with the most peers.
        own.sas_max = (Slot::COUNT / 8 / wanted.len().max(1)).clamp(5, Queue::MAX + 1) as u8 - 1;
        for (_, pair) in self.pairs.extract_if(.., |node, _| !wanted.contains_key(node)) {
            own.change();
            pair.end(own, now);
        }
        let node = own.facts.node;
        let known = self.pairs.len();
        for (node, wanted) in wanted.iter().filter(|(peer, _)| **peer != node) {
            if let Some(pair) = self.pairs.get_mut(node) {
                if pair.address != wanted.address {
                    pair.address = wanted.address;
                    pair.retry(now);
                    own.change();
                }
                pair.rotated = wanted.rotated;
                continue;
            }
            // Two nodes learn of each other at about the same time, but only one needs to offer
            // keys, so the node with the higher number waits. A node that has just started offers
            // at once, because its peers may not notice that it has no keys.
            let defers = self.has_records && own.facts.node > *node;
            let wait = if defers { Duration::from_millis(250) } else { Duration::ZERO };
            own.change();
            let mut pair = Pair::new(own, wanted.address, wanted.rotated, now + wait);
            pair.turn = now + pace::wait_for_newcomer(known, pair.jitter);
            self.pairs.insert(*node, pair);
        }
        if !std::mem::replace(&mut self.has_records, true) {
            for pair in self.pairs.values_mut() {
                pair.check_suite(own);
            }
        }
    }

    /// Sets which peers go first while agreements are paced. All others are [`Urgency::Routine`].
    pub fn set_urgencies(&mut self, urgencies: &BTreeMap<NodeNumber, Urgency>) {
        for (node, pair) in &mut self.pairs {
            pair.urgency = urgencies.get(node).copied().unwrap_or_default();
        }
    }

    /// Whether agreements may be waiting for their turn. The urgencies matter only then.
    #[must_use]
    pub fn is_pacing(&self, now: Duration) -> bool {
        let is_first_batch = self.own.next_call == 0 && self.pairs.len() > CALLS_UNREACHABLE_MAX;
        is_first_batch
            || self.own.calls.len() >= CALLS_UNREACHABLE_MAX
            || now < self.own.pace.next()
            || self.pairs.values().any(|pair| pair.tx.is_none() && now < pair.turn)
    }

    /// Applies the settings that the cluster's operator chose.
    pub fn set_settings(&mut self, settings: Settings) {
        if self.own.settings != settings {
            self.own.settings = settings;
            for pair in self.pairs.values_mut() {
                pair.check_suite(&self.own);
            }
        }
    }

    /// Sets whether this node can send and receive packets that BPF programs encrypt. Peers are
    /// rekeyed if SAs for the BPF programs must be added or removed as a result. Until the first
    /// call, new keys include no such SAs, but restored keys keep theirs.
    pub fn set_bpf(&mut self, ability: BpfAbility) {
        self.own.bpf = Some(ability);
    }

    /// Replaces the keys with all peers, because their sequence numbers may have been used before.
    pub fn renew(&mut self) {
        self.pairs.values_mut().for_each(Pair::renew);
    }

    /// Sets the peers that do not answer through the encrypted tunnel. Their keys are replaced, in
    /// case the two nodes' keys no longer match.
    pub fn set_silent(&mut self, now: Duration, silent: &BTreeSet<NodeNumber>) {
        for (node, pair) in &mut self.pairs {
            pair.set_silent(now, silent.contains(node));
        }
    }

    /// Sets the peers that are known to be reachable.
    ///
    /// Key exchange requests to the other peers have a lower concurrency limit, so they cannot
    /// delay requests to reachable peers. When a peer becomes reachable again, its retry backoff
    /// ends.
    pub fn set_reached(&mut self, now: Duration, reached: &BTreeSet<NodeNumber>) {
        for (node, pair) in &mut self.pairs {
            pair.set_reached(now, reached.contains(node));
        }
    }

    /// Reports how many packets each SA has carried so far. `sent` covers all outbound SAs, and the
    /// inbound SAs for peers' BPF programs. A peer is rekeyed once a current BPF SA has carried
    /// [`BPF_PACKETS`] packets, or is reported as [`LOST`].
    pub fn sent(&mut self, sent: &BTreeMap<SaId, u64>) {
        for pair in self.pairs.values_mut() {
            pair.sent(&self.own, |id| sent.get(&id).copied().unwrap_or(0));
        }
    }

    /// Handles a key exchange request from another node. `from` is the sender, as identified by its
    /// certificate and the node records. The keyring answers, at once or later, with an
    /// [`Output::Answer`] that carries `token`.
    pub fn handle_request(
        &mut self,
        now: Duration,
        token: u64,
        from: NodeNumber,
        request: Request,
    ) {
        let own = &mut self.own;
        if request.from != from || request.to != own.facts.node || from == own.facts.node {
            return own.answer(token, Answer::Refused("wrong sender or recipient".into()));
        }
        if let Err(invalid) = request.check() {
            return own.answer(token, Answer::Refused(invalid.to_string()));
        }
        let Some(pair) = self.pairs.get_mut(&from) else {
            return own.answer(token, Answer::Unwanted);
        };
        match request.body {
            Body::Offer(offer) => pair.offered(own, now, from, token, offer),
            Body::Confirm(confirm) => pair.confirmed(own, now, token, confirm),
        }
    }

    /// Handles the result of an [`Output::Call`].
    pub fn answered(&mut self, now: Duration, id: u64, answer: Result<Answer, Failure>) {
        let Some((node, _)) = self.own.calls.remove(&id) else { return };
        let Some(pair) = self.pairs.get_mut(&node) else { return };
        let answer = match answer {
            Ok(answer) => match answer.check() {
                Ok(()) => Ok(answer),
                Err(invalid) => Err((invalid.to_string(), true)),
            },
            Err(Failure::Unsent(reason)) => Err((reason, false)),
            Err(Failure::Unknown(reason)) => Err((reason, true)),
        };
        pair.answered(&mut self.own, now, node, id, answer);
    }

    /// Drops expired keys, and sends the key exchange requests that are due. Call this after every
    /// other method that changes the keyring, and at the time that [`Keyring::wake`] returns.
    pub fn tick(&mut self, now: Duration) {
        let own = &mut self.own;
        let calls = own.next_call;
        for pair in self.pairs.values_mut() {
            pair.retire(own, now);
        }

        let mut pairs: Vec<_> = self.pairs.iter_mut().collect();
        pairs.sort_by_key(|(node, pair)| (pair.rank(), **node <= self.cursor));
        for (node, pair) in pairs {
            let calls = own.next_call;
            let is_paced = pair.is_paced(now);
            pair.drive(own, now, *node);
            if own.next_call > calls && is_paced {
                own.pace.count(now);
                self.cursor = *node;
            }
        }
        debug_assert!(own.next_call - calls <= CALLS_MAX as u64);
    }

    /// When [`Keyring::tick`] is next due, unless an event comes first.
    #[must_use]
    pub fn wake(&self, now: Duration) -> Option<Duration> {
        self.pairs.iter().filter_map(|(node, pair)| pair.wake(&self.own, now, *node)).min()
    }

    /// The next action for the caller, if there is one.
    pub fn poll(&mut self) -> Option<Output> {
        self.own.outputs.pop_front()
    }

    /// Returns the peers and SAs that the encryption backend should install, or `None` if nothing
    /// has changed since the last call. Pass the returned generation number to
    /// [`Keyring::installed`] once the backend uses them.
    pub fn poll_peers(&mut self) -> Option<(u64, Vec<Peer>)> {
        if self.own.polled == self.own.generation {
            return None;
        }
        self.own.polled = self.own.generation;
        Some((self.own.generation, self.peers()))
    }

    /// Reports that the result of [`Keyring::poll_peers`] could not be installed, so that the next
    /// poll returns the peers again.
    pub fn not_installed(&mut self) {
        self.own.polled = self.own.installed;
    }

    /// The peers and SAs that the encryption backend should have.
    #[must_use]
    pub fn peers(&self) -> Vec<Peer> {
        self.pairs.iter().map(|(node, pair)| pair.to_peer(*node)).collect()
    }

    /// Reports that the encryption backend now uses the SA tables of `generation`. Earlier
    /// generations need not have been reported.
    pub fn installed(&mut self, now: Duration, generation: u64) {
        let own = &mut self.own;
        if generation <= own.installed || generation > own.polled {
            return;
        }
        own.installed = generation;
        own.rx_slots.installed(now, generation);
        own.tx_slots.installed(now, generation);
        for pair in self.pairs.values_mut() {
            pair.installed(own, now, generation);
        }
    }

    /// The state of the keys shared with each peer, for display.
    #[must_use]
    pub fn status(&self) -> BTreeMap<NodeNumber, Status> {
        let status = |pair: &Pair| Status {
            backend: pair.peer.map(|peer| peer.backend),
            keys: pair.tx.as_ref().map(|tx| Current {
                suite: tx.suite,
                epoch: tx.epoch,
                since: pair.since,
            }),
            idle: pair.is_idle(),
            error: pair.error.clone(),
        };
        self.pairs.iter().map(|(node, pair)| (*node, status(pair))).collect()
    }
}
