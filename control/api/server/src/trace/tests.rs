//! Tests plans, journeys and their descriptions on a made-up cluster of three nodes.

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, SocketAddrV4},
};

use mesh_api::{Trace, TraceResult};
use mesh_types::{
    EndpointId, Mac, MacKind, NetworkId, NodeId, NodeNumber, Protocol, ServiceId,
    path::PathRoute,
    spec::PortSpec,
    trace::{Action, Heard, Kind, Packet, Place, Reason, Sighting, Transport},
};

use super::{
    directory::{Directory, Host, Interface, Joined, Party, ServiceEntry},
    journey::{Journey, Seen},
    plan::{Origin, Plan, Target},
    words::Facts,
};

fn node(number: u8) -> NodeId {
    NodeId::from_bits(number.into())
}

fn endpoint(number: u8) -> EndpointId {
    EndpointId::new(number.into()).unwrap()
}

/// `front.1` (10.0.1.11) on n1 and `web.1` (10.0.1.12) on n2 share a network, where `web` has the
/// VIP 10.0.1.2 and the alias `www`. `web` publishes 8080. `db.1` on n3 is on another network.
fn cluster() -> Directory {
    let host = |n: u8| Host {
        id: node(n),
        number: NodeNumber::new(n.into()).unwrap(),
        name: format!("n{n}"),
        addresses: vec![Ipv4Addr::new(192, 0, 2, n)],
        outbound_only: false,
        away: None,
    };
    let network = |n: u8| NetworkId::from_bits(n.into());
    let all = [("front", 1, 1), ("web", 2, 1), ("db", 3, 2)];
    let party = |(name, n, on): (&str, u8, u8)| Party {
        names: vec![format!("{name}.1")],
        node: node(n),
        services: vec![ServiceId::from_bits(n.into())],
        interfaces: vec![Interface {
            endpoint: endpoint(n),
            network: Some(network(on)),
            address: Ipv4Addr::new(10, 0, on, 10 + n),
        }],
        host_ports: Vec::new(),
    };
    let published = PortSpec { protocol: Protocol::Tcp, target: 80, published: 8080 };
    let service = |(name, n, on): (&str, u8, u8)| ServiceEntry {
        id: ServiceId::from_bits(n.into()),
        name: name.to_owned(),
        stack: None,
        networks: vec![Joined {
            network: network(on),
            vip: Some(Ipv4Addr::new(10, 0, on, n)),
            aliases: Vec::from_iter((n == 2).then(|| "www".to_owned())),
        }],
        ports: Vec::from_iter((n == 2).then_some(published)),
    };
    Directory {
        hosts: [1, 2, 3].map(host).into(),
        parties: all.map(party).into(),
        services: all.map(service).into(),
        networks: [1, 2].map(|n| (network(n), format!("10.0.{n}.0/24").parse().unwrap())).to_vec(),
        routes: BTreeMap::new(),
    }
}

fn plan(from: &str, to: &str) -> Result<Plan, String> {
    let made = Target::parse(to).and_then(|target| Plan::make(&cluster(), from, &target));
    made.map_err(|error| error.message)
}

#[test]
fn only_the_nodes_on_the_way_are_asked() {
    for (from, to, address, nodes) in [
        ("front.1", "web:80", Some("10.0.1.2"), &[1, 2][..]),
        ("front", "WWW:80", Some("10.0.1.2"), &[1, 2]),
        ("10.0.1.11", "10.0.1.2:80", Some("10.0.1.2"), &[1, 2]),
        ("front.1", "web.1", Some("10.0.1.12"), &[1, 2]),
        ("front.1", "10.0.1.99", Some("10.0.1.99"), &[1]),
        ("front.1", "198.51.100.7:8080", Some("198.51.100.7"), &[1]),
        ("front.1", "n3:8080", Some("192.0.2.3"), &[1, 3, 2]),
        ("front.1", "n3:8080/udp", Some("192.0.2.3"), &[1, 3]),
        ("n3", "web", Some("192.0.2.3"), &[3, 2]),
        ("192.0.2.3", "127.0.0.1:8080", Some("127.0.0.1"), &[3, 2]),
        ("198.51.100.7", "n3:8080", None, &[3, 2]),
        ("any", "web", None, &[2, 1, 3]),
        ("any", "203.0.113.1:8080", Some("203.0.113.1"), &[2, 1, 3]),
    ] {
        let plan = plan(from, to).unwrap();
        assert_eq!(plan.addresses.first().map(Ipv4Addr::to_string).as_deref(), address, "{to}");
        assert_eq!(plan.nodes, nodes.iter().map(|n| node(*n)).collect::<Vec<_>>(), "{from} {to}");
    }
    let outside = plan("198.51.100.7", "web").unwrap();
    assert_eq!((&outside.origin, outside.transport), (&Origin::Outside(None), Transport::Tcp));
    let flows = outside.filter(None).flows.map(|(client, server)| format!("{client} {server}"));
    assert_eq!(flows, ["198.51.100.7:0 0.0.0.0:8080", "198.51.100.7:0 0.0.0.0:80"]);
}

#[test]
fn an_alias_of_two_stacks_leads_to_the_senders_own() {
    let mut all = cluster();
    let network = all.services[1].networks[0].network;
    let vip = Ipv4Addr::new(10, 0, 1, 3);
    all.services[2].networks =
        vec![Joined { network, vip: Some(vip), aliases: vec!["www".into()] }];
    for (service, stack) in all.services.iter_mut().zip(["b", "a", "b"]) {
        service.stack = Some(stack.to_owned());
    }
    let plan = Plan::make(&all, "front.1", &Target::parse("www:80").unwrap()).unwrap();
    assert_eq!(plan.addresses, [vip]);
}

#[test]
fn what_cannot_be_traced_is_refused_with_its_cause() {
    for (from, to, words) in [
        ("front.1", "db:5432", "db shares no network with front.1"),
        ("front.1", "db.1", "db.1 shares no network"),
        ("front.2", "web", "`front.2` is no running task"),
        ("front.1", "wbe:80", "`wbe` is no service"),
        ("n1", "web.1:80", "only tasks on its networks"),
        ("n1", "web:80", "a port that web publishes: 8080/tcp"),
        ("any", "db:5432", "db publishes no port"),
        ("front.1", "127.0.0.1:80", "never leaves"),
        ("front.1", "web:0", "`0` is no port"),
        ("front.1", "web:65536", "is no port"),
        ("front.1", "web:80/sctp", "use tcp or udp"),
        ("front.1", "[::1]:80", "IPv6"),
        ("::1", "web", "IPv6"),
    ] {
        let said = plan(from, to).unwrap_err();
        assert!(said.contains(words), "{from} {to}: {said}");
    }
}

fn packet(kind: Kind, (src, dst): (&str, &str), (from_mac, to_mac): (Mac, Mac)) -> Packet {
    let end = |text: &str| text.parse::<SocketAddrV4>().unwrap();
    let (src, dst, reporter, tunnelled) = (end(src), end(dst), None, false);
    Packet { kind, src, dst, reporter, id: 7, sequence: 9, length: 60, to_mac, from_mac, tunnelled }
}

fn seen(
    (n, at_ns, place): (u8, u64, Place),
    (before, after): (Packet, Packet),
    action: Action,
    counted: &[&str],
) -> Seen {
    let (program, link) = (String::new(), "eth0".to_owned());
    let counted = counted.iter().map(|name| (*name).to_owned()).collect();
    let it = Sighting { at_ns, place, program, link, before, after, action, counted, reason: None };
    Seen { node: node(n), it }
}

/// `front.1` calls the VIP of `web` over a clear network, and is answered. The clock of n2 is far
/// behind.
fn call() -> Vec<Seen> {
    use Action::{Pass, Redirect};
    let (front, web) = (Mac::from(endpoint(1)), Mac::from(endpoint(2)));
    let (client, vip, backend) = ("10.0.1.11:40000", "10.0.1.2:80", "10.0.1.12:80");
    let asked = packet(Kind::Syn, (client, vip), (front, MacKind::Gateway.into()));
    let chosen = packet(Kind::Syn, (client, backend), (front, web));
    let answer = packet(Kind::SynAck, (backend, client), (web, front));
    let home = packet(Kind::SynAck, (vip, client), (Mac::GATEWAY, front));
    let [there, back] = [chosen, answer].map(|packet| Packet { tunnelled: true, ..packet });
    vec![
        seen((1, 900_000, Place::Task), (asked, there), Redirect, &["to_tunnel", "flow_new"]),
        seen((1, 901_000, Place::LinkOut), (there, there), Pass, &[]),
        seen((2, 1, Place::LinkIn), (there, chosen), Redirect, &["from_tunnel"]),
        seen((2, 2, Place::Task), (answer, back), Redirect, &["to_tunnel"]),
        seen((2, 3, Place::LinkOut), (back, back), Pass, &[]),
        seen((1, 950_000, Place::LinkIn), (back, home), Redirect, &["from_tunnel"]),
    ]
}

fn traced(seen: &[Seen], heard: Option<Heard>, watched: &[u8]) -> Trace {
    traced_in(&cluster(), seen, heard, watched)
}

fn traced_in(all: &Directory, seen: &[Seen], heard: Option<Heard>, watched: &[u8]) -> Trace {
    let plan = plan("front.1", "web:80").unwrap();
    let first = seen.iter().find(|seen| seen.begins(&plan, Some(40_000)));
    let journey = first.map(|first| Journey::starting_at(first, seen)).unwrap_or_default();
    let watched = watched.iter().map(|n| node(*n)).collect();
    Facts { all, plan: &plan, journey, probed: true, heard: heard.as_ref(), watched }.describe()
}

#[test]
fn what_a_switch_floods_to_other_nodes_is_no_step() {
    let macs = (Mac::from(endpoint(1)), Mac::from(endpoint(2)));
    let plain = packet(Kind::Syn, ("192.0.2.1:40000", "192.0.2.2:8080"), macs);
    for packet in [plain, call()[1].it.after] {
        let at = |n| seen((n, 1, Place::LinkIn), (packet, packet), Action::Pass, &[]);
        assert!(at(3).is_stray(&cluster()) && !at(2).is_stray(&cluster()));
    }
    assert!(!call().iter().any(|seen| seen.is_stray(&cluster())));
}

#[test]
fn steps_are_joined_despite_clock_skew_and_other_traffic() {
    let mut all = call();
    // Add another connection that is a moment earlier, and a retransmission of the answer.
    for mut other in call() {
        other.it.at_ns -= 1;
        for packet in [&mut other.it.before, &mut other.it.after] {
            packet.sequence = 10;
            let client = if packet.kind == Kind::Syn { &mut packet.src } else { &mut packet.dst };
            client.set_port(40_001);
        }
        all.push(other);
    }
    for mut again in call().split_off(3) {
        again.it.at_ns += 1_000_000;
        all.push(again);
    }
    all.reverse();
    let trace = traced(&all, Some(Heard::Answer), &[1, 2]);
    let steps =
        trace.steps.iter().map(|s| format!("{} {} {}: {}", s.answer, s.node, s.at, s.decision));
    assert_eq!(
        steps.collect::<Vec<_>>(),
        [
            "false n1 front.1: new flow, destination becomes 10.0.1.12:80, clear tunnel to n2, for web.1",
            "false n1 eth0: leaves in VXLAN",
            "false n2 eth0: from the tunnel, delivered to web.1",
            "true n2 web.1: clear tunnel to n1, for front.1",
            "true n2 eth0: leaves in VXLAN",
            "true n1 eth0: from the tunnel, source becomes 10.0.1.2:80, delivered to front.1",
        ]
    );
    assert_eq!((trace.result, trace.round_trip), (TraceResult::Answered, Some(50)));
    assert_eq!(trace.summary, "web.1 on n2 accepted the connection");
}

#[test]
fn encrypted_steps_say_which_path_the_packet_took() {
    use Action::{Pass, Redirect};
    let asked = call()[0].it.before;
    let sent = Packet { tunnelled: false, ..call()[0].it.after };
    let decisions = |link: &str, out: Option<&[&str]>, counted: &[&str]| {
        let first = seen((1, 1, Place::Task), (asked, sent), Redirect, &["to_tunnel", "to_sealed"]);
        let out = out.map(|counted| seen((1, 2, Place::SealedOut), (sent, sent), Pass, counted));
        let last = seen((2, 1, Place::SealedIn), (sent, sent), Redirect, counted);
        let mut all: Vec<_> = [Some(first), out, Some(last)].into_iter().flatten().collect();
        all.iter_mut().for_each(|seen| link.clone_into(&mut seen.it.link));
        let steps = traced(&all, None, &[1, 2]).steps;
        let text = steps.into_iter().map(|step| step.decision).collect::<Vec<_>>().join("; ");
        let (_, path) = text.split_once("encrypted tunnel to n2, for web.1").unwrap();
        path.strip_suffix(", delivered to web.1").unwrap().to_owned()
    };
    assert_eq!(
        [
            decisions("mesh-vtep", Some(&["bpf_encrypted"]), &["bpf_decrypted"]),
            decisions("mesh-vtep", Some(&["to_process"]), &[]),
            decisions("mesh-vtep", None, &[]),
            decisions("mesh-esp", Some(&[]), &[]),
        ],
        [
            "; encrypted in BPF; decrypted in BPF",
            "; encrypted by the packet process; decrypted by the packet process",
            ", encrypted by the packet process; decrypted by the packet process",
            "; the kernel encrypts it; decrypted by the kernel",
        ]
    );
}

#[test]
fn a_relayed_step_names_the_relay() {
    let mut all = cluster();
    let relayed = PathRoute::Relayed { number: all.hosts[2].number, name: "n3".into() };
    all.routes.insert((node(1), node(2)), relayed);
    let mut sent = call()[..1].to_vec();
    let clear = traced_in(&all, &sent, None, &[1, 2]);
    assert!(clear.steps[0].decision.ends_with("clear tunnel to n2, for web.1"), "{clear:?}");
    sent[0].it.counted.push("to_sealed".to_owned());
    let trace = traced_in(&all, &sent, None, &[1, 2]);
    let step = "encrypted tunnel to n2 through the relay n3, for web.1";
    assert!(trace.steps[0].decision.ends_with(step), "{trace:?}");
    assert!(trace.advice.contains("from n1 and n2 to their relay n3"), "{trace:?}");
    all.routes.insert((node(1), node(2)), PathRoute::NoRelay);
    assert!(traced_in(&all, &sent, None, &[1, 2]).advice.contains("no relay joins them"));
}

#[test]
fn each_place_where_it_ends_has_its_own_verdict() {
    use TraceResult::{Lost, Unanswered, Unseen};
    let ends = [
        (Unseen, "it never left front.1 on n1"),
        (Lost, "the packet went into the tunnel to n2 and never left n1"),
        (Lost, "the packet left n1 by eth0 and never reached n2"),
        (Unanswered, "web.1 on n2 got the packet and did not answer"),
        (Lost, "the answer went into the tunnel to n1 and never left n2"),
        (Lost, "the answer left n2 by eth0 and never reached n1"),
        (Lost, "the answer was delivered to front.1 on n1, but not to its socket"),
    ];
    for (steps, (result, summary)) in ends.into_iter().enumerate() {
        let trace = traced(&call()[..steps], None, &[1, 2]);
        assert_eq!((trace.result, trace.summary.as_str()), (result, summary));
        assert!(!trace.advice.is_empty() && trace.steps.len() == steps, "{trace:?}");
    }
}

#[test]
fn a_node_that_was_not_watched_is_blamed_for_nothing() {
    let trace = traced(&call()[..2], None, &[1]);
    assert_eq!(trace.result, TraceResult::Unknown, "{trace:?}");
    assert_eq!(traced(&call()[..3], None, &[1]).result, TraceResult::Unknown);
    let own: Vec<_> = call().into_iter().filter(|seen| seen.node == node(1)).collect();
    let trace = traced(&own, Some(Heard::Answer), &[1]);
    assert_eq!((trace.result, trace.steps.len()), (TraceResult::Answered, 3));
    assert!(trace.summary.ends_with("what n2 did was not seen"), "{trace:?}");
    let trace = traced(&own, Some(Heard::Answer), &[1, 2]);
    assert!(trace.summary.ends_with("the first was lost between n1 and n2"), "{trace:?}");
}

#[test]
fn drops_and_refusals_say_who_and_why() {
    let mut all = call();
    all[5].it.action = Action::Drop;
    let [name, what, remedy] = ["tunnel_owner", "it is forged", "look"].map(str::to_owned);
    all[5].it.reason = Some(Reason { name, what, remedy });
    let trace = traced(&all, None, &[1, 2]);
    assert_eq!(trace.summary, "n1 dropped the answer as `tunnel_owner`: it is forged");
    assert_eq!((&*trace.node, &*trace.reason, &*trace.advice), ("n1", "tunnel_owner", "look"));
    let mut all = call();
    for seen in &mut all[3..] {
        (seen.it.before.kind, seen.it.after.kind) = (Kind::Reset, Kind::Reset);
    }
    let trace = traced(&all, Some(Heard::Refused), &[1, 2]);
    assert_eq!(trace.summary, "web.1 on n2 refused it: nothing listens on port 80");
}

#[test]
fn a_firewall_that_rejects_is_not_taken_for_a_closed_port() {
    let mut all = call()[..3].to_vec();
    let (asked, came) = (all[0].it.before, all[2].it.after);
    let error = Packet { kind: Kind::PORT_UNREACHABLE, reporter: Some(*came.dst.ip()), ..came };
    all.push(seen((2, 2, Place::Task), (error, error), Action::Redirect, &["to_tunnel"]));
    let trace = traced(&all, Some(Heard::Refused), &[1, 2]);
    assert!(trace.summary.starts_with("a firewall rejected it, at web.1 on n2"), "{trace:?}");
    // A host's answers to its own tasks pass no program.
    let kept = [seen((1, 1, Place::Task), (asked, asked), Action::Pass, &[])];
    let trace = traced(&kept, Some(Heard::Refused), &[1, 2]);
    assert!(trace.summary.starts_with("the firewall of n1 rejected it"), "{trace:?}");
}
