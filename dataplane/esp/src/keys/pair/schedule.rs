//! Decides when a pair needs new keys, and when its next call is due.

use super::*;

impl Pair {
    /// Schedules new keys if the current suite is not the expected one. Called when the settings
    /// change, and when the first records arrive.
    pub(in crate::keys) fn check_suite(&mut self, own: &Own) {
        let Some(tx) = &self.tx else { return };
        let peer = self.peer.map(|peer| peer.aes);
        let expected =
            own.settings.suite.or_else(|| peer.map(|aes| default_suite(own.facts.aes && aes)));
        if expected.is_some_and(|suite| suite != tx.suite) {
            self.rekey = Some(RekeyReason::Suite);
        }
    }

    pub(in crate::keys) fn set_silent(&mut self, now: Duration, silent: bool) {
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

    pub(in crate::keys) fn set_reached(&mut self, now: Duration, reached: bool) {
        if !std::mem::replace(&mut self.reached, reached) && reached {
            self.retry(now);
        }
    }

    /// Ends the backoff, because the cause of the failures may be gone.
    pub(in crate::keys) fn retry(&mut self, now: Duration) {
        self.failures = 0;
        self.next = self.next.min(now);
        if let Initiator::Confirming { next, .. } = &mut self.mine {
            *next = now.min(*next);
        }
    }

    /// Schedules new keys if an outbound SA has reached the packet limit. `sent` returns an SA's
    /// packet count.
    pub(in crate::keys) fn sent(&mut self, own: &Own, mut sent: impl FnMut(&TxSa) -> u64) {
        let Some(tx) = &self.tx else { return };
        if tx.sas.iter().any(|sa| sent(sa) >= own.settings.packets) {
            self.rekey = self.rekey.or(Some(RekeyReason::Packets));
        }
    }

    pub(super) fn backoff(&mut self, own: &mut Own) -> Duration {
        let pause = BACKOFF.0.saturating_mul(1 << self.failures.min(10)).min(BACKOFF.1);
        self.failures = self.failures.saturating_add(1);
        own.jittered(pause)
    }

    pub(super) fn failed(&mut self, own: &mut Own, now: Duration, why: impl Into<String>) {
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
    pub(in crate::keys) fn drive(&mut self, own: &mut Own, now: Duration, node: NodeNumber) {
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
    pub(in crate::keys) fn wake(
        &self,
        own: &Own,
        now: Duration,
        node: NodeNumber,
    ) -> Option<Duration> {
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
}
