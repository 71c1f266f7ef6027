//! The keys of each pair of nodes: agreed on, replaced, and forgotten.
//!
//! Between two nodes each generation of keys, an *epoch*, comes from an X25519 agreement of its
//! own, over a connection that the certificates of both authenticate. Either side may begin:
//! because it has no keys, or the other has lost them; because they are old, or sealed many
//! packets; because the records demand it; because packets do not arrive. `pair.rs` draws the way
//! of an agreement. What it keeps:
//!
//! - Nobody sends by keys that the other side does not receive by. To be allowed to send takes a
//!   message of the other side ([`message::Answer::Accept`], [`message::Body::Confirm`]), and each
//!   leaves only when the tables with its receive side are in use ([`Keyring::installed`]).
//! - Keys that were received by stay for 60 s after the other side is known to send by later ones,
//!   for packets under way. As long as that is not known, they stay.
//! - What is sent by moves to higher epochs only. Of two agreements that begin at once one is given
//!   up: that of the lower epoch, else of the higher node number.
//! - Lost messages cost time, nothing else. A peer that was away, or forgot everything, is asked
//!   again with pauses that double up to 10 s.
//!
//! [`Keyring`] reads no clock, draws no randomness, and calls nobody: it is told what happened, and
//! says what to do. All times are since the machine started.

#[cfg(feature = "fuzz")]
pub mod fuzz;
pub mod message;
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

use mesh_types::{Epoch, NodeNumber, Revision, Spi, Suite};
use x25519_dalek::{PublicKey, StaticSecret};
use zeroize::Zeroize;

pub use self::message::{Abilities, Answer, Body, EPOCH_MAX, Request, SealerKind};
use self::{pair::Pair, slots::Slots};
use crate::{Peer, Queue, RxSa, SaId, Slot, Tables, TxSa};

/// Calls to other nodes at a time, at most; and to those of them that are out of reach, which end
/// late.
const CALLS_MAX: usize = 32;
const CALLS_AWAY_MAX: usize = 8;
const NO_SLOTS: &str = "no slots are left for SAs: too many peers, or too many queues";

/// Random bytes, good enough for keys.
pub trait Entropy: Send {
    /// Fills them all.
    fn fill(&mut self, bytes: &mut [u8]);
}

impl<F: FnMut(&mut [u8]) + Send> Entropy for F {
    fn fill(&mut self, bytes: &mut [u8]) {
        self(bytes);
    }
}

/// This node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Facts {
    /// Which.
    pub node: NodeNumber,
    /// Its queues, 1 to [`Queue::MAX`]; 1 with [`SealerKind::Kernel`].
    pub queues: u8,
    /// How it seals.
    pub backend: SealerKind,
    /// Whether its processor has instructions for AES.
    pub aes: bool,
}

/// What holds for all pairs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Settings {
    /// Keys are replaced after this time.
    pub rotate: Duration,
    /// And after so many packets by one SA.
    pub packets: u64,
    /// The suite; `None`: AES-256-GCM between nodes that both have instructions for it.
    pub suite: Option<Suite>,
}

impl Default for Settings {
    fn default() -> Self {
        Self { rotate: Duration::from_secs(12 * 3600), packets: 1 << 40, suite: None }
    }
}

/// A peer that this node shares an encrypted network with, as the records say.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Wanted {
    /// Its address and ESP port.
    pub address: SocketAddr,
    /// When new keys were last demanded for a network that both share.
    pub rotated: Option<Revision>,
}

/// Why new keys are needed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Why {
    NoKeys,
    Unknown,
    Suite,
    Packets,
    Demanded,
    Silent,
    Unfinished,
    Age,
}

/// What the shell has to do. Each [`Output::Call`] is to end in [`Keyring::answered`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Ask another node.
    Call {
        /// For [`Keyring::answered`].
        id: u64,
        /// Whom.
        peer: NodeNumber,
        /// What.
        request: Request,
    },
    /// The answer to what another node asked.
    Answer {
        /// As given to [`Keyring::asked`].
        token: u64,
        /// The answer.
        answer: Answer,
    },
}

/// Why a call has no answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Failure {
    /// The peer never got it.
    Unsent(String),
    /// It may have acted on it.
    Unknown(String),
}

/// A pair's keys, for people.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    /// How the peer seals; `None` before it was heard.
    pub backend: Option<SealerKind>,
    /// What this node sends by; `None`: nothing.
    pub keys: Option<Current>,
    /// Whether nothing is being agreed on.
    pub idle: bool,
    /// Why the last attempt to agree on keys failed, if it did.
    pub error: Option<String>,
}

/// The keys that a node sends by.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Current {
    /// Their cipher.
    pub suite: Suite,
    /// Their generation.
    pub epoch: Epoch,
    /// When they were agreed on.
    pub since: Duration,
}

/// What all pairs share.
struct Own {
    facts: Facts,
    settings: Settings,
    boot: [u8; 16],
    entropy: Box<dyn Entropy>,
    rx_slots: Slots,
    tx_slots: Slots,
    /// Of the tables as they should be, as they were handed out, as they are in use.
    generation: u64,
    taken: u64,
    installed: u64,
    /// How far the records are known.
    revision: Revision,
    /// On their way; and whether the peer was within reach.
    calls: BTreeMap<u64, (NodeNumber, bool)>,
    next_call: u64,
    outputs: VecDeque<Output>,
}

impl Own {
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

    /// 75 to 125 % of it.
    fn jittered(&mut self, pause: Duration) -> Duration {
        let [byte] = self.random();
        pause.saturating_mul(384 + u32::from(byte)) / 512
    }

    fn half(&self, secret: &StaticSecret, spis: Vec<Spi>) -> message::Half {
        message::Half {
            public: PublicKey::from(secret).to_bytes(),
            boot: self.boot,
            spis,
            queues: self.facts.queues,
            backend: self.facts.backend,
            aes: self.facts.aes,
            revision: self.revision,
        }
    }

    /// To be received by, each by another queue.
    fn spis(&mut self, now: Duration, peer: NodeNumber, count: u8) -> Option<Vec<Spi>> {
        let queues = u64::from(self.facts.queues);
        let slots = self.rx_slots.take(now, count.into())?;
        let mut spis = Vec::with_capacity(slots.len());
        for (i, slot) in (0..).zip(slots) {
            // Peers with fewer queues than this node keep different ones of them busy.
            let queue = Queue(((peer.get() % queues + i) % queues) as u8);
            // One in a thousand or so is below 256.
            let spi =
                std::iter::repeat_with(|| slot.spi(queue, u16::from_be_bytes(self.random::<2>())));
            spis.extend(spi.flatten().next());
        }
        Some(spis)
    }

    /// The tables change.
    fn change(&mut self) -> u64 {
        self.generation += 1;
        self.generation
    }

    fn forget_rx<'a>(&mut self, now: Duration, sas: impl Iterator<Item = &'a RxSa>) {
        let spis: Vec<_> = sas.map(|sa| sa.spi).collect();
        if !spis.is_empty() {
            self.change();
            self.forget_spis(now, &spis);
        }
    }

    fn forget_spis(&mut self, now: Duration, spis: &[Spi]) {
        self.rx_slots.give_up(self.generation, spis.iter().map(|spi| Slot::of(*spi)));
        self.rx_slots.installed(now, self.installed);
    }

    fn forget_tx(&mut self, now: Duration, sas: &[TxSa]) {
        self.tx_slots.give_up(self.generation, sas.iter().map(|sa| sa.slot));
        self.tx_slots.installed(now, self.installed);
    }

    fn may_call(&self, reached: bool) -> bool {
        let away = || self.calls.values().filter(|(_, reached)| !reached).count();
        self.calls.len() < CALLS_MAX && (reached || away() < CALLS_AWAY_MAX)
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

/// The keys of all pairs of one node.
pub struct Keyring {
    own: Own,
    pairs: BTreeMap<NodeNumber, Pair>,
    /// Calls begin behind this one, so that all have their turn.
    cursor: NodeNumber,
    /// The records were heard: what came with [`Keyring::restore`] may be ended.
    heard: bool,
}

impl fmt::Debug for Keyring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Keyring").field("facts", &self.own.facts).finish_non_exhaustive()
    }
}

impl Keyring {
    /// Of a node that has no keys. `facts.queues` is taken into its range.
    #[must_use]
    pub fn new(mut facts: Facts, settings: Settings, mut entropy: Box<dyn Entropy>) -> Self {
        facts.queues = facts.queues.clamp(1, Queue::MAX as u8);
        let mut boot = [0; 16];
        entropy.fill(&mut boot);
        let own = Own {
            facts,
            settings,
            boot,
            entropy,
            rx_slots: Slots::new(),
            tx_slots: Slots::new(),
            generation: 0,
            taken: 0,
            installed: 0,
            revision: Revision::MIN,
            calls: BTreeMap::new(),
            next_call: 0,
            outputs: VecDeque::new(),
        };
        Self { own, pairs: BTreeMap::new(), cursor: NodeNumber::MIN, heard: false }
    }

    /// Of a node whose packets are sealed by these tables now, which an earlier keyring made. Peers
    /// are asked whether they have the same keys.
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

    /// All peers that the records of this revision want keys with. Others' keys are forgotten.
    pub fn set_wanted(
        &mut self,
        now: Duration,
        revision: Revision,
        wanted: &BTreeMap<NodeNumber, Wanted>,
    ) {
        let own = &mut self.own;
        own.revision = revision;
        for (_, pair) in self.pairs.extract_if(.., |node, _| !wanted.contains_key(node)) {
            own.change();
            pair.end(own, now);
        }
        let node = own.facts.node;
        for (node, wanted) in wanted.iter().filter(|(peer, _)| **peer != node) {
            if let Some(pair) = self.pairs.get_mut(node) {
                if pair.address != wanted.address {
                    pair.address = wanted.address;
                    own.change();
                }
                pair.rotated = wanted.rotated;
                continue;
            }
            // Both hear of each other at about one time: one of the two is enough. But who begins
            // with nothing may be missed by others.
            let polite = self.heard && own.facts.node > *node;
            let wait = if polite { Duration::from_millis(250) } else { Duration::ZERO };
            own.change();
            let pair = Pair::new(own, wanted.address, wanted.rotated, now + wait);
            self.pairs.insert(*node, pair);
        }
        if !std::mem::replace(&mut self.heard, true) {
            for pair in self.pairs.values_mut() {
                pair.reconsider(own);
            }
        }
    }

    /// What the cluster's operator set.
    pub fn set_settings(&mut self, settings: Settings) {
        if self.own.settings != settings {
            self.own.settings = settings;
            for pair in self.pairs.values_mut() {
                pair.reconsider(&self.own);
            }
        }
    }

    /// The peers whose sealed packets do not arrive here, or do not come back.
    pub fn set_silent(&mut self, now: Duration, silent: &BTreeSet<NodeNumber>) {
        for (node, pair) in &mut self.pairs {
            pair.hint_silent(now, silent.contains(node));
        }
    }

    /// The peers within reach, as far as that is known: the others do not hold them up. One that is
    /// there again is asked without a further pause.
    pub fn set_reached(&mut self, now: Duration, reached: &BTreeSet<NodeNumber>) {
        for (node, pair) in &mut self.pairs {
            pair.set_reached(now, reached.contains(node));
        }
    }

    /// Packets sent so far by SAs.
    pub fn sent(&mut self, sent: &BTreeMap<SaId, u64>) {
        for pair in self.pairs.values_mut() {
            pair.sent(&self.own, |sa| sent.get(&sa.id).copied().unwrap_or(0));
        }
    }

    /// Another node asks; `from` is what its certificate and the records say. The answer is an
    /// [`Output::Answer`] with this token, now or later.
    pub fn asked(&mut self, now: Duration, token: u64, from: NodeNumber, request: Request) {
        let own = &mut self.own;
        if request.from != from || request.to != own.facts.node || from == own.facts.node {
            return own.answer(token, Answer::Refused("the nodes' numbers are others".into()));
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

    /// How an [`Output::Call`] ended.
    pub fn answered(&mut self, now: Duration, id: u64, answer: Result<Answer, Failure>) {
        let Some((node, _)) = self.own.calls.remove(&id) else { return };
        let Some(pair) = self.pairs.get_mut(&node) else { return };
        let answer = match answer {
            Ok(answer) => match answer.check() {
                Ok(()) => Ok(answer),
                Err(invalid) => Err((invalid.to_string(), true)),
            },
            Err(Failure::Unsent(why)) => Err((why, false)),
            Err(Failure::Unknown(why)) => Err((why, true)),
        };
        pair.answered(&mut self.own, now, node, id, answer);
    }

    /// Does what is due. To be called after all else, and at [`Keyring::wake`].
    pub fn tick(&mut self, now: Duration) {
        let own = &mut self.own;
        let calls = own.next_call;
        for pair in self.pairs.values_mut() {
            pair.retire(own, now);
        }
        let (before, after): (Vec<_>, Vec<_>) =
            self.pairs.iter_mut().partition(|(node, _)| **node <= self.cursor);
        for (node, pair) in after.into_iter().chain(before) {
            let calls = own.next_call;
            pair.drive(own, now, *node);
            if own.next_call > calls {
                self.cursor = *node;
            }
        }
        debug_assert!(own.next_call - calls <= CALLS_MAX as u64);
    }

    /// When there is something to do if nothing happens before.
    #[must_use]
    pub fn wake(&self, now: Duration) -> Option<Duration> {
        self.pairs.iter().filter_map(|(node, pair)| pair.wake(&self.own, now, *node)).min()
    }

    /// What to do next; `None`: nothing.
    pub fn poll(&mut self) -> Option<Output> {
        self.own.outputs.pop_front()
    }

    /// The peers for the tables, if they changed since this was last asked, and their generation:
    /// for [`Keyring::installed`], once packets are sealed and opened by them.
    pub fn poll_peers(&mut self) -> Option<(u64, Vec<Peer>)> {
        if self.own.taken == self.own.generation {
            return None;
        }
        self.own.taken = self.own.generation;
        Some((self.own.generation, self.peers()))
    }

    /// What [`Keyring::poll_peers`] gave could not be put in place: it is given again.
    pub fn not_installed(&mut self) {
        self.own.taken = self.own.installed;
    }

    /// The peers as they should be.
    #[must_use]
    pub fn peers(&self) -> Vec<Peer> {
        self.pairs.iter().map(|(node, pair)| pair.to_peer(*node)).collect()
    }

    /// Packets are sealed and opened by the peers of this generation. Those before may be skipped.
    pub fn installed(&mut self, now: Duration, generation: u64) {
        let own = &mut self.own;
        if generation <= own.installed || generation > own.taken {
            return;
        }
        own.installed = generation;
        own.rx_slots.installed(now, generation);
        own.tx_slots.installed(now, generation);
        for pair in self.pairs.values_mut() {
            pair.installed(own, now, generation);
        }
    }

    /// Each pair, for people.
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
