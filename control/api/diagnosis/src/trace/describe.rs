//! Puts a traced packet's path into words: each step, the result, and advice. It does no IO.

use std::{collections::BTreeSet, net::SocketAddr};

use mesh_api::{Trace, TraceHop, TraceResult};
use mesh_types::{
    MacKind, NodeId,
    path::PathRoute,
    trace::{Kind, Packet, Place, ProbeResult, Sighting, Transport},
};

use super::{
    directory::Directory,
    firewall::{self, Firewalls},
    journey::{Fate, Journey, NodeEvent, receiver},
    plan::{Origin, Plan},
    policy::AUDITED,
};
use crate::exposure::Family;

/// Everything that a trace has collected.
pub(super) struct Evidence<'a> {
    pub(super) directory: &'a Directory,
    pub(super) plan: &'a Plan,
    pub(super) journey: Journey<'a>,
    /// Whether the trace sent its own probe packet, instead of watching existing traffic.
    pub(super) probed: bool,
    /// What the probe's socket received.
    pub(super) probe_result: Option<&'a ProbeResult>,
    /// The nodes that reported every packet matching the trace's filter. If one of these nodes did
    /// not report the traced packet, the packet did not pass through it.
    pub(super) watched: BTreeSet<NodeId>,
    pub(super) firewalls: &'a Firewalls,
}

/// The result, its summary, and advice.
type Verdict = (TraceResult, String, String);

fn verdict(result: TraceResult, summary: impl Into<String>, advice: impl Into<String>) -> Verdict {
    (result, summary.into(), advice.into())
}

const BY_PROCESS: &str = "encrypted by the packet process";

/// Names the component that encrypts an outgoing packet of an encrypted network.
fn encrypted_by(event: &NodeEvent) -> &'static str {
    if event.counted("bpf_encrypted") {
        "encrypted in BPF"
    } else if event.sighting.link == KERNEL_LINK {
        "the kernel encrypts it"
    } else {
        BY_PROCESS
    }
}

/// Names the component that decrypted an incoming packet of an encrypted network.
fn decrypted_by(event: &NodeEvent) -> &'static str {
    if event.counted("bpf_decrypted") {
        "decrypted in BPF"
    } else if event.sighting.link == KERNEL_LINK {
        "decrypted by the kernel"
    } else {
        "decrypted by the packet process"
    }
}

/// The name of the device that carries encrypted networks when the kernel does the encryption. When
/// the packet process does it, they use a TAP with a different name.
const KERNEL_LINK: &str = "mesh-esp";

impl Evidence<'_> {
    pub(super) fn describe(&self) -> Trace {
        let Journey { steps, request_len } = &self.journey;
        let final_verdict =
            steps.last().map_or_else(|| self.unseen_verdict(), |last| self.final_verdict(last));
        let hidden = self.hidden_by_subnet();
        let inside = self.plan.subnet.iter().filter(|_| hidden.is_none());
        let inside = inside.map(|subnet| format!("{subnet}, so the packet stays in the cluster"));
        let notes = self.plan.shared_alias.iter().cloned().chain(inside).collect();
        let cause = hidden.or_else(|| self.stopped_by_firewall(final_verdict.0));
        let (result, summary, advice) = self.with_closed_port(cause.unwrap_or(final_verdict));
        let reason = steps.last().filter(|_| result == TraceResult::Dropped).map(|last| {
            last.sighting
                .reason
                .as_ref()
                .map_or("too_big_sent", |reason| reason.name.as_str())
                .to_owned()
        });
        let has_returned = matches!(result, TraceResult::Answered | TraceResult::Refused);
        let ends = steps.first().zip(self.journey.answer().last());
        let ends = ends.filter(|(first, last)| has_returned && first.node == last.node);
        let hop = |(index, event): (usize, &&NodeEvent)| {
            self.hop(event, steps.get(index + 1).copied(), index >= *request_len)
        };
        self.with_rules(Trace {
            from: self.plan.from.clone(),
            to: self.plan.to.clone(),
            family: self.plan.family.to_string(),
            steps: steps.iter().enumerate().map(hop).collect(),
            result,
            node: steps.last().map(|last| self.directory.node_name(last.node)).unwrap_or_default(),
            reason: reason.unwrap_or_default(),
            summary,
            advice,
            round_trip: ends.map(|(first, last)| {
                last.sighting.at_ns.saturating_sub(first.sighting.at_ns) / 1000
            }),
            unwatched: Vec::new(),
            notes,
        })
    }

    /// The verdict if the destination address is in the sender's own subnet, but no endpoint there
    /// has it.
    fn hidden_by_subnet(&self) -> Option<Verdict> {
        let subnet = self.plan.subnet.as_ref().filter(|subnet| !subnet.is_taken)?;
        let last = self.journey.steps.last()?;
        // A packet to an unused address in the subnet ends in one of two ways. Usually the sender's
        // ARP request or neighbour solicitation is dropped. But on a task's default-route interface
        // (`gw0`), such requests are always answered, and the packet itself is dropped with the
        // reason `gateway_peer`.
        let is_on_link = last.sighting.before.kind.asks_for_mac()
            || last.sighting.reason.as_ref().is_some_and(|it| it.name == "gateway_peer");
        (is_on_link && last.fate() == Fate::Dropped).then(|| {
            let summary = format!("{subnet}, where nobody answers for that address");
            verdict(TraceResult::Dropped, summary, subnet.advice())
        })
    }

    /// The verdict if the kernel has reported which nftables chain stopped the packet or its
    /// answer.
    fn stopped_by_firewall(&self, result: TraceResult) -> Option<Verdict> {
        let verb = match result {
            TraceResult::Answered | TraceResult::Delivered | TraceResult::Dropped => return None,
            TraceResult::Refused => "rejected",
            _ => "dropped",
        };
        let after = |steps: &[&NodeEvent], is_answer| {
            let last = steps.last().filter(|it| matches!(it.fate(), Fate::Host | Fate::Own))?;
            Some((
                last.node,
                self.firewalls.find_for_packet(last.node, &last.sighting.after, is_answer)?,
            ))
        };
        let (node, (drop, is_answer)) = match self.plan.origin {
            // The nftables output chain can drop a packet from the host before any BPF program sees
            // it. Look for such a drop only if the trace sent its own probe, because the drops are
            // then filtered by the probe's source port. Otherwise the dropped packet could be
            // another sender's.
            Origin::Node(node) if self.probed && self.journey.steps.is_empty() => {
                let to = SocketAddr::new(*self.plan.addresses.first()?, self.plan.port);
                (node, (self.firewalls.find(node, |it| it.dst == to)?, false))
            }
            _ => after(self.journey.answer(), true)
                .or_else(|| after(self.journey.request(), false))?,
        };
        let action = format!("{verb} the {}", if is_answer { "answer" } else { "packet" });
        let (summary, advice) = firewall::describe(&self.directory.node_name(node), &action, drop);
        Some((result, summary, advice))
    }

    /// If the port is not published at the destination address, adds that explanation to the
    /// verdict. Leaves the verdict unchanged if the packet's path shows another cause.
    fn with_closed_port(&self, (result, summary, advice): Verdict) -> Verdict {
        let Some((reason, remedy)) = &self.plan.closed else { return (result, summary, advice) };
        let advice = match self.journey.request().last() {
            None if result == TraceResult::Unseen => format!("{remedy}; or else {advice}"),
            Some(last) if last.fate() == Fate::Host && self.is_for_host(last) => remedy.clone(),
            _ => return (result, summary, advice),
        };
        (result, format!("{summary}; {reason}"), advice)
    }

    fn hop(&self, event: &NodeEvent, next: Option<&NodeEvent>, answer: bool) -> TraceHop {
        let Sighting { place, link, program, before, counted, .. } = &event.sighting;
        let at = match (place, before.from_mac.kind()) {
            (Place::Task, Some(MacKind::Endpoint(id))) => self.directory.task_name(id),
            _ => link.clone(),
        };
        let (source, destination) = ends(before);
        TraceHop {
            answer,
            node: self.directory.node_name(event.node),
            at,
            program: program.clone(),
            packet: before.kind.to_string(),
            source,
            destination,
            size: before.length,
            counters: counted.clone(),
            decision: self.decision(event, next, answer),
        }
    }

    /// Describes in order what a BPF program did with the packet. `next` is the following step.
    fn decision(&self, event: &NodeEvent, next: Option<&NodeEvent>, answer: bool) -> String {
        let Sighting { place, before, after, reason, .. } = &event.sighting;
        let fate = event.fate();
        let unwrapped = *place == Place::LinkIn && before.tunnelled && fate != Fate::Host;
        let enters = event.counted("mesh_in");
        // The counter `mesh_in` counts packets to published ports, and also packets to routed
        // addresses (tasks' IPv6 addresses that external clients reach directly). Tell the two
        // apart by the destination.
        //
        // Check the source too. If a packet from a routed address is refused, the refusal goes back
        // to that address, and so also counts as `mesh_in`.
        let has_task = |address| self.directory.routed_at(address).is_some();
        let is_refusal = reason.is_some() && has_task(before.src.ip());
        let is_routed = enters && (is_refusal || has_task(receiver(before)));
        let notes = [
            (before.fragment, "first fragment"),
            (*place == Place::EncryptedIn, decrypted_by(event)),
            (unwrapped, "from the tunnel"),
            (enters && !is_routed, "published port"),
            (is_routed, "routed address"),
            (event.counted("mesh_rebalanced"), "its backend is gone"),
            (event.counted("flow_new"), "new flow"),
            (event.counted("flow_table_full"), "flow table full"),
            (event.counted("host_answer"), "answers the host"),
            (event.counted(AUDITED), "audited"),
        ];
        let mut parts: Vec<String> = notes
            .into_iter()
            .filter(|(applies, _)| *applies)
            .map(|(_, note)| note.to_owned())
            .collect();
        if !matches!(fate, Fate::Dropped | Fate::Reflected) {
            let (old, new) = (ends(before), ends(after));
            parts.extend((old.0 != new.0).then(|| format!("source becomes {}", new.0)));
            parts.extend((old.1 != new.1).then(|| format!("destination becomes {}", new.1)));
        }
        parts.extend(reason.iter().map(|reason| format!("dropped ({})", reason.name)));
        parts.extend(match fate {
            Fate::Dropped => event.is_copied().then(|| "copied to the listeners".to_owned()),
            Fate::Reflected => Some(format!("answered in place: {}", describe_icmp(after))),
            Fate::Tunnel if *place == Place::EncryptedOut => Some(encrypted_by(event).to_owned()),
            Fate::Tunnel => {
                let recipient = match after.to_mac.kind() {
                    Some(MacKind::Endpoint(id) | MacKind::MeshForward(id)) => {
                        format!(", for {}", self.directory.task_name(id))
                    }
                    _ => String::new(),
                };
                let kind = if event.is_encrypted() { "encrypted" } else { "clear" };
                let through = match self.route(event) {
                    Some(PathRoute::Relayed { name, .. }) => format!(" through the relay {name}"),
                    _ => String::new(),
                };
                Some(format!("{kind} tunnel to {}{through}{recipient}", self.next_name(event)))
            }
            Fate::Task(id) => Some(format!("delivered to {}", self.directory.task_name(id))),
            Fate::Own => Some("delivered to the host".to_owned()),
            Fate::Host if after.tunnelled => Some("left to the host's VXLAN device".to_owned()),
            Fate::Host => Some("left to the host".to_owned()),
            Fate::EgressLink => Some("outgoing address, given to its link".to_owned()),
            Fate::Ipvs => Some("published port, given to IPVS".to_owned()),
            Fate::Routed if answer => Some("routed to the client".to_owned()),
            Fate::Routed => Some("routed to the outside".to_owned()),
            Fate::Out if after.tunnelled => Some("leaves in VXLAN".to_owned()),
            Fate::Out => Some("leaves".to_owned()),
        });
        if event.counted("tunnel_fragmented") {
            parts.push("the tunnel's packet is fragmented".to_owned());
        }
        // If the trace's next step decrypts the packet but this step shows no encryption, infer
        // that the packet process encrypted it. A BPF program on the TAP's egress normally reports
        // that step, but it does not run while encryption in BPF is off.
        let was_decrypted = next.is_some_and(|next| next.sighting.place == Place::EncryptedIn);
        if was_decrypted && *place != Place::EncryptedOut && self.watched.contains(&event.node) {
            parts.push(BY_PROCESS.to_owned());
        }
        parts.join(", ")
    }

    /// The node that a packet is on its way to.
    fn next_node(&self, event: &NodeEvent) -> Option<NodeId> {
        let after = &event.sighting.after;
        match event.fate() {
            Fate::Out if !after.tunnelled => {
                self.directory.host_at(receiver(after)).map(|host| host.id)
            }
            Fate::Tunnel | Fate::Out => self.directory.node_for(after.to_mac),
            _ => None,
        }
    }

    /// Whether an encrypted packet goes to the next node directly or through a relay node. Returns
    /// `None` if the sending node has not reported its route.
    fn route(&self, event: &NodeEvent) -> Option<&PathRoute> {
        let next = self.next_node(event).filter(|_| event.is_encrypted())?;
        self.directory.routes.get(&(event.node, next))
    }

    fn next_name(&self, event: &NodeEvent) -> String {
        self.next_node(event)
            .map_or("another node".to_owned(), |node| self.directory.node_name(node))
    }

    /// The verdict if no BPF program saw the packet.
    fn unseen_verdict(&self) -> Verdict {
        let from = &self.plan.from;
        let advice = match (&self.plan.origin, self.probed) {
            (Origin::Task(..), true) if self.plan.family == Family::V6 => {
                "check the task's own routes and firewall; it has outbound IPv6 access only on a \
                 network with `--ipv6` that is not internal"
            }
            (Origin::Task(..), true) => {
                "check the task's own routes and firewall; if all its networks are internal, it \
                 has no outbound access"
            }
            (Origin::Node(_), true) => {
                "check the host's routes, its firewall's output chain and `ip neigh`; only links \
                 in `publish_on` are watched"
            }
            (Origin::Outside(_), _) => {
                "if the client did call, the packet was lost before the cluster, or arrived on a \
                 link that is not in `publish_on`; behind NAT it has another address, so trace \
                 from `any`"
            }
            (Origin::Gateway(_), _) => {
                "if the host did open a new connection, check its route, the gateway's tunnel, and \
                 that the gateway forwards without masquerade"
            }
            (_, false) => {
                "for TCP, only new connections are seen; without --watch a packet is sent for you"
            }
        };
        let summary = match self.probe_result {
            Some(ProbeResult::Unsent(reason)) => format!("{from} could not send it: {reason}"),
            Some(ProbeResult::Error(reason)) => {
                format!("{from} got an error before the packet left: {reason}")
            }
            Some(ProbeResult::Answer) => {
                let summary = "an answer arrived by a path that mesh cannot trace";
                return verdict(TraceResult::Answered, summary, "");
            }
            Some(ProbeResult::Refused) => {
                let summary = "it was refused before any of mesh's BPF programs saw it";
                return verdict(TraceResult::Refused, summary, advice);
            }
            None if self.probed => format!("it never left {from}"),
            None => "no such packet arrived in time".to_owned(),
        };
        verdict(TraceResult::Unseen, summary, advice)
    }

    fn final_verdict(&self, last: &NodeEvent) -> Verdict {
        let (node, answer) = (self.directory.node_name(last.node), self.journey.answer());
        let subject = if answer.is_empty() { "the packet" } else { "the answer" };
        let (after, fate) = (&last.sighting.after, last.fate());
        if let Some(reason) = &last.sighting.reason {
            let summary = format!("{node} dropped {subject} as `{}`: {}", reason.name, reason.what);
            return verdict(TraceResult::Dropped, summary, &reason.remedy);
        }
        if last.is_copied() {
            let summary =
                format!("{node} copied it to its own tasks, and to the nodes with a listener");
            let advice =
                "the copies are not followed: trace to one task to check its path and rules";
            return verdict(TraceResult::Delivered, summary, advice);
        }
        if fate == Fate::Reflected && after.kind.is_too_big() {
            let (size, mtu) = (last.sighting.before.length, after.sequence);
            let summary =
                format!("{subject} has {size} bytes, but the path MTU from {node} is {mtu}");
            let advice = "its sender was notified, and should send smaller packets; `meshctl \
                 doctor network` shows what passes";
            return verdict(TraceResult::Dropped, summary, advice);
        }
        if fate == Fate::Reflected && after.kind != Kind::EchoReply {
            let summary = format!("{node} refused {subject} itself: {}", describe_icmp(after));
            return verdict(TraceResult::Refused, summary, format!("check the routes of {node}"));
        }
        if fate == Fate::Reflected {
            let summary = format!("{node} answers pings to this address itself: no task saw it");
            return verdict(TraceResult::Answered, summary, "name a port to reach a task");
        }
        let outside = matches!(self.plan.origin, Origin::Outside(_));
        let reached_sender = !answer.is_empty()
            && match fate {
                Fate::Task(_) | Fate::Own => true,
                Fate::Host => !after.tunnelled && self.plan.origin.node() == Some(last.node),
                Fate::Out => !after.tunnelled && outside,
                _ => false,
            };
        // The kernel does not deliver every ICMP error to the probe's socket. So an ICMP error
        // counts as an answer if the trace saw it reach the sender, even if the socket received
        // nothing.
        let is_error = after.kind.is_error();
        let received =
            self.probe_result.is_some_and(|received| !matches!(received, ProbeResult::Unsent(_)));
        if received || (reached_sender && (!self.probed || is_error)) {
            return self.answered_verdict();
        }
        let next = self.next_node(last);
        let tunnelled = fate == Fate::Tunnel || (fate == Fate::Out && after.tunnelled);
        let is_unwatched = |node: NodeId| !self.watched.contains(&node);
        if next.map_or(tunnelled, is_unwatched) {
            let to = self.next_name(last);
            let summary = format!("{node} sent {subject} to {to}, where it could not be followed");
            return verdict(TraceResult::Unknown, summary, format!("check the counters of {to}"));
        }
        if is_unwatched(last.node) {
            let summary =
                format!("{subject} was last seen on {node}, which did not report all its events");
            return verdict(TraceResult::Unknown, summary, "trace again");
        }
        if next.is_some() {
            self.lost_between(last, subject)
        } else {
            self.stopped_verdict(last, subject)
        }
    }

    /// The verdict if the sender got an answer of any kind.
    fn answered_verdict(&self) -> Verdict {
        let Some(last_request) = self.journey.request().last() else {
            return self.unseen_verdict();
        };
        let (node, request) =
            (self.directory.node_name(last_request.node), &last_request.sighting.after);
        let port = request.dst.port();
        let (family_note, bind) = match self.plan.family {
            Family::V4 => ("", "0.0.0.0, not at 127.0.0.1"),
            Family::V6 => (" with IPv6", "[::]: a socket at 0.0.0.0 accepts only IPv4"),
        };
        let is_forwarded = self.directory.workloads.gateway_to(request.dst.ip()).is_some();
        // A retransmission is balanced anew if its backend has been ejected meanwhile.
        let was_ignored = self.plan.transport.connects()
            && self.journey.answer().is_empty()
            && self.watched.contains(&last_request.node);
        let (responder, advice) = match last_request.fate() {
            Fate::Task(id) if was_ignored && !is_forwarded => (
                format!("{} on {node} did not answer; another task", self.directory.task_name(id)),
                "`meshctl doctor service` checks each task".to_owned(),
            ),
            Fate::Task(id) if !is_forwarded => (
                format!("{} on {node}", self.directory.task_name(id)),
                format!(
                    "check the port number; if {port} is right, have the task's program listen on \
                     it at {bind}"
                ),
            ),
            Fate::Host if self.is_for_host(last_request) => (
                format!("the host of {node}"),
                "`meshctl service ls` shows the published ports; the port of a service without \
                 replicas is left to the host"
                    .to_owned(),
            ),
            _ => (
                request.dst.ip().to_string(),
                "see what listens there, and whether a firewall on the way rejects the \
                 packet"
                    .to_owned(),
            ),
        };
        let answer = self.journey.answer().first().map(|event| &event.sighting.before);
        // A closed TCP or SCTP port answers with RST or ABORT, not with ICMP. So an ICMP refusal
        // comes from a firewall, or from IPVS without a backend.
        let connects = self.plan.transport.connects();
        let is_filtered = connects && last_request.fate() != Fate::Ipvs;
        let protocol = if self.plan.transport == Transport::Sctp { "SCTP" } else { "TCP" };
        let is_refusal = match answer.map(|packet| packet.kind) {
            Some(kind) => matches!(kind, Kind::Reset | Kind::Abort) || kind.is_port_unreachable(),
            None => self.probe_result == Some(&ProbeResult::Refused),
        };
        let never_left = last_request.fate() == Fate::Host
            && !self.is_for_host(last_request)
            && self.watched.contains(&last_request.node);
        let (result, mut summary, advice) =
            match (answer.map(|packet| packet.kind), self.probe_result) {
                (Some(kind), _) if kind.is_port_unreachable() && is_filtered => verdict(
                    TraceResult::Refused,
                    format!("a firewall rejected it, at {responder} or on the way there"),
                    format!("let that firewall pass {protocol} port {port}"),
                ),
                (None, Some(ProbeResult::Refused)) if never_left => verdict(
                    TraceResult::Refused,
                    format!("the firewall of {node} rejected it: it was not seen to leave"),
                    format!(
                        "on {node}, let the forward chain pass tasks' packets; but if the route to \
                     {responder} uses no link in `publish_on`, see what listens there"
                    ),
                ),
                _ if is_refusal => {
                    let summary = format!(
                        "{responder} refused it: nothing listens on port {port}{family_note}"
                    );
                    verdict(TraceResult::Refused, summary, advice)
                }
                (Some(kind), _) if kind.is_error() => {
                    let report = answer.map(|packet| {
                        format!("{} reports: {}", ends(packet).0, describe_icmp(packet))
                    });
                    let advice = "check the routes, links and firewall of that machine";
                    verdict(TraceResult::Refused, report.unwrap_or_default(), advice)
                }
                (None, Some(ProbeResult::Error(reason))) => {
                    let advice = format!("check the routes, links and firewall of {node}");
                    verdict(
                        TraceResult::Refused,
                        format!("the sender got an error: {reason}"),
                        advice,
                    )
                }
                _ if connects => verdict(
                    TraceResult::Answered,
                    format!("{responder} accepted the connection"),
                    "",
                ),
                _ => verdict(TraceResult::Answered, format!("{responder} answered"), ""),
            };
        let gaps = [Some(last_request), self.journey.answer().last()].into_iter().flatten();
        for event in gaps.filter(|event| self.next_node(event).is_some()) {
            let (from, to) = (self.directory.node_name(event.node), self.next_name(event));
            let watched = self.next_node(event).is_some_and(|node| self.watched.contains(&node));
            summary += &match watched {
                true => format!(
                    "; but only after a retransmission: the first was lost between {from} and {to}"
                ),
                false => format!("; the steps on {to} were not traced"),
            };
        }
        (result, summary, advice)
    }

    /// Whether a packet that was passed to a host's network stack is addressed to that host.
    fn is_for_host(&self, event: &NodeEvent) -> bool {
        let own = self
            .directory
            .host_at(receiver(&event.sighting.after))
            .is_some_and(|at| at.id == event.node);
        own || matches!(event.sighting.place, Place::LinkIn | Place::Loopback)
    }

    /// The verdict if the packet was lost between two nodes: one sent it, and the other was
    /// watching but never saw it.
    fn lost_between(&self, last: &NodeEvent, subject: &str) -> Verdict {
        let (from, to) = (self.directory.node_name(last.node), self.next_name(last));
        let Sighting { after, link, .. } = &last.sighting;
        let mtu_hint = match after.length {
            0..=1200 => String::new(),
            size => format!(
                "; if smaller packets pass, a link between them cannot carry {size} bytes plus the \
                 tunnel's headers"
            ),
        };
        let (summary, advice) = if last.is_encrypted() {
            let path = match self.route(last) {
                Some(PathRoute::Relayed { name, .. }) => format!(
                    "from {from} and {to} to their relay {name}, also in the hosts' firewalls"
                ),
                Some(PathRoute::NoRelay) => {
                    format!("from {from} and {to} to a manager, because no relay joins them")
                }
                Some(PathRoute::Direct) | None => {
                    format!("from {from} to {to}, also in the firewalls of both hosts")
                }
            };
            (
                format!(
                    "{subject} went into the encrypted tunnel on {from} and never came out on {to}"
                ),
                format!(
                    "let UDP 4500 (or your `esp_port`) pass {path}; `meshctl network stats` shows \
                     their keys and drops"
                ),
            )
        } else if last.fate() == Fate::Tunnel {
            (
                format!("{subject} went into the tunnel to {to} and never left {from}"),
                format!("on {from}, check the route to {to}, `ip neigh`, and the output chain"),
            )
        } else {
            let port = match after.tunnelled {
                true => "UDP 4789 (or your `--data-path-port`)".to_owned(),
                false => format!("packets to {}", ends(after).1),
            };
            (
                format!("{subject} left {from} by {link} and never reached {to}"),
                format!("let {port} pass from {from} to {to}: check the network between them"),
            )
        };
        verdict(TraceResult::Lost, summary, advice + &mtu_hint)
    }

    /// The trace's verdict if the packet was last seen at step `last`, and was not on its way to
    /// another node.
    fn stopped_verdict(&self, last: &NodeEvent, subject: &str) -> Verdict {
        use TraceResult::{Delivered, Lost, Unanswered, Unknown};
        let node = self.directory.node_name(last.node);
        let Sighting { after, link, place, .. } = &last.sighting;
        let (to, is_request) = (receiver(after), self.journey.answer().is_empty());
        let checks = format!("on {node}, check `ip route get {to}`, `ip neigh`");
        let forward = match self.firewalls.dropped_nothing(last.node) {
            true => format!("nftables reported no drop: {checks} and any rules of iptables-legacy"),
            false => format!("{checks} and the firewall's forward chain"),
        };
        match last.fate() {
            Fate::Task(id) if is_request => {
                let task = format!("{} on {node}", self.directory.task_name(id));
                if self.plan.transport == Transport::Udp {
                    return verdict(
                        Delivered,
                        format!("it reached {task}, which sent no answer"),
                        "",
                    );
                }
                verdict(
                    Unanswered,
                    format!("{task} got the packet and did not answer"),
                    "`meshctl doctor service` shows whether its program still accepts connections; \
                     if it does, check the task's own firewall and routes",
                )
            }
            Fate::Task(_) | Fate::Own => verdict(
                Lost,
                format!("the answer was delivered to {}, but not to its socket", self.plan.from),
                "check the sender's own firewall",
            ),
            Fate::Out => verdict(
                if is_request { Unanswered } else { Lost },
                format!("{subject} left {node} by {link} for {to}, and nothing came back"),
                format!("it has left the cluster: check the path to {to}, and that machine"),
            ),
            Fate::Ipvs => verdict(
                Lost,
                format!("{node} passed {subject} to IPVS, which never returned it"),
                format!("check `meshctl status` and meshd's log on {node}"),
            ),
            Fate::Routed => verdict(
                Lost,
                format!("{subject} never left {node}"),
                format!("on {node}, check `ip route get {to}` and `ip neigh`"),
            ),
            Fate::Host if after.tunnelled => verdict(
                Lost,
                format!(
                    "{subject} reached {node}, whose host did not deliver it to the VXLAN device"
                ),
                format!("let the firewall of {node} accept UDP 4789 (or your `--data-path-port`)"),
            ),
            Fate::Host if !is_request && *place == Place::LinkIn => verdict(
                Lost,
                format!(
                    "the answer reached {node}, whose host did not deliver it to {}",
                    self.plan.from
                ),
                format!(
                    "on {node}, let the firewall pass answers, in its input and forward chains"
                ),
            ),
            Fate::Host if !self.is_for_host(last) => {
                verdict(Lost, format!("the host of {node} did not forward {subject}"), forward)
            }
            Fate::Host if *place == Place::Task && !self.probed => verdict(
                Unknown,
                format!(
                    "the host of {node} got it; its answers to tasks bypass mesh's BPF programs"
                ),
                "trace without --watch",
            ),
            _ => verdict(
                Unanswered,
                format!("it is not for a published port of {node}, and the host did not answer"),
                "`meshctl service ls` shows the published ports, and `meshctl status` those that a \
                 host program holds; otherwise check the host's firewall",
            ),
        }
    }
}

/// Formats a packet's source and destination, with ports if its protocol has them.
fn ends(packet: &Packet) -> (String, String) {
    let kind = packet.kind;
    let ports = !matches!(kind, Kind::Echo | Kind::EchoReply) && !kind.asks_for_mac();
    let display = |end: SocketAddr| if ports { end.to_string() } else { end.ip().to_string() };
    match packet.reporter {
        Some(reporter) => (reporter.to_string(), receiver(packet).to_string()),
        None => (display(packet.src), display(packet.dst)),
    }
}

/// Describes an ICMP message.
fn describe_icmp(packet: &Packet) -> String {
    match packet.kind {
        kind if kind.is_too_big() => format!("{kind} (MTU {})", packet.sequence),
        kind => kind.to_string(),
    }
}
