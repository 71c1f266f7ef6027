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

mod generation;
mod initiator;
mod responder;
mod schedule;

use std::{net::SocketAddr, time::Duration};

use mesh_net_types::{Epoch, NodeNumber, Revision, Spi, Suite};
use x25519_dalek::{PublicKey, StaticSecret};

use self::{
    generation::{Derived, Rx, Tx},
    schedule::Backoff,
};
use super::{
    BPF_PACKETS, LocalNode, NO_SLOTS, RekeyReason, Urgency,
    message::{Abilities, Accept, Answer, Body, BpfAbility, Confirm, Half, Offer},
};
use crate::{
    KeyMetadata, Peer, RxSa, SaId, Slot, TxSa,
    derive::{Agreement, Direction, Side},
    suite::BPF_SUITE,
};

/// How long old inbound keys are kept for packets in flight, after the peer has switched to new
/// keys.
pub(super) const RETAIN: Duration = Duration::from_secs(60);
/// How long this node waits for the peer's `Confirm` after it has accepted the peer's key offer.
/// After that, it starts a key agreement itself.
pub(super) const CONFIRM_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of inbound key generations kept for one peer. At this limit, rekeying waits
/// until an old generation expires.
const GENERATIONS_MAX: usize = 48;
/// The delay before a retry when the peer is busy.
const BUSY_RETRY: Duration = Duration::from_millis(200);
/// How long to wait before rekeying again, if a rekey did not produce the cipher suite that the
/// settings require. The peer may not have received the settings yet.
const SUITE_RETRY: Duration = Duration::from_secs(2);

/// The state of the agreement that this node started.
#[derive(Debug)]
enum Initiator {
    Idle,
    Offered(Box<Offered>),
    /// The peer has accepted this node's key offer, and the new SAs are being installed. They are
    /// in version `generation` of the SA tables. `Confirm` is sent once that version is in use.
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
    /// The peer's key offer is acceptable, and the new inbound SAs are being installed. They are in
    /// version `generation` of the SA tables. `Accept` is sent once that version is in use.
    Installing {
        generation: u64,
        token: u64,
        accept: Box<Accept>,
        tx: Tx,
    },
    /// This node has sent `Accept`. It switches to the new outbound keys `tx` only after the peer's
    /// `Confirm` says that the peer can decrypt with them.
    Waiting {
        since: Duration,
        tx: Tx,
    },
    /// The peer's `Confirm` has arrived, and the new outbound SAs are being installed. They are in
    /// version `generation` of the SA tables. `Confirmed` is sent once that version is in use.
    Switching {
        generation: u64,
        token: u64,
    },
}

/// The key state shared with one peer.
#[derive(Debug)]
pub(super) struct Pair {
    pub(super) address: SocketAddr,
    /// The store revision of the latest request to rotate the keys shared with this peer.
    pub(super) rotated: Option<Revision>,
    /// Whether the peer is known to be reachable.
    reached: bool,
    pub(super) tx: Option<Tx>,
    rx: Vec<Rx>,
    pub(super) peer: Option<Abilities>,
    /// The highest epoch (key generation number) used with this peer. It includes offers that the
    /// peer may have accepted, even if the agreement did not finish.
    highest: Epoch,
    /// When the current outbound keys were agreed on.
    pub(super) since: Duration,
    /// A random value that shifts the next key rotation, so that keys that were created together
    /// are not all rotated together.
    pub(super) jitter: u8,
    pub(super) urgency: Urgency,
    /// The earliest time for a routine offer of the first keys.
    pub(super) turn: Duration,
    initiator: Initiator,
    responder: Responder,
    accepted: Option<Duration>,
    /// The SPIs that were chosen for a key offer that never reached the peer. The next offer reuses
    /// them.
    spare: Vec<Spi>,
    /// The earliest time for the next offer.
    next: Duration,
    failures: u32,
    rekey: Option<RekeyReason>,
    /// Rate-limits the rekeys that are triggered when the peer stops answering through the
    /// encrypted tunnel. `None` while the peer answers.
    silent: Option<Backoff>,
    /// Rate-limits the rekeys whose purpose is to add, remove or renew the SA with which the BPF
    /// programs encrypt.
    bpf_backoff: Backoff,
    /// Why the last attempt to agree on keys failed.
    pub(super) error: Option<String>,
}

fn epoch(n: u64) -> Epoch {
    Epoch::new(n).unwrap_or(Epoch::MAX)
}

impl Pair {
    pub(super) fn new(
        own: &mut LocalNode,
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
            urgency: Urgency::Routine,
            turn: Duration::ZERO,
            initiator: Initiator::Idle,
            responder: Responder::None,
            accepted: None,
            spare: Vec::new(),
            next,
            failures: 0,
            rekey: None,
            silent: None,
            bpf_backoff: Backoff::default(),
            error: None,
        }
    }

    /// Restores the keys shared with a peer after a daemon restart, from the SAs that are still
    /// installed. Returns `None` if the SAs are inconsistent.
    ///
    /// The previous daemon may have stopped before it sent the key agreement's `Confirm` message,
    /// so that message is sent again.
    pub(super) fn restore(own: &mut LocalNode, now: Duration, peer: Peer) -> Option<Self> {
        let mut pair = Self::new(own, peer.address, None, now);
        pair.peer = peer.made.peer;
        let sends = peer.tx.first().map(|sa| sa.epoch);
        if peer.bpf_tx.as_ref().is_some_and(|sa| Some(sa.epoch) != sends)
            || !peer.inbound().all(|sa| own.rx_slots.restore(Slot::of(sa.spi)))
            || !peer.outbound().all(|sa| own.tx_slots.restore(sa.slot))
        {
            return None;
        }
        for sa in peer.rx {
            Rx::restored(&mut pair.rx, sa.epoch).sas.push(sa);
        }
        for sa in peer.bpf_rx {
            if Rx::restored(&mut pair.rx, sa.epoch).bpf.replace(sa).is_some() {
                return None;
            }
        }
        pair.highest = pair.rx.iter().map(|rx| rx.epoch).max().unwrap_or(Epoch::MIN);
        if let Some(first) = peer.tx.first() {
            let (epoch, suite) = (first.epoch, first.suite);
            if peer.tx.iter().any(|sa| (sa.epoch, sa.suite) != (epoch, suite)) {
                return None;
            }
            // If there are inbound keys newer than the outbound keys, a key agreement that the peer
            // started did not finish. The peer may have abandoned it, so start a new one.
            pair.rekey = (pair.highest > epoch).then_some(RekeyReason::Unfinished);
            pair.highest = pair.highest.max(epoch);
            pair.since = Duration::from_secs(peer.made.at_secs).min(now);
            pair.tx = Some(Tx {
                epoch,
                suite,
                sas: peer.tx,
                bpf: peer.bpf_tx,
                announced: peer.made.bpf,
                bpf_spent: false,
                revision: peer.made.revision,
            });
            pair.initiator = Initiator::Confirming { call: None, next: now };
        }
        Some(pair)
    }

    /// The peer's entry in the encryption backend's tables: its address and its SAs.
    pub(super) fn to_peer(&self, node: NodeNumber) -> Peer {
        let tx = self.tx.as_ref();
        Peer {
            node,
            address: self.address,
            tx: tx.map(|tx| tx.sas.clone()).unwrap_or_default(),
            rx: self.rx.iter().flat_map(|rx| rx.sas.iter().cloned()).collect(),
            bpf_tx: tx.and_then(|tx| tx.bpf.clone()),
            bpf_rx: self.rx.iter().filter_map(|rx| rx.bpf.clone()).collect(),
            made: KeyMetadata {
                at_secs: tx.map_or(0, |_| self.since.as_secs()),
                revision: tx.map_or(Revision::MIN, |tx| tx.revision),
                peer: self.peer,
                bpf: tx.map(|tx| tx.announced).unwrap_or_default(),
            },
        }
    }

    /// Returns the inbound SA for packets that the peer's BPF programs encrypt. Inbound keys of
    /// several epochs may exist, so this picks the epoch with which this node currently sends.
    fn bpf_rx(&self) -> Option<&RxSa> {
        let epoch = self.tx.as_ref()?.epoch;
        self.rx.iter().find(|rx| rx.epoch == epoch)?.bpf.as_ref()
    }

    /// Drops the inbound keys whose retention time has ended.
    pub(super) fn retire(&mut self, own: &mut LocalNode, now: Duration) {
        let is_expired = |rx: &mut Rx| rx.retire.is_some_and(|at| at <= now);
        let expired: Vec<_> = self.rx.extract_if(.., is_expired).collect();
        own.release_rx(now, expired.iter().flat_map(Rx::all));
    }

    /// Schedules all inbound keys older than `epoch` to be dropped after [`RETAIN`]. Call it once
    /// the peer is known to send with `epoch` or a later one.
    fn retire_before(&mut self, now: Duration, epoch: Epoch) {
        for rx in self.rx.iter_mut().filter(|rx| rx.epoch < epoch) {
            rx.retire.get_or_insert(now.saturating_add(RETAIN));
        }
    }

    /// Replaces the outbound keys with `tx`.
    fn switch_tx(&mut self, own: &mut LocalNode, now: Duration, tx: Tx) {
        self.back_off_bpf(own, now);
        let previous = self.tx.replace(tx);
        own.change();
        if let Some(previous) = previous {
            previous.release(own, now);
        }
        // Drop an earlier offer that the peer never confirmed.
        if let Responder::Waiting { tx: abandoned, .. } = &self.responder {
            abandoned.release(own, now);
            self.responder = Responder::None;
        }
        self.since = now;
        self.jitter = own.random::<1>()[0];
        self.failures = 0;
        self.next = now;
        self.error = None;
        if self.rekey.take() == Some(RekeyReason::Suite) {
            // This rekey was meant to change the cipher suite. If either node did not have the new
            // settings yet, the old suite is still in use, so rekey again after a delay.
            self.check_suite(own);
            self.next = now.saturating_add(self.rekey.map_or(Duration::ZERO, |_| SUITE_RETRY));
        }
        let trusted_until = self.trusted_until();
        if let Some(silent) = &mut self.silent {
            silent.next = silent.next.max(trusted_until);
        }
    }

    /// Resumes the key agreements with this peer that were waiting for their new SAs to be
    /// installed. `done` is the version of the SA tables that has just been installed.
    pub(super) fn installed(&mut self, own: &mut LocalNode, now: Duration, done: u64) {
        if matches!(self.initiator, Initiator::Installing { generation } if generation <= done) {
            self.initiator = Initiator::Confirming { call: None, next: now };
        }
        self.responder = match std::mem::replace(&mut self.responder, Responder::None) {
            Responder::Installing { generation, token, accept, tx } if generation <= done => {
                own.answer(token, Answer::Accept(accept));
                Responder::Waiting { since: now, tx }
            }
            Responder::Switching { generation, token } if generation <= done => {
                let epoch = self.tx.as_ref().map_or(self.highest, |tx| tx.epoch);
                own.answer(token, Answer::Confirmed(epoch));
                Responder::None
            }
            responder => responder,
        };
    }

    /// Releases this peer's SAs, so that their sequence counters and replay windows can be reused.
    /// A pending key agreement request from the peer is refused. Called when the two nodes no
    /// longer share an encrypted network.
    pub(super) fn end(self, own: &mut LocalNode, now: Duration) {
        own.release_rx(now, self.rx.iter().flat_map(Rx::all));
        if let Some(tx) = &self.tx {
            own.change();
            tx.release(own, now);
        }
        if let Initiator::Offered(own_offer) = &self.initiator {
            own.release_spis(now, own_offer.half.all_spis());
        }
        own.release_spis(now, self.spare);
        match &self.responder {
            Responder::None => {}
            Responder::Waiting { tx, .. } => tx.release(own, now),
            Responder::Installing { token, tx, .. } => {
                tx.release(own, now);
                own.answer(*token, Answer::Unwanted);
            }
            Responder::Switching { token, .. } => own.answer(*token, Answer::Unwanted),
        }
    }

    /// Whether no key agreement is in progress.
    pub(super) fn is_idle(&self) -> bool {
        matches!((&self.initiator, &self.responder), (Initiator::Idle, Responder::None))
    }
}

fn default_suite(aes: bool) -> Suite {
    if aes { Suite::Aes256Gcm } else { Suite::Chacha20Poly1305 }
}

fn side(node: NodeNumber, half: &Half) -> Side {
    Side { node, public: half.public, boot: half.boot }
}
