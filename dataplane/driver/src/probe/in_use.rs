//! Which peers are in use: those to which packets have gone lately, and those whose state some
//! other decision needs at once.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use mesh_linux::SentTo;
use mesh_net_types::NodeNumber;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::{channel::update, clock};

/// How long a peer stays in use after the last packet to it.
const AFTER_PACKET: Duration = Duration::from_secs(30);
/// How long all peers are in use for a diagnosis.
const EXAMINATION: Duration = Duration::from_secs(5);

/// The peers in use, which are probed three times a second on both paths.
#[derive(Debug, Clone, Default)]
pub struct InUse {
    reasons: Arc<Mutex<Reasons>>,
    peers: watch::Sender<BTreeSet<NodeNumber>>,
    with_packets: watch::Sender<BTreeSet<NodeNumber>>,
}

#[derive(Debug, Default)]
struct Reasons {
    sent_to: Option<SentTo>,
    /// All peers, each after its mark.
    marks: BTreeSet<(u16, NodeNumber)>,
    /// When each peer's use ends.
    until: BTreeMap<NodeNumber, Duration>,
    needed: BTreeSet<NodeNumber>,
}

impl InUse {
    /// Watches the peers in use. A peer appears within 300 ms of the first packet to it.
    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<BTreeSet<NodeNumber>> {
        self.peers.subscribe()
    }

    /// Like [`Self::subscribe`], without the peers that are only [needed](Self::set_needed).
    pub(crate) fn with_packets(&self) -> watch::Receiver<BTreeSet<NodeNumber>> {
        self.with_packets.subscribe()
    }

    /// Sets the peers that are in use even without packets.
    pub fn set_needed(&self, peers: BTreeSet<NodeNumber>) {
        let mut reasons = self.reasons.lock();
        if reasons.needed != peers {
            reasons.needed = peers;
            update(&self.peers, reasons.peers());
        }
    }

    /// Puts all peers in use for a few seconds, so that a diagnosis reads no old result.
    pub fn examine_all(&self) {
        let end = clock::monotonic() + EXAMINATION;
        let mut reasons = self.reasons.lock();

        let Reasons { marks, until, .. } = &mut *reasons;
        for (_, peer) in marks.iter() {
            let until = until.entry(*peer).or_default();
            *until = end.max(*until);
        }
        update(&self.peers, reasons.peers());
    }

    pub(crate) fn follow(&self, sent_to: SentTo) {
        self.reasons.lock().sent_to = Some(sent_to);
    }

    pub(super) fn set_peers(&self, peers: impl Iterator<Item = NodeNumber>) {
        self.reasons.lock().marks = peers.map(|peer| (SentTo::mark(peer), peer)).collect();
    }

    /// Reads the programs' marks.
    pub(super) fn poll(&self, now: Duration) {
        let mut reasons = self.reasons.lock();
        let marks = reasons.sent_to.as_ref().map(SentTo::take).unwrap_or_default();

        reasons.advance(now, &marks);
        update(&self.with_packets, reasons.until.keys().copied().collect());
        update(&self.peers, reasons.peers());
    }
}

impl Reasons {
    fn advance(&mut self, now: Duration, marks: &[u16]) {
        for mark in marks {
            for (_, peer) in self.marks.range((*mark, NodeNumber::MIN)..=(*mark, NodeNumber::MAX)) {
                self.until.insert(*peer, now + AFTER_PACKET);
            }
        }
        self.until.retain(|_, until| now < *until);
    }

    fn peers(&self) -> BTreeSet<NodeNumber> {
        self.until.keys().chain(&self.needed).copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_packet_puts_each_peer_with_its_mark_in_use_for_a_while() {
        let [first, other, same_mark] = [2, 3, 8194].map(|n| NodeNumber::new(n).unwrap());
        let in_use = InUse::default();
        in_use.set_peers([first, other, same_mark].into_iter());

        in_use.reasons.lock().advance(Duration::ZERO, &[SentTo::mark(first)]);
        in_use.poll(AFTER_PACKET / 2);
        assert_eq!(*in_use.subscribe().borrow(), BTreeSet::from([first, same_mark]));

        in_use.set_needed([other].into());
        in_use.poll(AFTER_PACKET);
        assert_eq!(*in_use.subscribe().borrow(), BTreeSet::from([other]));
    }
}
