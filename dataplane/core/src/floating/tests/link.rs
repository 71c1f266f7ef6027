//! Simulates hosts and a router on one link, in steps of 5 ms.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    net::IpAddr,
    time::Duration,
};

use mesh_net_types::{Mac, NodeNumber, Revision, ServiceId};

use super::CLUSTER;
use crate::floating::{
    Site,
    election::*,
    silent_link::{LinkHistory, Symptom},
};

const STEP: Duration = Duration::from_millis(5);
pub(super) const SECOND: Duration = Duration::from_secs(1);
pub(super) const ROUTER: u8 = 0;
/// A host that is no node.
pub(super) const STRANGER: u8 = 197;
/// A node that joined after the others had received their records.
pub(super) const NEWCOMER: u8 = 199;
const INDEX: u32 = 2;

pub(super) fn address(last: u8) -> IpAddr {
    [192, 0, 2, last].into()
}

/// The router's address in the family of `beside`.
fn router(beside: IpAddr) -> IpAddr {
    if beside.is_ipv4() { address(254) } else { [0xfe80, 0, 0, 0, 0, 0, 0, 1].into() }
}

pub(super) fn mac(number: u8) -> Mac {
    Mac([2, 0, 0, 0, 0, number])
}

pub(super) fn site(number: u8) -> Site {
    let source = address(number);
    Site { link: INDEX, name: String::new(), mac: mac(number), source }
}

pub(super) fn lease(service: u128, revision: u64) -> Lease {
    Lease { service: ServiceId::from_bits(service), revision: Revision::new(revision).unwrap() }
}

fn node(number: u8) -> NodeNumber {
    NodeNumber::new(number.into()).unwrap()
}

/// SplitMix64.
pub(super) struct Random(pub(super) u64);

impl Random {
    pub(super) fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ self.0 >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ mixed >> 31) % end
    }

    pub(super) fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        from[self.below(from.len() as u64) as usize]
    }
}

/// Where a daemon stands still in each turn of its loop, while its frames queue.
#[derive(Debug, Clone, Copy)]
pub(super) enum Stall {
    /// Between reading its frames and its tick, as when the kernel is slow to list its addresses.
    BeforeTick(Duration),
    AfterTick(Duration),
}

#[derive(Default)]
pub(super) struct Host {
    /// `None` if the daemon is down, or the host is foreign.
    pub(super) daemon: Option<Election>,
    pub(super) kernel: BTreeSet<IpAddr>,
    pub(super) handicaps: Handicaps,
    pub(super) lease: Option<Lease>,
    pub(super) is_unmanaged: bool,
    /// The nodes that its probes miss.
    pub(super) missed: BTreeSet<u8>,
    pub(super) is_obstructed: bool,
    pub(super) is_sticky: bool,
    /// The holder that its records name.
    pub(super) recorded: Option<u8>,
    pub(super) stall: Option<Stall>,
    stalled_until: Option<Duration>,
    unread: Vec<(IpAddr, Mac, Received)>,
    /// How far its clock is ahead.
    clock: Duration,
    /// When its daemon is due by that clock. `None` if that may have changed.
    wake: Option<Duration>,
    /// When it sent its ARP packets of the last second.
    packets: VecDeque<Duration>,
}

impl Host {
    /// Advances a slow daemon's loop, and returns whether it stands still.
    fn is_stalled(&mut self, now: Duration) -> bool {
        let Some(stall) = self.stall else { return false };
        let Some(election) = &mut self.daemon else { return false };
        if self.stalled_until.is_some_and(|until| now < until) {
            return true;
        }

        self.wake = None;
        if self.stalled_until.take().is_some() && matches!(stall, Stall::BeforeTick(_)) {
            return false;
        }

        for frame in self.unread.drain(..) {
            election.receive(now, INDEX, frame);
        }
        let (Stall::BeforeTick(time) | Stall::AfterTick(time)) = stall;
        // The daemon lists the addresses every second, so a slower listing leaves it no pause.
        if time >= SECOND || now >= election.wake().unwrap() {
            self.stalled_until = Some(now + time);
        }
        matches!(stall, Stall::BeforeTick(_))
    }
}

struct Frame {
    from: u8,
    address: IpAddr,
    bytes: Vec<u8>,
}

pub(super) struct Link {
    pub(super) now: Duration,
    pub(super) random: Random,
    pub(super) addresses: Vec<IpAddr>,
    pub(super) hosts: BTreeMap<u8, Host>,
    /// What the store says about all addresses.
    pub(super) lease: Lease,
    /// The router's entries. They never expire, so only announcements change them.
    pub(super) router: BTreeMap<IpAddr, u8>,
    /// Whether the hosts' default routes lead to another link, so that they ask no router here.
    pub(super) routes_elsewhere: bool,
    /// The senders and receivers between which no frame passes.
    pub(super) cuts: BTreeSet<(u8, u8)>,
    /// The percentage of the other frames that each receiver loses.
    pub(super) loss: u64,
    /// If set, only the frames from and to this host are lost.
    pub(super) lossy: Option<u8>,
    /// Whether that host loses only the frames to it.
    pub(super) is_loss_inbound: bool,
    /// How often a kernel has gained an address.
    pub(super) claims: usize,
    /// How often an entry of the router has changed.
    pub(super) moves: usize,
    pub(super) broadcasts: usize,
    /// The most ARP packets that a host has sent in a second.
    pub(super) peak: usize,
    /// Whether that includes its kernel's answers.
    pub(super) counts_answers: bool,
    /// For how long the router has sent clients to the wrong service.
    pub(super) wrong: Duration,
    in_flight: Vec<Frame>,
}

impl Link {
    pub(super) fn new(nodes: impl IntoIterator<Item = u8>, addresses: u8) -> Self {
        let mut link = Self {
            now: Duration::ZERO,
            random: Random(0),
            addresses: (0..addresses).map(|index| address(200 + index)).collect(),
            hosts: BTreeMap::new(),
            lease: lease(1, 1),
            router: BTreeMap::new(),
            routes_elsewhere: false,
            cuts: BTreeSet::new(),
            loss: 0,
            lossy: None,
            is_loss_inbound: false,
            claims: 0,
            moves: 0,
            broadcasts: 0,
            peak: 0,
            counts_answers: true,
            wrong: Duration::ZERO,
            in_flight: Vec::new(),
        };
        nodes.into_iter().for_each(|number| link.start(number));
        link
    }

    pub(super) fn host(&mut self, number: u8) -> &mut Host {
        self.hosts.entry(number).or_default()
    }

    pub(super) fn start(&mut self, number: u8) {
        let clock = Duration::from_millis(self.random.below(1000));
        let now = self.now + clock;

        let mut election = Election::new(node(number));
        if let Some(earlier) = &self.host(number).daemon {
            election.set_unconfirmed_links(now, earlier.unconfirmed_links().map(str::to_owned));
        }

        self.host(number).daemon = Some(election);
        self.host(number).clock = clock;
        self.change(number, |_| {});
    }

    /// Changes what a node knows of itself, and tells its election.
    pub(super) fn change(&mut self, number: u8, edit: impl FnOnce(&mut Host)) {
        let nodes = self.hosts.len();
        let host = self.hosts.get_mut(&number).unwrap();
        edit(host);
        host.wake = Some(Duration::ZERO);

        let now = self.now + host.clock;
        let lease = *host.lease.get_or_insert(self.lease);
        let route = match host.handicaps.no_route {
            true => DefaultRoute::Missing,
            false if self.routes_elsewhere => DefaultRoute::Elsewhere,
            false => DefaultRoute::Via(router(self.addresses[0])),
        };
        let sites = self.addresses.iter().map(|address| (*address, site(number)));
        let is_obstructed = host.is_obstructed;
        let is_assigned = |address, _| host.kernel.contains(&address);
        let Some(election) = &mut host.daemon else { return };

        let sites =
            sites.map(|(address, site)| (address, Candidacy { site, lease, route, is_obstructed }));
        election.set_sites(now, &sites.collect(), is_assigned);
        election
            .set_members((1..NEWCOMER).filter(|number| *number != STRANGER).map(node).collect());
        election.set_revision(lease.revision, !host.is_unmanaged);
        set_missed(election, now, &host.missed, nodes);
        election.set_fitness(2, |_| host.handicaps);
        election.set_sticky(|_| host.is_sticky);
        set_recorded(election, host.recorded, &host.missed);
    }

    /// Makes all probes miss a node.
    pub(super) fn suspect(&mut self, number: u8) {
        for prober in Vec::from_iter(self.hosts.keys().copied()) {
            self.suspect_at(prober, number);
        }
    }

    /// Makes one host's probes miss a node.
    pub(super) fn suspect_at(&mut self, prober: u8, missed: u8) {
        let nodes = self.hosts.len();
        let Some(host) = self.hosts.get_mut(&prober) else { return };
        let now = self.now + host.clock;
        host.wake = None;
        host.missed.insert(missed);

        let Some(election) = &mut host.daemon else { return };
        election.suspect(now, node(missed));
        set_recorded(election, host.recorded, &host.missed);
        set_missed(election, now, &host.missed, nodes);
    }

    /// Sends an announcement that is no part of the election.
    pub(super) fn announce(&mut self, from: u8, address: IpAddr) {
        let bytes = frames::encode(CLUSTER, &site(from), address, Message::Remind);
        self.in_flight.push(Frame { from, address, bytes });
    }

    /// Ends all leases on a node, which then has no more part in the election.
    pub(super) fn end_leases(&mut self, from: u8, revision: Revision) {
        let Some(election) = self.hosts.remove(&from).unwrap().daemon else { return };
        for (address, message) in election.farewells(revision, |_| false) {
            let bytes = frames::encode(CLUSTER, &site(from), address, message);
            self.in_flight.push(Frame { from, address, bytes });
        }
    }

    fn step(&mut self) {
        self.now += STEP;
        for frame in std::mem::take(&mut self.in_flight) {
            self.deliver(&frame);
        }

        for (&from, host) in &mut self.hosts {
            let now = self.now + host.clock;
            if host.is_stalled(now) {
                continue;
            }

            let wake = host.wake.get_or_insert_with(|| match &host.daemon {
                None => Duration::MAX,
                Some(election) => election.wake().unwrap(),
            });
            if now < *wake {
                continue;
            }
            host.wake = None;

            let Some(election) = &mut host.daemon else { continue };
            for (address, message) in election.tick(now) {
                let about = if let Message::AskRouter(at) = message { at } else { address };
                let bytes = frames::encode(CLUSTER, &site(from), address, message);
                self.in_flight.push(Frame { from, address: about, bytes });
            }

            let assigned = BTreeSet::from_iter(election.assigned().map(|(address, _)| address));
            self.claims += assigned.difference(&host.kernel).count();
            host.kernel = assigned;
        }
    }

    fn deliver(&mut self, &Frame { from, address, ref bytes }: &Frame) {
        let decoded = frames::decode(CLUSTER, bytes);
        let received =
            decoded.filter(|(about, ..)| *about == address).map(|(.., received)| received);
        let is_broadcast = bytes[0] & 1 == 1;

        self.broadcasts += usize::from(is_broadcast);
        if address.is_ipv4()
            && !matches!(received, Some(Received::Bid(_)))
            && (self.counts_answers || received != Some(Received::Answer))
            && let Some(host) = self.hosts.get_mut(&from)
        {
            host.packets.retain(|sent| self.now < *sent + SECOND);
            host.packets.push_back(self.now);
            self.peak = self.peak.max(host.packets.len());
        }

        let mut reaches = |to| {
            let is_spared = self
                .lossy
                .is_some_and(|lossy| lossy != to && (lossy != from || self.is_loss_inbound));

            (to != from && (is_broadcast || to == bytes[5]))
                && !self.cuts.contains(&(from, to))
                && (self.loss == 0 || is_spared || self.random.below(100) >= self.loss)
        };
        if address == router(address) && reaches(ROUTER) {
            let bytes = answer(ROUTER, from, address);
            self.in_flight.push(Frame { from: ROUTER, address, bytes });
        }
        if received == Some(Received::Announcement) && reaches(ROUTER) {
            self.moves += usize::from(self.router.insert(address, from) != Some(from));
        }

        for (&to, host) in self.hosts.iter_mut().filter(|(to, _)| reaches(**to)) {
            if matches!(received, None | Some(Received::Ask)) && host.kernel.contains(&address) {
                self.in_flight.push(Frame { from: to, address, bytes: answer(to, from, address) });
            }

            let now = self.now + host.clock;
            host.wake = None;
            match (&mut host.daemon, decoded) {
                (Some(_), Some(decoded)) if host.stall.is_some() => {
                    host.unread.push(decoded);
                }
                (Some(election), Some(decoded)) => election.receive(now, INDEX, decoded),
                _ => {}
            }
        }
    }

    /// The lease by which the router's clients are served at an address, if they are.
    fn served(&self, address: IpAddr) -> Option<Lease> {
        let number = *self.router.get(&address)?;
        let host = self.hosts.get(&number)?;
        let is_cut = self.cuts.contains(&(ROUTER, number)) || self.cuts.contains(&(number, ROUTER));
        let fails = is_cut || host.handicaps.no_backend || host.handicaps.no_route;
        if fails || !host.kernel.contains(&address) {
            return None;
        }
        host.lease
    }

    /// Runs for some milliseconds, and returns the longest total outage of an address.
    pub(super) fn run(&mut self, ms: u64) -> Duration {
        let end = self.now + Duration::from_millis(ms);
        let mut outages = vec![Duration::ZERO; self.addresses.len()];
        let mut served = Vec::new();
        while self.now < end {
            let moves = self.moves;
            self.step();

            // Nothing else changes what clients get, and looking at each step would be slow.
            let has_ticked = self.hosts.values().any(|host| host.wake.is_none());
            if served.is_empty() || has_ticked || moves != self.moves {
                served = self.addresses.iter().map(|address| self.served(*address)).collect();
            }
            for (outage, lease) in outages.iter_mut().zip(&served) {
                match lease {
                    None => *outage += STEP,
                    Some(lease) if lease.service != self.lease.service => self.wrong += STEP,
                    Some(_) => {}
                }
            }
        }
        outages.into_iter().max().unwrap()
    }

    pub(super) fn holder(&self) -> u8 {
        self.router[&self.addresses[0]]
    }

    /// When a node last claimed the first address, by its own clock, if it holds that address.
    pub(super) fn claimed_at(&self, number: u8) -> Option<Duration> {
        let Some(election) = &self.hosts[&number].daemon else { return None };
        election.held().next().and_then(|(.., claimed_at)| claimed_at)
    }

    /// The MACs that the nodes report as foreign.
    pub(super) fn foreign(&self) -> Vec<Mac> {
        let mut macs = Vec::new();
        for host in self.hosts.values() {
            if let Some(election) = &host.daemon {
                macs.extend(election.foreign(self.now + host.clock).map(|(_, mac)| mac));
            }
        }
        macs
    }

    /// The standbys that report a link that may be dead, each with the holder that it names.
    pub(super) fn held_back(&self) -> Vec<(u8, Option<u8>)> {
        let mut pairs = Vec::new();
        for (standby, host) in &self.hosts {
            let Some(election) = &host.daemon else { continue };

            for (_, holder) in election.held_back(self.now + host.clock) {
                pairs.push((*standby, holder.map(|holder| holder.get() as u8)));
            }
        }
        pairs
    }

    /// For each silent link of a node, why it may be dead. The kernel knows no neighbour there.
    pub(super) fn link_symptoms(&self, number: u8) -> Vec<Option<Symptom>> {
        let host = &self.hosts[&number];
        let Some(election) = &host.daemon else { return Vec::new() };
        let now = self.now + host.clock;

        let evaluate = |(_, _, link)| {
            let mut history = LinkHistory::default();
            history.record(now, link, &[]);
            history.symptom()
        };
        election.silent_links(now).map(evaluate).collect()
    }

    /// Checks that each address is on one host, and that the hosts' shares differ by one at most.
    #[track_caller]
    pub(super) fn assert_spread(&self) {
        let loads: Vec<usize> = self.hosts.values().map(|host| host.kernel.len()).collect();
        assert_eq!(loads.iter().sum::<usize>(), self.addresses.len(), "{loads:?}");
        assert!(loads.iter().max().unwrap() - loads.iter().min().unwrap() <= 1, "{loads:?}");
    }
}

fn set_missed(election: &mut Election, now: Duration, missed: &BTreeSet<u8>, nodes: usize) {
    let is_outnumbered = 2 * missed.len() > nodes;
    election.set_missed(now, missed.iter().copied().map(node), is_outnumbered);
}

fn set_recorded(election: &mut Election, holder: Option<u8>, missed: &BTreeSet<u8>) {
    let is_reached = holder.is_some_and(|holder| !missed.contains(&holder));
    election.set_recorded(|_| holder.map(node), |_| is_reached);
}

/// A kernel's ARP reply or solicited advertisement.
fn answer(from: u8, to: u8, address: IpAddr) -> Vec<u8> {
    let mut frame = frames::encode(CLUSTER, &site(from), address, Message::Remind);
    frame[..6].copy_from_slice(&mac(to).0);
    if address.is_ipv4() {
        frame[21] = 2;
        frame[41] = to;
    } else {
        frame[58] |= 0x40;
    }
    frame
}
