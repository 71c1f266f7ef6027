//! The responder's side of a key agreement: answers the `Offer` and the `Confirm` of the peer that
//! started it.

use super::*;

/// The minimum time between two accepted offers from a peer.
const OFFER_INTERVAL_MIN: Duration = Duration::from_millis(100);

impl Pair {
    /// Handles the peer's offer. A refusal is sent immediately, and an `Accept` once the new
    /// inbound SAs are installed.
    pub(in crate::keys) fn offered(
        &mut self,
        own: &mut LocalNode,
        now: Duration,
        node: NodeNumber,
        token: u64,
        offer: Offer,
    ) {
        if let Initiator::Offered(own_offer) = &self.initiator {
            // Both nodes have offered new keys at the same time. The offer with the higher epoch
            // wins. On a tie, the offer from the node with the lower number wins.
            let peer_wins = (offer.epoch, own.facts.node) > (own_offer.epoch, node);
            if !peer_wins {
                return own.answer(token, Answer::Busy);
            }
        }
        if offer.epoch <= self.highest {
            return own.answer(token, Answer::Stale(self.highest));
        }
        if matches!(self.responder, Responder::Installing { .. } | Responder::Switching { .. }) {
            return own.answer(token, Answer::Busy);
        }
        if self.accepted.is_some_and(|at| now.saturating_sub(at) < OFFER_INTERVAL_MIN) {
            return own.answer(token, Answer::Busy);
        }
        // `offer.sends` is the generation of keys that the peer sends with now, so schedule older
        // inbound keys to expire. This offer also replaces any earlier offer that the peer never
        // completed. The peer will never use the keys from those, so drop them at once.
        if let Some(sends) = offer.sends {
            self.retire_before(now, sends);
        }
        let abandoned =
            |rx: &mut Rx| rx.offered && Some(rx.epoch) != offer.sends && rx.retire.is_none();
        let abandoned: Vec<_> = self.rx.extract_if(.., abandoned).collect();
        own.release_rx(now, abandoned.iter().flat_map(Rx::all));
        if let Responder::Waiting { tx, .. } =
            std::mem::replace(&mut self.responder, Responder::None)
        {
            tx.release(own, now);
        }
        if self.rx.len() >= GENERATIONS_MAX {
            return own.answer(token, Answer::Busy);
        }

        let secret = own.secret();
        let public = PublicKey::from(offer.half.public);
        let shared = secret.diffie_hellman(&public);
        if !shared.was_contributory() {
            return own.answer(token, Answer::Refused("the public key has low order".into()));
        }
        let count = own.facts.queues.min(offer.half.queues);
        let Some(half) = own.half(now, node, &secret, count, Vec::new()) else {
            return own.answer(token, Answer::Refused(NO_SLOTS.into()));
        };
        let aes = own.facts.aes && offer.half.aes;
        let suite = own.settings.suite.or(offer.suite).unwrap_or_else(|| default_suite(aes));
        let agreement = Agreement::new(
            shared.as_bytes(),
            side(node, &offer.half),
            side(own.facts.node, &half),
            offer.epoch,
            suite,
        );
        let keys = Derived {
            agreement: &agreement,
            epoch: offer.epoch,
            suite,
            half: &half,
            peer: &offer.half,
        };
        let Some(tx) = keys.tx(own, now, Direction::FromResponder) else {
            own.release_spis(now, half.all_spis());
            return own.answer(token, Answer::Refused(NO_SLOTS.into()));
        };
        if let Initiator::Offered(own_offer) = &self.initiator {
            own.release_spis(now, own_offer.half.all_spis());
            self.initiator = Initiator::Idle;
        }
        self.rx.push(keys.rx(own, now, Direction::FromInitiator));
        self.highest = offer.epoch;
        self.accepted = Some(now);
        self.failures = 0;
        self.peer = Some(offer.half.abilities());
        let accept = Box::new(Accept { half, suite });
        self.responder = Responder::Installing { generation: own.change(), token, accept, tx };
    }

    /// Notes what a peer accepts. Tables that were restored after an upgrade may not say.
    fn follow_abilities(&mut self, own: &mut LocalNode, now: Duration, accepts: bool) {
        let Some(peer) = self.peer.as_mut().filter(|it| it.accepts_variation != accepts) else {
            return;
        };
        peer.accepts_variation = accepts;
        own.change();
        // The peer's tables may lack what this node has announced too, so announce it again.
        if accepts && self.is_idle() && self.tx.is_some() {
            self.initiator = Initiator::Confirming { call: None, next: now };
        }
    }

    /// Handles the peer's `Confirm`, which says that the peer sends with new keys.
    pub(in crate::keys) fn confirmed(
        &mut self,
        own: &mut LocalNode,
        now: Duration,
        token: u64,
        confirm: Confirm,
    ) {
        let mut known = self.rx.iter().filter(|rx| rx.epoch == confirm.epoch);
        if !known.any(|rx| rx.sas.iter().any(|sa| sa.id == confirm.id)) {
            return own.answer(token, Answer::Unknown(self.highest));
        }
        self.retire_before(now, confirm.epoch);
        self.follow_abilities(own, now, confirm.accepts_variation);
        if let Some(tx) = &mut self.tx {
            tx.check_bpf(own, now, confirm);
        }
        let current = self.tx.as_ref().map(|tx| tx.epoch);
        self.responder = match std::mem::replace(&mut self.responder, Responder::None) {
            Responder::Waiting { mut tx, .. }
                if tx.epoch == confirm.epoch && Some(tx.epoch) > current =>
            {
                tx.check_bpf(own, now, confirm);
                self.switch_tx(own, now, tx);
                // This node may have started a key agreement of its own, which it is about to
                // confirm. The peer's newer keys supersede that agreement, so abandon it.
                if matches!(
                    self.initiator,
                    Initiator::Installing { .. } | Initiator::Confirming { .. }
                ) {
                    self.initiator = Initiator::Idle;
                }
                Responder::Switching { generation: own.generation, token }
            }
            responder => {
                let busy = matches!(
                    &responder,
                    Responder::Installing { .. } | Responder::Switching { .. }
                );
                own.answer(
                    token,
                    match current {
                        // This node is still installing new keys. `Confirmed` would tell the peer
                        // that it already sends with them, so answer `Busy`, which makes the peer
                        // retry.
                        _ if busy => Answer::Busy,
                        Some(current) if current >= confirm.epoch => Answer::Confirmed(current),
                        Some(_) | None => Answer::Unknown(self.highest),
                    },
                );
                responder
            }
        };
    }
}
