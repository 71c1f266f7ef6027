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
mod initiator;
mod responder;
mod schedule;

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
