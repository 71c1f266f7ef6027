//! From what the nodes saw to the way of one packet, and of its answer. Pure.
//!
//! Nothing marks the packet on the wire, and the nodes' clocks have nothing in common. So each step
//! is found from the one before: what one program let go is what the next one got.

use std::net::Ipv4Addr;

use mesh_types::{
    EndpointId, Mac, MacKind, NodeId,
    trace::{Action, Kind, Packet, Place, Sighting, Transport},
};

use super::{
    directory::Directory,
    plan::{Origin, Plan},
};

/// No way through the cluster has so many steps.
const STEPS_MAX: usize = 32;
/// What a frame for IPVS is addressed to.
const IPVS: Mac = Mac([0x0a, 0, 0, 0, 0, 0]);

/// A sighting, and whose it is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Seen {
    pub(super) node: NodeId,
    pub(super) it: Sighting,
}

/// What a program did with a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fate {
    Dropped,
    /// Made its own answer of it.
    Turned,
    /// Sent it towards another node.
    Tunnel,
    /// Gave it to this interface.
    Task(EndpointId),
    /// Gave it to the host's loopback.
    Own,
    /// Gave it to IPVS, which chooses a backend.
    Ipvs,
    /// Left it to the host.
    Host,
    /// Sent it to the link that the host's routes name.
    Routed,
    /// Let it leave by the link.
    Out,
}

impl Seen {
    pub(super) fn counted(&self, counter: &str) -> bool {
        self.it.counted.iter().any(|name| name == counter)
    }

    pub(super) fn fate(&self) -> Fate {
        let Sighting { action, place, before, after, .. } = &self.it;
        match (action, place, after.to_mac.kind()) {
            (Action::Drop, ..) => Fate::Dropped,
            (Action::Pass, Place::LinkOut, _) => Fate::Out,
            (Action::Pass, Place::SealedOut, _) => Fate::Tunnel,
            (Action::Pass, ..) => Fate::Host,
            _ if after.kind != before.kind => Fate::Turned,
            (.., Some(MacKind::Endpoint(id))) if !self.counted("to_tunnel") => Fate::Task(id),
            _ if self.counted("mesh_out") && after.to_mac == Mac([0; 6]) => Fate::Own,
            _ if self.counted("mesh_out") => Fate::Routed,
            _ if after.to_mac == IPVS => Fate::Ipvs,
            (.., None | Some(MacKind::Gateway)) => Fate::Host,
            _ => Fate::Tunnel,
        }
    }

    /// Whether it went to the sealed link.
    pub(super) fn is_sealed(&self) -> bool {
        self.counted("to_sealed") || self.it.place == Place::SealedOut
    }

    /// Whether it is for another node. A switch sends a frame to all its ports once it has
    /// forgotten the receiver, as it does a dead one: such a copy is no step of the way.
    pub(super) fn is_stray(&self, all: &Directory) -> bool {
        let Sighting { place, action, before, .. } = &self.it;
        let meant = || match before.tunnelled {
            true => all.node_for(before.to_mac),
            false => all.host_at(receiver(before)).map(|host| host.id),
        };
        (*place, *action) == (Place::LinkIn, Action::Pass)
            && meant().is_some_and(|node| node != self.node)
    }

    /// Whether this is a packet of the plan where it is first seen. `port` is a probe's.
    pub(super) fn begins(&self, plan: &Plan, port: Option<u16>) -> bool {
        let Sighting { place, before: packet, action, .. } = &self.it;
        let there = match (&plan.origin, place) {
            (Origin::Task(_, own), Place::Task) => {
                // One that forges its MAC is known by its probe's port.
                own.iter().any(|id| Mac::from(*id) == packet.from_mac)
                    || (port.is_some() && packet.kind != Kind::Arp)
            }
            (Origin::Node(_), Place::LinkOut | Place::Loopback) => true,
            (Origin::Outside(_), Place::LinkIn) => {
                plan.client.is_unspecified() || plan.client == *packet.src.ip()
            }
            _ => false,
        };
        let asks = match (packet.kind, plan.transport) {
            // Without an answer to this the packet itself is never sent.
            (Kind::Arp, _) => *action == Action::Drop,
            (Kind::Syn, Transport::Tcp)
            | (Kind::Datagram, Transport::Udp)
            | (Kind::Echo, Transport::Echo) => {
                packet.dst.port() == plan.port && port.is_none_or(|port| port == packet.src.port())
            }
            _ => false,
        };
        there
            && asks
            && !packet.tunnelled
            && plan.origin.node().is_none_or(|node| node == self.node)
            && (plan.addresses.is_empty() || plan.addresses.contains(packet.dst.ip()))
    }
}

/// The steps of a packet, and of its answer.
#[derive(Debug, Default)]
pub(super) struct Journey<'a> {
    pub(super) steps: Vec<&'a Seen>,
    /// So many of them are the packet's own.
    pub(super) out: usize,
}

impl<'a> Journey<'a> {
    /// As far as it was seen.
    pub(super) fn starting_at(first: &'a Seen, all: &'a [Seen]) -> Self {
        let mut journey = Self { steps: vec![first], out: 0 };
        let last = journey.follow(first, all);
        journey.out = journey.steps.len();
        if !matches!(last.fate(), Fate::Dropped | Fate::Turned)
            && let Some(answer) = journey
                .earliest(all, |seen| seen.node == last.node && answers(&seen.it.before, last))
        {
            journey.steps.push(answer);
            journey.follow(answer, all);
        }
        journey
    }

    pub(super) fn request(&self) -> &[&'a Seen] {
        &self.steps[..self.out]
    }

    pub(super) fn answer(&self) -> &[&'a Seen] {
        &self.steps[self.out..]
    }

    /// Adds the steps after `last`; gives the last of all.
    fn follow(&mut self, mut last: &'a Seen, all: &'a [Seen]) -> &'a Seen {
        while self.steps.len() < STEPS_MAX
            && let Some(next) = self.after(last, all)
        {
            self.steps.push(next);
            last = next;
        }
        last
    }

    /// The first that fits, of those that their node saw after all of its steps so far.
    fn earliest(&self, all: &'a [Seen], fits: impl Fn(&Seen) -> bool) -> Option<&'a Seen> {
        let is_later = |seen: &Seen| {
            self.steps.iter().all(|step| step.node != seen.node || step.it.at_ns < seen.it.at_ns)
        };
        all.iter().filter(|seen| fits(seen) && is_later(seen)).min_by_key(|seen| seen.it.at_ns)
    }

    fn after(&self, last: &Seen, all: &'a [Seen]) -> Option<&'a Seen> {
        let sent = &last.it.after;
        // The first byte of the destination says by whom a frame of the mesh came, on a TAP.
        let in_tunnel = |Sighting { before, place, .. }: &Sighting| {
            let unwrapped = matches!(place, Place::Device | Place::SealedIn | Place::SealedOut);
            (before.tunnelled || unwrapped)
                && is_same(sent, before)
                && (sent.src, sent.dst, sent.from_mac) == (before.src, before.dst, before.from_mac)
                && sent.to_mac.0[1..] == before.to_mac.0[1..]
        };
        let plain = |it: &Sighting| !it.before.tunnelled && is_same(sent, &it.before);
        let find = |here: bool, places: &[Place], is: &dyn Fn(&Sighting) -> bool| {
            self.earliest(all, |seen| {
                (seen.node == last.node) == here && places.contains(&seen.it.place) && is(&seen.it)
            })
        };
        let arrives = || find(false, &[Place::LinkIn, Place::Device, Place::SealedIn], &in_tunnel);
        match last.fate() {
            Fate::Tunnel if last.it.place == Place::SealedOut => arrives(),
            Fate::Tunnel => {
                find(true, &[Place::LinkOut, Place::SealedOut], &in_tunnel).or_else(arrives)
            }
            Fate::Out if sent.tunnelled => arrives(),
            Fate::Out => find(false, &[Place::LinkIn], &plain),
            Fate::Host if sent.tunnelled => find(true, &[Place::Device], &in_tunnel),
            Fate::Host | Fate::Routed => find(true, &[Place::LinkOut], &plain),
            Fate::Ipvs => find(true, &[Place::Device], &plain),
            Fate::Dropped | Fate::Turned | Fate::Task(_) | Fate::Own => None,
        }
    }
}

/// Where a packet goes: an ICMP error, to the sender of what it quotes.
pub(super) fn receiver(packet: &Packet) -> Ipv4Addr {
    *if packet.reporter.is_some() { packet.src.ip() } else { packet.dst.ip() }
}

/// Whether two are one packet, of which a host may have translated one end.
fn is_same(a: &Packet, b: &Packet) -> bool {
    let marks = |p: &Packet| (p.kind, p.id, p.sequence, p.length);
    // Datagrams of sockets without a peer all have the identification 0.
    let told_apart = a.id != 0
        || a.sequence != 0
        || (a.src.port(), a.dst.port()) == (b.src.port(), b.dst.port());
    marks(a) == marks(b) && (a.src == b.src || a.dst == b.dst) && told_apart
}

/// Whether a packet answers the one that a program let go.
fn answers(packet: &Packet, last: &Seen) -> bool {
    let asked = &last.it.after;
    match packet.kind {
        Kind::Error(..) => (packet.src, packet.dst) == (asked.src, asked.dst),
        Kind::EchoReply if packet.sequence != asked.sequence => false,
        Kind::SynAck | Kind::Reset | Kind::Datagram | Kind::EchoReply => {
            (packet.dst, packet.src) == (asked.src, asked.dst)
        }
        Kind::Syn | Kind::Echo | Kind::Arp => false,
    }
}
