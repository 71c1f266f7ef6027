//! The key agreement between this node and one peer: its current keys and any exchange in progress.
//!
//! The node that starts an agreement goes through the states of [`Initiator`] (left), and its peer
//! through those of [`Responder`] (right):
//!
//! ```text
//!   Idle ── Offer ──────────────► installs its inbound SAs
//!   Offered                       Installing
//!    ▼      ◄───────────── Accept ── Waiting
//!   installs both directions       │
//!   Installing                     │
//!    ▼                             ▼
//!   Confirming ── Confirm ──────► installs its outbound SAs
//!                                 Switching
//!   Idle    ◄────────── Confirmed ── None
//! ```
//!
//! `Accept` and `Confirm` allow the peer to send with new keys. A node sends them only after the
//! caller has reported that the tables with the matching inbound SAs are in use.

mod derived;

use std::{net::SocketAddr, time::Duration};

use mesh_types::{Epoch, NodeNumber, Revision, Spi, Suite};
use x25519_dalek::{PublicKey, StaticSecret};

use self::derived::Derived;
use super::{
    Own, RekeyReason,
    message::{Abilities, Accept, Answer, Body, Confirm, Half, Offer},
};
use crate::{
    Made, Peer, RxSa, Slot, TxSa,
    derive::{Agreement, Direction, Side},
};

/// How long old inbound keys are kept for packets in flight, after the peer has switched to new
/// keys.
pub(super) const RETAIN: Duration = Duration::from_secs(60);
/// How long this node waits for the `Confirm` of an accepted offer before it makes its own offer.
pub(super) const CONFIRM_TIMEOUT: Duration = Duration::from_secs(10);
/// The minimum time between two accepted offers from a peer.
const PACE: Duration = Duration::from_millis(100);
/// Rotation waits while this many generations of inbound keys are retained.
const GENERATIONS_MAX: usize = 48;
/// The initial and the maximum backoff after a failure. Each failure doubles it.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(10));
/// The delay before a retry when the peer is busy.
const BUSY_RETRY: Duration = Duration::from_millis(200);
/// If new keys still have a different suite than the settings require, they are replaced after this
/// time. The peer may not have received the settings yet.
const SUITE_RETRY: Duration = Duration::from_secs(2);
/// The initial and the maximum time that new keys get to make a silent peer answer. The time
/// doubles whenever they fail to.
const SILENCE_BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));
/// Error messages, which may come from the peer, are truncated to this many characters for the log.
const REASON_MAX: usize = 200;

/// The outbound keys of one generation.
#[derive(Debug)]
pub(super) struct Tx {
    pub(super) epoch: Epoch,
    pub(super) suite: Suite,
    pub(super) sas: Vec<TxSa>,
    /// The latest revision of the records that either side knew during the agreement.
    revision: Revision,
}

/// The inbound keys of one generation.
#[derive(Debug)]
struct Rx {
    epoch: Epoch,
    sas: Vec<RxSa>,
    /// Whether the peer offered these keys, and so knows whether it will ever send with them.
    offered: bool,
    /// When to drop the keys. `None` until the peer is known to send with newer keys.
    retire: Option<Duration>,
}

/// The state of the agreement that this node started.
#[derive(Debug)]
enum Initiator {
    Idle,
    Offered(Box<Offered>),
    /// Waiting for the tables of `generation` to be installed.
    Installing {
        generation: u64,
    },
    Confirming {
        call: Option<u64>,
        next: Duration,
    },
}

struct Offered {
    call: u64,
    epoch: Epoch,
    secret: StaticSecret,
    half: Half,
}

impl std::fmt::Debug for Offered {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Offered({}, {:?})", self.epoch, self.half)
    }
}

/// The state of the agreement that the peer started.
#[derive(Debug)]
enum Responder {
    None,
    /// Waiting for the tables of `generation` to be installed, before answering with `Accept`.
    Installing {
        generation: u64,
        token: u64,
        accept: Box<Accept>,
        tx: Tx,
    },
    /// Waiting for the peer's `Confirm`, which says that it can receive what `tx` encrypts.
    Waiting {
        since: Duration,
        tx: Tx,
    },
    /// Waiting for the tables of `generation` to be installed, before answering with `Confirmed`.
    Switching {
        generation: u64,
        token: u64,
    },
}

#[derive(Debug)]
struct Silent {
    tries: u32,
    next: Duration,
}

/// The key state shared with one peer.
#[derive(Debug)]
pub(super) struct Pair {
    pub(super) address: SocketAddr,
    /// The revision at which the records last requested a rotation.
    pub(super) rotated: Option<Revision>,
    /// Whether the peer is known to be reachable.
    reached: bool,
    pub(super) tx: Option<Tx>,
    rx: Vec<Rx>,
    pub(super) peer: Option<Abilities>,
    /// The highest epoch that was agreed on, or that the peer may have accepted.
    highest: Epoch,
    /// When the current outbound keys were agreed on.
    pub(super) since: Duration,
    /// Spreads out the rotations of pairs whose keys were created at the same time.
    jitter: u8,
    mine: Initiator,
    theirs: Responder,
    accepted: Option<Duration>,
    /// The SPIs of an offer that never reached the peer, kept for the next offer.
    spare: Vec<Spi>,
    /// The earliest time for the next offer.
    next: Duration,
    failures: u32,
    rekey: Option<RekeyReason>,
    silent: Option<Silent>,
    /// Why the last attempt failed.
    pub(super) error: Option<String>,
}

fn epoch(n: u64) -> Epoch {
    Epoch::new(n).unwrap_or(Epoch::MAX)
}

impl Pair {
    pub(super) fn new(
        own: &mut Own,
        address: SocketAddr,
        rotated: Option<Revision>,
        next: Duration,
    ) -> Self {
        Self {
            address,
            rotated,
            reached: false,
            tx: None,
            rx: Vec::new(),
            peer: None,
            highest: Epoch::MIN,
            since: Duration::ZERO,
            jitter: own.random::<1>()[0],
            mine: Initiator::Idle,
            theirs: Responder::None,
            accepted: None,
            spare: Vec::new(),
            next,
            failures: 0,
            rekey: None,
            silent: None,
            error: None,
        }
    }

    /// Restores a pair from the tables of an earlier keyring. That keyring may have stopped before
    /// it sent `Confirm`, so the keys are confirmed again. Returns `None` if the SAs are
    /// inconsistent.
    pub(super) fn restore(own: &mut Own, now: Duration, peer: Peer) -> Option<Self> {
        let mut pair = Self::new(own, peer.address, None, now);
        pair.peer = peer.made.peer;
        let slots: Vec<_> = peer.rx.iter().map(|sa| Slot::of(sa.spi)).collect();
        if !slots.into_iter().all(|slot| own.rx_slots.restore(slot))
            || !peer.tx.iter().all(|sa| own.tx_slots.restore(sa.slot))
        {
            return None;
        }
        for sa in peer.rx {
            pair.highest = pair.highest.max(sa.epoch);
            match pair.rx.iter_mut().find(|rx| rx.epoch == sa.epoch) {
                Some(rx) => rx.sas.push(sa),
                None => {
                    let epoch = sa.epoch;
                    pair.rx.push(Rx { epoch, sas: vec![sa], offered: false, retire: None });
                }
            }
        }
        if let Some(first) = peer.tx.first() {
            let (epoch, suite) = (first.epoch, first.suite);
            if peer.tx.iter().any(|sa| (sa.epoch, sa.suite) != (epoch, suite)) {
                return None;
            }
            let revision = peer.made.revision;
            // A higher inbound epoch means that the peer made an offer and may have abandoned it.
            pair.rekey = (pair.highest > epoch).then_some(RekeyReason::Unfinished);
            pair.highest = pair.highest.max(epoch);
            pair.since = Duration::from_secs(peer.made.at_secs).min(now);
            pair.tx = Some(Tx { epoch, suite, sas: peer.tx, revision });
            pair.mine = Initiator::Confirming { call: None, next: now };
        }
        Some(pair)
    }

    /// The pair's entry in the tables.
    pub(super) fn to_peer(&self, node: NodeNumber) -> Peer {
        let tx = self.tx.as_ref();
        Peer {
            node,
            address: self.address,
            tx: tx.map(|tx| tx.sas.clone()).unwrap_or_default(),
            rx: self.rx.iter().flat_map(|rx| rx.sas.iter().cloned()).collect(),
            bpf_tx: None,
            bpf_rx: Vec::new(),
            made: Made {
                at_secs: tx.map_or(0, |_| self.since.as_secs()),
                revision: tx.map_or(Revision::MIN, |tx| tx.revision),
                peer: self.peer,
            },
        }
    }

    /// Schedules new keys if the current suite is not the expected one. Called when the settings
    /// change, and when the first records arrive.
    pub(super) fn check_suite(&mut self, own: &Own) {
        let Some(tx) = &self.tx else { return };
        let peer = self.peer.map(|peer| peer.aes);
        let expected =
            own.settings.suite.or_else(|| peer.map(|aes| default_suite(own.facts.aes && aes)));
        if expected.is_some_and(|suite| suite != tx.suite) {
            self.rekey = Some(RekeyReason::Suite);
        }
    }

    pub(super) fn set_silent(&mut self, now: Duration, silent: bool) {
        match (&self.silent, silent) {
            (None, true) => {
                // Keys that were just agreed on may not have been used yet, so give them time.
                let next = now.max(self.since.saturating_add(SILENCE_BACKOFF.0));
                self.silent = Some(Silent { tries: 0, next });
            }
            (Some(_), false) => self.silent = None,
            (None, false) | (Some(_), true) => {}
        }
    }

    pub(super) fn set_reached(&mut self, now: Duration, reached: bool) {
        if !std::mem::replace(&mut self.reached, reached) && reached {
            self.retry(now);
        }
    }

    /// Ends the backoff, because the cause of the failures may be gone.
    pub(super) fn retry(&mut self, now: Duration) {
        self.failures = 0;
        self.next = self.next.min(now);
        if let Initiator::Confirming { next, .. } = &mut self.mine {
            *next = now.min(*next);
        }
    }

    /// Schedules new keys if an outbound SA has reached the packet limit. `sent` returns an SA's
    /// packet count.
    pub(super) fn sent(&mut self, own: &Own, mut sent: impl FnMut(&TxSa) -> u64) {
        let Some(tx) = &self.tx else { return };
        if tx.sas.iter().any(|sa| sent(sa) >= own.settings.packets) {
            self.rekey = self.rekey.or(Some(RekeyReason::Packets));
        }
    }

    fn backoff(&mut self, own: &mut Own) -> Duration {
        let pause = BACKOFF.0.saturating_mul(1 << self.failures.min(10)).min(BACKOFF.1);
        self.failures = self.failures.saturating_add(1);
        own.jittered(pause)
    }

    fn failed(&mut self, own: &mut Own, now: Duration, why: impl Into<String>) {
        let mut why = why.into();
        if let Some((end, _)) = why.char_indices().nth(REASON_MAX) {
            why.truncate(end);
        }
        self.error = Some(why);
        self.next = now + self.backoff(own);
    }

    fn rotation_due(&self, own: &Own, node: NodeNumber) -> Duration {
        let rotate = own.settings.rotate;
        // The node with the lower number rotates at 90 to 100 % of the interval. The other node
        // steps in at 110 %.
        let percent = if own.facts.node < node { 90 + u32::from(self.jitter) % 11 } else { 110 };
        self.since.saturating_add((rotate / 100).saturating_mul(percent))
    }

    /// Why new keys are needed, if they are.
    fn rekey_reason(&self, own: &Own, now: Duration, node: NodeNumber) -> Option<RekeyReason> {
        let Some(tx) = &self.tx else { return Some(RekeyReason::NoKeys) };
        if self.rekey.is_some() {
            return self.rekey;
        }
        if self.rotated > Some(tx.revision) {
            return Some(RekeyReason::Demanded);
        }
        if self.silent.as_ref().is_some_and(|silent| silent.next <= now) {
            return Some(RekeyReason::Silent);
        }
        if self.confirm_deadline().is_some_and(|until| until <= now) {
            return Some(RekeyReason::Unfinished);
        }
        (self.rotation_due(own, node) <= now).then_some(RekeyReason::Age)
    }

    /// Until when this node waits for the peer's `Confirm`. The peer may have forgotten its offer.
    fn confirm_deadline(&self) -> Option<Duration> {
        let Responder::Waiting { since, .. } = self.theirs else { return None };
        Some(since.saturating_add(CONFIRM_TIMEOUT))
    }

    /// Until when this node makes no offer, because the peer's agreement is in progress.
    fn offers_blocked_until(&self) -> Duration {
        match &self.theirs {
            Responder::None => Duration::ZERO,
            Responder::Waiting { .. } => self.confirm_deadline().unwrap_or_default(),
            Responder::Installing { .. } | Responder::Switching { .. } => Duration::MAX,
        }
    }

    /// Makes the next call to the peer, if one is due.
    pub(super) fn drive(&mut self, own: &mut Own, now: Duration, node: NodeNumber) {
        if !own.may_call(self.reached) {
            return;
        }
        match &mut self.mine {
            Initiator::Confirming { call: call @ None, next } if *next <= now => {
                let Some(tx) = &self.tx else { return };
                let Some(sa) = tx.sas.first() else { return };
                let confirm = Confirm { epoch: tx.epoch, id: sa.id };
                *call = Some(own.call(node, self.reached, Body::Confirm(confirm)));
            }
            Initiator::Idle => {
                if self.next <= now
                    && self.offers_blocked_until() <= now
                    && let Some(why) = self.rekey_reason(own, now, node)
                {
                    self.offer(own, now, node, why);
                }
            }
            Initiator::Offered(_) | Initiator::Installing { .. } | Initiator::Confirming { .. } => {
            }
        }
    }

    /// When [`Pair::drive`] or [`Pair::retire`] next has work, unless an event comes first.
    pub(super) fn wake(&self, own: &Own, now: Duration, node: NodeNumber) -> Option<Duration> {
        let call = match &self.mine {
            Initiator::Confirming { call: None, next } => Some(*next),
            Initiator::Idle => {
                let wanted = if self.rekey_reason(own, now, node).is_some() {
                    now
                } else {
                    let silent = self.silent.as_ref().map_or(Duration::MAX, |silent| silent.next);
                    self.rotation_due(own, node)
                        .min(silent)
                        .min(self.confirm_deadline().unwrap_or(Duration::MAX))
                };
                Some(wanted.max(self.next).max(self.offers_blocked_until()))
            }
            Initiator::Offered(_) | Initiator::Installing { .. } | Initiator::Confirming { .. } => {
                None
            }
        };
        let call = call.filter(|at| own.may_call(self.reached) && *at < Duration::MAX);
        self.rx.iter().filter_map(|rx| rx.retire).chain(call).min()
    }

    /// Drops the inbound keys whose retention time has ended.
    pub(super) fn retire(&mut self, own: &mut Own, now: Duration) {
        let old = |rx: &mut Rx| rx.retire.is_some_and(|at| at <= now);
        let gone: Vec<_> = self.rx.extract_if(.., old).collect();
        own.forget_rx(now, gone.iter().flat_map(|rx| &rx.sas));
    }

    /// Starts the retention time of all inbound keys older than `epoch`, because the peer now sends
    /// with that epoch or a later one.
    fn retire_before(&mut self, now: Duration, epoch: Epoch) {
        for rx in self.rx.iter_mut().filter(|rx| rx.epoch < epoch) {
            rx.retire.get_or_insert(now.saturating_add(RETAIN));
        }
    }

    fn offer(&mut self, own: &mut Own, now: Duration, node: NodeNumber, why: RekeyReason) {
        let next = epoch(self.highest.get().saturating_add(1));
        if next.get() > super::EPOCH_MAX {
            return self.failed(own, now, "no more generations of keys: let the peer join again");
        }
        if self.rx.len() >= GENERATIONS_MAX {
            return self.failed(own, now, "many generations of keys are kept: rotation waits");
        }
        let count = self.peer.map_or(own.facts.queues, |peer| own.facts.queues.min(peer.queues));
        let spare = std::mem::take(&mut self.spare);
        let spis = if spare.len() == usize::from(count) {
            Some(spare)
        } else {
            own.forget_spis(now, &spare);
            own.spis(now, node, count)
        };
        let Some(spis) = spis else {
            return self.failed(own, now, super::NO_SLOTS);
        };
        if let (RekeyReason::Silent, Some(silent)) = (why, &mut self.silent) {
            let pause =
                SILENCE_BACKOFF.0.saturating_mul(1 << silent.tries.min(10)).min(SILENCE_BACKOFF.1);
            silent.tries = silent.tries.saturating_add(1);
            silent.next = now + own.jittered(pause);
        }
        let secret = own.secret();
        let half = own.half(&secret, spis);
        let offer = Offer {
            epoch: next,
            half: half.clone(),
            suite: own.settings.suite,
            sends: self.tx.as_ref().map(|tx| tx.epoch),
        };
        let call = own.call(node, self.reached, Body::Offer(offer));
        self.mine = Initiator::Offered(Box::new(Offered { call, epoch: next, secret, half }));
    }

    /// Handles the peer's offer. A refusal is sent immediately, and an `Accept` once the new
    /// inbound SAs are installed.
    pub(super) fn offered(
        &mut self,
        own: &mut Own,
        now: Duration,
        node: NodeNumber,
        token: u64,
        offer: Offer,
    ) {
        if let Initiator::Offered(mine) = &self.mine {
            // Of two concurrent offers the higher epoch wins, and on a tie the lower node number.
            let peer_wins = (offer.epoch, own.facts.node) > (mine.epoch, node);
            if !peer_wins {
                return own.answer(token, Answer::Busy);
            }
        }
        if offer.epoch <= self.highest {
            return own.answer(token, Answer::Stale(self.highest));
        }
        if matches!(self.theirs, Responder::Installing { .. } | Responder::Switching { .. }) {
            return own.answer(token, Answer::Busy);
        }
        if self.accepted.is_some_and(|at| now.saturating_sub(at) < PACE) {
            return own.answer(token, Answer::Busy);
        }
        // The peer will never send with keys that it offered earlier and does not use now.
        if let Some(sends) = offer.sends {
            self.retire_before(now, sends);
        }
        let left = |rx: &mut Rx| rx.offered && Some(rx.epoch) != offer.sends && rx.retire.is_none();
        let left: Vec<_> = self.rx.extract_if(.., left).collect();
        own.forget_rx(now, left.iter().flat_map(|rx| &rx.sas));
        if let Responder::Waiting { tx, .. } = std::mem::replace(&mut self.theirs, Responder::None)
        {
            own.forget_tx(now, &tx.sas);
        }
        if self.rx.len() >= GENERATIONS_MAX {
            return own.answer(token, Answer::Busy);
        }

        let secret = own.secret();
        let public = PublicKey::from(offer.half.public);
        let shared = secret.diffie_hellman(&public);
        if !shared.was_contributory() {
            return own.answer(token, Answer::Refused("the public key is of low order".into()));
        }
        let count = own.facts.queues.min(offer.half.queues);
        let Some(spis) = own.spis(now, node, count) else {
            return own.answer(token, Answer::Refused(super::NO_SLOTS.into()));
        };
        let half = own.half(&secret, spis);
        let aes = own.facts.aes && offer.half.aes;
        let suite = own.settings.suite.or(offer.suite).unwrap_or_else(|| default_suite(aes));
        let agreement = Agreement::new(
            shared.as_bytes(),
            side(node, &offer.half),
            side(own.facts.node, &half),
            offer.epoch,
            suite,
        );
        let keys = Derived { agreement: &agreement, epoch: offer.epoch, suite };
        let Some(tx) = keys.tx(own, now, Direction::FromResponder, &half, &offer.half) else {
            own.forget_spis(now, &half.spis);
            return own.answer(token, Answer::Refused(super::NO_SLOTS.into()));
        };
        if let Initiator::Offered(mine) = &self.mine {
            own.forget_spis(now, &mine.half.spis);
            self.mine = Initiator::Idle;
        }
        self.rx.push(keys.rx(Direction::FromInitiator, &half, true));
        self.highest = offer.epoch;
        self.accepted = Some(now);
        self.failures = 0;
        self.peer = Some(offer.half.abilities());
        let accept = Box::new(Accept { half, suite });
        self.theirs = Responder::Installing { generation: own.change(), token, accept, tx };
    }

    /// Handles the peer's `Confirm`, which says that the peer sends with new keys.
    pub(super) fn confirmed(&mut self, own: &mut Own, now: Duration, token: u64, confirm: Confirm) {
        let mut known = self.rx.iter().filter(|rx| rx.epoch == confirm.epoch);
        if !known.any(|rx| rx.sas.iter().any(|sa| sa.id == confirm.id)) {
            return own.answer(token, Answer::Unknown(self.highest));
        }
        self.retire_before(now, confirm.epoch);
        let current = self.tx.as_ref().map(|tx| tx.epoch);
        self.theirs = match std::mem::replace(&mut self.theirs, Responder::None) {
            Responder::Waiting { tx, .. }
                if tx.epoch == confirm.epoch && Some(tx.epoch) > current =>
            {
                self.switch_tx(own, now, tx);
                // The peer already knows everything that this node's own `Confirm` would say.
                if matches!(self.mine, Initiator::Installing { .. } | Initiator::Confirming { .. })
                {
                    self.mine = Initiator::Idle;
                }
                Responder::Switching { generation: own.generation, token }
            }
            theirs => {
                let busy =
                    matches!(&theirs, Responder::Installing { .. } | Responder::Switching { .. });
                own.answer(
                    token,
                    match current {
                        // This node sends with the new keys only once its tables are installed.
                        _ if busy => Answer::Busy,
                        Some(current) if current >= confirm.epoch => Answer::Confirmed(current),
                        Some(_) | None => Answer::Unknown(self.highest),
                    },
                );
                theirs
            }
        };
    }

    /// Replaces the outbound keys with `tx`.
    fn switch_tx(&mut self, own: &mut Own, now: Duration, tx: Tx) {
        let before = self.tx.replace(tx);
        own.change();
        if let Some(before) = before {
            own.forget_tx(now, &before.sas);
        }
        // Drop an earlier offer that the peer never confirmed.
        if let Responder::Waiting { tx: left, .. } = &self.theirs {
            own.forget_tx(now, &left.sas);
            self.theirs = Responder::None;
        }
        self.since = now;
        self.jitter = own.random::<1>()[0];
        self.failures = 0;
        self.next = now;
        self.error = None;
        if self.rekey.take() == Some(RekeyReason::Suite) {
            // The suite may still be wrong, if either side did not have the new settings yet.
            self.check_suite(own);
            self.next = now.saturating_add(self.rekey.map_or(Duration::ZERO, |_| SUITE_RETRY));
        }
        if let Some(silent) = &mut self.silent {
            silent.next = silent.next.max(now.saturating_add(SILENCE_BACKOFF.0));
        }
    }

    /// Handles the result of this node's call. An `Err` holds the reason for the failure, and
    /// whether the peer may have processed the request.
    pub(super) fn answered(
        &mut self,
        own: &mut Own,
        now: Duration,
        node: NodeNumber,
        id: u64,
        answer: Result<Answer, (String, bool)>,
    ) {
        match std::mem::replace(&mut self.mine, Initiator::Idle) {
            Initiator::Offered(offered) if offered.call == id => {
                self.offer_answered(own, now, node, *offered, answer);
            }
            Initiator::Confirming { call: Some(call), .. } if call == id => {
                self.confirm_answered(own, now, answer);
            }
            // The answer belongs to a call that has since been abandoned.
            mine => self.mine = mine,
        }
    }

    fn offer_answered(
        &mut self,
        own: &mut Own,
        now: Duration,
        node: NodeNumber,
        offered: Offered,
        answer: Result<Answer, (String, bool)>,
    ) {
        match answer {
            Ok(Answer::Accept(accept)) => match self.accept(own, now, node, &offered, *accept) {
                Ok(()) => return,
                Err(why) => {
                    self.highest = self.highest.max(offered.epoch);
                    self.failed(own, now, why);
                }
            },
            Ok(Answer::Stale(highest)) => {
                self.highest = self.highest.max(highest);
                self.failures = self.failures.saturating_add(1);
                // Retry immediately, but back off if the failures continue.
                self.next = if self.failures < 4 { now } else { now + self.backoff(own) };
            }
            Ok(Answer::Busy) => self.next = now + own.jittered(BUSY_RETRY),
            Ok(Answer::Unwanted) => {
                self.failed(own, now, "it knows of no encrypted network that both nodes are on");
            }
            Ok(Answer::Refused(why)) => self.failed(own, now, why),
            Ok(Answer::Confirmed(_) | Answer::Unknown(_)) => {
                self.failed(own, now, "it does not answer the question");
            }
            Err((why, maybe_processed)) => {
                if maybe_processed {
                    self.highest = self.highest.max(offered.epoch);
                }
                self.failed(own, now, why);
                if !maybe_processed {
                    self.spare = offered.half.spis;
                    return;
                }
            }
        }
        own.forget_spis(now, &offered.half.spis);
    }

    fn accept(
        &mut self,
        own: &mut Own,
        now: Duration,
        node: NodeNumber,
        offered: &Offered,
        accept: Accept,
    ) -> Result<(), &'static str> {
        if offered.epoch <= self.highest {
            return Err("other keys were agreed on meanwhile");
        }
        let shared = offered.secret.diffie_hellman(&PublicKey::from(accept.half.public));
        if !shared.was_contributory() {
            return Err("its public key is of low order");
        }
        let agreement = Agreement::new(
            shared.as_bytes(),
            side(own.facts.node, &offered.half),
            side(node, &accept.half),
            offered.epoch,
            accept.suite,
        );
        let keys = Derived { agreement: &agreement, epoch: offered.epoch, suite: accept.suite };
        let half = &offered.half;
        let tx = keys.tx(own, now, Direction::FromInitiator, half, &accept.half);
        let tx = tx.ok_or(super::NO_SLOTS)?;
        self.rx.push(keys.rx(Direction::FromResponder, half, false));
        self.highest = offered.epoch;
        self.peer = Some(accept.half.abilities());
        self.switch_tx(own, now, tx);
        self.mine = Initiator::Installing { generation: own.generation };
        Ok(())
    }

    fn confirm_answered(
        &mut self,
        own: &mut Own,
        now: Duration,
        answer: Result<Answer, (String, bool)>,
    ) {
        let again = |next| Initiator::Confirming { call: None, next };
        let Some(epoch) = self.tx.as_ref().map(|tx| tx.epoch) else { return };
        match answer {
            Ok(Answer::Confirmed(sends)) if sends >= epoch => {
                let known = self.rx.iter().any(|rx| rx.epoch == sends);
                self.retire_before(now, if known { sends } else { epoch });
                self.failures = 0;
                self.next = now;
                self.error = None;
            }
            Ok(Answer::Busy) => self.mine = again(now + own.jittered(BUSY_RETRY)),
            Ok(Answer::Unknown(highest)) => {
                self.highest = self.highest.max(highest);
                self.rekey = Some(RekeyReason::Unknown);
                self.next = now;
            }
            Ok(Answer::Unwanted) => {
                self.rekey = Some(RekeyReason::Unknown);
                self.failed(own, now, "it knows of no encrypted network that both nodes are on");
            }
            Ok(_) => {
                self.rekey = Some(RekeyReason::Unknown);
                self.failed(own, now, "it does not answer the question");
            }
            Err((why, _)) => {
                self.failed(own, now, why);
                self.mine = again(self.next);
            }
        }
    }

    /// Advances the agreements that were waiting for the tables up to generation `done`.
    pub(super) fn installed(&mut self, own: &mut Own, now: Duration, done: u64) {
        if matches!(self.mine, Initiator::Installing { generation } if generation <= done) {
            self.mine = Initiator::Confirming { call: None, next: now };
        }
        self.theirs = match std::mem::replace(&mut self.theirs, Responder::None) {
            Responder::Installing { generation, token, accept, tx } if generation <= done => {
                own.answer(token, Answer::Accept(accept));
                Responder::Waiting { since: now, tx }
            }
            Responder::Switching { generation, token } if generation <= done => {
                let epoch = self.tx.as_ref().map_or(self.highest, |tx| tx.epoch);
                own.answer(token, Answer::Confirmed(epoch));
                Responder::None
            }
            theirs => theirs,
        };
    }

    /// Releases the pair's slots and answers its pending request, because the nodes no longer share
    /// an encrypted network.
    pub(super) fn end(mut self, own: &mut Own, now: Duration) {
        own.forget_rx(now, self.rx.drain(..).flat_map(|rx| rx.sas).collect::<Vec<_>>().iter());
        if let Some(tx) = &self.tx {
            own.change();
            own.forget_tx(now, &tx.sas);
        }
        if let Initiator::Offered(mine) = &self.mine {
            own.forget_spis(now, &mine.half.spis);
        }
        own.forget_spis(now, &self.spare);
        match &self.theirs {
            Responder::None => {}
            Responder::Waiting { tx, .. } => own.forget_tx(now, &tx.sas),
            Responder::Installing { token, tx, .. } => {
                own.forget_tx(now, &tx.sas);
                own.answer(*token, Answer::Unwanted);
            }
            Responder::Switching { token, .. } => own.answer(*token, Answer::Unwanted),
        }
    }

    /// Whether no key agreement is in progress.
    pub(super) fn is_idle(&self) -> bool {
        matches!((&self.mine, &self.theirs), (Initiator::Idle, Responder::None))
    }
}

fn default_suite(aes: bool) -> Suite {
    if aes { Suite::Aes256Gcm } else { Suite::Chacha20Poly1305 }
}

fn side(node: NodeNumber, half: &Half) -> Side {
    Side { node, public: half.public, boot: half.boot }
}
