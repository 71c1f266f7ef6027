//! Tests plans, journeys and their descriptions on a made-up cluster of three nodes.

mod causes;
mod policy;

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
};

use mesh_api::{Trace, TraceResult};
use mesh_types::{
    EndpointId, Mac, MacKind, NetworkId, NodeId, NodeNumber, Protocol, ServiceId,
    binding::Bindings,
    doctor::NodeAddress,
    ipv6,
    path::PathRoute,
    spec::PortSpec,
    trace::{Action, Heard, Kind, Packet, Place, Reason, Sighting, Transport},
};

use super::{
    directory::{Directory, Host, Interface, Joined, Party, ServiceEntry},
    firewall::Firewalls,
    journey::{Journey, Seen},
    plan::{Origin, Plan},
    target::Target,
    words::Facts,
};
use crate::doctor::exposure::Family;

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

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
        addresses: vec![IpAddr::from([192, 0, 2, n])],
        is_old: false,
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
            addresses: vec![IpAddr::from([10, 0, on, 10 + n])],
        }],
        gateway_subnet: Some((None, "172.30.0.9/20".parse().unwrap())),
        host_ports: Vec::new(),
        bindings: Bindings::default(),
    };
    let published = PortSpec { protocol: Protocol::Tcp, target: 80, published: 8080 };
    let service = |(name, n, on): (&str, u8, u8)| ServiceEntry {
        id: ServiceId::from_bits(n.into()),
        name: name.to_owned(),
        stack: None,
        networks: vec![Joined {
            network: network(on),
            vips: vec![IpAddr::from([10, 0, on, n])],
            aliases: Vec::from_iter((n == 2).then(|| "www".to_owned())),
        }],
        ports: Vec::from_iter((n == 2).then_some(published)),
        bindings: Bindings::default(),
    };
    Directory {
        hosts: [1, 2, 3].map(host).into(),
        parties: all.map(party).into(),
        services: all.map(service).into(),
        networks: [1, 2].map(|n| (network(n), format!("10.0.{n}.0/24").parse().unwrap())).to_vec(),
        network_names: [(network(1), "app".to_owned())].into(),
        publish_ipv6: false,
        ..Directory::default()
    }
}

/// The same cluster, where the network of `web` has IPv6 too, and that of `db` has only IPv6 and is
/// routed. The nodes have reported the addresses 2001:db8::N, and all have fd99::1.
fn dual_stack() -> Directory {
    let mut all = cluster();
    let (first, second) = (all.networks[0].0, all.networks[1].0);
    all.networks[1].1 = "2001:db8:d::/64".parse().unwrap();
    all.networks.push((first, "fd00:1::/64".parse().unwrap()));
    all.parties[0].interfaces[0].addresses.push(ip("fd00:1::11"));
    all.parties[1].interfaces[0].addresses.push(ip("fd00:1::12"));
    all.services[1].networks[0].vips.push(ip("fd00:1::2"));
    all.services[2].networks[0].vips = vec![ip("2001:db8:d::3")];
    let routed = ip("2001:db8:d::13");
    all.parties[2].interfaces = vec![
        Interface { endpoint: endpoint(3), network: Some(second), addresses: vec![routed] },
        Interface {
            endpoint: endpoint(4),
            network: None,
            addresses: vec![ip("10.255.0.4"), routed],
        },
    ];
    let reported = [1, 2, 3].map(|n: u8| {
        let own = [ip("::1"), ip("fd99::1"), ip(&format!("2001:db8::{n}"))];
        let own = own.map(|ip| NodeAddress { ip, link: "eth0".to_owned(), publishes: true });
        (node(n), own.to_vec())
    });
    all.learn(&BTreeMap::from(reported));
    all
}

fn plan(from: &str, to: &str) -> Result<Plan, String> {
    plan_in(&cluster(), from, to, None)
}

fn plan_in(all: &Directory, from: &str, to: &str, family: Option<Family>) -> Result<Plan, String> {
    let made = Target::parse(from, to, family).and_then(|target| Plan::make(all, from, &target));
    made.map_err(|error| error.message)
}

#[test]
fn the_family_is_chosen_by_a_flag_an_address_or_the_network() {
    let (all, six) = (dual_stack(), Some(Family::V6));
    let derived = ipv6::gateway_address(endpoint(4)).to_string();
    for (from, to, family, address, nodes) in [
        ("front.1", "web:80", None, "10.0.1.2", &[1, 2][..]),
        ("front.1", "web:80", six, "fd00:1::2", &[1, 2]),
        ("fd00:1::11", "web.1", None, "fd00:1::12", &[1, 2]),
        ("front.1", "[fd00:1::2]:80/sctp", None, "fd00:1::2", &[1, 2]),
        ("db.1", "db:5432", None, "2001:db8:d::3", &[3]),
        ("n1", "n3:8080", six, "2001:db8::3", &[1, 3, 2]),
        ("n1", "[2001:db8::3]:8080", None, "2001:db8::3", &[1, 3, 2]),
        ("n1", "fd99::1", None, "fd99::1", &[1]),
        ("any", "db.1:5432", None, "2001:db8:d::13", &[3, 1, 2]),
        ("n2", "2001:db8:d::13", None, "2001:db8:d::13", &[2, 3, 1]),
        (derived.as_str(), "2001:db8:ff::1", None, "2001:db8:ff::1", &[3, 1, 2]),
    ] {
        let plan = plan_in(&all, from, to, family).unwrap();
        assert_eq!(plan.addresses, [ip(address)], "{from} {to}");
        assert_eq!(plan.nodes, nodes.iter().map(|n| node(*n)).collect::<Vec<_>>(), "{from} {to}");
        assert_eq!(plan.filter(None).is_ipv6(), ip(address).is_ipv6(), "{from} {to}");
        assert_eq!(plan.novelty().is_some(), ip(address).is_ipv6(), "{from} {to}");
    }
    let refusal = plan_in(&cluster(), "front.1", "web:80", six).unwrap_err();
    assert!(refusal.contains("shares no IPv6 network"), "{refusal}");
}

#[test]
fn the_sender_has_the_family_of_the_address_that_dns_found() {
    let mut target = Target::parse("front.1", "web.example:80", None).unwrap();
    target.address = Some(ip("fd00:1::12"));
    let plan = Plan::make(&dual_stack(), "front.1", &target).map_err(|it| it.message).unwrap();
    assert_eq!(plan.client, Some(ip("fd00:1::11")));
    assert!(plan.filter(None).is_ipv6());
}

#[test]
fn a_port_that_does_not_answer_at_the_address_is_explained() {
    let mut all = dual_stack();
    let refused = |all: &Directory, to: &str| {
        let plan = plan_in(all, "any", &format!("{to}:8080"), None).unwrap();
        let client = SocketAddr::new(plan.family.loopback(), 40_000).to_string();
        let syn = packet(Kind::Syn, (&client, &format!("{to}:8080")), (Mac::GATEWAY, Mac::GATEWAY));
        let left = [seen((3, 1, Place::LinkIn), (syn, syn), Action::Pass, &[])];
        let (journey, watched) = (Journey::starting_at(&left[0], &left), [node(3)].into());
        Facts {
            all,
            plan: &plan,
            journey,
            probed: false,
            heard: None,
            watched,
            firewalls: &Firewalls::default(),
        }
        .describe()
    };
    assert!(refused(&all, "[2001:db8::3]").advice.contains("swarm update --publish-ipv6"));
    all.services[1].bindings = "127.0.0.1:8080".parse().unwrap();
    let summary = refused(&all, "192.0.2.3").summary;
    assert!(summary.ends_with("port 8080/tcp of web is published only on 127.0.0.1"), "{summary}");
    let own = plan_in(&all, "n3", "web", None).unwrap();
    assert_eq!((own.addresses, own.closed), (vec![ip("127.0.0.1")], None));
}

#[test]
fn a_task_that_refuses_ipv6_is_told_how_to_listen() {
    let all = dual_stack();
    let plan = plan_in(&all, "front.1", "web.1:80/udp", Some(Family::V6)).unwrap();
    let macs = (Mac::from(endpoint(1)), Mac::from(endpoint(2)));
    let asked = packet(Kind::Datagram, ("[fd00:1::11]:40000", "[fd00:1::12]:80"), macs);
    let error = Packet { kind: Kind::Error6(1, 4), reporter: Some(asked.dst.ip()), ..asked };
    let sent = Packet { tunnelled: true, ..asked };
    let fragmented = ["to_tunnel", "tunnel_fragmented"];
    let steps = [
        seen((1, 1, Place::Task), (asked, sent), Action::Redirect, &fragmented),
        seen((2, 1, Place::LinkIn), (sent, asked), Action::Redirect, &["from_tunnel"]),
        seen((2, 2, Place::Task), (error, error), Action::Redirect, &["to_tunnel"]),
    ];
    assert!(steps[0].begins(&plan, Some(40_000)));
    let (journey, heard) = (Journey::starting_at(&steps[0], &steps), Some(&Heard::Refused));
    let watched = [node(1), node(2)].into();
    let trace = Facts {
        all: &all,
        plan: &plan,
        journey,
        probed: true,
        heard,
        watched,
        firewalls: &Firewalls::default(),
    }
    .describe();
    assert!(trace.summary.contains("nothing listens on port 80 with IPv6"), "{trace:?}");
    assert!(trace.advice.contains("[::]") && trace.family == "IPv6", "{trace:?}");
    assert_eq!(trace.steps[0].source, "[fd00:1::11]:40000");
    assert!(trace.steps[0].decision.ends_with("the tunnel's packet is fragmented"), "{trace:?}");
}

#[test]
fn the_answer_to_a_routed_address_may_enter_at_another_node() {
    let (task, far) = ("[2001:db8:d::13]:40000", "[2001:db8:ff::1]:7");
    let macs = (Mac::GATEWAY, Mac::GATEWAY);
    let asked = packet(Kind::Datagram, (task, far), macs);
    let answer = packet(Kind::Datagram, (far, task), macs);
    let steps = [
        seen((3, 1, Place::LinkOut), (asked, asked), Action::Pass, &[]),
        seen((1, 1, Place::LinkIn), (answer, answer), Action::Redirect, &["mesh_in"]),
    ];
    assert_eq!(Journey::starting_at(&steps[0], &steps).answer(), [&steps[1]]);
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
        assert_eq!(plan.addresses.first().map(IpAddr::to_string).as_deref(), address, "{to}");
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
    let vip = ip("10.0.1.3");
    all.services[2].networks =
        vec![Joined { network, vips: vec![vip], aliases: vec!["www".into()] }];
    for (service, stack) in all.services.iter_mut().zip(["b", "a", "b"]) {
        service.stack = Some(stack.to_owned());
    }
    let plan = plan_in(&all, "front.1", "www:80", None).unwrap();
    assert_eq!(plan.addresses, [vip]);
}

#[test]
fn what_cannot_be_traced_is_refused_with_its_cause() {
    for (from, to, words) in [
        ("front.1", "db:5432", "db shares no network with front.1"),
        ("front.1", "db.1", "db.1 shares no network"),
        ("front.2", "web", "`front.2` is not a running task"),
        ("front.1", "wbe:80", "`wbe` is not a service"),
        ("n1", "web.1:80", "only tasks on its networks"),
        ("n1", "web:80", "a port that web publishes: 8080/tcp"),
        ("any", "db:5432", "db publishes no port"),
        ("front.1", "127.0.0.1:80", "never leaves"),
        ("front.1", "web:0", "`0` is not a valid port"),
        ("front.1", "web:65536", "is not a valid port"),
        ("front.1", "web:80/dccp", "use tcp, udp or sctp"),
        ("front.1", "[::1]:80", "never leaves"),
        ("front.1", "2001:db8::1:53/udp", "[2001:db8::1]:80"),
        ("front.1", "[::1", "is not a valid destination"),
        ("front.1", "fe80::1", "link-local"),
        ("2001:db8::7", "192.0.2.1:80", "192.0.2.1 is not an IPv6 address"),
    ] {
        let said = plan(from, to).unwrap_err();
        assert!(said.contains(words), "{from} {to}: {said}");
    }
}

fn packet(kind: Kind, (src, dst): (&str, &str), (from_mac, to_mac): (Mac, Mac)) -> Packet {
    let end = |text: &str| text.parse::<SocketAddr>().unwrap();
    Packet {
        kind,
        src: end(src),
        dst: end(dst),
        reporter: None,
        id: 7,
        sequence: 9,
        length: 60,
        to_mac,
        from_mac,
        tunnelled: false,
        fragment: false,
    }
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
    Facts {
        all,
        plan: &plan,
        journey,
        probed: true,
        heard: heard.as_ref(),
        watched,
        firewalls: &Firewalls::default(),
    }
    .describe()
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
    let error = Packet { kind: Kind::PORT_UNREACHABLE, reporter: Some(came.dst.ip()), ..came };
    all.push(seen((2, 2, Place::Task), (error, error), Action::Redirect, &["to_tunnel"]));
    let trace = traced(&all, Some(Heard::Refused), &[1, 2]);
    assert!(trace.summary.starts_with("a firewall rejected it, at web.1 on n2"), "{trace:?}");
    // A host's answers to its own tasks pass no program.
    let kept = [seen((1, 1, Place::Task), (asked, asked), Action::Pass, &[])];
    let trace = traced(&kept, Some(Heard::Refused), &[1, 2]);
    assert!(trace.summary.starts_with("the firewall of n1 rejected it"), "{trace:?}");
}
