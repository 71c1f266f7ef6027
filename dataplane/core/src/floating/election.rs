//! Decides which node holds each floating address.
//!
//! The nodes on the address's link decide among themselves, on that link. So they need no quorum,
//! and the evidence is what clients see too.
//!
//! - The *holder* has the address on its link, so its kernel answers ARP and NDP even while its
//!   daemon is down. It keeps repeating its *bid*, which says how well it serves.
//! - Every other node is a *standby*. When the holder falls silent, the standbys bid. The best one
//!   asks for the address by ARP or NDP, and claims and announces it if no host answers.
//! - A standby that is clearly better takes over, and of two holders the worse one lets go. That
//!   one rule drains a node, relieves one that cannot serve, spreads the addresses, and ends the
//!   duplicates that a partition leaves.
//! - A bid names the address's service. A node that hears of a newer [`Lease`] to another service
//!   lets go at once, and stays out until its records have caught up.
//!
//! Bids and asks are counted instead of timed, so a node that was stalled blames nobody.

mod bid;
mod entry;
pub mod frames;
mod hold;
mod segment;

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use mesh_types::{Mac, NodeNumber, Revision};

pub(super) use self::entry::rank;
pub use self::{
    bid::{Bid, Cost, Handicaps, Heard, Lease, Message, Role},
    segment::ANNOUNCE_DELAY_MAX,
};
use self::{entry::Entry, hold::Hold, segment::Segment};
use super::Site;

/// How often a holder repeats its bid.
const BEAT: Duration = Duration::from_millis(200);
/// A node counts as silent after two lost beats.
const SILENCE: Duration = Duration::from_millis(430);
/// The same for a host without a beat. A holder of release 0.4 bids only every two seconds.
const LONG_SILENCE: Duration = Duration::from_millis(2500);
/// How long a node's records may stand still while another node has newer ones.
const BEHIND_AFTER: Duration = Duration::from_secs(5);

/// Where a node's default route leads, in the family of an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DefaultRoute {
    /// There is none.
    Missing,
    /// To this router on the address's link.
    Via(IpAddr),
    /// To another link, or to several routers.
    Elsewhere,
}

/// How a node would hold an address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Candidacy {
    /// Its place on the link.
    pub site: Site,
    /// The lease by which its kernel would serve the address.
    pub lease: Lease,
    /// The way of its replies.
    pub route: DefaultRoute,
}

/// The addresses that a node can hold.
pub type Sites = BTreeMap<IpAddr, Candidacy>;

/// One node's part in the elections for all floating addresses that it can hold.
#[derive(Debug)]
pub struct Election {
    node: NodeNumber,
    has_peers: bool,
    revision: Revision,
    /// When this node first heard of a later revision than its own.
    behind_since: Option<Duration>,
    entries: BTreeMap<IpAddr, Entry>,
    segments: BTreeMap<segment::Key, Segment>,
}

/// All addresses share their beats, so that the daemon wakes once for them.
fn next_beat(now: Duration) -> Duration {
    now + BEAT - Duration::from_nanos((now.as_nanos() % BEAT.as_nanos()) as u64)
}

impl Election {
    /// Starts without addresses.
    #[must_use]
    pub fn new(node: NodeNumber) -> Self {
        Self {
            node,
            has_peers: true,
            revision: Revision::MIN,
            behind_since: None,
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
        let mut before = std::mem::take(&mut self.entries);

        for (&address, Candidacy { site, lease, route }) in sites {
            let is_same =
                |entry: &Entry| entry.site.link == site.link && entry.site.mac == site.mac;
            let mut entry = before.remove(&address).filter(is_same).unwrap_or_else(|| {
                Entry::new(now, address, site, *lease, is_assigned(address, site.link))
            });
            entry.follow(site, *lease, *route);

            self.segments.entry(entry.segment()).or_insert_with(|| Segment::new(now));
            self.entries.insert(address, entry);
        }
        self.segments.retain(|key, _| self.entries.values().any(|entry| entry.segment() == *key));

        for ((_, is_ipv6), segment) in &mut self.segments {
            segment.addresses =
                sites.keys().filter(|address| address.is_ipv6() == *is_ipv6).count();
        }
    }

    /// Sets the revision up to which the managers have told this node everything.
    pub fn set_revision(&mut self, revision: Revision) {
        if self.revision != revision {
            self.revision = revision;
            self.behind_since = None;

            // The managers outrank a bid, which may be stray. A holder that has let go reports
            // that, so a new revision follows even in a quiet cluster.
            self.entries.values_mut().for_each(Entry::forget_other_leases);
        }
    }

    /// Sets the size of the cluster, and why this node would serve each address badly. The election
    /// finds `alone`, `no_route` and `behind` itself.
    pub fn set_fitness(&mut self, nodes: usize, handicaps: impl Fn(IpAddr) -> Handicaps) {
        self.has_peers = nodes > 1;
        for (address, entry) in &mut self.entries {
            entry.given = handicaps(*address);
        }
    }

    /// Checks the addresses of a node now, because its data path has stopped answering.
    pub fn suspect(&mut self, now: Duration, node: NodeNumber) {
        self.entries.values_mut().for_each(|entry| entry.suspect(now, node));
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
    pub fn has_heard(&self, address: IpAddr) -> bool {
        self.entries.get(&address).is_some_and(|entry| entry.has_heard)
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

    /// Advances the elections. The caller must make the kernel match [`Self::assigned`], and then
    /// send the messages.
    pub fn tick(&mut self, now: Duration) -> Vec<(IpAddr, Message)> {
        let behind = self.behind_since.is_some_and(|since| now >= since + BEHIND_AFTER);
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

            let alone = self.has_peers && segment.is_silent(now);
            let entries = self.entries.values_mut().filter(|entry| entry.segment() == key);
            let mut entries = Vec::from_iter(entries);
            segment.reserved = entries.iter().map(|entry| entry.reserved()).sum();

            for entry in &mut entries {
                // Release 0.4 does not bid this, so on a LAN without a router it would always win.
                let is_comparable = entry.has_had_route || !segment.has_old_nodes(now);
                let no_route = is_comparable && entry.route == DefaultRoute::Missing;
                entry.set_handicaps(now, Handicaps { alone, no_route, behind, ..entry.given });

                if entry.due <= now {
                    held -= usize::from(entry.hold().is_some());
                    segment.reserved -= entry.reserved();

                    // A standby counts the addresses that it is winning too, so that elections at
                    // the same time have different winners. A holder does not, or one lost frame
                    // would make it look busy.
                    let load = if entry.is_assigned() { held } else { held + winning };
                    let bid = entry.bid(self.node, load);
                    let sent = entry.tick(now, bid, segment);
                    messages.extend(sent.into_iter().map(|message| (entry.address, message)));

                    held += usize::from(entry.hold().is_some());
                    segment.reserved += entry.reserved();
                }
                winning += usize::from(entry.reserved() > 0);
            }

            if let Some(first) = entries.first()
                && segment.take_greeting(now)
            {
                let bid = Bid { role: Role::Bystander, ..first.bid(self.node, held) };
                messages.push((first.address, Message::Bid(bid)));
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
    pub fn hear(
        &mut self,
        now: Duration,
        link: u32,
        (address, from, received): (IpAddr, Mac, Heard),
    ) {
        let Some(entry) = self.entries.get_mut(&address) else { return };
        if entry.site.link != link || entry.site.mac == from {
            return;
        }

        if let Heard::Bid(Bid { lease: Some(lease), .. }) = received
            && lease.revision > self.revision
        {
            self.behind_since.get_or_insert(now);
        }
        if let Some(segment) = self.segments.get_mut(&entry.segment()) {
            segment.receive(now, entry.site.mac, from, received);
        }
        entry.receive(now, from, received);
    }
}
