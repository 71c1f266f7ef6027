//! Decides which node holds each floating address.
//!
//! The nodes on the address's link decide among themselves, on that link. So they need no quorum,
//! and the evidence is what clients see too.
//!
//! - The *holder* has the address on its link, so its kernel answers ARP and NDP even while its
//!   daemon is down. It keeps repeating its *bid*, which says how well it serves.
//! - Every other node is a *standby*. When the holder falls silent, the standbys bid. The best one
//!   asks for the address by ARP or NDP, and claims and announces it if no host answers.
//! - A claim ends the connections of an outgoing address. So a standby first has its router prove
//!   its own link, or another standby second its bid. It waits the longer the more frames it has
//!   lost, and also if it has neither witness.
//! - A standby that is clearly better takes over, and of two holders the worse one lets go. That
//!   one rule drains a node, relieves one that cannot serve, spreads the addresses, and ends the
//!   duplicates that a partition leaves.
//! - Two holders that cannot hear each other leave the router to the one that has a quorum, and
//!   after the repair that one stays.
//! - A bid names the address's service. A node that hears of a newer [`Lease`] to another service
//!   lets go at once, and stays out until its records have caught up.
//!
//! Bids and asks are counted instead of timed, and the time for which a daemon is late is no
//! other node's silence. So a node that was stalled blames nobody.

mod bid;
mod entry;
pub mod frames;
mod hold;
mod inquiry;
mod partition;
mod reception;
mod router;
mod segment;
mod timing;
mod unconfirmed;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use mesh_net_types::{Mac, NodeNumber, Revision, record::NO_SERVICE};

use self::{
    bid::UNPROVEN_LOAD,
    entry::Entry,
    hold::Hold,
    partition::Losses,
    reception::Sender,
    segment::Segment,
    timing::{BEHIND_AFTER, IN_TOUCH, JITTER, STRAY_AFTER},
    unconfirmed::UnconfirmedLinks,
};
pub use self::{
    bid::{Bid, Cost, Handicaps, Lease, Message, Received, Role, Standing},
    router::DefaultRoute,
    segment::ANNOUNCE_DELAY_MAX,
};
use super::{Site, silent_link::SilentLink};

/// How a node would hold an address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Candidacy {
    /// Its place on the link.
    pub site: Site,
    /// The lease by which its kernel would serve the address.
    pub lease: Lease,
    /// The way of its replies.
    pub route: DefaultRoute,
    /// Whether something on the link may keep clients' packets from the node. Nothing proves that,
    /// so it weighs less than any of the [`Handicaps`].
    pub is_obstructed: bool,
}

/// The addresses that a node can hold.
pub type Sites = BTreeMap<IpAddr, Candidacy>;

/// The nodes in a node's records.
pub type Members = BTreeSet<NodeNumber>;

/// One node's part in the elections for all floating addresses that it can hold.
#[derive(Debug)]
pub struct Election {
    node: NodeNumber,
    members: Members,
    has_peers: bool,
    revision: Revision,
    is_managed: bool,
    losses: Losses,
    in_touch_until: Duration,
    /// When the daemon last showed that it runs.
    ran_at: Duration,
    /// When this node first and last heard of a later revision than its own.
    behind: Option<(Duration, Duration)>,
    unconfirmed_links: UnconfirmedLinks,
    entries: BTreeMap<IpAddr, Entry>,
    segments: BTreeMap<segment::Key, Segment>,
}

impl Election {
    /// Starts without addresses.
    #[must_use]
    pub fn new(node: NodeNumber) -> Self {
        Self {
            node,
            members: Members::new(),
            has_peers: true,
            revision: Revision::MIN,
            is_managed: false,
            losses: Losses::default(),
            in_touch_until: Duration::ZERO,
            ran_at: Duration::ZERO,
            behind: None,
            unconfirmed_links: UnconfirmedLinks::default(),
            entries: BTreeMap::new(),
            segments: BTreeMap::new(),
        }
    }

    /// Sets the addresses that the node can hold. `is_assigned` says whether the kernel has an
    /// address on a link. The node holds such a new address at once, so a restart moves nothing.
    pub fn set_sites(
        &mut self,
        now: Duration,
        sites: &Sites,
        is_assigned: impl Fn(IpAddr, u32) -> bool,
    ) {
        self.skip_stall(now);
        let mut before = std::mem::take(&mut self.entries);
        self.unconfirmed_links.expire(now, |name| before.values().any(|it| it.site.name == name));

        for (&address, Candidacy { site, lease, route, is_obstructed }) in sites {
            let is_same =
                |entry: &Entry| entry.site.link == site.link && entry.site.mac == site.mac;
            let mut entry = before.remove(&address).filter(is_same).unwrap_or_else(|| {
                Entry::new(now, address, site, *lease, is_assigned(address, site.link))
            });
            entry.follow(site, *lease, *route);
            entry.seems_obstructed = *is_obstructed;

            let new_segment = || Segment::new(now, address.is_ipv6());
            self.segments.entry(entry.segment()).or_insert_with(new_segment).router.follow(*route);
            self.entries.insert(address, entry);
        }
        self.segments.retain(|key, _| self.entries.values().any(|entry| entry.segment() == *key));

        for (key @ (_, is_ipv6), segment) in &mut self.segments {
            segment.addresses_here =
                self.entries.values().filter(|entry| entry.segment() == *key).count();
            segment.addresses =
                sites.keys().filter(|address| address.is_ipv6() == *is_ipv6).count();
        }
    }

    /// Sets the nodes whose news of a lease counts even after they have fallen silent.
    pub fn set_members(&mut self, members: Members) {
        self.members = members;
    }

    /// Sets the revision up to which the managers have told this node everything, and whether it
    /// has heard one with a quorum in the last two seconds.
    pub fn set_revision(&mut self, revision: Revision, is_managed: bool) {
        self.is_managed = is_managed;
        if self.revision != revision {
            self.revision = revision;
            self.behind = None;
        }
    }

    /// The last bids for the addresses that have no lease at `revision`. Without them, a node that
    /// is cut from the managers would take the silence for a failure, and claim those addresses.
    pub fn farewells(
        &self,
        revision: Revision,
        is_leased: impl Fn(IpAddr) -> bool,
    ) -> impl Iterator<Item = (IpAddr, Message)> {
        let lease = Lease { service: NO_SERVICE, revision };
        let ended = self.entries.values().filter(move |entry| !is_leased(entry.address));
        ended.map(move |entry| {
            let bid = Bid { role: Role::Bystander, lease, ..entry.bid(self.node, 0) };
            (entry.address, Message::Bid(bid))
        })
    }

    /// Sets the size of the cluster, and why this node would serve each address badly. The election
    /// finds `alone`, `no_route` and `behind` itself.
    pub fn set_fitness(&mut self, nodes: usize, handicaps: impl Fn(IpAddr) -> Handicaps) {
        self.has_peers = nodes > 1;
        for (address, entry) in &mut self.entries {
            entry.given = handicaps(*address);
        }
    }

    /// Sets the addresses that do not move merely to be spread evenly.
    pub fn set_sticky(&mut self, is_sticky: impl Fn(IpAddr) -> bool) {
        for (address, entry) in &mut self.entries {
            entry.is_sticky = is_sticky(*address);
        }
    }

    /// Sets the holder that the node's records name for each outgoing address, and whether the
    /// probes reach that holder.
    pub fn set_recorded(
        &mut self,
        holder: impl Fn(IpAddr) -> Option<NodeNumber>,
        is_reached: impl Fn(NodeNumber) -> bool,
    ) {
        for (address, entry) in &mut self.entries {
            entry.recorded = holder(*address).filter(|holder| *holder != self.node);
            entry.reaches_recorded = entry.recorded.is_some_and(&is_reached);
        }
    }

    /// The other nodes that have an address, or had it last. Their probes matter to
    /// [`Self::suspect`].
    pub fn owners(&self) -> impl Iterator<Item = NodeNumber> {
        self.entries.values().filter_map(|entry| entry.owner_node().or(entry.recorded))
    }

    /// The other nodes that bid as holders, by address.
    pub fn other_holders(&self, now: Duration) -> impl Iterator<Item = (IpAddr, NodeNumber)> {
        let held = self.entries.values().filter(move |entry| entry.holder(now).is_some());
        held.filter_map(|entry| Some((entry.address, entry.owner_node()?)))
    }

    /// Sets the nodes that answer no probes at all, and so may be beyond a partition. This node
    /// `is_outnumbered` if they are most of the cluster.
    pub fn set_missed(
        &mut self,
        now: Duration,
        missed: impl Iterator<Item = NodeNumber>,
        is_outnumbered: bool,
    ) {
        self.losses.follow(now, missed, is_outnumbered);
    }

    /// Checks the addresses of a node now, because its data path has stopped answering.
    pub fn suspect(&mut self, now: Duration, node: NodeNumber) {
        self.skip_stall(now);
        self.entries.values_mut().for_each(|entry| entry.suspect(now, node));
        self.segments.values_mut().for_each(|segment| segment.suspect(node));
    }

    /// Gives up an address that the kernel has refused or lost, and leaves it to others for now.
    pub fn resign(&mut self, now: Duration, address: IpAddr) {
        if let Some(entry) = self.entries.get_mut(&address) {
            entry.resign(now);
        }
    }

    /// When [`Self::tick`] has work. `None` if there are no addresses.
    #[must_use]
    pub fn wake(&self) -> Option<Duration> {
        self.entries.values().map(|entry| entry.due).min()
    }

    /// Where the node can hold an address.
    #[must_use]
    pub fn site(&self, address: IpAddr) -> Option<&Site> {
        self.entries.get(&address).map(|entry| &entry.site)
    }

    /// Whether any frame about an address has arrived since its link came up. If none has, the link
    /// may not forward yet, and the address may have a holder that this node cannot hear.
    #[must_use]
    pub fn has_received(&self, address: IpAddr) -> bool {
        self.entries.get(&address).is_some_and(|entry| entry.has_received)
    }

    /// The addresses that this node holds, each with the time at which it last claimed it or won
    /// it from another holder. There is no time if it has held the address since its start.
    pub fn held(&self) -> impl Iterator<Item = (IpAddr, &Site, Option<Duration>)> {
        let entries = self.entries.iter();
        entries.filter_map(|(address, entry)| Some((*address, &entry.site, entry.hold()?.claimed)))
    }

    /// The addresses that the kernel should have: the held ones, and those that linger.
    pub fn assigned(&self) -> impl Iterator<Item = (IpAddr, &Site)> {
        let assigned = self.entries.iter().filter(|(_, entry)| entry.is_assigned());
        assigned.map(|(address, entry)| (*address, &entry.site))
    }

    /// The addresses for which a host answers that takes no part in the election, with its MAC.
    pub fn foreign(&self, now: Duration) -> impl Iterator<Item = (IpAddr, Mac)> {
        let entries = self.entries.iter();
        entries.filter_map(move |(address, entry)| Some((*address, entry.foreign(now)?)))
    }

    /// The addresses that this node keeps away from because of a bid with a newer lease, each with
    /// the bidder's MAC.
    pub fn disputed(&self, now: Duration) -> impl Iterator<Item = (IpAddr, Mac)> {
        let entries = self.entries.iter();
        entries.filter_map(move |(address, entry)| Some((*address, entry.disputed_by(now)?)))
    }

    /// The outgoing addresses that this node does not claim because its link may be dead, each with
    /// the holder in its records.
    pub fn held_back(&self, now: Duration) -> impl Iterator<Item = (IpAddr, Option<NodeNumber>)> {
        let entries = self.entries.values().filter(move |entry| entry.is_long_held_back(now));
        entries.map(|entry| (entry.address, entry.recorded))
    }

    /// The outgoing addresses that this node holds on links without a router and without another
    /// node. Nothing in the election shows whether those links work.
    pub fn silent_links(&self, now: Duration) -> impl Iterator<Item = (IpAddr, &Site, SilentLink)> {
        let held = self.entries.values().filter(|entry| entry.is_sticky && entry.hold().is_some());

        held.filter_map(move |entry| {
            let segment = self.segments.get(&entry.segment())?;
            if !segment.is_unchecked(now) {
                return None;
            }

            // While a holder is still missed, its link is as likely the dead one.
            let mut on_link = self.entries.values().filter(|it| it.site.link == entry.site.link);
            let is_undecided = on_link.any(|other| other.misses_holder(now));
            let missed_at = self.unconfirmed_links.missed_at(&entry.site.name);

            let link = SilentLink {
                bid_at: segment.last_bid_except(None),
                missed_at: missed_at.filter(|_| !is_undecided),
            };
            Some((entry.address, &entry.site, link))
        })
    }

    /// The names of the links without a router on which this node has missed the holder of an
    /// outgoing address, and nothing has answered since. A restart repairs no link, so the caller
    /// persists them for [`Self::set_unconfirmed_links`].
    pub fn unconfirmed_links(&self) -> impl Iterator<Item = &str> {
        self.unconfirmed_links.names()
    }

    /// Continues with the unconfirmed links of an earlier daemon.
    pub fn set_unconfirmed_links(
        &mut self,
        now: Duration,
        links: impl IntoIterator<Item = String>,
    ) {
        for name in links {
            self.unconfirmed_links.insert(now, name);
        }
    }

    /// Notes that a host answered the kernel on the named link at that time.
    pub fn confirm_link(&mut self, name: &str, answered_at: Duration) {
        self.unconfirmed_links.confirm(name, answered_at);
    }

    /// Whether the node's router on the link of an address does not answer.
    #[must_use]
    pub fn lacks_router(&self, address: IpAddr) -> bool {
        let segment =
            self.entries.get(&address).and_then(|entry| self.segments.get(&entry.segment()));
        segment.is_some_and(|segment| segment.router.is_lost())
    }

    /// Advances the elections. The caller must make the kernel match [`Self::assigned`], and then
    /// send the messages.
    pub fn tick(&mut self, now: Duration) -> Vec<(IpAddr, Message)> {
        self.skip_stall(now);

        let is_current = self.is_managed || !self.has_peers;
        if is_current {
            self.in_touch_until = now + IN_TOUCH;
            self.behind.take_if(|(_, last)| now >= *last + STRAY_AFTER);
        }
        self.entries.values_mut().for_each(|entry| entry.forget_stray_lease(now, is_current));

        let behind = self.behind.is_some_and(|(since, _)| now >= since + BEHIND_AFTER);
        let side = self.losses.update_side(now, self.is_managed);
        let mut messages = Vec::new();
        let mut held = self.held().count();
        let mut winning = 0;

        self.segments.values_mut().for_each(|segment| segment.expire(now));
        for key in Vec::from_iter(self.segments.keys().copied()) {
            let others =
                self.segments.iter().filter(|(other, _)| other.1 == key.1 && **other != key);
            let used_elsewhere = others.map(|(_, segment)| segment.used()).sum();
            let Some(segment) = self.segments.get_mut(&key) else { continue };
            segment.used_elsewhere = used_elsewhere;
            segment.is_managed = self.is_managed;
            segment.side = side;

            let alone = self.has_peers && segment.is_silent(now);
            let entries = self.entries.values_mut().filter(|entry| entry.segment() == key);
            let mut entries = Vec::from_iter(entries);
            segment.reserved = entries.iter().map(|entry| entry.reserved()).sum();
            segment.outgoing_assigned =
                entries.iter().filter(|entry| entry.is_sticky && entry.is_assigned()).count();

            for entry in &mut entries {
                let no_route = entry.route == DefaultRoute::Missing || segment.router.is_lost();

                entry.set_standing(now, side.standing());
                entry.is_deaf = alone && segment.router.is_lost();
                entry.is_out_of_touch = now >= self.in_touch_until;
                entry.set_handicaps(now, Handicaps { alone, no_route, behind, ..entry.given });

                if entry.due <= now {
                    held -= usize::from(entry.hold().is_some());
                    segment.reserved -= entry.reserved();

                    // A standby counts the addresses that it is winning too, so that elections at
                    // the same time have different winners. A holder does not, or one lost frame
                    // would make it look busy.
                    let load = if entry.is_assigned() { held } else { held + winning };
                    let is_unproven = entry.hold().is_some_and(|hold| hold.is_unproven(now));
                    let bid = entry.bid(self.node, if is_unproven { UNPROVEN_LOAD } else { load });
                    let sent = entry.tick(now, bid, segment);
                    messages.extend(sent.into_iter().map(|message| (entry.address, message)));

                    held += usize::from(entry.hold().is_some());
                    segment.reserved += entry.reserved();
                }
                winning += usize::from(entry.reserved() > 0);

                if segment.is_unchecked(now) && entry.misses_holder(now) {
                    self.unconfirmed_links.insert(now, entry.site.name.clone());
                }
            }

            if let Some(first) = entries.first()
                && segment.take_greeting(now)
            {
                let bid = Bid { role: Role::Bystander, ..first.bid(self.node, held) };
                messages.push((first.address, Message::Bid(bid)));
            }

            segment.expects_failover = entries.iter().any(|entry| entry.is_holder_late(now));
            let is_holding = entries.iter().any(|entry| entry.hold().is_some());
            if entries.iter().any(|entry| entry.hold().is_some() && entry.is_contested(now)) {
                segment.router.hurry();
            }

            // A standby must not forget its losses while they go on.
            let measures_loss =
                segment.reception.is_lossy() && entries.iter().any(|entry| entry.is_sticky);
            let keeps_checking = (is_holding || measures_loss) && !segment.expects_failover;
            if let Some(first) = entries.first()
                && let Some(ask) = segment.ask_router(now, keeps_checking)
            {
                messages.push((first.address, ask));
            }

            // The address that has waited longest goes first, since the allowance may run out.
            entries.retain(|entry| entry.hold().is_some());
            entries.sort_by_key(|entry| entry.hold().map(Hold::waiting_since));
            for entry in entries {
                let sent = entry.maintain(now, segment);
                messages.extend(sent.map(|message| (entry.address, message)));
            }
        }
        messages
    }

    /// Handles a frame about `address` that the host with the MAC `from` sent on a link.
    pub fn receive(
        &mut self,
        now: Duration,
        link: u32,
        (address, from, received): (IpAddr, Mac, Received),
    ) {
        self.skip_stall(now);

        if received == Received::Answer
            && let Some(segment) = self.segments.get_mut(&(link, address.is_ipv6()))
        {
            segment.router.receive_answer(now, address, from);
        }

        let Some(entry) = self.entries.get_mut(&address) else { return };
        if entry.site.link != link || entry.site.mac == from {
            return;
        }

        // Frames about other addresses do not count, as a port in the wrong VLAN gets some too.
        self.unconfirmed_links.confirm(&entry.site.name, now);

        // Clients ask too, so that shows no other node.
        if received != Received::Ask {
            self.in_touch_until = now + IN_TOUCH;
        }
        if let Received::Bid(bid) = received
            && bid.lease.revision > self.revision
        {
            let since = self.behind.map_or(now, |(since, _)| since);
            self.behind = Some((since, now));
        }
        if let Some(segment) = self.segments.get_mut(&entry.segment()) {
            segment.receive(now, entry.site.mac, from, received);
            if entry.has_missed(now, from, received, segment) {
                segment.reception.note_loss(now, Sender::Holder);
            }
            if entry.is_return(now, from, received) {
                segment.reception.note_return(now, from);
            }
            if let Some(holder) = entry.bid_against(received) {
                segment.inquiries.second(now, holder);
            }
        }
        entry.receive(now, from, received, &self.members);
    }

    /// Extends the other nodes' timeouts by the time for which this daemon is late, since their
    /// frames may still wait in its sockets.
    fn skip_stall(&mut self, now: Duration) {
        let ran_at = std::mem::replace(&mut self.ran_at, now);
        if now <= ran_at + JITTER {
            return;
        }
        let Some(wake) = self.wake() else { return };

        let since = wake.max(ran_at);
        let stall = now.saturating_sub(since);
        if stall > JITTER {
            self.entries.values_mut().for_each(|entry| entry.skip_stall(since, stall));
            self.segments.values_mut().for_each(|segment| segment.skip_stall(since, stall));
        }
    }
}
