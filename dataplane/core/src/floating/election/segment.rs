//! What the addresses of one family on one link share: whether the node hears others there, its
//! router, and its allowance of ARP packets.

use std::{collections::BTreeMap, time::Duration};

use mesh_net_types::{Mac, NodeNumber};

use super::{
    Handicaps, Message, Received, Role,
    inquiry::Inquiries,
    partition::Side,
    reception::{Reception, Sender},
    router::Router,
    timing::{BEAT, DOUBLE_FAULT_WAIT, LONG_SILENCE, SILENCE, next_beat},
};

/// The packets that a node may send in any second. A switch with ARP inspection shuts a port above
/// 15, and the kernel needs some too.
const ALLOWANCE: usize = 12;
/// Each address beyond so many raises the allowance, or a failover would take many seconds.
const ADDRESSES_IN_ALLOWANCE: usize = 16;
const ALLOWANCE_PER_ADDRESS: usize = 4;
const WINDOW: Duration = Duration::from_secs(1);
/// How long the caller may delay a [`Message::Announce`], while it takes connections over.
pub const ANNOUNCE_DELAY_MAX: Duration = Duration::from_millis(300);
/// So many nodes with the lowest MACs send at each beat even if they hold nothing. Silence then
/// tells a node that it is deaf or alone.
const GREETERS: usize = 3;
/// The interval between a holder's bids, for all its addresses together, while they may be lost.
const HURRIED_BEAT: Duration = Duration::from_millis(10);
/// The shortest interval between such bids of all holders on a link together.
const HURRIED_LINK_BEAT: Duration = Duration::from_millis(5);
/// How long a holder without a router hurries after a sign of loss. It outlasts a standby's wait.
const HURRY_AFTER_BID: Duration = Duration::from_secs(4);
/// How long one with a router hurries after a standby's bid. That is about the time of the rounds.
const HURRY_WITH_ROUTER: Duration = Duration::from_millis(400);
/// The interval at which a standby shows itself, for all addresses together.
const SHOW_INTERVAL: Duration = Duration::from_millis(50);

/// A link's index, and whether the family is IPv6.
pub(super) type Key = (u32, bool);

#[derive(Debug, Default)]
pub(super) struct Segment {
    pub(super) router: Router,
    pub(super) reception: Reception,
    pub(super) inquiries: Inquiries,
    /// ARP inspection does not count neighbour discovery, so IPv6 needs no allowance.
    is_ipv6: bool,
    /// The addresses of this family on all links. They share one allowance, since a switch limits
    /// the port, whatever VLANs it carries.
    pub(super) addresses: usize,
    /// Those of them that are on this link.
    pub(super) addresses_here: usize,
    /// The outgoing addresses that the node's kernel has on this link.
    pub(super) outgoing_assigned: usize,
    /// What the other links use of that allowance.
    pub(super) used_elsewhere: usize,
    pub(super) is_managed: bool,
    pub(super) side: Side,
    /// Whether a kernel has answered for an address since the last bid of any holder.
    pub(super) has_only_answers: bool,
    /// The node that last bid here, and whether its data path has fallen silent since.
    last_bidder: Option<(NodeNumber, bool)>,
    /// The two hosts that bid last, the latest first, each with the time of its last bid.
    last_bids: [Option<(Mac, Duration)>; 2],
    /// Until when a node that has bid, or hears nobody, may be waiting for a sign of the holder.
    contested_until: Duration,
    /// Until when the rounds of the standby that bid last may go on.
    challenged_until: Duration,
    /// The packets that the node's running bids will need if they win.
    pub(super) reserved: usize,
    /// Whether a holder has missed a beat, so that the allowance may soon be needed.
    pub(super) expects_failover: bool,
    /// When each recent packet stops counting.
    spent: Vec<Duration>,
    /// When the next packet may go that could also wait.
    spare_at: Duration,
    silent_at: Duration,
    /// Nodes with lower MACs than this one's, each with the time of its last bid.
    greeters: BTreeMap<Mac, Duration>,
    /// When a standby that waits may next ask for an address.
    waiting_ask_at: Duration,
    /// When it may next show itself.
    show_at: Duration,
    /// The beat after the last at which this node held an address or greeted.
    greet_at: Duration,
}

impl Segment {
    pub(super) fn new(now: Duration, is_ipv6: bool) -> Self {
        Self { is_ipv6, silent_at: now + SILENCE, ..Self::default() }
    }

    pub(super) fn expire(&mut self, now: Duration) {
        self.inquiries.expire(now);
        self.reception.expire(now);
        self.spent.retain(|until| now <= *until);
        self.greeters.retain(|_, received_at| now < *received_at + SILENCE);
    }

    pub(super) fn skip_stall(&mut self, since: Duration, stall: Duration) {
        if since < self.silent_at {
            self.silent_at += stall;
        }
    }

    pub(super) fn receive(&mut self, now: Duration, own: Mac, from: Mac, received: Received) {
        self.inquiries.refute(from);
        self.has_only_answers |= received == Received::Answer;

        if let Received::Bid(bid) = received {
            if let Role::Relay(holder) | Role::Witness(holder) = bid.role {
                self.inquiries.refute(holder);
            }

            if bid.role == Role::Holder {
                self.has_only_answers = false;
                self.inquiries.note_bid(now, from);
                self.reception.follow_holder(bid.cost.handicaps.no_route);
            }

            // A relayed bid has the holder's handicaps, and not those of its sender.
            let is_sender_alone = bid.cost.handicaps.alone && !matches!(bid.role, Role::Relay(_));
            if bid.role == Role::Standby || is_sender_alone {
                self.contested_until = now + HURRY_AFTER_BID;
            }
            if bid.role == Role::Standby {
                self.challenged_until = now + HURRY_WITH_ROUTER;
            }

            if self.last_bids[0].is_some_and(|(mac, _)| mac != from) {
                self.last_bids.swap(0, 1);
            }
            self.last_bids[0] = Some((from, now));

            self.last_bidder = Some((bid.node, false));
        }

        match received {
            Received::Bid(_) => {
                self.silent_at = self.silent_at.max(now + SILENCE);
                if from < own {
                    self.greeters.insert(from, now);
                }
                if self.greeters.len() > GREETERS {
                    self.greeters.pop_last();
                }
            }
            // The router asks too, to confirm its entry.
            Received::Ask if self.router.mac == Some(from) => {}
            Received::Ask => self.silent_at = now + LONG_SILENCE,
            Received::Answer | Received::Announcement => {}
        }
    }

    pub(super) fn suspect(&mut self, node: NodeNumber) {
        if let Some((bidder, is_missed)) = &mut self.last_bidder {
            *is_missed |= *bidder == node;
        }
    }

    /// Whether a holder that this node cannot hear may have the better right. If two nodes lose
    /// each other, the one that still has the managers knows the address's service.
    pub(super) fn is_isolated(&self, handicaps: Handicaps) -> bool {
        match self.last_bidder {
            Some((_, true)) if self.is_managed => false,
            Some(_) => handicaps.cut_off || handicaps.alone,
            None => handicaps.cut_off && !self.is_managed,
        }
    }

    pub(super) fn is_silent(&self, now: Duration) -> bool {
        now >= self.silent_at
    }

    /// Whether neither a router nor another node can show that the link works.
    pub(super) fn is_unchecked(&self, now: Duration) -> bool {
        self.is_silent(now) && !self.router.is_known()
    }

    /// When the last bid arrived that was not from `holder`.
    pub(super) fn last_bid_except(&self, holder: Option<Mac>) -> Option<Duration> {
        let mut bids = self.last_bids.into_iter().flatten();
        bids.find(|(mac, _)| Some(*mac) != holder).map(|(_, at)| at)
    }

    /// Whether a standby may be losing most of a holder's bids. Without a router, only those keep
    /// it from a claim. With one, a few answers can slip through a lossy link and seem to prove it.
    fn must_hurry(&self, now: Duration) -> bool {
        if self.router.is_known() && !self.router.is_lost() {
            return now < self.challenged_until;
        }

        let is_recent_silence = |at| (at + SILENCE..at + DOUBLE_FAULT_WAIT).contains(&now);
        let has_lost_others = self.last_bid_except(None).is_some_and(is_recent_silence);
        has_lost_others || now < self.contested_until
    }

    /// When the holder of an outgoing address bids again.
    pub(super) fn next_outgoing_beat(&self, now: Duration) -> Duration {
        if !self.must_hurry(now) {
            return next_beat(now);
        }

        let own_share = HURRIED_BEAT * self.outgoing_assigned.max(1) as u32;
        let link_share = HURRIED_LINK_BEAT * self.addresses_here as u32;
        next_beat(now).min(now + own_share.max(link_share))
    }

    /// Notes that the others hear this node at this beat.
    pub(super) fn beat(&mut self, now: Duration) {
        self.greet_at = next_beat(now);
    }

    /// Whether this node sends at every beat. A node that hears no such node is alone.
    pub(super) fn is_beating(&self, now: Duration) -> bool {
        now < self.greet_at + SILENCE
    }

    /// Whether this node must greet now.
    pub(super) fn take_greeting(&mut self, now: Duration) -> bool {
        let is_due = now >= self.greet_at && self.greeters.len() < GREETERS;
        if is_due {
            self.beat(now);
        }
        is_due
    }

    /// Whether the router's answers can show this node's losses.
    pub(super) fn has_router(&self) -> bool {
        self.router.is_known() && !self.reception.is_router_down()
    }

    /// Whether this node misses a router that has answered the holder.
    pub(super) fn has_lost_own_router(&self) -> bool {
        self.router.is_lost() && !self.reception.is_router_down()
    }

    /// Whether this node has no router on the link, or one that answers the holder neither.
    pub(super) fn is_routerless(&self) -> bool {
        !self.router.is_known() || (self.router.is_lost() && self.reception.is_router_down())
    }

    /// Whether a standby that waits may ask now. The link's addresses share one ask at each beat.
    pub(super) fn take_waiting_ask(&mut self, now: Duration) -> bool {
        let is_due = now >= self.waiting_ask_at && self.has_room(1);
        if is_due {
            self.waiting_ask_at = next_beat(now);
        }
        is_due
    }

    /// Whether a standby may send additional frames now, to show itself to the holder.
    pub(super) fn take_showing(&mut self, now: Duration) -> bool {
        let is_due = now >= self.show_at;
        if is_due {
            self.show_at = now + SHOW_INTERVAL;
        }
        is_due
    }

    /// The ask for the router, if one is due and has room. `keeps_checking` adds the regular asks.
    pub(super) fn ask_router(&mut self, now: Duration, keeps_checking: bool) -> Option<Message> {
        if !self.has_room(1) {
            return None;
        }

        let router = self.router.take_ask(now, keeps_checking)?;
        if self.router.is_repeating() {
            self.reception.note_loss(now, Sender::Router);
        }
        Some(self.spend(now, Message::AskRouter(router)))
    }

    fn allowance(&self) -> usize {
        ALLOWANCE + ALLOWANCE_PER_ADDRESS * self.addresses.saturating_sub(ADDRESSES_IN_ALLOWANCE)
    }

    pub(super) fn used(&self) -> usize {
        self.spent.len() + self.reserved
    }

    pub(super) fn has_room(&self, packets: usize) -> bool {
        self.is_ipv6 || self.used() + self.used_elsewhere + packets <= self.allowance()
    }

    /// Whether a packet that could also wait may go now. Those of all links leave two thirds of the
    /// allowance to a failover. They are spaced out, so that few of them precede one closely.
    pub(super) fn take_spare_room(&mut self, now: Duration) -> bool {
        if self.is_ipv6 {
            return true;
        }

        let spare = self.allowance() / 3;
        if self.expects_failover
            || now < self.spare_at
            || self.spent.len() >= spare
            || !self.has_room(1)
        {
            return false;
        }

        let gap = WINDOW * self.addresses as u32 / (spare * self.addresses_here.max(1)) as u32;
        self.spare_at = self.spare_at.max(now.saturating_sub(BEAT)) + gap;
        true
    }

    /// Counts a packet, and returns it.
    pub(super) fn spend(&mut self, now: Duration, message: Message) -> Message {
        let delay = match message {
            Message::Announce { .. } => ANNOUNCE_DELAY_MAX,
            _ => Duration::ZERO,
        };
        self.spent.push(now + delay + WINDOW);
        message
    }
}
