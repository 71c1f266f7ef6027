//! Decides when this node and a peer need new keys, and when the next key agreement RPC to that
//! peer is due.

use super::*;

/// The initial and the maximum backoff after a failure. Each failure doubles it.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(10));
/// How long a peer gets to answer through the encrypted tunnel after a rekey, as `(initial,
/// maximum)`. The wait doubles after each rekey that does not help.
const SILENCE_BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));
/// The minimum age of a peer's keys before its silence triggers a rekey, if it answers neither
/// encrypted nor unencrypted probes. Such a peer may have just started: a node agrees on keys
/// before its BPF programs answer any probe.
const STARTUP_GRACE: Duration = Duration::from_secs(10);
/// The backoff between rekeys that only add, remove or renew SAs of the BPF programs, as `(initial,
/// maximum)`. The packet process carries the traffic meanwhile, so retries can be rare.
const BPF_BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(300));
/// Error messages, which may come from the peer, are truncated to this many characters for the log.
const REASON_MAX: usize = 200;

/// Spaces out repeated key agreements that have the same cause.
#[derive(Debug, Default)]
pub(super) struct Backoff {
    tries: u32,
    /// The earliest time for the next agreement.
    pub(super) next: Duration,
}

impl Backoff {
    fn extend(&mut self, own: &mut LocalNode, now: Duration, range: (Duration, Duration)) {
        self.next = now + own.jittered(doubled(range, self.tries));
        self.tries = self.tries.saturating_add(1);
    }
}

fn doubled((initial, max): (Duration, Duration), times: u32) -> Duration {
    initial.saturating_mul(1 << times.min(10)).min(max)
}

impl Pair {
    /// Schedules new keys if the current ones use the wrong cipher suite.
    ///
    /// The right suite is the configured one. If none is configured, it is the best one for both
    /// nodes' processors. Called when the settings change, and when the cluster's records first
    /// arrive.
    pub(in crate::keys) fn check_suite(&mut self, own: &LocalNode) {
        let Some(tx) = &self.tx else { return };
        let peer = self.peer.map(|peer| peer.aes);
        let expected =
            own.settings.suite.or_else(|| peer.map(|aes| default_suite(own.facts.aes && aes)));
        if expected.is_some_and(|suite| suite != tx.suite) {
            self.rekey = Some(RekeyReason::Suite);
        }
    }

    pub(in crate::keys) fn renew(&mut self) {
        self.rekey = self.rekey.or(Some(RekeyReason::Requested));
    }

    pub(in crate::keys) fn set_silent(&mut self, now: Duration, silent: bool) {
        match (&self.silent, silent) {
            (None, true) => {
                self.silent = Some(Backoff { tries: 0, next: now.max(self.trusted_until()) });
            }
            (Some(_), false) => self.silent = None,
            (None, false) | (Some(_), true) => {}
        }
    }

    /// The earliest time at which unanswered encrypted probes may trigger a rekey. Until then, the
    /// peer is given time to answer with the current keys.
    pub(super) fn trusted_until(&self) -> Duration {
        self.since.saturating_add(if self.reached { SILENCE_BACKOFF.0 } else { STARTUP_GRACE })
    }

    pub(super) fn back_off_silence(&mut self, own: &mut LocalNode, now: Duration) {
        if let Some(silent) = &mut self.silent {
            silent.extend(own, now, SILENCE_BACKOFF);
        }
    }

    /// When to rekey in order to add, remove or renew an SA of the BPF programs. `None` if there is
    /// no need.
    fn bpf_due(&self, own: &LocalNode) -> Option<Duration> {
        let tx = self.tx.as_ref()?;
        // If this node has become able to send or receive on BPF SAs, always rekey: a peer that
        // lacked support last time may have it now. If this node has lost either ability, rekey
        // only if an existing SA needs it.
        let differs =
            |able: bool, announced: bool, used: bool| if able { !announced } else { used };
        let changed = own.bpf_ability().is_some_and(|able| {
            differs(able.sends, tx.announced.sends, tx.bpf.is_some())
                || differs(able.receives, tx.announced.receives, self.bpf_rx().is_some())
        });
        (changed || tx.bpf_spent).then_some(self.bpf_backoff.next)
    }

    /// Delays the next rekey for the BPF programs' SAs, if they are a reason for the current rekey.
    /// Without this backoff, a lasting fault in those SAs would cause constant rekeying.
    pub(super) fn back_off_bpf(&mut self, own: &mut LocalNode, now: Duration) {
        if self.bpf_due(own).is_none() {
            return;
        }
        if now.saturating_sub(self.bpf_backoff.next) > BPF_BACKOFF.1 {
            self.bpf_backoff.tries = 0;
        }
        self.bpf_backoff.extend(own, now, BPF_BACKOFF);
    }

    pub(in crate::keys) fn set_reached(&mut self, now: Duration, reached: bool) {
        if !std::mem::replace(&mut self.reached, reached) && reached {
            self.retry(now);
        }
    }

    /// Cancels the backoff after failed key agreement RPCs, so that the peer is called again at
    /// once. Use it when the cause of the failures may be gone.
    pub(in crate::keys) fn retry(&mut self, now: Duration) {
        self.failures = 0;
        self.next = self.next.min(now);
        if let Initiator::Confirming { next, .. } = &mut self.initiator {
            *next = now.min(*next);
        }
    }

    /// Schedules new keys if an SA in use has reached its packet limit. `count` returns an SA's
    /// packet count.
    pub(in crate::keys) fn sent(&mut self, own: &LocalNode, count: impl Fn(SaId) -> u64) {
        let inbound = self.bpf_rx().map(|sa| sa.id);
        let Some(tx) = &mut self.tx else { return };
        if tx.sas.iter().any(|sa| count(sa.id) >= own.settings.packets) {
            self.rekey = self.rekey.or(Some(RekeyReason::Packets));
        }
        let limit = own.settings.packets.min(BPF_PACKETS);
        let spent = tx.bpf.iter().map(|sa| sa.id).chain(inbound).any(|id| count(id) >= limit);
        tx.bpf_spent |= spent;
    }

    pub(super) fn backoff(&mut self, own: &mut LocalNode) -> Duration {
        let pause = doubled(BACKOFF, self.failures);
        self.failures = self.failures.saturating_add(1);
        own.jittered(pause)
    }

    pub(super) fn failed(&mut self, own: &mut LocalNode, now: Duration, reason: impl Into<String>) {
        let mut reason = reason.into();
        if let Some((end, _)) = reason.char_indices().nth(REASON_MAX) {
            reason.truncate(end);
        }
        self.error = Some(reason);
        self.next = now + self.backoff(own);
    }

    fn rotation_due(&self, own: &LocalNode, node: NodeNumber) -> Duration {
        let rotate = own.settings.rotate;
        // Only one node of the pair needs to start a key rotation. The one with the lower node
        // number does so at 90 to 100 % of the rotation interval. If it has not, its peer does so
        // at 110 %.
        let tenth = rotate / 10;
        let age = if own.facts.node < node {
            rotate - tenth / 255 * u32::from(self.jitter)
        } else {
            rotate.saturating_add(tenth)
        };
        self.since.saturating_add(age)
    }

    /// Why new keys are needed, if they are.
    fn rekey_reason(
        &self,
        own: &LocalNode,
        now: Duration,
        node: NodeNumber,
    ) -> Option<RekeyReason> {
        let Some(tx) = &self.tx else { return Some(RekeyReason::NoKeys) };
        if self.rekey.is_some() {
            return self.rekey;
        }
        if self.rotated > Some(tx.revision) {
            return Some(RekeyReason::Requested);
        }
        if self.silent.as_ref().is_some_and(|silent| silent.next <= now) {
            return Some(RekeyReason::Silent);
        }
        if self.confirm_deadline().is_some_and(|until| until <= now) {
            return Some(RekeyReason::Unfinished);
        }
        if self.bpf_due(own).is_some_and(|at| at <= now) {
            return Some(RekeyReason::Bpf);
        }
        (self.rotation_due(own, node) <= now).then_some(RekeyReason::Age)
    }

    /// When this node stops waiting for the `Confirm` that completes a key agreement started by the
    /// peer. There is a deadline because the peer may have forgotten the agreement.
    fn confirm_deadline(&self) -> Option<Duration> {
        let Responder::Waiting { since, .. } = self.responder else { return None };
        Some(since.saturating_add(CONFIRM_TIMEOUT))
    }

    /// The earliest time at which this node may offer keys. It must wait while an agreement that
    /// the peer started is in progress.
    fn offers_blocked_until(&self) -> Duration {
        match &self.responder {
            Responder::None => Duration::ZERO,
            Responder::Waiting { .. } => self.confirm_deadline().unwrap_or_default(),
            Responder::Installing { .. } | Responder::Switching { .. } => Duration::MAX,
        }
    }

    /// The peer's place among those that are due. Peers that are down must not starve the others.
    pub(in crate::keys) fn rank(&self) -> Urgency {
        match self.initiator {
            _ if self.failures > 1 => Urgency::Routine,
            Initiator::Confirming { .. } => self.urgency.min(Urgency::Soon),
            _ => self.urgency,
        }
    }

    /// Whether the next call waits for a batch. The second call of an agreement does not, nor does
    /// the replacement of keys whose sequence numbers may repeat.
    pub(in crate::keys) fn is_paced(&self, now: Duration) -> bool {
        let is_under_way = matches!(self.initiator, Initiator::Confirming { .. })
            && now < self.since.saturating_add(CONFIRM_TIMEOUT);
        self.urgency != Urgency::Now && !is_under_way && self.rekey != Some(RekeyReason::Requested)
    }

    fn paced_until(&self, own: &LocalNode, now: Duration) -> Duration {
        if !self.is_paced(now) {
            Duration::ZERO
        } else if self.tx.is_none() && self.urgency == Urgency::Routine {
            own.pace.next().max(self.turn)
        } else {
            own.pace.next()
        }
    }

    /// Makes the next call to the peer, if one is due.
    pub(in crate::keys) fn drive(&mut self, own: &mut LocalNode, now: Duration, node: NodeNumber) {
        if now < self.paced_until(own, now) || !own.may_call(self.reached) {
            return;
        }
        let bpf = self.bpf_rx().map(|sa| sa.id);
        match &mut self.initiator {
            Initiator::Confirming { call: call @ None, next } if *next <= now => {
                let Some(tx) = &self.tx else { return };
                let Some(sa) = tx.sas.first() else { return };
                let confirm = Confirm {
                    epoch: tx.epoch,
                    id: sa.id,
                    bpf,
                    accepts_variation: own.accepts_variation(),
                };
                *call = Some(own.call(node, self.reached, Body::Confirm(confirm)));
            }
            Initiator::Idle => {
                if self.next <= now
                    && self.offers_blocked_until() <= now
                    && let Some(reason) = self.rekey_reason(own, now, node)
                {
                    self.offer(own, now, node, reason);
                }
            }
            Initiator::Offered(_) | Initiator::Installing { .. } | Initiator::Confirming { .. } => {
            }
        }
    }

    /// When [`Pair::drive`] or [`Pair::retire`] next has work, unless an event comes first.
    pub(in crate::keys) fn wake(
        &self,
        own: &LocalNode,
        now: Duration,
        node: NodeNumber,
    ) -> Option<Duration> {
        let call = match &self.initiator {
            Initiator::Confirming { call: None, next } => Some(*next),
            Initiator::Idle => {
                let wanted = if self.rekey_reason(own, now, node).is_some() {
                    now
                } else {
                    let silent = self.silent.as_ref().map_or(Duration::MAX, |silent| silent.next);
                    self.rotation_due(own, node)
                        .min(silent)
                        .min(self.bpf_due(own).unwrap_or(Duration::MAX))
                        .min(self.confirm_deadline().unwrap_or(Duration::MAX))
                };
                Some(wanted.max(self.next).max(self.offers_blocked_until()))
            }
            Initiator::Offered(_) | Initiator::Installing { .. } | Initiator::Confirming { .. } => {
                None
            }
        };
        let call = call.map(|at| at.max(self.paced_until(own, now)));
        let call = call.filter(|at| own.may_call(self.reached) && *at < Duration::MAX);
        self.rx.iter().filter_map(|rx| rx.retire).chain(call).min()
    }
}
