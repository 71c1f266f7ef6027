//! Holds a standby back from an outgoing address while the fault may be its own.
//!
//! A claim ends that address's connections, and to a standby on a bad link a sound holder seems to
//! have failed. No timeout below a second tells the two apart, so the standby looks for a witness:
//! its router, whose answers prove its own link, or else another standby that bids too.

use std::time::Duration;

use mesh_net_types::Mac;

use super::{Campaign, Entry, Owner, ROUND, Sign, State};
use crate::floating::election::{
    Bid, Message, Received, Role,
    router::Proof,
    segment::Segment,
    timing::{BEAT, DOUBLE_FAULT_WAIT, SILENCE},
};

/// How long a standby asks before it bids for the outgoing address of a holder without a daemon,
/// unless the probes miss that holder too. Only its answers show such a holder.
const ANSWER_WAIT: Duration = Duration::from_secs(1);
/// How long a standby without a witness waits for a sign of the holder.
const NO_WITNESS_WAIT: Duration = Duration::from_secs(3);
/// How long a standby bids against a holder that is silent only about this address. That holder has
/// let go without a word, or more likely its bids are lost.
const LIVE_HOLDER_WAIT: Duration = Duration::from_secs(2);
/// For so long at the start of that wait it bids, so that another standby can second it.
const SECONDING: Duration = Duration::from_millis(500);
/// A winner that some standby has seconded has claimed the address by then.
const CLAIM_DUE: Duration = Duration::from_millis(380);

impl Entry {
    /// Whether a frame shows that this node has lost an earlier one of the holder.
    pub(in crate::floating::election) fn has_missed(
        &self,
        now: Duration,
        from: Mac,
        received: Received,
        segment: &Segment,
    ) -> bool {
        match (received, &self.state) {
            (Received::Bid(Bid { role: Role::Relay(holder), .. }), _) => {
                self.has_gap(now, holder, SILENCE)
            }
            // A slow holder leaves gaps too, so they count only for lack of a router to ask.
            (Received::Bid(Bid { role: Role::Holder, .. }), _) => {
                !segment.has_router() && self.has_gap(now, from, BEAT + BEAT / 2)
            }
            // A kernel answers the first ask that reaches it.
            (Received::Answer, State::Standby(campaign)) => campaign.asks > 1,
            _ => false,
        }
    }

    /// Whether a frame ends a silence of the holder.
    pub(in crate::floating::election) fn is_return(
        &self,
        now: Duration,
        from: Mac,
        received: Received,
    ) -> bool {
        let is_beat = matches!(received, Received::Bid(Bid { role: Role::Holder, .. }));
        is_beat && self.has_gap(now, from, SILENCE)
    }

    /// Whether the holder's last bid is so long ago, and no stall of this node explains that.
    fn has_gap(&self, now: Duration, holder: Mac, gap: Duration) -> bool {
        let last = self.last_bid.filter(|(mac, _)| *mac == holder);
        last.is_some_and(|(_, at)| now >= at + gap) && !self.unheard.contains(&now)
    }

    /// Whether this node or the holder hears nobody, and no router can show whose link loses
    /// frames. Any frame that arrives then clears up a holder's deafness, or makes it bid faster.
    pub(super) fn must_show_itself(&self, now: Duration, segment: &Segment) -> bool {
        let is_holder_alone = self.holder(now).is_some_and(|(cost, _)| cost.handicaps.alone);

        segment.is_routerless() && (is_holder_alone || self.handicaps.alone)
    }

    /// Whether a claim could end connections that would otherwise go on.
    pub(super) fn is_wary(&self) -> bool {
        let Some(Owner { sign: Sign::Bid(cost), .. }) = self.owner else { return self.is_sticky };
        self.is_sticky && !cost.handicaps.leaving
    }

    /// Whether another node has the address, or had it last.
    fn has_predecessor(&self) -> bool {
        self.owner.is_some() || self.recorded.is_some()
    }

    /// Whether the fault may be this node's own, so that it must not bid yet.
    /// It has had a reason to bid since `began`.
    pub(super) fn must_wait(&self, now: Duration, began: Duration, segment: &Segment) -> bool {
        if !self.is_wary() {
            return false;
        }

        let bids_from = began + self.wait(segment);
        let is_seconding_over = now >= bids_from + SECONDING;
        now < bids_from || (is_seconding_over && self.awaits_witness(now, began, segment))
    }

    /// How long the holder must seem to have failed before this node bids.
    fn wait(&self, segment: &Segment) -> Duration {
        let for_losses = segment.reception.wait();
        match self.owner {
            Some(_) if segment.has_lost_own_router() => DOUBLE_FAULT_WAIT,
            // An answer needs two frames to arrive, and a bid only one.
            Some(Owner { sign: Sign::Answer(_), is_suspect: true, .. }) => 2 * for_losses,
            Some(Owner { sign: Sign::Answer(_), .. }) => 2 * for_losses + ANSWER_WAIT,
            _ => for_losses,
        }
    }

    /// Whether this node receives nothing on the link, and the holder may well be serving. A claim
    /// would then draw the senders to a dead link, or the router from the holder at the repair.
    pub(super) fn may_be_on_dead_link(&self, segment: &Segment) -> bool {
        if !self.is_wary() {
            return false;
        }
        if segment.has_lost_own_router() {
            return self.is_deaf && self.has_predecessor();
        }

        // A holder without its daemon cannot tell the managers that it has lost the address.
        let are_records_current = segment.is_managed && !segment.has_only_answers;
        let is_holder_alive = are_records_current && self.reaches_recorded;

        segment.is_routerless() && self.handicaps.alone && is_holder_alive
    }

    /// Whether this node would have claimed the address by now, had its link not seemed dead.
    pub(in crate::floating::election) fn is_long_held_back(&self, now: Duration) -> bool {
        let State::Standby(campaign) = self.state else { return false };
        campaign.held_back_since.is_some_and(|since| now >= since + NO_WITNESS_WAIT)
    }

    /// Whether another node seems to hold this outgoing address, but nothing of it arrives.
    pub(in crate::floating::election) fn misses_holder(&self, now: Duration) -> bool {
        // A daemon that has just started is not held back until it has reached the managers.
        let has_only_records = self.reaches_recorded && !self.has_received && !self.is_assigned();

        self.is_long_held_back(now) || (self.is_sticky && has_only_records)
    }

    /// The holder that a frame's sender wants to replace.
    pub(in crate::floating::election) fn bid_against(&self, received: Received) -> Option<Mac> {
        let Received::Bid(Bid { role: Role::Standby, .. }) = received else { return None };
        Some(self.owner?.mac)
    }

    /// Whether no router can prove this node's link, no standby seconds it, and it has not yet
    /// waited long enough to do without.
    fn awaits_witness(&self, now: Duration, began: Duration, segment: &Segment) -> bool {
        let needs_witness = self.has_predecessor() && segment.is_routerless();
        let is_seconded = self.is_contested(now)
            || self.owner.is_some_and(|owner| segment.inquiries.is_seconded(owner.mac));

        needs_witness && !is_seconded && now < self.unwitnessed_claim_at(now, began, segment)
    }

    /// Whether the silent holder bids for another address, and so may still answer for this one.
    fn awaits_holder(&self, now: Duration, began: Duration, segment: &Segment) -> bool {
        let Some(holder) = self.owner.filter(|owner| now >= owner.until) else { return false };
        let is_alive = segment.inquiries.has_bid_since(holder.mac, began.max(holder.until));

        is_alive && now < began + self.wait(segment) + LIVE_HOLDER_WAIT
    }

    /// When this node may claim the address although it has no witness.
    fn unwitnessed_claim_at(&self, now: Duration, began: Duration, segment: &Segment) -> Duration {
        let holder = self.owner.map(|owner| owner.mac);

        // On a lossy link the holder seems silent and deaf by turns. Both are reasons to bid, so
        // `began` alone would never restart the wait.
        let returned_at = holder.and_then(|holder| segment.reception.returned_at(holder));
        let since = began.max(returned_at.unwrap_or_default());
        let claim_at = since + self.wait(segment) + NO_WITNESS_WAIT;

        // A third node would have seconded this one, had the holder really fallen silent.
        match segment.last_bid_except(holder) {
            Some(at) if self.holder(now).is_none() => {
                claim_at.max(at.min(since) + DOUBLE_FAULT_WAIT)
            }
            _ => claim_at,
        }
    }

    /// Whether this node bids although it is outbid, as the winner's witness. On a large link, the
    /// few nodes that send at each beat go first.
    pub(super) fn must_second(&self, now: Duration, began: Duration, segment: &Segment) -> bool {
        let is_overdue = segment.is_routerless() && now >= began + CLAIM_DUE;
        self.is_wary() && self.has_predecessor() && (segment.is_beating(now) || is_overdue)
    }

    /// Whether this node's router answers, and a holder without one has had time to ask it too.
    pub(super) fn may_take_over(&self, now: Duration, segment: &mut Segment) -> bool {
        let is_verified = segment.router.verify(now);
        let may_be_back = segment.reception.is_router_down() && segment.router.is_new(now);

        is_verified && !(self.is_wary() && may_be_back)
    }

    pub(super) fn prove_link(
        &self,
        now: Duration,
        began: Duration,
        segment: &mut Segment,
    ) -> Proof {
        if !self.is_wary() {
            return Proof::Unavailable;
        }
        if self.awaits_witness(now, began, segment) || self.awaits_holder(now, began, segment) {
            return Proof::Pending;
        }
        if segment.reception.is_router_down() {
            return Proof::Unavailable;
        }

        segment.router.prove_link(began)
    }
}

impl Campaign {
    /// Passes a round without a bid, so that a standby on a sound link can win. It still asks,
    /// since a holder without its daemon only answers.
    pub(super) fn wait(
        self,
        now: Duration,
        is_holder_silent: bool,
        segment: &mut Segment,
        messages: &mut Vec<Message>,
    ) -> Self {
        // An answer counts only after an ask, but these asks must not replace those of the bids.
        let mut asks = self.asks.min(1);
        if is_holder_silent && segment.take_waiting_ask(now) {
            messages.push(segment.spend(now, Message::Ask));
            asks = 1;
        }

        Self { began: self.began, asks, next_round: now + ROUND, ..Self::default() }
    }
}
