//! The initiator's side of a key exchange with a peer: this node sends an offer and then a
//! confirmation, and handles the peer's answers.

use super::*;

impl Pair {
    pub(super) fn offer(
        &mut self,
        own: &mut LocalNode,
        now: Duration,
        node: NodeNumber,
        reason: RekeyReason,
    ) {
        let next = epoch(self.highest.get().saturating_add(1));
        if next.get() > crate::keys::EPOCH_MAX {
            return self.failed(own, now, "key epochs are used up: let the peer join again");
        }
        if self.rx.len() >= GENERATIONS_MAX {
            return self.failed(own, now, "rotation is delayed until older keys expire");
        }
        let count = self.peer.map_or(own.facts.queues, |peer| own.facts.queues.min(peer.queues));
        let secret = own.secret();
        let Some(half) = own.half(now, node, &secret, count, std::mem::take(&mut self.spare))
        else {
            return self.failed(own, now, NO_SLOTS);
        };
        if reason == RekeyReason::Silent {
            self.back_off_silence(own, now);
        }
        let offer = Offer {
            epoch: next,
            half: half.clone(),
            suite: own.settings.suite,
            sends: self.tx.as_ref().map(|tx| tx.epoch),
        };
        let call = own.call(node, self.reached, Body::Offer(offer));
        self.initiator = Initiator::Offered(Box::new(Offered { call, epoch: next, secret, half }));
    }

    /// Handles the result of this node's call. An `Err` holds the reason for the failure, and
    /// whether the peer may have processed the request.
    pub(in crate::keys) fn answered(
        &mut self,
        own: &mut LocalNode,
        now: Duration,
        node: NodeNumber,
        id: u64,
        answer: Result<Answer, (String, bool)>,
    ) {
        match std::mem::replace(&mut self.initiator, Initiator::Idle) {
            Initiator::Offered(offered) if offered.call == id => {
                self.offer_answered(own, now, node, *offered, answer);
            }
            Initiator::Confirming { call: Some(call), .. } if call == id => {
                self.confirm_answered(own, now, answer);
            }
            // The answer belongs to a call that has since been abandoned.
            initiator => self.initiator = initiator,
        }
    }

    fn offer_answered(
        &mut self,
        own: &mut LocalNode,
        now: Duration,
        node: NodeNumber,
        offered: Offered,
        answer: Result<Answer, (String, bool)>,
    ) {
        match answer {
            Ok(Answer::Accept(accept)) => match self.accept(own, now, node, &offered, *accept) {
                Ok(()) => return,
                Err(reason) => {
                    self.highest = self.highest.max(offered.epoch);
                    self.failed(own, now, reason);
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
                self.failed(own, now, "the peer knows of no shared encrypted network");
            }
            Ok(Answer::Refused(reason)) => self.failed(own, now, reason),
            Ok(Answer::Confirmed(_) | Answer::Unknown(_)) => {
                self.failed(own, now, "the peer's answer does not match the request");
            }
            Err((reason, maybe_processed)) => {
                if maybe_processed {
                    self.highest = self.highest.max(offered.epoch);
                }
                self.failed(own, now, reason);
                if !maybe_processed {
                    self.spare = offered.half.all_spis().collect();
                    return;
                }
            }
        }
        own.release_spis(now, offered.half.all_spis());
    }

    fn accept(
        &mut self,
        own: &mut LocalNode,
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
            return Err("the peer's public key has low order");
        }
        let agreement = Agreement::new(
            shared.as_bytes(),
            side(own.facts.node, &offered.half),
            side(node, &accept.half),
            offered.epoch,
            accept.suite,
        );
        let keys = Derived {
            agreement: &agreement,
            epoch: offered.epoch,
            suite: accept.suite,
            half: &offered.half,
            peer: &accept.half,
        };
        let tx = keys.tx(own, now, Direction::FromInitiator).ok_or(NO_SLOTS)?;
        self.rx.push(keys.rx(own, now, Direction::FromResponder));
        self.highest = offered.epoch;
        self.peer = Some(accept.half.abilities());
        self.switch_tx(own, now, tx);
        self.initiator = Initiator::Installing { generation: own.generation };
        Ok(())
    }

    fn confirm_answered(
        &mut self,
        own: &mut LocalNode,
        now: Duration,
        answer: Result<Answer, (String, bool)>,
    ) {
        let retry_at = |next| Initiator::Confirming { call: None, next };
        let Some(epoch) = self.tx.as_ref().map(|tx| tx.epoch) else { return };
        match answer {
            Ok(Answer::Confirmed(sends)) if sends >= epoch => {
                let known = self.rx.iter().any(|rx| rx.epoch == sends);
                self.retire_before(now, if known { sends } else { epoch });
                self.failures = 0;
                self.next = now;
                self.error = None;
            }
            Ok(Answer::Busy) => self.initiator = retry_at(now + own.jittered(BUSY_RETRY)),
            Ok(Answer::Unknown(highest)) => {
                self.highest = self.highest.max(highest);
                self.rekey = Some(RekeyReason::Unknown);
                self.next = now;
            }
            Ok(Answer::Unwanted) => {
                self.rekey = Some(RekeyReason::Unknown);
                self.failed(own, now, "the peer knows of no shared encrypted network");
            }
            Ok(_) => {
                self.rekey = Some(RekeyReason::Unknown);
                self.failed(own, now, "the peer's answer does not match the request");
            }
            Err((reason, _)) => {
                self.failed(own, now, reason);
                self.initiator = retry_at(self.next);
            }
        }
    }
}
