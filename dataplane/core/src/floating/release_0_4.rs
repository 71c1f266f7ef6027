//! The election of release 0.4, under its released names. The daemon runs [`super::election`].
//!
//! Code that was written against that release still uses it, and the simulation puts both on one
//! link, as an upgrade does. So its behaviour must never change.

pub mod frames;

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use mesh_net_types::{Mac, NodeNumber};

use super::{Site, election::rank};

/// How often a standby asks for an address that answers.
const ASK: Duration = Duration::from_millis(200);
/// With more nodes than this, each asks less often, so that the holder's load stays the same.
const ASKING_NODES: usize = 16;
/// The interval between asks that get no answer, and between bids.
const RETRY: Duration = Duration::from_millis(50);
/// An address is free after so many unanswered asks.
const MISSES: u8 = 6;
/// A standby has won after so many bids without hearing a better one.
const BIDS: u8 = 4;
/// How often a holder repeats its bid, and asks whether another host has the address too.
const CHECK: Duration = Duration::from_secs(2);
/// How long a former holder keeps the address, for clients that have not heard the announcement.
const LINGER: Duration = Duration::from_secs(1);
/// How often a holder announces. It pauses until a lingering holder has stopped answering.
const ANNOUNCEMENTS: u8 = 3;
const ANNOUNCEMENT_PAUSE: Duration = Duration::from_millis(1200);
/// A holder gives way to a host that answers so many asks, [`ASK`] apart, and never bids. Another
/// node would have let go by then.
const RIVAL_ANSWERS: u8 = 12;
/// A host that answers for so long without bidding is foreign.
const FOREIGN_AFTER: Duration = Duration::from_secs(5);
/// How long a link must be up before its node takes addresses merely to spread them.
const SETTLE: Duration = Duration::from_secs(10);

/// How well a node suits an address. Less is better.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Cost {
    /// Whether the node should hold the address only if no other can, as when it is drained.
    pub reluctant: bool,
    /// How many other addresses the node has, or is about to win.
    pub load: u16,
}

/// A node's offer to hold an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bid {
    /// The bidder.
    pub node: NodeNumber,
    /// How well the bidder suits the address.
    pub cost: Cost,
    /// The bidder's part in the election.
    pub role: Role,
}

/// A node's part in the election for one address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// The node wants the address.
    Standby,
    /// The node holds the address.
    Holder,
    /// The node has lost the address to another holder, but clients may still send to it.
    Leaver,
}

/// What a node sends about an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Message {
    /// Asks this MAC, or the whole link, who has the address.
    Ask(Option<Mac>),
    /// Bids for the address.
    Bid(Bid),
    /// Tells the link's hosts that this node has the address.
    Announce {
        /// The former holder, if it stopped answering.
        failed: Option<NodeNumber>,
    },
}

/// What a node hears about an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Heard {
    /// The sender answers for the address.
    Answer,
    /// The sender bids for it.
    Bid(Bid),
}

#[derive(Debug)]
enum State {
    Standby(Standby),
    Holding(Holding),
    /// Another node has taken over. The kernel keeps the address until this time.
    Lingering(Duration),
}

#[derive(Debug, Default)]
struct Standby {
    /// The MAC that answered last.
    holder: Option<Mac>,
    /// The node that last bid as the holder.
    node: Option<NodeNumber>,
    /// Since when `holder` answers without having bid.
    unknown_since: Option<Duration>,
    /// The asks since the last answer.
    misses: u8,
    /// This node's bids since it last heard a better one.
    bids: u8,
    /// The cost of a holder from which this node tries to take over.
    offer: Option<Cost>,
    /// No bid of another node wakes this one before then.
    paused_until: Duration,
}

#[derive(Debug, Default)]
struct Holding {
    /// See [`Election::held`].
    claimed: Option<Duration>,
    /// The announcements still to make, and the time of the next.
    announcements: (u8, Duration),
    failed: Option<NodeNumber>,
    /// Whether another host has answered the last ask.
    is_answered: bool,
    /// How many asks in a row another host has answered.
    rival_answers: u8,
}

#[derive(Debug)]
struct Entry {
    site: Site,
    since: Duration,
    reluctant: bool,
    has_heard: bool,
    due: Duration,
    state: State,
}

/// One node's part in the elections for all floating addresses that it can hold.
#[derive(Debug)]
pub struct Election {
    node: NodeNumber,
    ask_interval: Duration,
    entries: BTreeMap<IpAddr, Entry>,
}

/// How long a node waits before it joins an election. Better ranks go first, so most of the nodes
/// on a large link are outbid before they send anything.
fn stagger(address: IpAddr, mac: Mac) -> Duration {
    RETRY * u32::from((rank(address, mac).0 >> 48) as u16) / u32::from(u16::MAX)
}

impl Holding {
    fn adopted(now: Duration) -> Self {
        Self { announcements: (ANNOUNCEMENTS, now), ..Self::default() }
    }

    fn claimed(now: Duration, failed: Option<NodeNumber>) -> Self {
        Self { claimed: Some(now), failed, ..Self::adopted(now) }
    }
}

impl Election {
    /// Starts without addresses.
    #[must_use]
    #[deprecated(note = "use `floating::election::Election`")]
    pub fn new(node: NodeNumber) -> Self {
        Self { node, ask_interval: ASK, entries: BTreeMap::new() }
    }

    /// Sets the addresses that the node can hold. `is_assigned` says whether the kernel has an
    /// address on a link. The node holds such a new address at once, so a restart moves nothing.
    pub fn set_sites(
        &mut self,
        now: Duration,
        sites: &BTreeMap<IpAddr, Site>,
        is_assigned: impl Fn(IpAddr, u32) -> bool,
    ) {
        let mut before = std::mem::take(&mut self.entries);
        for (&address, site) in sites {
            let known = before.remove(&address).filter(|entry| entry.site == *site);
            let entry = known.unwrap_or_else(|| Entry {
                site: site.clone(),
                since: now,
                reluctant: false,
                has_heard: false,
                due: now + stagger(address, site.mac),
                state: match is_assigned(address, site.link) {
                    true => State::Holding(Holding::adopted(now)),
                    false => State::Standby(Standby::default()),
                },
            });
            self.entries.insert(address, entry);
        }
    }

    /// Sets the size of the cluster, and the addresses that this node should rather not hold.
    pub fn set_fitness(&mut self, now: Duration, nodes: usize, reluctant: impl Fn(IpAddr) -> bool) {
        self.ask_interval = ASK * u32::try_from(nodes.div_ceil(ASKING_NODES)).unwrap_or(1).max(1);
        for (address, entry) in &mut self.entries {
            let was_reluctant = std::mem::replace(&mut entry.reluctant, reluctant(*address));
            if entry.reluctant && !was_reluctant && matches!(entry.state, State::Holding(_)) {
                entry.due = now;
            }
        }
    }

    /// Asks for all addresses soon, because some node may have failed.
    pub fn suspect(&mut self, now: Duration) {
        self.entries.iter_mut().for_each(|(address, entry)| entry.join(now, *address));
    }

    /// Gives up an address that the kernel has refused or lost, and leaves it to others for now.
    pub fn resign(&mut self, now: Duration, address: IpAddr) {
        if let Some(entry) = self.entries.get_mut(&address) {
            entry.due = now + CHECK;
            entry.state = State::Standby(Standby { paused_until: entry.due, ..Standby::default() });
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
        self.entries.iter().filter_map(|(address, entry)| match &entry.state {
            State::Holding(holding) => Some((*address, &entry.site, holding.claimed)),
            State::Standby(_) | State::Lingering(_) => None,
        })
    }

    /// The addresses that the kernel should have: the held ones, and those that linger.
    pub fn assigned(&self) -> impl Iterator<Item = (IpAddr, &Site)> {
        let assigned = self.entries.iter().filter(|(_, it)| !matches!(it.state, State::Standby(_)));
        assigned.map(|(address, entry)| (*address, &entry.site))
    }

    /// The addresses for which a host answers that takes no part in the election, with its MAC.
    pub fn foreign(&self, now: Duration) -> impl Iterator<Item = (IpAddr, Mac)> {
        self.entries.iter().filter_map(move |(address, entry)| {
            let State::Standby(standby) = &entry.state else { return None };
            let is_foreign = now >= standby.unknown_since? + FOREIGN_AFTER;
            if !is_foreign {
                return None;
            }
            Some((*address, standby.holder?))
        })
    }

    /// A standby counts the lower addresses that it is winning as load too, so that elections that
    /// run at the same time have different winners. A holder does not, or one lost frame would
    /// make it look busy.
    fn cost(&self, address: IpAddr) -> Cost {
        let own = self.entries.get(&address);
        let is_standby = own.is_some_and(|entry| matches!(entry.state, State::Standby(_)));
        let counts = |(other, entry): &(&IpAddr, &Entry)| match &entry.state {
            State::Holding(_) => **other != address,
            State::Standby(it) => {
                is_standby && **other < address && (it.bids > 0 || it.offer.is_some())
            }
            State::Lingering(_) => false,
        };
        Cost {
            reluctant: own.is_some_and(|entry| entry.reluctant),
            load: self.entries.iter().filter(counts).count().try_into().unwrap_or(u16::MAX),
        }
    }

    /// Advances the elections. The caller must make the kernel match [`Self::assigned`], and then
    /// send the messages.
    pub fn tick(&mut self, now: Duration) -> Vec<(IpAddr, Message)> {
        let due = self.entries.iter().filter(|(_, entry)| entry.due <= now);
        let mut messages = Vec::new();
        for address in Vec::from_iter(due.map(|(address, _)| *address)) {
            let bid = Bid { node: self.node, cost: self.cost(address), role: Role::Standby };
            if let Some(entry) = self.entries.get_mut(&address) {
                entry.tick(now, bid, &mut |message| messages.push((address, message)));
            }
        }
        messages
    }

    /// Handles a frame about `address` that the host with the MAC `from` sent on a link.
    pub fn hear(&mut self, now: Duration, link: u32, (address, from, heard): (IpAddr, Mac, Heard)) {
        let Some(site) = self.site(address).filter(|it| it.link == link && it.mac != from) else {
            return;
        };
        let own_cost = self.cost(address);
        let own_rank = rank(address, site.mac);
        let ask_interval = self.ask_interval;

        let Some(entry) = self.entries.get_mut(&address) else { return };
        entry.has_heard = true;

        let is_better = |bid: Bid| (bid.cost, rank(address, from)) < (own_cost, own_rank);
        match (&mut entry.state, heard) {
            (State::Standby(standby), Heard::Answer) => {
                if standby.holder.replace(from) != Some(from) {
                    standby.unknown_since.get_or_insert(now);
                }
                standby.misses = 0;
                if standby.offer.is_none() {
                    standby.bids = 0;
                    entry.due = now + ask_interval;
                }
            }
            (State::Standby(_), Heard::Bid(Bid { role: Role::Leaver, .. })) => {}
            (State::Standby(standby), Heard::Bid(bid @ Bid { role: Role::Holder, .. })) => {
                standby.holder = Some(from);
                standby.node = Some(bid.node);
                standby.unknown_since = None;
                standby.misses = 0;

                let may_take = bid.cost.reluctant || now >= entry.since + SETTLE;
                let offer = (may_take && own_cost < bid.cost).then_some(bid.cost);
                let was_bidding = standby.offer.is_some();
                standby.offer = offer;

                if offer.is_none() || !was_bidding {
                    standby.bids = 0;
                }
                if offer.is_some() {
                    entry.join(now, address);
                }
            }
            (State::Standby(standby), Heard::Bid(bid)) if is_better(bid) => {
                standby.bids = 0;
                standby.offer = None;
                entry.due = now + ASK;
            }
            (State::Standby(standby), Heard::Bid(_)) if standby.misses == 0 => {
                entry.join(now, address);
            }
            (State::Holding(holding), Heard::Answer) => {
                holding.is_answered = true;
                entry.due = entry.due.min(now + ASK);
            }
            (State::Holding(holding), Heard::Bid(bid)) => match bid.role {
                Role::Holder if is_better(bid) => {
                    entry.state = State::Lingering(now + LINGER);
                    entry.due = now;
                }
                Role::Holder => {
                    holding.rival_answers = 0;
                    entry.due = entry.due.min(now + RETRY);
                }
                // The address had two holders, so clients and hooks may believe in the other one.
                Role::Leaver if holding.announcements.0 == 0 => {
                    *holding = Holding::claimed(now, None);
                    entry.due = now;
                }
                Role::Leaver | Role::Standby => {}
            },
            (State::Standby(_) | State::Lingering(_), _) => {}
        }
    }
}

impl Entry {
    /// Makes a standby act soon.
    fn join(&mut self, now: Duration, address: IpAddr) {
        if matches!(&self.state, State::Standby(it) if now >= it.paused_until && it.bids == 0) {
            self.due = self.due.min(now + stagger(address, self.site.mac));
        }
    }

    fn tick(&mut self, now: Duration, bid: Bid, send: &mut impl FnMut(Message)) {
        match &mut self.state {
            State::Standby(standby) => {
                self.due = now + RETRY;
                if standby.offer.take_if(|offer| *offer <= bid.cost).is_some() {
                    standby.bids = 0;
                }

                let is_free = standby.misses >= MISSES;
                if standby.bids >= BIDS && (is_free || standby.offer.is_some()) {
                    let failed = if is_free { standby.node } else { None };
                    self.state = State::Holding(Holding::claimed(now, failed));
                    return self.tick(now, bid, send);
                }

                if standby.misses > 0 || standby.offer.is_some() {
                    standby.bids = standby.bids.saturating_add(1);
                    send(Message::Bid(bid));
                }

                let asked = if standby.misses == 0 { standby.holder } else { None };
                send(Message::Ask(asked));
                standby.misses = standby.misses.saturating_add(1);
            }
            State::Holding(holding) => {
                let is_answered = std::mem::take(&mut holding.is_answered);
                holding.rival_answers = if is_answered { holding.rival_answers + 1 } else { 0 };
                if holding.rival_answers >= RIVAL_ANSWERS {
                    self.state = State::Standby(Standby::default());
                    return;
                }

                send(Message::Bid(Bid { role: Role::Holder, ..bid }));
                send(Message::Ask(None));

                let (left, next) = &mut holding.announcements;
                if *left > 0 && *next <= now {
                    *left -= 1;
                    *next = now + ANNOUNCEMENT_PAUSE;
                    send(Message::Announce { failed: holding.failed.take() });
                }
                self.due = if *left > 0 { *next } else { now + CHECK };
            }
            State::Lingering(until) if now < *until => {
                send(Message::Bid(Bid { role: Role::Leaver, ..bid }));
                self.due = (now + ASK).min(*until);
            }
            State::Lingering(_) => {
                self.state = State::Standby(Standby::default());
                self.due = now + ASK;
            }
        }
    }
}
