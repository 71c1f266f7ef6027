//! Tests how traces are planned, reconstructed and described, on a made-up cluster of three nodes.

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
    trace::{Action, Kind, Packet, Place, ProbeResult, Reason, Sighting, Transport},
};

use super::{
    describe::Evidence,
    directory::{Directory, Host, Interface, Party, ServiceEntry, ServiceNetwork},
    firewall::Firewalls,
    journey::{Journey, NodeEvent},
    plan::{Origin, Plan},
    target::Target,
};
use crate::exposure::Family;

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
        outbound_only: false,
        down_reason: None,
    };
    let network = |n: u8| NetworkId::from_bits(n.into());
    let specs = [("front", 1, 1), ("web", 2, 1), ("db", 3, 2)];
    let party = |(name, n, net): (&str, u8, u8)| Party {
        names: vec![format!("{name}.1")],
        task: Some(mesh_types::TaskId::from_bits(n.into())),
        node: node(n),
        services: vec![ServiceId::from_bits(n.into())],
        interfaces: vec![Interface {
            endpoint: endpoint(n),
            network: Some(network(net)),
            addresses: vec![IpAddr::from([10, 0, net, 10 + n])],
        }],
        gateway_subnet: Some((None, "172.30.0.9/20".parse().unwrap())),
        host_ports: Vec::new(),
        bindings: Bindings::default(),
    };
    let published = PortSpec { protocol: Protocol::Tcp, target: 80, published: 8080 };
    let service = |(name, n, net): (&str, u8, u8)| ServiceEntry {
        id: ServiceId::from_bits(n.into()),
        name: name.to_owned(),
        stack: None,
        networks: vec![ServiceNetwork {
            network: network(net),
            vips: vec![IpAddr::from([10, 0, net, n])],
            aliases: Vec::from_iter((n == 2).then(|| "www".to_owned())),
        }],
        ports: Vec::from_iter((n == 2).then_some(published)),
        bindings: Bindings::default(),
    };
    Directory {
        hosts: [1, 2, 3].map(host).into(),
        parties: specs.map(party).into(),
        services: specs.map(service).into(),
        networks: [1, 2].map(|n| (network(n), format!("10.0.{n}.0/24").parse().unwrap())).to_vec(),
        network_names: [(network(1), "app".to_owned())].into(),
        publish_ipv6: false,
        ..Directory::default()
    }
}

/// Like `cluster()`, but `web`'s network is dual-stack, and `db`'s network has only externally
/// routed IPv6 addresses. Node N has reported the address 2001:db8::N, and every node has also
/// reported fd99::1.
fn dual_stack() -> Directory {
    let mut directory = cluster();
    let (first, second) = (directory.networks[0].0, directory.networks[1].0);
    directory.networks[1].1 = "2001:db8:d::/64".parse().unwrap();
    directory.networks.push((first, "fd00:1::/64".parse().unwrap()));
    directory.parties[0].interfaces[0].addresses.push(ip("fd00:1::11"));
    directory.parties[1].interfaces[0].addresses.push(ip("fd00:1::12"));
    directory.services[1].networks[0].vips.push(ip("fd00:1::2"));
    directory.services[2].networks[0].vips = vec![ip("2001:db8:d::3")];
    let routed = ip("2001:db8:d::13");
    directory.parties[2].interfaces = vec![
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
    directory.learn(&BTreeMap::from(reported));
    directory
}

fn plan(from: &str, to: &str) -> Result<Plan, String> {
    plan_in(&cluster(), from, to, None)
}

fn plan_in(
    directory: &Directory,
    from: &str,
    to: &str,
    family: Option<Family>,
) -> Result<Plan, String> {
    let result =
        Target::parse(from, to, family).and_then(|target| Plan::new(directory, from, &target));
    result.map_err(|error| error.to_string())
}

#[test]
fn the_family_is_chosen_by_a_flag_an_address_or_the_network() {
    let (directory, six) = (dual_stack(), Some(Family::V6));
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
        let plan = plan_in(&directory, from, to, family).unwrap();
        assert_eq!(plan.addresses, [ip(address)], "{from} {to}");
        assert_eq!(plan.nodes, nodes.iter().map(|n| node(*n)).collect::<Vec<_>>(), "{from} {to}");
        assert_eq!(plan.filter(None).is_ipv6(), ip(address).is_ipv6(), "{from} {to}");
    }
    let refusal = plan_in(&cluster(), "front.1", "web:80", six).unwrap_err();
    assert!(refusal.contains("shares no IPv6 network"), "{refusal}");
}

#[test]
fn the_sender_has_the_family_of_the_address_that_dns_found() {
    let mut target = Target::parse("front.1", "web.example:80", None).unwrap();
    target.address = Some(ip("fd00:1::12"));
    let plan = Plan::new(&dual_stack(), "front.1", &target).map_err(|it| it.to_string()).unwrap();
    assert_eq!(plan.client, Some(ip("fd00:1::11")));
    assert!(plan.filter(None).is_ipv6());
}

#[test]
fn a_port_that_does_not_answer_at_the_address_is_explained() {
    let mut directory = dual_stack();
    let refused = |directory: &Directory, to: &str| {
        let plan = plan_in(directory, "any", &format!("{to}:8080"), None).unwrap();
        let client = SocketAddr::new(plan.family.loopback(), 40_000).to_string();
        let syn = packet(Kind::Syn, (&client, &format!("{to}:8080")), (Mac::GATEWAY, Mac::GATEWAY));
        let steps = [event((3, 1, Place::LinkIn), (syn, syn), Action::Pass, &[])];
        let (journey, watched) = (Journey::starting_at(&steps[0], &steps), [node(3)].into());
        Evidence {
            directory,
            plan: &plan,
            journey,
            probed: false,
            probe_result: None,
            watched,
            firewalls: &Firewalls::default(),
        }
        .describe()
    };
    assert!(refused(&directory, "[2001:db8::3]").advice.contains("swarm update --publish-ipv6"));
    directory.services[1].bindings = "127.0.0.1:8080".parse().unwrap();
    let summary = refused(&directory, "192.0.2.3").summary;
    assert!(summary.ends_with("port 8080/tcp of web is published only on 127.0.0.1"), "{summary}");
    let own = plan_in(&directory, "n3", "web", None).unwrap();
    assert_eq!((own.addresses, own.closed), (vec![ip("127.0.0.1")], None));
}

#[test]
fn a_task_that_refuses_ipv6_gets_advice_on_binding() {
    let directory = dual_stack();
    let plan = plan_in(&directory, "front.1", "web.1:80/udp", Some(Family::V6)).unwrap();
    let macs = (Mac::from(endpoint(1)), Mac::from(endpoint(2)));
    let request = packet(Kind::Datagram, ("[fd00:1::11]:40000", "[fd00:1::12]:80"), macs);
    let error = Packet { kind: Kind::Error6(1, 4), reporter: Some(request.dst.ip()), ..request };
    let sent = Packet { tunnelled: true, ..request };
    let fragmented = ["to_tunnel", "tunnel_fragmented"];
    let steps = [
        event((1, 1, Place::Task), (request, sent), Action::Redirect, &fragmented),
        event((2, 1, Place::LinkIn), (sent, request), Action::Redirect, &["from_tunnel"]),
        event((2, 2, Place::Task), (error, error), Action::Redirect, &["to_tunnel"]),
    ];
    assert!(steps[0].begins(&plan, Some(40_000)));
    let (journey, probe_result) =
        (Journey::starting_at(&steps[0], &steps), Some(&ProbeResult::Refused));
    let watched = [node(1), node(2)].into();
    let trace = Evidence {
        directory: &directory,
        plan: &plan,
        journey,
        probed: true,
        probe_result,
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
    let (task, remote) = ("[2001:db8:d::13]:40000", "[2001:db8:ff::1]:7");
    let macs = (Mac::GATEWAY, Mac::GATEWAY);
    let request = packet(Kind::Datagram, (task, remote), macs);
    let answer = packet(Kind::Datagram, (remote, task), macs);
    let steps = [
        event((3, 1, Place::LinkOut), (request, request), Action::Pass, &[]),
        event((1, 1, Place::LinkIn), (answer, answer), Action::Redirect, &["mesh_in"]),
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
    let mut directory = cluster();
    let network = directory.services[1].networks[0].network;
    let vip = ip("10.0.1.3");
    directory.services[2].networks =
        vec![ServiceNetwork { network, vips: vec![vip], aliases: vec!["www".into()] }];
    for (service, stack) in directory.services.iter_mut().zip(["b", "a", "b"]) {
        service.stack = Some(stack.to_owned());
    }
    let plan = plan_in(&directory, "front.1", "www:80", None).unwrap();
    assert_eq!(plan.addresses, [vip]);
}

#[test]
fn untraceable_requests_are_refused_with_a_reason() {
    for (from, to, expected) in [
        ("front.1", "db:5432", "db shares no network with front.1"),
        ("front.1", "db.1", "db.1 shares no network"),
        ("front.2", "web", "`front.2` is not a running task"),
        ("front.1", "wbe:80", "`wbe` is not a service"),
        ("n1", "web.1:80", "only tasks on its networks"),
        ("n1", "web:80", "a port that web publishes: 8080/tcp"),
        ("any", "db:5432", "db publishes no port"),
        ("front.1", "127.0.0.1:80", "never leaves"),
        ("front.1", "http://db:5432", "is a URL"),
        ("front.1", "web:0", "`0` is not a valid port"),
        ("front.1", "web:65536", "is not a valid port"),
        ("front.1", "web:80/dccp", "use tcp, udp or sctp"),
        ("front.1", "[::1]:80", "never leaves"),
        ("front.1", "2001:db8::1:53/udp", "[2001:db8::1]:80"),
        ("front.1", "[::1", "is not a valid destination"),
        ("front.1", "fe80::1", "link-local"),
        ("2001:db8::7", "192.0.2.1:80", "192.0.2.1 is not an IPv6 address"),
    ] {
        let message = plan(from, to).unwrap_err();
        assert!(message.contains(expected), "{from} {to}: {message}");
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

fn event(
    (n, at_ns, place): (u8, u64, Place),
    (before, after): (Packet, Packet),
    action: Action,
    counted: &[&str],
) -> NodeEvent {
    let (program, link) = (String::new(), "eth0".to_owned());
    let counted = counted.iter().map(|name| (*name).to_owned()).collect();
    let sighting =
        Sighting { at_ns, place, program, link, before, after, action, counted, reason: None };
    NodeEvent { node: node(n), sighting }
}

/// The events of a successful call from `front.1` to the VIP of `web`, over an unencrypted network.
/// The clock of n2 is far behind n1's.
fn call() -> Vec<NodeEvent> {
    use Action::{Pass, Redirect};
    let (front, web) = (Mac::from(endpoint(1)), Mac::from(endpoint(2)));
    let (client, vip, backend) = ("10.0.1.11:40000", "10.0.1.2:80", "10.0.1.12:80");
    let request = packet(Kind::Syn, (client, vip), (front, MacKind::Gateway.into()));
    let chosen = packet(Kind::Syn, (client, backend), (front, web));
    let answer = packet(Kind::SynAck, (backend, client), (web, front));
    let delivered = packet(Kind::SynAck, (vip, client), (Mac::GATEWAY, front));
    let [outbound, inbound] = [chosen, answer].map(|packet| Packet { tunnelled: true, ..packet });
    vec![
        event((1, 900_000, Place::Task), (request, outbound), Redirect, &["to_tunnel", "flow_new"]),
        event((1, 901_000, Place::LinkOut), (outbound, outbound), Pass, &[]),
        event((2, 1, Place::LinkIn), (outbound, chosen), Redirect, &["from_tunnel"]),
        event((2, 2, Place::Task), (answer, inbound), Redirect, &["to_tunnel"]),
        event((2, 3, Place::LinkOut), (inbound, inbound), Pass, &[]),
        event((1, 950_000, Place::LinkIn), (inbound, delivered), Redirect, &["from_tunnel"]),
    ]
}

fn traced(events: &[NodeEvent], probe_result: Option<ProbeResult>, watched: &[u8]) -> Trace {
    traced_in(&cluster(), events, probe_result, watched)
}

fn traced_in(
    directory: &Directory,
    events: &[NodeEvent],
    probe_result: Option<ProbeResult>,
    watched: &[u8],
) -> Trace {
    let plan = plan("front.1", "web:80").unwrap();
    let first = events.iter().find(|it| it.begins(&plan, Some(40_000)));
    let journey = first.map(|first| Journey::starting_at(first, events)).unwrap_or_default();
    let watched = watched.iter().map(|n| node(*n)).collect();
    Evidence {
        directory,
        plan: &plan,
        journey,
        probed: true,
        probe_result: probe_result.as_ref(),
        watched,
        firewalls: &Firewalls::default(),
    }
    .describe()
}

#[test]
fn flooded_frames_are_not_steps() {
    let macs = (Mac::from(endpoint(1)), Mac::from(endpoint(2)));
    let plain = packet(Kind::Syn, ("192.0.2.1:40000", "192.0.2.2:8080"), macs);
    for packet in [plain, call()[1].sighting.after] {
        let flooded_to = |n| event((n, 1, Place::LinkIn), (packet, packet), Action::Pass, &[]);
        assert!(flooded_to(3).is_stray(&cluster()) && !flooded_to(2).is_stray(&cluster()));
    }
    assert!(!call().iter().any(|event| event.is_stray(&cluster())));
}

#[test]
fn steps_are_joined_despite_clock_skew_and_other_traffic() {
    let mut events = call();
    // Add events that the trace must ignore: a slightly earlier connection from another port, and a
    // retransmission of the answer.
    for mut other in call() {
        other.sighting.at_ns -= 1;
        for packet in [&mut other.sighting.before, &mut other.sighting.after] {
            packet.sequence = 10;
            let client = if packet.kind == Kind::Syn { &mut packet.src } else { &mut packet.dst };
            client.set_port(40_001);
        }
        events.push(other);
    }
    for mut again in call().split_off(3) {
        again.sighting.at_ns += 1_000_000;
        events.push(again);
    }
    events.reverse();
    let trace = traced(&events, Some(ProbeResult::Answer), &[1, 2]);
    let steps =
        trace.steps.iter().map(|s| format!("{} {} {}: {}", s.answer, s.node, s.at, s.decision));
    assert_eq!(
        steps.collect::<Vec<_>>(),
        [
            "false n1 front.1: new flow, destination becomes 10.0.1.12:80, clear tunnel to n2, for \
             web.1",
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
fn encrypted_steps_name_the_encryption_path() {
    use Action::{Pass, Redirect};
    let request = call()[0].sighting.before;
    let sent = Packet { tunnelled: false, ..call()[0].sighting.after };
    let decisions = |link: &str, out: Option<&[&str]>, counted: &[&str]| {
        let first =
            event((1, 1, Place::Task), (request, sent), Redirect, &["to_tunnel", "to_sealed"]);
        let out =
            out.map(|counted| event((1, 2, Place::EncryptedOut), (sent, sent), Pass, counted));
        let last = event((2, 1, Place::EncryptedIn), (sent, sent), Redirect, counted);
        let mut events: Vec<_> = [Some(first), out, Some(last)].into_iter().flatten().collect();
        events.iter_mut().for_each(|event| link.clone_into(&mut event.sighting.link));
        let steps = traced(&events, None, &[1, 2]).steps;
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
    let mut directory = cluster();
    let relayed = PathRoute::Relayed { number: directory.hosts[2].number, name: "n3".into() };
    directory.routes.insert((node(1), node(2)), relayed);
    let mut sent = call()[..1].to_vec();
    let clear = traced_in(&directory, &sent, None, &[1, 2]);
    assert!(clear.steps[0].decision.ends_with("clear tunnel to n2, for web.1"), "{clear:?}");
    sent[0].sighting.counted.push("to_sealed".to_owned());
    let trace = traced_in(&directory, &sent, None, &[1, 2]);
    let step = "encrypted tunnel to n2 through the relay n3, for web.1";
    assert!(trace.steps[0].decision.ends_with(step), "{trace:?}");
    assert!(trace.advice.contains("from n1 and n2 to their relay n3"), "{trace:?}");
    directory.routes.insert((node(1), node(2)), PathRoute::NoRelay);
    assert!(traced_in(&directory, &sent, None, &[1, 2]).advice.contains("no relay joins them"));
}

#[test]
fn each_last_hop_has_its_own_verdict() {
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
    let own: Vec<_> = call().into_iter().filter(|event| event.node == node(1)).collect();
    let trace = traced(&own, Some(ProbeResult::Answer), &[1]);
    assert_eq!((trace.result, trace.steps.len()), (TraceResult::Answered, 3));
    assert!(trace.summary.ends_with("the steps on n2 were not traced"), "{trace:?}");
    let trace = traced(&own, Some(ProbeResult::Answer), &[1, 2]);
    assert!(trace.summary.ends_with("the first was lost between n1 and n2"), "{trace:?}");
}

#[test]
fn drops_and_refusals_name_the_node_and_the_reason() {
    let mut events = call();
    events[5].sighting.action = Action::Drop;
    let [name, what, remedy] = ["tunnel_owner", "it is forged", "look"].map(str::to_owned);
    events[5].sighting.reason = Some(Reason { name, what, remedy });
    let trace = traced(&events, None, &[1, 2]);
    assert_eq!(trace.summary, "n1 dropped the answer as `tunnel_owner`: it is forged");
    assert_eq!((&*trace.node, &*trace.reason, &*trace.advice), ("n1", "tunnel_owner", "look"));
    let mut events = call();
    for event in &mut events[3..] {
        (event.sighting.before.kind, event.sighting.after.kind) = (Kind::Reset, Kind::Reset);
    }
    let trace = traced(&events, Some(ProbeResult::Refused), &[1, 2]);
    assert_eq!(trace.summary, "web.1 on n2 refused it: nothing listens on port 80");
}

#[test]
fn a_firewall_that_rejects_is_not_taken_for_a_closed_port() {
    let mut events = call()[..3].to_vec();
    let (request, received) = (events[0].sighting.before, events[2].sighting.after);
    let error =
        Packet { kind: Kind::PORT_UNREACHABLE, reporter: Some(received.dst.ip()), ..received };
    events.push(event((2, 2, Place::Task), (error, error), Action::Redirect, &["to_tunnel"]));
    let trace = traced(&events, Some(ProbeResult::Refused), &[1, 2]);
    assert!(trace.summary.starts_with("a firewall rejected it, at web.1 on n2"), "{trace:?}");
    // Now the firewall of the sender's own node, n1, rejects the packet. No BPF program sees a
    // host's answer to its own task, so the only evidence is that the test connection was refused.
    // The trace must still blame n1's firewall.
    let steps = [event((1, 1, Place::Task), (request, request), Action::Pass, &[])];
    let trace = traced(&steps, Some(ProbeResult::Refused), &[1, 2]);
    assert!(trace.summary.starts_with("the firewall of n1 rejected it"), "{trace:?}");
}
