//! Describes a journey: each step, the result, and advice. It does no IO.

use std::{collections::BTreeSet, net::SocketAddr};

use mesh_api::{Trace, TraceHop, TraceResult};
use mesh_types::{
    MacKind, NodeId,
    path::PathRoute,
    trace::{Heard, Kind, Packet, Place, Sighting, Transport},
};

use super::{
    directory::Directory,
    firewall::{self, Firewalls},
    journey::{Fate, Journey, Seen, receiver},
    plan::{Origin, Plan},
    policy::AUDITED,
};
use crate::doctor::exposure::Family;

/// All that is known of a trace.
pub(super) struct Facts<'a> {
    pub(super) all: &'a Directory,
    pub(super) plan: &'a Plan,
    pub(super) journey: Journey<'a>,
    /// Whether the trace sent the packet itself.
    pub(super) probed: bool,
    /// What the probe's socket received.
    pub(super) heard: Option<&'a Heard>,
    /// The nodes that reported all their sightings. Only for them does a missing sighting mean
    /// anything.
    pub(super) watched: BTreeSet<NodeId>,
    pub(super) firewalls: &'a Firewalls,
}

/// The result, its summary, and advice.
type Verdict = (TraceResult, String, String);

fn verdict(result: TraceResult, summary: impl Into<String>, advice: impl Into<String>) -> Verdict {
    (result, summary.into(), advice.into())
}

const BY_PROCESS: &str = "encrypted by the packet process";

/// Says who encrypts a packet that leaves by the encrypted link.
fn encrypted(seen: &Seen) -> &'static str {
    if seen.counted("bpf_encrypted") {
        "encrypted in BPF"
    } else if seen.it.link == KERNEL_LINK {
        "the kernel encrypts it"
    } else {
        BY_PROCESS
    }
}

/// Says who decrypted a packet that arrives on the encrypted link.
fn decrypted(seen: &Seen) -> &'static str {
    if seen.counted("bpf_decrypted") {
        "decrypted in BPF"
    } else if seen.it.link == KERNEL_LINK {
        "decrypted by the kernel"
    } else {
        "decrypted by the packet process"
    }
}

/// The encrypted link of the kernel backend. Any other is the packet process's TAP.
const KERNEL_LINK: &str = "mesh-esp";

impl Facts<'_> {
    pub(super) fn describe(&self) -> Trace {
        let Journey { steps, out } = &self.journey;
        let ended = steps.last().map_or_else(|| self.unseen(), |last| self.ended(last));
        let hidden = self.hidden_by_subnet();
        let inside = self.plan.subnet.iter().filter(|_| hidden.is_none());
        let inside = inside.map(|subnet| format!("{subnet}, so the packet stays in the cluster"));
        let notes = self.plan.shared_alias.iter().cloned().chain(inside).collect();
        let cause = hidden.or_else(|| self.stopped_by_firewall(ended.0));
        let (result, summary, advice) = self.with_closed_port(cause.unwrap_or(ended));
        let reason = steps.last().filter(|_| result == TraceResult::Dropped).map(|last| {
            last.it.reason.as_ref().map_or("too_big_sent", |reason| reason.name.as_str()).to_owned()
        });
        let back = matches!(result, TraceResult::Answered | TraceResult::Refused);
        let ends = steps.first().zip(self.journey.answer().last());
        let ends = ends.filter(|(first, last)| back && first.node == last.node);
        let hop =
            |(at, seen): (usize, &&Seen)| self.hop(seen, steps.get(at + 1).copied(), at >= *out);
        self.with_rules(Trace {
            from: self.plan.from.clone(),
            to: self.plan.to.clone(),
            family: self.plan.family.to_string(),
            steps: steps.iter().enumerate().map(hop).collect(),
            result,
            node: steps.last().map(|last| self.all.node_name(last.node)).unwrap_or_default(),
            reason: reason.unwrap_or_default(),
            summary,
            advice,
            round_trip: ends
                .map(|(first, last)| last.it.at_ns.saturating_sub(first.it.at_ns) / 1000),
            unwatched: Vec::new(),
            notes,
        })
    }

    /// The verdict if the address is in the sender's own subnet, but no endpoint there has it.
    fn hidden_by_subnet(&self) -> Option<Verdict> {
        let subnet = self.plan.subnet.as_ref().filter(|subnet| !subnet.is_taken)?;
        let last = self.journey.steps.last()?;
        // On `gw0` every address resolves, so there the packet itself is dropped.
        let is_on_link = last.it.before.kind.asks_for_mac()
            || last.it.reason.as_ref().is_some_and(|it| it.name == "gateway_peer");
        (is_on_link && last.fate() == Fate::Dropped).then(|| {
            let summary = format!("{subnet}, where nobody answers for that address");
            verdict(TraceResult::Dropped, summary, subnet.advice())
        })
    }

    /// The verdict if the kernel has reported which chain stopped the packet or its answer.
    fn stopped_by_firewall(&self, result: TraceResult) -> Option<Verdict> {
        let verb = match result {
            TraceResult::Answered | TraceResult::Delivered | TraceResult::Dropped => return None,
            TraceResult::Refused => "rejected",
            _ => "dropped",
        };
        let after = |steps: &[&Seen], is_answer| {
            let last = steps.last().filter(|it| matches!(it.fate(), Fate::Host | Fate::Own))?;
            Some((last.node, self.firewalls.after(last.node, &last.it.after, is_answer)?))
        };
        let (node, (drop, is_answer)) = match self.plan.origin {
            // A host's own packet passes its output chain before any program sees it. Only a
            // probe's filter has the source port, which rules out other senders.
            Origin::Node(node) if self.probed && self.journey.steps.is_empty() => {
                let to = SocketAddr::new(*self.plan.addresses.first()?, self.plan.port);
                (node, (self.firewalls.find(node, |it| it.dst == to)?, false))
            }
            _ => after(self.journey.answer(), true)
                .or_else(|| after(self.journey.request(), false))?,
        };
        let action = format!("{verb} the {}", if is_answer { "answer" } else { "packet" });
        let (summary, advice) = firewall::describe(&self.all.node_name(node), &action, drop);
        Some((result, summary, advice))
    }

    /// Adds to a verdict that the port is not published at the address that was called, unless the
    /// packet's path shows that something else happened to it.
    fn with_closed_port(&self, (result, summary, advice): Verdict) -> Verdict {
        let Some((why, remedy)) = &self.plan.closed else { return (result, summary, advice) };
        let advice = match self.journey.request().last() {
            None if result == TraceResult::Unseen => format!("{remedy}; or else {advice}"),
            Some(last) if last.fate() == Fate::Host && self.is_for_host(last) => remedy.clone(),
            _ => return (result, summary, advice),
        };
        (result, format!("{summary}; {why}"), advice)
    }

    fn hop(&self, seen: &Seen, next: Option<&Seen>, answer: bool) -> TraceHop {
        let Sighting { place, link, program, before, counted, .. } = &seen.it;
        let at = match (place, before.from_mac.kind()) {
            (Place::Task, Some(MacKind::Endpoint(id))) => self.all.task_name(id),
            _ => link.clone(),
        };
        let (source, destination) = ends(before);
        TraceHop {
            answer,
            node: self.all.node_name(seen.node),
            at,
            program: program.clone(),
            packet: before.kind.to_string(),
            source,
            destination,
            size: before.length,
            counters: counted.clone(),
            decision: self.decision(seen, next, answer),
        }
    }

    /// Describes a program's actions in their order. `next` is the following step.
    fn decision(&self, seen: &Seen, next: Option<&Seen>, answer: bool) -> String {
        let Sighting { place, before, after, reason, .. } = &seen.it;
        let fate = seen.fate();
        let unwrapped = *place == Place::LinkIn && before.tunnelled && fate != Fate::Host;
        let enters = seen.counted("mesh_in");
        // A routed task's refused packet comes back as the refusal, so it counts as entering too.
        let has_task = |address| self.all.routed_at(address).is_some();
        let is_refusal = reason.is_some() && has_task(before.src.ip());
        let is_routed = enters && (is_refusal || has_task(receiver(before)));
        let notes = [
            (before.fragment, "first fragment"),
            (*place == Place::SealedIn, decrypted(seen)),
            (unwrapped, "from the tunnel"),
            (enters && !is_routed, "published port"),
            (is_routed, "routed address"),
            (seen.counted("mesh_rebalanced"), "its backend is gone"),
            (seen.counted("flow_new"), "new flow"),
            (seen.counted("flow_table_full"), "flow table full"),
            (seen.counted("host_answer"), "answers the host"),
            (seen.counted(AUDITED), "audited"),
        ];
        let mut said: Vec<String> =
            notes.into_iter().filter(|(so, _)| *so).map(|(_, note)| note.to_owned()).collect();
        if !matches!(fate, Fate::Dropped | Fate::Turned) {
            let (was, is) = (ends(before), ends(after));
            said.extend((was.0 != is.0).then(|| format!("source becomes {}", is.0)));
            said.extend((was.1 != is.1).then(|| format!("destination becomes {}", is.1)));
        }
        said.extend(reason.iter().map(|reason| format!("dropped ({})", reason.name)));
        said.extend(match fate {
            Fate::Dropped => None,
            Fate::Turned => Some(format!("answered in place: {}", error(after))),
            Fate::Tunnel if *place == Place::SealedOut => Some(encrypted(seen).to_owned()),
            Fate::Tunnel => {
                let whom = match after.to_mac.kind() {
                    Some(MacKind::Endpoint(id) | MacKind::MeshForward(id)) => {
                        format!(", for {}", self.all.task_name(id))
                    }
                    _ => String::new(),
                };
                let how = if seen.is_encrypted() { "encrypted" } else { "clear" };
                let through = match self.route(seen) {
                    Some(PathRoute::Relayed { name, .. }) => format!(" through the relay {name}"),
                    _ => String::new(),
                };
                Some(format!("{how} tunnel to {}{through}{whom}", self.next_name(seen)))
            }
            Fate::Task(id) => Some(format!("delivered to {}", self.all.task_name(id))),
            Fate::Own => Some("delivered to the host".to_owned()),
            Fate::Host if after.tunnelled => Some("left to the host's VXLAN device".to_owned()),
            Fate::Host => Some("left to the host".to_owned()),
            Fate::Ipvs => Some("published port, given to IPVS".to_owned()),
            Fate::Routed if answer => Some("routed to the client".to_owned()),
            Fate::Routed => Some("routed to the outside".to_owned()),
            Fate::Out if after.tunnelled => Some("leaves in VXLAN".to_owned()),
            Fate::Out => Some("leaves".to_owned()),
        });
        if seen.counted("tunnel_fragmented") {
            said.push("the tunnel's packet is fragmented".to_owned());
        }
        // Without the BPF path, no program runs at the TAP's egress.
        let came_out = next.is_some_and(|next| next.it.place == Place::SealedIn);
        if came_out && *place != Place::SealedOut && self.watched.contains(&seen.node) {
            said.push(BY_PROCESS.to_owned());
        }
        said.join(", ")
    }

    /// The node that a packet is on its way to.
    fn next_node(&self, seen: &Seen) -> Option<NodeId> {
        let after = &seen.it.after;
        match seen.fate() {
            Fate::Out if !after.tunnelled => self.all.host_at(receiver(after)).map(|host| host.id),
            Fate::Tunnel | Fate::Out => self.all.node_for(after.to_mac),
            _ => None,
        }
    }

    /// The route of an encrypted packet to the next node, if its sender has reported that.
    fn route(&self, seen: &Seen) -> Option<&PathRoute> {
        let next = self.next_node(seen).filter(|_| seen.is_encrypted())?;
        self.all.routes.get(&(seen.node, next))
    }

    fn next_name(&self, seen: &Seen) -> String {
        self.next_node(seen).map_or("another node".to_owned(), |node| self.all.node_name(node))
    }

    /// The verdict if no program saw the packet.
    fn unseen(&self) -> Verdict {
        let from = &self.plan.from;
        let advice = match (&self.plan.origin, self.probed) {
            (Origin::Task(..), true) if self.plan.family == Family::V6 => {
                "look at the task's own routes and firewall; it has a way out for IPv6 only on a \
                 network with `--ipv6` that is not internal"
            }
            (Origin::Task(..), true) => {
                "look at the task's own routes and firewall; on internal networks alone it has no \
                 way out"
            }
            (Origin::Node(_), true) => {
                "look at the host's routes, its firewall's output chain and `ip neigh`; only links \
                 in `publish_on` are watched"
            }
            (Origin::Outside(_), _) => {
                "if the client did call, the packet was lost before the cluster, or came by a link \
                 that is not in `publish_on`; behind NAT it has another address, so trace from `any`"
            }
            (_, false) => {
                "of TCP only new connections are seen; without --watch a packet is sent for you"
            }
        };
        let summary = match self.heard {
            Some(Heard::Unsent(why)) => format!("{from} could not send it: {why}"),
            Some(Heard::Error(why)) => format!("{from} got an error before the packet left: {why}"),
            Some(Heard::Answer) => {
                let summary = "an answer came, by a path that mesh cannot trace";
                return verdict(TraceResult::Answered, summary, "");
            }
            Some(Heard::Refused) => {
                let summary = "it was refused before any program of mesh saw it";
                return verdict(TraceResult::Refused, summary, advice);
            }
            None if self.probed => format!("it never left {from}"),
            None => "no such packet came in time".to_owned(),
        };
        verdict(TraceResult::Unseen, summary, advice)
    }

    fn ended(&self, last: &Seen) -> Verdict {
        let (node, answer) = (self.all.node_name(last.node), self.journey.answer());
        let what = if answer.is_empty() { "the packet" } else { "the answer" };
        let (after, fate) = (&last.it.after, last.fate());
        if let Some(reason) = &last.it.reason {
            let summary = format!("{node} dropped {what} as `{}`: {}", reason.name, reason.what);
            return verdict(TraceResult::Dropped, summary, &reason.remedy);
        }
        if fate == Fate::Turned && after.kind.is_too_big() {
            let (size, mtu) = (last.it.before.length, after.sequence);
            let summary = format!("{what} has {size} bytes, and the path from {node} takes {mtu}");
            let advice = "its sender was notified, and should send smaller ones; `meshctl doctor \
                          network` shows what passes";
            return verdict(TraceResult::Dropped, summary, advice);
        }
        if fate == Fate::Turned && after.kind != Kind::EchoReply {
            let summary = format!("{node} refused {what} itself: {}", error(after));
            return verdict(TraceResult::Refused, summary, format!("look at the routes of {node}"));
        }
        if fate == Fate::Turned {
            let summary = format!("{node} answers pings to this address itself: no task saw it");
            return verdict(TraceResult::Answered, summary, "name a port to reach a task");
        }
        let outside = matches!(self.plan.origin, Origin::Outside(_));
        let home = !answer.is_empty()
            && match fate {
                Fate::Task(_) | Fate::Own => true,
                Fate::Host => !after.tunnelled && self.plan.origin.node() == Some(last.node),
                Fate::Out => !after.tunnelled && outside,
                _ => false,
            };
        // Not every ICMP error is delivered to the socket.
        let is_error = after.kind.is_error();
        let heard = self.heard.is_some_and(|heard| !matches!(heard, Heard::Unsent(_)));
        if heard || (home && (!self.probed || is_error)) {
            return self.came_back();
        }
        let next = self.next_node(last);
        let tunnelled = fate == Fate::Tunnel || (fate == Fate::Out && after.tunnelled);
        let blind = |node: NodeId| !self.watched.contains(&node);
        if next.map_or(tunnelled, blind) {
            let to = self.next_name(last);
            let summary = format!("{node} sent {what} to {to}, where it could not be followed");
            return verdict(TraceResult::Unknown, summary, format!("look at the counters of {to}"));
        }
        if blind(last.node) {
            let summary =
                format!("{what} was last seen on {node}, which did not report all its events");
            return verdict(TraceResult::Unknown, summary, "trace again");
        }
        if next.is_some() { self.lost_between(last, what) } else { self.stopped(last, what) }
    }

    /// The verdict if the sender got an answer of any kind.
    fn came_back(&self) -> Verdict {
        let Some(turn) = self.journey.request().last() else { return self.unseen() };
        let (node, asked) = (self.all.node_name(turn.node), &turn.it.after);
        let port = asked.dst.port();
        let (over, bind) = match self.plan.family {
            Family::V4 => ("", "0.0.0.0, not at 127.0.0.1"),
            Family::V6 => (" with IPv6", "[::]: a socket at 0.0.0.0 takes only IPv4"),
        };
        let (who, advice) = match turn.fate() {
            Fate::Task(id) => (
                format!("{} on {node}", self.all.task_name(id)),
                format!("have its program listen on port {port} at {bind}"),
            ),
            Fate::Host if self.is_for_host(turn) => (
                format!("the host of {node}"),
                "`meshctl service ls` shows the published ports; one of a service without replicas \
                 is left to the host"
                    .to_owned(),
            ),
            _ => (
                asked.dst.ip().to_string(),
                "see what listens there, and whether a firewall on the way rejects".to_owned(),
            ),
        };
        let answer = self.journey.answer().first().map(|seen| &seen.it.before);
        // TCP and SCTP refuse with packets of their own. So an ICMP refusal comes from a firewall,
        // or from IPVS without a backend.
        let connects = self.plan.transport.connects();
        let is_filtered = connects && turn.fate() != Fate::Ipvs;
        let protocol = if self.plan.transport == Transport::Sctp { "SCTP" } else { "TCP" };
        let is_refusal = match answer.map(|packet| packet.kind) {
            Some(kind) => matches!(kind, Kind::Reset | Kind::Abort) || kind.is_port_unreachable(),
            None => self.heard == Some(&Heard::Refused),
        };
        let never_left = turn.fate() == Fate::Host
            && !self.is_for_host(turn)
            && self.watched.contains(&turn.node);
        let (result, mut summary, advice) = match (answer.map(|packet| packet.kind), self.heard) {
            (Some(kind), _) if kind.is_port_unreachable() && is_filtered => verdict(
                TraceResult::Refused,
                format!("a firewall rejected it, at {who} or on the way there"),
                format!("let that firewall pass {protocol} port {port}"),
            ),
            (None, Some(Heard::Refused)) if never_left => verdict(
                TraceResult::Refused,
                format!("the firewall of {node} rejected it: it was not seen to leave"),
                format!(
                    "on {node}, let the forward chain pass tasks' packets; but if the way to {who} \
                     is by no link in `publish_on`, see what listens there"
                ),
            ),
            _ if is_refusal => {
                let summary = format!("{who} refused it: nothing listens on port {port}{over}");
                verdict(TraceResult::Refused, summary, advice)
            }
            (Some(kind), _) if kind.is_error() => {
                let said =
                    answer.map(|packet| format!("{} says: {}", ends(packet).0, error(packet)));
                let advice = "look at the routes, links and firewall of that machine";
                verdict(TraceResult::Refused, said.unwrap_or_default(), advice)
            }
            (None, Some(Heard::Error(why))) => {
                let advice = format!("look at the routes, links and firewall of {node}");
                verdict(TraceResult::Refused, format!("the sender got an error: {why}"), advice)
            }
            _ if connects => {
                verdict(TraceResult::Answered, format!("{who} accepted the connection"), "")
            }
            _ => verdict(TraceResult::Answered, format!("{who} answered"), ""),
        };
        let gaps = [Some(turn), self.journey.answer().last()].into_iter().flatten();
        for seen in gaps.filter(|seen| self.next_node(seen).is_some()) {
            let (from, to) = (self.all.node_name(seen.node), self.next_name(seen));
            let watched = self.next_node(seen).is_some_and(|node| self.watched.contains(&node));
            summary += &match watched {
                true => format!("; but only a repeat: the first was lost between {from} and {to}"),
                false => format!("; what {to} did was not seen"),
            };
        }
        (result, summary, advice)
    }

    /// Whether a packet that was left to a host is addressed to that host.
    fn is_for_host(&self, seen: &Seen) -> bool {
        let own = self.all.host_at(receiver(&seen.it.after)).is_some_and(|at| at.id == seen.node);
        own || matches!(seen.it.place, Place::LinkIn | Place::Loopback)
    }

    /// The verdict if the packet was sent to a watched node, which never saw it.
    fn lost_between(&self, last: &Seen, what: &str) -> Verdict {
        let (from, to) = (self.all.node_name(last.node), self.next_name(last));
        let Sighting { after, link, .. } = &last.it;
        let large = match after.length {
            0..=1200 => String::new(),
            size => format!(
                "; if smaller packets pass, a link between them does not take {size} \
                             bytes and the tunnel's headers"
            ),
        };
        let (summary, advice) = if last.is_encrypted() {
            let way = match self.route(last) {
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
                    "{what} went into the encrypted tunnel on {from} and never came out on {to}"
                ),
                format!(
                    "let UDP 4500 (or your `esp_port`) pass {way}; `meshctl network stats` shows \
                     their keys and drops"
                ),
            )
        } else if last.fate() == Fate::Tunnel {
            (
                format!("{what} went into the tunnel to {to} and never left {from}"),
                format!("on {from}, look at the route to {to}, `ip neigh`, and the output chain"),
            )
        } else {
            let port = match after.tunnelled {
                true => "UDP 4789 (or your `--data-path-port`)".to_owned(),
                false => format!("packets to {}", ends(after).1),
            };
            (
                format!("{what} left {from} by {link} and never reached {to}"),
                format!("let {port} pass from {from} to {to}: look at the network between them"),
            )
        };
        verdict(TraceResult::Lost, summary, advice + &large)
    }

    /// The verdict if the packet was not seen again, and was not bound for another node.
    fn stopped(&self, last: &Seen, what: &str) -> Verdict {
        use TraceResult::{Delivered, Lost, Unanswered, Unknown};
        let node = self.all.node_name(last.node);
        let Sighting { after, link, place, .. } = &last.it;
        let (to, asks) = (receiver(after), self.journey.answer().is_empty());
        let look = format!("on {node}, look at `ip route get {to}`, `ip neigh`");
        let forward = match self.firewalls.dropped_nothing(last.node) {
            true => format!("nftables reported no drop: {look} and any rules of iptables-legacy"),
            false => format!("{look} and the firewall's forward chain"),
        };
        match last.fate() {
            Fate::Task(id) if asks => {
                let task = format!("{} on {node}", self.all.task_name(id));
                if self.plan.transport == Transport::Udp {
                    return verdict(Delivered, format!("{task} took it, and sent no answer"), "");
                }
                verdict(
                    Unanswered,
                    format!("{task} got the packet and did not answer"),
                    "`meshctl doctor service` shows whether its program still accepts connections; \
                     if it does, look at the task's own firewall and routes",
                )
            }
            Fate::Task(_) | Fate::Own => verdict(
                Lost,
                format!("the answer was delivered to {}, but not to its socket", self.plan.from),
                "look at the sender's own firewall",
            ),
            Fate::Out => verdict(
                if asks { Unanswered } else { Lost },
                format!("{what} left {node} by {link} for {to}, and nothing came back"),
                format!("it is out of the cluster: look at the way to {to}, and at that machine"),
            ),
            Fate::Ipvs => verdict(
                Lost,
                format!("{node} gave {what} to IPVS, which never gave it back"),
                format!("look at `meshctl status`, and at the log of meshd on {node}"),
            ),
            Fate::Routed => verdict(
                Lost,
                format!("{what} never left {node}"),
                format!("on {node}, look at `ip route get {to}` and `ip neigh`"),
            ),
            Fate::Host if after.tunnelled => verdict(
                Lost,
                format!("{what} reached {node}, whose host kept it from the VXLAN device"),
                format!("let the firewall of {node} take UDP 4789 (or your `--data-path-port`)"),
            ),
            Fate::Host if !asks && *place == Place::LinkIn => verdict(
                Lost,
                format!("the answer reached {node}, whose host kept it from {}", self.plan.from),
                format!(
                    "on {node}, let the firewall pass answers, in its input and forward chains"
                ),
            ),
            Fate::Host if !self.is_for_host(last) => {
                verdict(Lost, format!("the host of {node} did not send {what} on"), forward)
            }
            Fate::Host if *place == Place::Task && !self.probed => verdict(
                Unknown,
                format!("the host of {node} got it; its answers to tasks pass no program of mesh"),
                "trace without --watch",
            ),
            _ => verdict(
                Unanswered,
                format!("it is for no published port of {node}, and the host did not answer"),
                "`meshctl service ls` shows the published ports, and `meshctl status` those that a \
                 program of the host holds; else look at the host's firewall",
            ),
        }
    }
}

/// Formats a packet's source and destination, with ports if its protocol has them.
fn ends(packet: &Packet) -> (String, String) {
    let kind = packet.kind;
    let ports = !matches!(kind, Kind::Echo | Kind::EchoReply) && !kind.asks_for_mac();
    let shown = |end: SocketAddr| if ports { end.to_string() } else { end.ip().to_string() };
    match packet.reporter {
        Some(reporter) => (reporter.to_string(), receiver(packet).to_string()),
        None => (shown(packet.src), shown(packet.dst)),
    }
}

/// Describes an ICMP message.
fn error(packet: &Packet) -> String {
    match packet.kind {
        kind if kind.is_too_big() => format!("{kind} (MTU {})", packet.sequence),
        kind => kind.to_string(),
    }
}
