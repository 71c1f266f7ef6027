//! A standby's way to an address: it bids in rounds, asks for the address, and claims it.

use std::time::Duration;

use super::{Entry, Owner, ROUND, Sign, State, stagger};
use crate::floating::election::{
    Bid, Cost, Message, Role, Standing, hold::Hold, inquiry::Inquiry, router::Proof,
    segment::Segment,
};

/// The rounds before a claim, and how many of the last ones ask for the address.
const CLAIM_ROUNDS: u8 = 6;
const ASKS: u8 = 3;
/// A node that hears nobody takes longer, so that its probes can tell whether it has a backend.
const LONE_CLAIM_ROUNDS: u8 = 8;
/// The rounds before a standby takes over from a worse holder.
const TAKE_OVER_ROUNDS: u8 = 4;
/// The same if the standby's own link may be the cause. Its probes may be about to fail like the
/// holder's, or a holder may be alone only because the standby's frames are lost.
const SLOW_TAKE_OVER_ROUNDS: u8 = 16;
/// So many rounds count although the standby could not bid in them.
const WAITING_ROUNDS: u8 = 2;
/// A standby that only lacked room for its announcement still bids in so many rounds.
const LAST_ROUNDS: u8 = 2;
/// The additional copies of a bid for an outgoing address. On a lossy link, one that reaches a live
/// holder is enough, since that holder then bids faster.
const COPIES: usize = 4;

/// A standby's progress towards the address.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Campaign {
    /// Since when the standby has had a reason to bid, without a break.
    pub(super) began: Option<Duration>,
    /// Since when it has not bid because its link may be dead.
    pub(super) held_back_since: Option<Duration>,
    pub(super) rounds: u8,
    pub(super) asks: u8,
    /// The ARP or NDP packets that it still needs. Zero while the standby does not bid.
    pub(super) reserved: u8,
    /// The load of its first round after a holder's failure. If the loads changed with each round,
    /// so would the winners, and the elections for many addresses would end one after the other.
    pub(super) load: Option<u8>,
    pub(super) next_round: Duration,
}

impl Entry {
    /// How many rounds and unanswered asks win the address. `None` if this node must not bid.
    fn terms(&self, now: Duration, own: Cost) -> Option<(u8, u8)> {
        if self.is_useless() {
            return None;
        }

        let rounds = match self.owner {
            _ if own.handicaps.alone => LONE_CLAIM_ROUNDS,
            // The probes have waited already.
            Some(Owner { is_suspect: true, .. }) => CLAIM_ROUNDS - 1,
            _ => CLAIM_ROUNDS,
        };
        match self.owner {
            Some(owner) if now < owner.until => {}
            // Its bids and its data path have ended together, which leaves little doubt.
            Some(Owner { is_suspect: true, sign: Sign::Bid(_), .. }) => return Some((rounds, 1)),
            _ => return Some((rounds, ASKS)),
        }

        let (cost @ Cost { handicaps, .. }, _) = self.rival(now)?;
        let spreads = own.load < cost.load && now >= self.settled_at;
        if own >= cost || (own.handicaps == handicaps && !spreads) {
            return None;
        }

        let relieves = cost.is_obstructed() && !self.is_obstructed;
        if self.is_sticky && own.handicaps == handicaps && !relieves {
            return None;
        }

        let is_probed = (handicaps.no_backend || handicaps.cut_off) && !handicaps.alone;
        let is_slow = is_probed || (handicaps.alone && self.is_wary());
        Some((if is_slow { SLOW_TAKE_OVER_ROUNDS } else { TAKE_OVER_ROUNDS }, 0))
    }

    /// Plays a standby's round, and returns the next state.
    pub(super) fn campaign(
        &mut self,
        now: Duration,
        mut campaign: Campaign,
        mut bid: Bid,
        segment: &mut Segment,
        messages: &mut Vec<Message>,
    ) -> State {
        let Some((rounds, asks)) = self.terms(now, bid.cost) else {
            if let Some(owner) = self.owner.filter(|owner| (now..=self.due).contains(&owner.until))
            {
                self.due = owner.until + stagger(self.address, self.site.mac);
            }
            let next_round = campaign.next_round;
            return State::Standby(Campaign { next_round, ..Campaign::default() });
        };
        if now < campaign.next_round {
            self.due = self.due.min(campaign.next_round);
            return State::Standby(campaign);
        }

        // The standbys notice a lost quorum one after the other, which must not change the winner.
        bid.cost.standing = Standing::Sound;

        // A holder has appeared, so the rounds for a free address do not count against it.
        if asks == 0 && (campaign.asks > 0 || campaign.reserved > 1) {
            campaign = Campaign::default();
        }
        let next_round = now + ROUND;
        self.due = next_round;

        // The waits begin only afterwards, or the first frame on a bad link would end them all.
        if self.may_be_on_dead_link(segment) {
            let held_back_since = campaign.held_back_since.or(Some(now));
            let waiting = campaign.wait(now, asks > 0, segment, messages);
            return State::Standby(Campaign { began: None, held_back_since, ..waiting });
        }
        campaign.held_back_since = None;

        let began = *campaign.began.get_or_insert(now);
        if self.must_wait(now, began, segment) {
            if self.must_show_itself(now, segment) && segment.take_showing(now) {
                messages.push(Message::Bid(Bid { role: Role::Bystander, ..bid }));
            }
            return State::Standby(campaign.wait(now, asks > 0, segment, messages));
        }

        let silent = self.owner.filter(|owner| now >= owner.until && owner.node.is_some());
        if silent.is_some() {
            bid.cost.load = *campaign.load.get_or_insert(bid.cost.load);
        }

        // Another address of the same silent holder may ask for this one too.
        let inquiry = silent.and_then(|owner| segment.inquiries.about(owner.mac));
        let awaits_inquiry =
            campaign.asks == 0 && matches!(inquiry, Some(Inquiry::Open(at)) if at != self.address);
        let mut asks_left = match awaits_inquiry || inquiry == Some(Inquiry::Gone) {
            true => 0,
            false => asks.saturating_sub(campaign.asks),
        };

        // A node without room for its asks and an announcement leaves the address to the others.
        let is_outbid = self.contender.is_some_and(|best| {
            now < best.until && self.beats((best.cost, best.mac), (bid.cost, self.site.mac))
        });
        let proof = if is_outbid { Proof::Pending } else { self.prove_link(now, began, segment) };
        if is_outbid && self.must_second(now, began, segment) {
            messages.push(Message::Bid(bid));
        }

        let is_take_over = asks == 0;
        // Take-overs leave room for the ask for the router, which they wait for.
        let packets = asks_left + 1 + u8::from(is_take_over && campaign.reserved == 0);
        if is_outbid || !segment.has_room(packets.into()) {
            let only_announces = !is_outbid && !is_take_over && asks_left == 0;
            let most = if only_announces { rounds - LAST_ROUNDS } else { WAITING_ROUNDS };
            let rounds = most.min(campaign.rounds.saturating_add(1));
            return State::Standby(Campaign {
                rounds,
                next_round,
                asks: 0,
                reserved: 0,
                ..campaign
            });
        }

        let has_won = campaign.rounds >= rounds && asks_left == 0 && !awaits_inquiry;
        if has_won && let Some(owner) = silent {
            segment.inquiries.conclude(now, owner.mac, self.address);
        }

        if has_won && proof != Proof::Pending && (!is_take_over || self.may_take_over(now, segment))
        {
            let mut hold = Hold::claimed(now, silent.and_then(|owner| owner.node));
            hold.was_unproven = self.is_wary() && self.handicaps.alone && proof != Proof::Given;
            self.owner = None;
            return State::Holding(hold);
        }

        if let Some(owner) = silent {
            segment.inquiries.open(now, owner.mac, self.address);
        }

        messages.push(Message::Bid(bid));
        if silent.is_some() && self.is_wary() && segment.has_router() && segment.take_showing(now) {
            messages.extend([Message::Bid(bid); COPIES]);
        }

        if asks_left > 0 && campaign.rounds >= rounds - ASKS {
            messages.push(segment.spend(now, Message::Ask));
            campaign.asks += 1;
            asks_left -= 1;
        }

        let rounds = campaign.rounds.saturating_add(1);
        State::Standby(Campaign { rounds, reserved: asks_left + 1, next_round, ..campaign })
    }
}
