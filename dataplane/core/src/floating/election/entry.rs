//! One node's part in the election for one address. Frames update what it knows of the others, and
//! each tick decides from that.

mod campaign;
mod caution;

use std::{net::IpAddr, ops::Range, time::Duration};

use mesh_net_types::{Mac, NodeNumber, record::wide};

use self::campaign::Campaign;
use super::{
    Bid, Cost, DefaultRoute, Handicaps, Lease, Members, Message, Received, Role, Site, Standing,
    bid::OBSTRUCTED_LOAD,
    hold::Hold,
    partition::AFTERMATH,
    segment::{self, Segment},
    timing::{BEAT, LONG_SILENCE, SILENCE, STRAY_AFTER, next_beat},
};

/// The interval between a standby's bids.
const ROUND: Duration = Duration::from_millis(50);
/// How long a standby's bid holds back the worse ones.
const OUTBID: Duration = Duration::from_millis(160);
/// How long a former holder keeps the address, for clients that have not heard the announcement.
const LINGER: Duration = Duration::from_secs(1);
/// How long a node that has resigned leaves the address to others.
const PAUSE: Duration = Duration::from_secs(2);
/// A host that answers for so long without bidding is foreign.
const FOREIGN_AFTER: Duration = Duration::from_secs(5);
/// How long a node's handicaps must be unchanged before it takes addresses merely to spread them.
const SETTLE: Duration = Duration::from_secs(10);

#[derive(Debug)]
enum State {
    Standby(Campaign),
    Holding(Hold),
    /// Another node has taken over. The kernel keeps the address until this time.
    Lingering(Duration),
}

/// Another host that has the address, or had it last.
#[derive(Debug, Clone, Copy)]
struct Owner {
    mac: Mac,
    node: Option<NodeNumber>,
    sign: Sign,
    /// When that sign stops counting.
    until: Duration,
    /// Whether its data path has fallen silent since.
    is_suspect: bool,
}

/// How an owner last showed that it has the address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Sign {
    Bid(Cost),
    /// Only its kernel answers, since this time.
    Answer(Duration),
}

/// The best standby that has bid lately.
#[derive(Debug, Clone, Copy)]
struct Contender {
    mac: Mac,
    cost: Cost,
    until: Duration,
}

/// A lease in another node's bids that is newer than this node's.
#[derive(Debug, Clone, Copy)]
struct NewerLease {
    lease: Lease,
    from: Mac,
    /// Whether a member has bid a newer lease, and not only a node that was removed.
    is_from_member: bool,
    /// Since when bids name its service.
    since: Duration,
    received_at: Duration,
}

#[derive(Debug)]
pub(super) struct Entry {
    pub(super) address: IpAddr,
    pub(super) site: Site,
    /// The handicaps that the caller knows.
    pub(super) given: Handicaps,
    /// Whether the caller finds the node obstructed.
    pub(super) seems_obstructed: bool,
    pub(super) has_received: bool,
    pub(super) route: DefaultRoute,
    /// Whether a move would end connections, which no better spread is worth.
    pub(super) is_sticky: bool,
    /// Whether the node hears neither another node nor its router.
    pub(super) is_deaf: bool,
    /// The holder in the node's records, if that is another node.
    pub(super) recorded: Option<NodeNumber>,
    /// Whether the probes reach that holder.
    pub(super) reaches_recorded: bool,
    /// Whether the lease may have ended long ago without this node's knowledge.
    pub(super) is_out_of_touch: bool,
    pub(super) due: Duration,
    lease: Lease,
    newer: Option<NewerLease>,
    handicaps: Handicaps,
    standing: Standing,
    /// Until when an obstruction that has ended still counts for a node without a quorum.
    obstructed_until: Duration,
    is_obstructed: bool,
    settled_at: Duration,
    state: State,
    /// When this node announced the address, unless another host has done so since.
    drew_clients_at: Option<Duration>,
    owner: Option<Owner>,
    contender: Option<Contender>,
    /// Until when the owner's last beat may be relayed, once.
    relay_until: Duration,
    /// The time around this node's last stall, in which a lone peer had nothing to hear.
    unheard: Range<Duration>,
    /// The holder that last bid, and when.
    last_bid: Option<(Mac, Duration)>,
    /// The holder that last bid without being alone, and when.
    hearing_holder: Option<(Mac, Duration)>,
    /// What this node must tell the others at the next tick.
    reply: Option<Role>,
}

/// Orders bids of equal cost, differently for each address. All releases must agree on it.
fn rank(address: IpAddr, mac: Mac) -> (u64, Mac) {
    let mix = |hash: u64, byte: u8| {
        let hash = (hash ^ u64::from(byte)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        hash ^ hash >> 29
    };
    (mac.0.into_iter().chain(wide(address)).fold(0, mix), mac)
}

/// How long a node waits before it joins an election. Better ranks go first, so most of the nodes
/// on a large link are outbid before they send anything.
fn stagger(address: IpAddr, mac: Mac) -> Duration {
    ROUND * u32::from((rank(address, mac).0 >> 48) as u16) / u32::from(u16::MAX)
}

/// Numbers only rise, so a node above all known ones may have joined since the last records.
fn may_be_member(members: &Members, node: NodeNumber) -> bool {
    members.contains(&node) || members.last().is_some_and(|last| node > *last)
}

impl Entry {
    pub(super) fn new(
        now: Duration,
        address: IpAddr,
        site: &Site,
        lease: Lease,
        is_assigned: bool,
    ) -> Self {
        let state = match is_assigned {
            true => State::Holding(Hold::adopted(now)),
            false => State::Standby(Campaign::default()),
        };
        Self {
            address,
            site: site.clone(),
            given: Handicaps::default(),
            seems_obstructed: false,
            has_received: false,
            is_deaf: false,
            recorded: None,
            reaches_recorded: false,
            is_out_of_touch: false,
            route: DefaultRoute::Missing,
            is_sticky: false,
            due: now + stagger(address, site.mac),
            lease,
            newer: None,
            handicaps: Handicaps::default(),
            standing: Standing::Sound,
            obstructed_until: Duration::ZERO,
            is_obstructed: false,
            settled_at: now + SETTLE,
            state,
            drew_clients_at: None,
            owner: None,
            contender: None,
            relay_until: Duration::ZERO,
            unheard: Range::default(),
            last_bid: None,
            hearing_holder: None,
            reply: None,
        }
    }

    pub(super) fn follow(&mut self, site: &Site, lease: Lease, route: DefaultRoute) {
        self.site.clone_from(site);
        self.route = route;

        if self.lease != lease {
            self.lease = lease;
            self.newer = None;
        }
    }

    /// Forgets a lease that no bid repeats. A member's word stands unless the node `is_current`,
    /// since that member may have failed after a real change.
    pub(super) fn forget_stray_lease(&mut self, now: Duration, is_current: bool) {
        self.newer.take_if(|newer| {
            now >= newer.received_at + STRAY_AFTER && (is_current || !newer.is_from_member)
        });
    }

    /// The host whose bid has kept this node from the address for a while.
    pub(super) fn disputed_by(&self, now: Duration) -> Option<Mac> {
        let newer = self.newer?;
        (self.is_outdated() && now >= newer.since + FOREIGN_AFTER).then_some(newer.from)
    }

    fn newest(&self) -> Lease {
        self.newer.map_or(self.lease, |newer| newer.lease)
    }

    pub(super) fn set_handicaps(&mut self, now: Duration, handicaps: Handicaps) {
        // A silence counts only from the router's return, as this node's link may have been dead.
        if self.handicaps.no_route
            && !handicaps.no_route
            && let State::Standby(campaign) = &mut self.state
        {
            campaign.began = None;
        }

        if self.handicaps != handicaps {
            self.handicaps = handicaps;
            self.settled_at = now + SETTLE;
            self.join(now);
        }
    }

    /// A partition between an address's tasks obstructs the holders of both sides. The one without
    /// a quorum must not win merely because it is the first to notice the repair.
    pub(super) fn set_standing(&mut self, now: Duration, standing: Standing) {
        if self.seems_obstructed {
            self.obstructed_until = now + AFTERMATH;
        }

        let is_prolonged = standing != Standing::Sound && now < self.obstructed_until;
        self.is_obstructed = self.seems_obstructed || is_prolonged;
        self.standing = standing;
    }

    pub(super) fn owner_node(&self) -> Option<NodeNumber> {
        self.owner?.node
    }

    pub(super) fn suspect(&mut self, now: Duration, node: NodeNumber) {
        if let Some(owner) = &mut self.owner
            && owner.node.is_none_or(|known| known == node)
        {
            owner.until = owner.until.min(now);
            owner.is_suspect = owner.node.is_some();
            self.join(now);
        }
    }

    pub(super) fn skip_stall(&mut self, since: Duration, stall: Duration) {
        if let Some(owner) = &mut self.owner
            && since < owner.until
        {
            owner.until += stall;
        }

        if stall >= BEAT {
            self.unheard = since.saturating_sub(SILENCE)..since + stall + SILENCE;
        }

        // If the whole machine was paused, the address may have moved on.
        if let State::Holding(hold) = &mut self.state
            && stall >= SILENCE
            && !hold.is_new()
        {
            hold.listen_after_stall(since + stall);
        }
    }

    pub(super) fn resign(&mut self, now: Duration) {
        self.state = State::Standby(Campaign { next_round: now + PAUSE, ..Campaign::default() });
    }

    pub(super) fn segment(&self) -> segment::Key {
        (self.site.link, self.address.is_ipv6())
    }

    pub(super) fn hold(&self) -> Option<&Hold> {
        if let State::Holding(hold) = &self.state { Some(hold) } else { None }
    }

    pub(super) fn is_assigned(&self) -> bool {
        !matches!(self.state, State::Standby(_))
    }

    pub(super) fn reserved(&self) -> usize {
        if let State::Standby(campaign) = &self.state { campaign.reserved.into() } else { 0 }
    }

    pub(super) fn is_holder_late(&self, now: Duration) -> bool {
        let Some(Owner { sign: Sign::Bid(_), until, .. }) = self.owner else { return false };
        !self.is_assigned() && (until.saturating_sub(BEAT)..until + SILENCE).contains(&now)
    }

    pub(super) fn foreign(&self, now: Duration) -> Option<Mac> {
        let Owner { mac, sign: Sign::Answer(since), until, .. } = self.owner? else { return None };
        let is_foreign = (since + FOREIGN_AFTER..until + LONG_SILENCE).contains(&now);
        let has_answered_again = until > since + LONG_SILENCE;
        (is_foreign && has_answered_again && !self.is_assigned()).then_some(mac)
    }

    pub(super) fn bid(&self, node: NodeNumber, load: usize) -> Bid {
        // A task is of no use to a node that hears no client.
        let no_backend = self.handicaps.no_backend || self.is_deaf;
        let handicaps = Handicaps { no_backend, ..self.handicaps };

        let load = u8::try_from(load).unwrap_or(u8::MAX);
        let load = match self.is_obstructed {
            true => load.saturating_add(OBSTRUCTED_LOAD),
            false => load.min(OBSTRUCTED_LOAD - 1),
        };

        let cost = Cost { handicaps, standing: self.standing, load };
        Bid { node, cost, role: Role::Standby, lease: self.lease }
    }

    pub(super) fn receive(
        &mut self,
        now: Duration,
        from: Mac,
        received: Received,
        members: &Members,
    ) {
        self.has_received = true;
        if received == Received::Announcement {
            // Two announcements that cross may reach the clients in either order.
            self.drew_clients_at.take_if(|at| now >= *at + ROUND);
        }

        match (&mut self.state, received) {
            (_, Received::Bid(bid)) => self.receive_bid(now, from, bid, members),
            (State::Holding(hold), Received::Answer) => hold.receive_answer(now),
            (State::Holding(hold), Received::Announcement) => {
                // After a partition, the other side's holder may need some beats to bid well, and
                // a defence would end its outgoing connections. A failover must not wait for that.
                let may_soon_yield = self.is_sticky
                    && self.standing != Standing::Sound
                    && !hold.is_on_probation(now);

                // The bid of a node that takes over may be read after its announcement.
                let delay = if may_soon_yield { AFTERMATH } else { ROUND };
                hold.defend(now + delay);
                self.due = self.due.min(now + delay);
            }
            (State::Standby(campaign), Received::Answer) if campaign.asks > 0 => {
                self.receive_answer(now, from);
                self.reply = Some(Role::Witness(from));
                self.due = now;
            }
            (State::Lingering(_), Received::Answer) => {
                if let Some(owner) = &mut self.owner
                    && owner.mac == from
                    && now < owner.until
                {
                    owner.until = owner.until.max(now + SILENCE + BEAT);
                }
            }
            _ => {}
        }
    }

    fn receive_bid(&mut self, now: Duration, from: Mac, bid: Bid, members: &Members) {
        let lease = bid.lease;
        if lease.revision > self.lease.revision && lease.revision >= self.newest().revision {
            let known = self.newer.filter(|known| known.lease.service == lease.service);
            let since = known.map_or(now, |known| known.since);
            let was_sent =
                self.is_outdated() && self.newer.is_some_and(|known| known.is_from_member);
            let is_from_member = was_sent || may_be_member(members, bid.node);
            self.newer = Some(NewerLease { lease, from, is_from_member, since, received_at: now });
        }

        if self.is_outdated() && self.is_assigned() {
            self.due = now;
        }
        if lease.contradicts(self.newest()) {
            if matches!(bid.role, Role::Standby | Role::Holder | Role::Leaver) {
                self.reply = Some(Role::Bystander);
                self.forget_owner(now, from);
                self.join(now);
            }
            return;
        }

        match bid.role {
            Role::Holder => {
                self.receive_holder(now, from, bid);
                if self.owner.is_some_and(|owner| owner.mac != from) {
                    self.relay(now);
                } else {
                    self.relay_until = now + BEAT;
                }
            }
            Role::Standby => {
                self.forget_owner(now, from);
                self.receive_contender(now, from, bid.cost);
                self.relay(now);
                self.join(now);
            }
            Role::Leaver => {
                self.forget_owner(now, from);
                if let State::Holding(hold) = &mut self.state {
                    hold.receive_leaver(now);
                }
            }
            // A relayed bid is older than one that this node has just heard itself.
            Role::Relay(mac) if mac != self.site.mac && !self.has_fresh_bid(now, mac) => {
                self.receive_holder(now, mac, bid);
            }
            Role::Witness(mac) if mac != self.site.mac => self.receive_answer(now, mac),
            // The standbys have given up, because this node's kernel has answered.
            Role::Witness(_) if self.hold().is_some() => self.contender = None,
            Role::Relay(_) | Role::Witness(_) | Role::Bystander => {}
        }
    }

    pub(super) fn is_contested(&self, now: Duration) -> bool {
        self.contender.is_some_and(|best| now < best.until)
    }

    fn has_fresh_bid(&self, now: Duration, mac: Mac) -> bool {
        self.holder(now + SILENCE - BEAT).is_some_and(|(_, known)| known == mac)
    }

    fn receive_holder(&mut self, now: Duration, mac: Mac, bid: Bid) {
        if let State::Holding(hold) = &mut self.state {
            hold.receive_holder(now);
        }

        let known = self.holder(now);
        if known.is_some_and(|known| known.1 != mac && self.beats(known, (bid.cost, mac))) {
            return;
        }
        if known != Some((bid.cost, mac)) {
            self.join(now);
        }

        self.last_bid = Some((mac, now));
        if !bid.cost.handicaps.alone {
            self.hearing_holder = Some((mac, now));
        }

        let until = now + SILENCE;
        let sign = Sign::Bid(bid.cost);
        self.owner = Some(Owner { mac, node: Some(bid.node), sign, until, is_suspect: false });
        self.relay_until = Duration::ZERO;
    }

    fn receive_answer(&mut self, now: Duration, mac: Mac) {
        if self.holder(now).is_some() {
            return;
        }

        let known = self.owner.filter(|owner| owner.mac == mac);
        let sign = match known {
            Some(Owner { sign: sign @ Sign::Answer(_), .. }) => sign,
            _ => Sign::Answer(now),
        };
        let node = known.and_then(|owner| owner.node);
        self.owner = Some(Owner { mac, node, sign, until: now + LONG_SILENCE, is_suspect: false });
    }

    fn receive_contender(&mut self, now: Duration, mac: Mac, cost: Cost) {
        let best = self.contender.filter(|best| now < best.until && best.mac != mac);
        if best.is_none_or(|best| self.beats((cost, mac), (best.cost, best.mac))) {
            self.contender = Some(Contender { mac, cost, until: now + OUTBID });
        }
    }

    fn forget_owner(&mut self, now: Duration, mac: Mac) {
        if let Some(owner) = self.owner.as_mut().filter(|owner| owner.mac == mac) {
            owner.until = owner.until.min(now);
        }
    }

    /// Plans to repeat the holder's bid, because another node acts as if it had not heard it.
    fn relay(&mut self, now: Duration) {
        if let Some((_, mac)) = self.holder(now)
            && now < std::mem::take(&mut self.relay_until)
        {
            self.reply.get_or_insert(Role::Relay(mac));
            self.join(now);
        }
    }

    /// Makes the node act soon.
    fn join(&mut self, now: Duration) {
        self.due = self.due.min(now + stagger(self.address, self.site.mac));
    }

    /// The best other node that bids as the holder.
    pub(super) fn holder(&self, now: Duration) -> Option<(Cost, Mac)> {
        match self.owner? {
            Owner { mac, sign: Sign::Bid(cost), until, .. } if now < until => Some((cost, mac)),
            _ => None,
        }
    }

    /// That holder, with the cost that this node compares with its own.
    ///
    /// A holder that hears no node on the link, but reaches others, is not deaf. If this node
    /// reaches none, its own frames are lost, and no other node could send through it. Nor is a
    /// holder deaf that had nothing to hear while this node stalled.
    fn rival(&self, now: Duration) -> Option<(Cost, Mac)> {
        let (mut cost, mac) = self.holder(now)?;
        let is_mute = self.is_sticky && self.handicaps.cut_off && !cost.handicaps.cut_off;
        if is_mute || self.is_alone_by_stall(now, mac) {
            cost.handicaps.alone = false;
        }
        Some((cost, mac))
    }

    /// A deaf holder is alone in each of its bids, and not only between those of this node.
    fn is_alone_by_stall(&self, now: Duration, holder: Mac) -> bool {
        let Some((mac, received_at)) = self.hearing_holder else { return false };
        mac == holder && self.unheard.contains(&received_at) && self.unheard.contains(&now)
    }

    fn beats(&self, one: (Cost, Mac), other: (Cost, Mac)) -> bool {
        let by_rank = || rank(self.address, one.1).cmp(&rank(self.address, other.1));
        one.0.cmp(&other.0).then_with(by_rank).is_lt()
    }

    /// Whether this node would answer with a service that no longer has the address.
    fn is_outdated(&self) -> bool {
        self.newest().contradicts(self.lease)
    }

    /// Whether a claim could only take clients from a holder that this node cannot hear.
    fn is_useless(&self) -> bool {
        self.handicaps.no_backend && (self.handicaps.alone || self.handicaps.cut_off)
    }

    pub(super) fn tick(&mut self, now: Duration, bid: Bid, segment: &mut Segment) -> Vec<Message> {
        self.due = next_beat(now);
        let mut messages = Vec::from_iter(self.take_reply(now, bid, segment).map(Message::Bid));
        let holder = self.rival(now);

        match &self.state {
            _ if self.is_outdated() => self.state = State::Standby(Campaign::default()),
            State::Standby(campaign) => {
                self.state = self.campaign(now, *campaign, bid, segment, &mut messages);
                if self.reserved() == 0 {
                    segment.inquiries.abandon(self.address);
                }
            }
            State::Holding(hold) => {
                // Its answers to ARP would draw new clients from a holder on the other side.
                let is_stranded =
                    self.handicaps.alone && self.handicaps.cut_off && !segment.is_managed;
                let is_in_the_way = self.is_useless() && (hold.is_on_probation(now) || is_stranded);

                if holder.is_some_and(|holder| self.beats(holder, (bid.cost, self.site.mac))) {
                    self.state = State::Lingering(now + LINGER);
                } else if hold.must_give_way() || is_in_the_way {
                    self.state = State::Standby(Campaign::default());
                } else if hold.must_claim_again(now) {
                    self.state = State::Holding(Hold::claimed(now, None));
                }
            }
            // The successor has failed, or has yielded to this node at the same time.
            State::Lingering(_) if self.owner.is_none_or(|owner| now >= owner.until + BEAT) => {
                self.state = State::Holding(Hold::claimed(now, None));
            }
            // If this node announced last, it has the clients until the successor announces again.
            State::Lingering(until)
                if now >= *until && holder.is_some() && self.drew_clients_at.is_none() =>
            {
                self.state = State::Standby(Campaign::default());
            }
            State::Lingering(until) if now >= *until + LINGER => {
                self.state = State::Standby(Campaign::default());
            }
            // A successor that has missed a beat may only have a slow daemon.
            State::Lingering(_) => {
                let is_late = holder.is_some_and(|(_, mac)| !self.has_fresh_bid(now, mac));
                if is_late && segment.has_room(1) {
                    messages.push(segment.spend(now, Message::Ask));
                }
            }
        }

        let role = match self.state {
            State::Standby(_) => return messages,
            State::Holding(_) => Role::Holder,
            State::Lingering(_) => Role::Leaver,
        };
        segment.beat(now);
        messages.push(Message::Bid(Bid { role, ..bid }));
        if self.is_sticky {
            self.due = self.due.min(segment.next_outgoing_beat(now));
        }

        // A claim spends the packet that it has reserved before another address can.
        if self.hold().is_some_and(|hold| hold.claimed == Some(now)) {
            messages.extend(self.maintain(now, segment));
        }
        messages
    }

    /// The ARP or NDP packet that a holder sends now.
    pub(super) fn maintain(&mut self, now: Duration, segment: &mut Segment) -> Option<Message> {
        let is_contested = self.is_contested(now);
        let State::Holding(hold) = &mut self.state else { return None };

        // At a repair the node may reach the managers before it hears the other side's holder, and
        // one announcement would end that holder's outgoing connections.
        if self.is_out_of_touch && self.is_sticky {
            hold.keep_quiet_until(now + AFTERMATH);
        } else if self.is_out_of_touch {
            hold.keep_quiet(now);
        }

        // A reminder that crossed a successor's announcement would draw the clients back.
        let must_wait = is_contested && !hold.is_new() && hold.defend_at.is_none_or(|at| now < at);
        let packet = match must_wait {
            true => None,
            false => hold.next_packet(now, self.handicaps, self.is_sticky, segment),
        };
        if matches!(packet, Some(Message::Announce { .. } | Message::Remind)) {
            self.drew_clients_at = Some(now);
        }

        for at in [hold.defend_at, hold.claim_again_at].into_iter().flatten().filter(|at| *at > now)
        {
            self.due = self.due.min(at);
        }
        packet
    }

    fn take_reply(&mut self, now: Duration, own: Bid, segment: &Segment) -> Option<Bid> {
        let role = self.reply.take()?;
        let Role::Relay(mac) = role else { return Some(Bid { role, ..own }) };
        if !segment.is_beating(now) || self.hold().is_some() {
            return None;
        }

        let (cost, _) = self.holder(now).filter(|(_, known)| *known == mac)?;
        Some(Bid { node: self.owner?.node?, cost, role, ..own })
    }
}
