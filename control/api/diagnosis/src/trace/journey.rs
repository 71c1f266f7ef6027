//! Reconstructs the path of one packet and its answer from the nodes' sightings. It does no IO.
//!
//! A sighting is one BPF program's record of a packet, before and after it processed the packet.
//!
//! The packet has no mark on the wire, and the nodes' clocks cannot be compared. So each step is
//! derived from the previous one: the packet that one program sent is the packet that the next
//! program received.

use std::net::IpAddr;

use mesh_types::{
    EndpointId, Mac, MacKind, NodeId,
    trace::{Action, Kind, Packet, Place, Sighting, Transport},
};

use super::{
    directory::Directory,
    plan::{Origin, Plan},
};

/// An upper bound on the steps of any path through the cluster.
const STEPS_MAX: usize = 32;
/// The destination MAC of frames for IPVS.
const IPVS: Mac = Mac([0x0a, 0, 0, 0, 0, 0]);

/// One BPF program's record of a packet, and the node that reported it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeEvent {
    pub node: NodeId,
    pub(super) sighting: Sighting,
}

/// What a BPF program did with a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fate {
    Dropped,
    /// Turned the packet into an answer to its sender.
    Reflected,
    /// Sent the packet towards another node.
    Tunnel,
    /// The BPF program delivered the packet to the task interface with this id.
    Task(EndpointId),
    /// Delivered the packet to the host's loopback.
    Own,
    /// Passed the packet to IPVS, which chooses a backend.
    Ipvs,
    /// Passed the packet to the ingress of an egress link, on the holder of an outgoing address.
    EgressLink,
    /// Left the packet to the host's network stack.
    Host,
    /// The BPF program sent the packet to the interface that the host's routing table chose.
    Routed,
    /// The BPF program saw the packet at the egress of a host interface, and let it leave.
    Out,
}

impl NodeEvent {
    pub(super) fn counted(&self, counter: &str) -> bool {
        self.sighting.counted.iter().any(|name| name == counter)
    }

    pub(super) fn fate(&self) -> Fate {
        let Sighting { action, place, before, after, .. } = &self.sighting;
        match (action, place, after.to_mac.kind()) {
            (Action::Drop, ..) => Fate::Dropped,
            (Action::Pass, Place::LinkOut, _) => Fate::Out,
            (Action::Pass, Place::EncryptedOut, _) => Fate::Tunnel,
            (Action::Pass, Place::ToTask, Some(MacKind::Endpoint(id))) => Fate::Task(id),
            (Action::Pass, ..) => Fate::Host,
            _ if after.kind != before.kind => Fate::Reflected,
            (_, Place::ToTask, _) => Fate::EgressLink,
            (.., Some(MacKind::Endpoint(id))) if id.is_egress_link() => Fate::EgressLink,
            (.., Some(MacKind::Endpoint(id))) if !self.counted("to_tunnel") => Fate::Task(id),
            _ if self.counted("mesh_out") && after.to_mac == Mac([0; 6]) => Fate::Own,
            _ if self.counted("mesh_out") => Fate::Routed,
            _ if after.to_mac == IPVS => Fate::Ipvs,
            (.., None | Some(MacKind::Gateway)) => Fate::Host,
            _ => Fate::Tunnel,
        }
    }

    /// Whether the packet was replaced by a copy for each receiver of its multicast group.
    pub(super) fn is_copied(&self) -> bool {
        self.fate() == Fate::Dropped && self.sighting.reason.is_none() && self.counted("to_local")
    }

    /// Whether the packet went to the device that carries encrypted networks.
    pub fn is_encrypted(&self) -> bool {
        self.counted("to_sealed") || self.sighting.place == Place::EncryptedOut
    }

    /// Whether this node got only a flooded copy of a packet that is meant for another node. Such a
    /// copy is not part of the path.
    ///
    /// A switch floods a frame to all its ports once the receiver's MAC has aged out, as happens
    /// with a dead node.
    pub(super) fn is_stray(&self, directory: &Directory) -> bool {
        let Sighting { place, action, before, .. } = &self.sighting;
        let addressee = || match before.tunnelled {
            true => directory.node_for(before.to_mac),
            false => directory.host_at(receiver(before)).map(|host| host.id),
        };
        (*place, *action) == (Place::LinkIn, Action::Pass)
            && addressee().is_some_and(|node| node != self.node)
    }

    /// Whether this event can be the first step of the packet that `plan` traces. `port` is the
    /// probe's source port.
    pub fn begins(&self, plan: &Plan, port: Option<u16>) -> bool {
        let Sighting { place, before: packet, action, .. } = &self.sighting;
        let at_origin = match (&plan.origin, place) {
            (Origin::Task(_, own) | Origin::Gateway(own), Place::Task) => {
                // The source MAC normally tells which task sent a packet, but the task can change
                // it. If the trace sent a probe of its own, accept any MAC: the probe's source port
                // identifies it, and is checked below.
                own.iter().any(|id| Mac::from(*id) == packet.from_mac)
                    || (port.is_some() && !packet.kind.asks_for_mac())
            }
            (Origin::Node(_), Place::LinkOut | Place::Loopback | Place::ToTask) => true,
            (Origin::Outside(_), Place::LinkIn) => {
                plan.client.is_none_or(|client| client == packet.src.ip())
            }
            _ => false,
        };
        let is_request = match (packet.kind, plan.transport) {
            // A dropped ARP request or neighbour solicitation counts as the first step, because the
            // packet itself is then never sent.
            (Kind::Arp | Kind::Solicitation, _) => *action == Action::Drop,
            (Kind::Syn, Transport::Tcp)
            | (Kind::Init, Transport::Sctp)
            | (Kind::Datagram, Transport::Udp)
            | (Kind::Echo, Transport::Echo) => {
                packet.dst.port() == plan.port && port.is_none_or(|port| port == packet.src.port())
            }
            _ => false,
        };
        at_origin
            && is_request
            && !packet.tunnelled
            && plan.origin.node().is_none_or(|node| node == self.node)
            && (plan.addresses.is_empty() || plan.addresses.contains(&packet.dst.ip()))
    }
}

/// The steps of a packet, and of its answer.
#[derive(Debug, Default)]
pub(super) struct Journey<'a> {
    pub(super) steps: Vec<&'a NodeEvent>,
    /// How many of the steps belong to the request. The rest belong to the answer.
    pub(super) request_len: usize,
}

impl<'a> Journey<'a> {
    /// Follows the packet and its answer from `first`, as far as they were seen.
    pub(super) fn starting_at(first: &'a NodeEvent, events: &'a [NodeEvent]) -> Self {
        let mut journey = Self { steps: vec![first], request_len: 0 };
        let last = journey.follow(first, events);
        journey.request_len = journey.steps.len();
        if !matches!(last.fate(), Fate::Dropped | Fate::Reflected)
            && let Some(answer) = journey.answer_to(last, events)
        {
            journey.steps.push(answer);
            journey.follow(answer, events);
        }
        journey
    }

    pub(super) fn request(&self) -> &[&'a NodeEvent] {
        &self.steps[..self.request_len]
    }

    pub(super) fn answer(&self) -> &[&'a NodeEvent] {
        &self.steps[self.request_len..]
    }

    /// Finds the first step of the answer. `last` is the final step of the request.
    fn answer_to(&self, last: &NodeEvent, events: &'a [NodeEvent]) -> Option<&'a NodeEvent> {
        // If the packet left the cluster, look for the answer on other nodes too: an answer to a
        // task's externally routed IPv6 address may enter at any node.
        let has_left = last.fate() == Fate::Out && !last.sighting.after.tunnelled;
        let enters = |NodeEvent { sighting, .. }: &NodeEvent| {
            (sighting.place, sighting.action) == (Place::LinkIn, Action::Redirect)
                && !sighting.before.tunnelled
        };
        let elsewhere = self.earliest(events, |event| {
            has_left
                && event.node != last.node
                && enters(event)
                && answers(&event.sighting.before, last)
        });
        elsewhere.or_else(|| {
            self.earliest(events, |event| {
                event.node == last.node && answers(&event.sighting.before, last)
            })
        })
    }

    /// Appends the steps that follow `last`, and returns the final step.
    fn follow(&mut self, mut last: &'a NodeEvent, events: &'a [NodeEvent]) -> &'a NodeEvent {
        while self.steps.len() < STEPS_MAX
            && let Some(next) = self.next_step(last, events)
        {
            self.steps.push(next);
            last = next;
        }
        last
    }

    /// The earliest event that satisfies `fits` and comes after the path's existing steps. Times
    /// are compared only with steps on the event's own node, because the nodes' clocks differ.
    fn earliest(
        &self,
        events: &'a [NodeEvent],
        fits: impl Fn(&NodeEvent) -> bool,
    ) -> Option<&'a NodeEvent> {
        let is_later = |event: &NodeEvent| {
            self.steps
                .iter()
                .all(|step| step.node != event.node || step.sighting.at_ns < event.sighting.at_ns)
        };
        events
            .iter()
            .filter(|event| fits(event) && is_later(event))
            .min_by_key(|event| event.sighting.at_ns)
    }

    fn next_step(&self, last: &NodeEvent, events: &'a [NodeEvent]) -> Option<&'a NodeEvent> {
        let sent = &last.sighting.after;
        // Matches the sent packet inside a tunnel. The first byte of the destination MAC is
        // ignored, because the packet process changes it to mark a routing mesh frame that another
        // node relayed.
        let in_tunnel = |Sighting { before, place, .. }: &Sighting| {
            let unwrapped =
                matches!(place, Place::Device | Place::EncryptedIn | Place::EncryptedOut);
            (before.tunnelled || unwrapped)
                && is_same(sent, before)
                && (sent.src, sent.dst, sent.from_mac) == (before.src, before.dst, before.from_mac)
                && sent.to_mac.0[1..] == before.to_mac.0[1..]
        };
        let plain = |it: &Sighting| !it.before.tunnelled && is_same(sent, &it.before);
        let find = |same_node: bool, places: &[Place], is_match: &dyn Fn(&Sighting) -> bool| {
            self.earliest(events, |event| {
                (event.node == last.node) == same_node
                    && places.contains(&event.sighting.place)
                    && is_match(&event.sighting)
            })
        };
        let arrives =
            || find(false, &[Place::LinkIn, Place::Device, Place::EncryptedIn], &in_tunnel);
        match last.fate() {
            Fate::Tunnel if last.sighting.place == Place::EncryptedOut => arrives(),
            Fate::Tunnel => {
                find(true, &[Place::LinkOut, Place::EncryptedOut], &in_tunnel).or_else(arrives)
            }
            Fate::Out if sent.tunnelled => arrives(),
            Fate::Out => find(false, &[Place::LinkIn], &plain),
            Fate::Host if sent.tunnelled => find(true, &[Place::Device], &in_tunnel),
            Fate::Host | Fate::Routed => find(true, &[Place::LinkOut, Place::ToTask], &plain),
            Fate::EgressLink => find(true, &[Place::Task], &plain),
            Fate::Ipvs => find(true, &[Place::Device], &plain),
            Fate::Dropped | Fate::Reflected | Fate::Task(_) | Fate::Own => None,
        }
    }
}

/// Returns the address that a packet is going to. In an ICMP error, `src` and `dst` describe the
/// quoted packet, so the error goes to `src`.
pub(super) fn receiver(packet: &Packet) -> IpAddr {
    if packet.reporter.is_some() { packet.src.ip() } else { packet.dst.ip() }
}

/// Whether two packets are the same, allowing for NAT of either the source or the destination.
fn is_same(a: &Packet, b: &Packet) -> bool {
    let identity = |p: &Packet| (p.kind, p.id, p.sequence);
    // Ignore the lengths of fragments: a host may fragment a packet, or reassemble it and fragment
    // it differently.
    let fits = a.length == b.length || a.fragment || b.fragment;
    // All datagrams from unconnected sockets have the IP identification 0, so only their ports tell
    // them apart.
    let ports_agree = a.id != 0
        || a.sequence != 0
        || (a.src.port(), a.dst.port()) == (b.src.port(), b.dst.port());
    identity(a) == identity(b) && fits && (a.src == b.src || a.dst == b.dst) && ports_agree
}

/// Whether `packet` answers the packet that was forwarded in step `last`.
fn answers(packet: &Packet, last: &NodeEvent) -> bool {
    let request = &last.sighting.after;
    match packet.kind {
        Kind::Error(..) | Kind::Error6(..) => {
            (packet.src, packet.dst) == (request.src, request.dst)
        }
        Kind::EchoReply if packet.sequence != request.sequence => false,
        Kind::SynAck
        | Kind::Reset
        | Kind::InitAck
        | Kind::Abort
        | Kind::Datagram
        | Kind::EchoReply => (packet.dst, packet.src) == (request.src, request.dst),
        Kind::Syn | Kind::Init | Kind::Echo | Kind::Arp | Kind::Solicitation => false,
    }
}
