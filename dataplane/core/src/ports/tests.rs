//! Tests whether the mesh or a host program owns a published port, and at which addresses the port
//! answers.

use mesh_net_types::{
    ids::{NetworkId, Vni},
    mac::Mac,
    net::Mtu,
    record::{NetworkRecord, Record, ServiceRecord},
    spec::EndpointMode,
};

use super::*;
use crate::{HostIpv6, reach::Exposure};

const SSH: PortKey = (Protocol::Tcp, 22);
const WEB: PortKey = (Protocol::Tcp, 80);

fn address(text: &str) -> IpAddr {
    text.parse().unwrap()
}

/// A node whose link `eth0` has an IPv4 and an IPv6 address. The node also has 203.0.113.1, which
/// is excluded from published ports.
fn underlay() -> Underlay {
    let own = ["192.0.2.1", "2001:db8::1"].map(address);
    Underlay {
        gateways: BTreeMap::new(),
        ifindex: 2,
        name: "eth0".to_owned(),
        mtu: Mtu::ETHERNET,
        mac: Mac([2, 0, 0, 0, 0, 9]),
        vtep: own[0],
        addresses: [(own[0], true), (own[1], true), (address("203.0.113.1"), false)].into(),
        links: [("eth0".to_owned(), (2, own.into()))].into(),
        ranges: BTreeMap::new(),
        floating: BTreeMap::new(),
        uplink_closed: false,
        entrances: BTreeSet::new(),
        l3_devices: BTreeSet::new(),
        one_way: BTreeSet::new(),
        next_hops: BTreeMap::new(),
        detours: BTreeMap::new(),
        unforwarded: BTreeSet::new(),
        ipv6: Some(HostIpv6::default()),
    }
}

/// Records for these services, each with the ports that it publishes.
fn records(services: &[(u128, &[PortKey])]) -> RecordSet {
    let mut set = RecordSet::default();
    let network = NetworkId::from_bits(1);
    set.insert(Record::Network(NetworkRecord {
        id: network,
        name: "ingress".to_owned(),
        vni: Vni::new(4096).unwrap(),
        subnet: "10.255.0.0/16".parse().unwrap(),
        gateway: "10.255.0.1".parse().unwrap(),
        more_subnets: Vec::new(),
        publish_ipv6: false,
        floating: Default::default(),
        routed: Default::default(),
        dns_names: Default::default(),
        egress: Default::default(),
        routes: Default::default(),
        multicast: None,
        mtu: None,
        internal: false,
        ingress: true,
        encrypted: false,
        rotated: None,
        local: None,
    }));
    for (id, ports) in services {
        let port = |(protocol, published): &PortKey| PortSpec {
            protocol: *protocol,
            target: 1,
            published: *published,
        };
        set.insert(Record::Service(ServiceRecord {
            network,
            id: ServiceId::from_bits(*id),
            name: format!("s{id}"),
            aliases: Vec::new(),
            mode: EndpointMode::Vip,
            vip: None,
            vip6: None,
            bindings: Default::default(),
            ports: ports.iter().map(port).collect(),
            idle: false,
            balancing: Default::default(),
            stack: None,
            private_aliases: None,
        }));
    }
    set
}

fn program(port: PortKey, remaining: Answers) -> Programs {
    BTreeMap::from([((port, Family::V4), (remaining, "program".to_owned()))])
}

/// Calls `settle` until every port has its final owner. `found` lists the host programs that have
/// bound ports.
fn settle_all(ports: &mut Ports, found: &Programs) {
    let guarded = BTreeSet::from([SSH, WEB]);
    while !ports.pending().is_empty() {
        ports.settle(found.clone(), &guarded);
    }
}

#[test]
fn the_first_owner_keeps_a_port_until_it_is_published_again() {
    let published = records(&[(1, &[SSH, WEB])]);
    for (remaining, after) in [(Answers::Nowhere, WEB), (Answers::Outside, SSH)] {
        let mut ports = Ports::default();
        ports.follow(NodeNumber::MIN, &published, &underlay());
        assert!(ports.pending().keys().eq(&[SSH, WEB]));
        settle_all(&mut ports, &program(SSH, remaining));
        assert_eq!((ports.answers(SSH), ports.answers(WEB)), (remaining, Answers::Everywhere));
        // A host program owns `SSH`, and the service owns `WEB`. Both must keep their port after a
        // restart of the daemon or the host, even if the host program is not running and the
        // records are empty at first.
        let saved: Vec<_> = ports.iter().cloned().collect();
        let mut ports = Ports::new([after].into());
        ports.restore(saved);
        ports.follow(NodeNumber::MIN, &RecordSet::default(), &underlay());
        ports.follow(NodeNumber::MIN, &published, &underlay());
        assert!(ports.pending().is_empty());
        assert_eq!((ports.answers(SSH), ports.answers(WEB)), (remaining, Answers::Everywhere));
        // The host program has exited, so it must lose the port as soon as the port is published
        // anew. That happens if another service publishes it, or if the same service unpublishes it
        // and publishes it again.
        for between in [records(&[(2, &[SSH])]), records(&[(1, &[WEB])])] {
            let mut ports = ports.clone();
            for records in [&between, &published] {
                ports.follow(NodeNumber::MIN, records, &underlay());
                settle_all(&mut ports, &Programs::new());
            }
            assert_eq!(ports.answers(SSH), Answers::Everywhere);
        }
    }
}

/// A service must keep its published port even if a host program binds the port later. Such a
/// `bind` can succeed before the daemon starts after a reboot. If a different service then
/// publishes the port, the host program came first and must get it.
#[test]
fn the_mesh_keeps_a_port_that_it_owns() {
    let published = records(&[(1, &[SSH])]);
    let mut upgraded = Ports::new([SSH].into());
    upgraded.follow(NodeNumber::MIN, &published, &underlay());
    let mut rebooted = Ports::default();
    rebooted.restore(upgraded.iter().cloned());
    for mut ports in [upgraded, rebooted] {
        ports.follow(NodeNumber::MIN, &published, &underlay());
        settle_all(&mut ports, &program(SSH, Answers::Nowhere));
        assert_eq!(ports.answers(SSH), Answers::Everywhere);
        ports.follow(NodeNumber::MIN, &records(&[(2, &[SSH])]), &underlay());
        settle_all(&mut ports, &program(SSH, Answers::Nowhere));
        assert_eq!(ports.answers(SSH), Answers::Nowhere);
    }
}

#[test]
fn a_program_keeps_a_port_that_is_to_answer_in_more_places() {
    let mut ports = Ports::new([SSH, WEB].into());
    ports.recheck_all();
    ports.follow(NodeNumber::MIN, &RecordSet::default(), &underlay());
    ports.follow(NodeNumber::MIN, &records(&[(1, &[SSH, WEB])]), &underlay());
    assert_eq!(ports.answers(WEB), Answers::Everywhere, "it answers meanwhile");
    settle_all(&mut ports, &program(SSH, Answers::Nowhere));
    assert_eq!([SSH, WEB].map(|port| ports.answers(port)), [Answers::Nowhere, Answers::Everywhere]);
}

#[test]
fn the_mesh_takes_no_port_before_checking_its_owner() {
    let mut ports = Ports::default();
    ports.follow(NodeNumber::MIN, &records(&[(1, &[SSH])]), &underlay());
    assert_eq!(ports.answers(SSH), Answers::Nowhere);
    let (unguarded, guarded) = (BTreeSet::new(), BTreeSet::from([SSH]));
    assert!(ports.settle(Programs::new(), &unguarded));
    assert_eq!(ports.answers(SSH), Answers::Everywhere);
    // The port's owner must stay undecided (pending) until host programs are barred from binding
    // the port.
    assert!(!ports.settle(Programs::new(), &unguarded));
    let mut uncontested = ports.clone();
    assert!(!uncontested.settle(Programs::new(), &guarded) && uncontested.pending().is_empty());
    // A host program bound the port before the mesh began to block `bind`, so the program must get
    // the port.
    assert!(ports.settle(program(SSH, Answers::Nowhere), &guarded));
    assert_eq!(ports.answers(SSH), Answers::Nowhere);
    assert!(ports.pending().is_empty() && !ports.settle(Programs::new(), &guarded));
    assert_eq!(ports.answers(SSH), Answers::Nowhere);
}

/// Publishes [`WEB`] at the addresses and interfaces that `label` lists, or everywhere if `label`
/// is empty.
fn publish(ports: &mut Ports, label: &str, ipv6: bool) {
    let mut records = records(&[(1, &[WEB])]);
    records.networks.values_mut().for_each(|network| network.publish_ipv6 = ipv6);
    for service in records.services.values_mut().filter(|_| !label.is_empty()) {
        service.bindings = label.parse().unwrap();
    }
    ports.follow(NodeNumber::MIN, &records, &underlay());
}

fn reach_of(label: &str, ipv6: bool) -> Reach {
    let mut ports = Ports::default();
    publish(&mut ports, label, ipv6);
    ports.pending()[&WEB].reach.clone()
}

#[test]
fn places_resolve_to_local_addresses() {
    for (label, ipv6, bound, expected) in [
        ("", true, [false, false], ""),
        ("0.0.0.0,192.0.2.1", true, [false, true], ""),
        ("[::],127.0.0.2", true, [true, false], "127.0.0.2%0"),
        ("lo", true, [true, true], "127.0.0.1%0 ::1%0"),
        ("eth0", true, [true, true], "192.0.2.1%2 2001:db8::1%2"),
        ("eth0,192.0.2.1", false, [true, false], "192.0.2.1%0"),
        ("eth9,192.0.2.9,203.0.113.1", true, [true, true], ""),
    ] {
        let Reach { exposure, addresses } = reach_of(label, ipv6);
        assert_eq!(exposure, Exposure { ipv6, bound4: bound[0], bound6: bound[1] }, "{label}");
        let found: Vec<_> = addresses.iter().map(|(at, link)| format!("{at}%{link}")).collect();
        assert_eq!(found.join(" "), expected, "{label}");
    }
}

#[test]
fn a_port_without_an_address_here_is_left_to_the_host() {
    let mut ports = Ports::default();
    publish(&mut ports, "192.0.2.9", true);
    ports.settle(Programs::new(), &BTreeSet::new());
    assert!(ports.pending().is_empty());
    assert_eq!((ports.answers(WEB), ports.opening(WEB).0), (Answers::Everywhere, Answers::Nowhere));
}

#[test]
fn turning_ipv6_on_checks_only_ipv6() {
    let mut ports = Ports::new([WEB].into());
    publish(&mut ports, "", true);
    let before = (Answers::Everywhere, Reach::default());
    assert_eq!(ports.opening(WEB), before, "IPv6 stays closed until it is checked");
    let mut free = ports.clone();
    settle_all(&mut free, &Programs::new());
    assert!(free.opening(WEB).1.has(Family::V6));
    let dual_stack = Family::ALL.map(|it| ((WEB, it), (Answers::Nowhere, "nginx".to_owned())));
    settle_all(&mut ports, &dual_stack.into());
    let (answers, reach) = ports.opening(WEB);
    assert_eq!(answers, Answers::Everywhere);
    assert_eq!(reach.exposure, Exposure { ipv6: false, bound4: false, bound6: true });
}

#[test]
fn other_places_are_checked_before_they_answer() {
    let mut ports = Ports::default();
    publish(&mut ports, "lo", false);
    settle_all(&mut ports, &Programs::new());
    publish(&mut ports, "eth0", false);
    assert_eq!(ports.opening(WEB).0, Answers::Nowhere, "the old place closes at once");
    settle_all(&mut ports, &program(WEB, Answers::Nowhere));
    publish(&mut ports, "eth0", false);
    assert!(ports.pending().is_empty() && ports.answers(WEB) == Answers::Nowhere);
    // The user moves the published port to loopback, where it does not conflict with the host
    // program.
    publish(&mut ports, "lo", false);
    settle_all(&mut ports, &Programs::new());
    assert_eq!(ports.opening(WEB), (Answers::Everywhere, reach_of("lo", false)));
}

#[test]
fn a_program_on_loopback_takes_all_of_a_loopback_only_port() {
    let mut ports = Ports::default();
    publish(&mut ports, "127.0.0.1", true);
    settle_all(&mut ports, &program(WEB, Answers::Outside));
    assert_eq!(ports.answers(WEB), Answers::Nowhere);
}

#[test]
fn the_mesh_answers_where_a_socket_does_not_listen() {
    use Answers::{Everywhere, Nowhere, Outside};
    let reaches = [("", false), ("", true), ("127.0.0.1", true), ("[::1]", true)];
    let reaches = reaches.map(|(label, ipv6)| reach_of(label, ipv6));
    let addresses = underlay().addresses;
    for (bound, left) in [
        ("0.0.0.0", [Nowhere, Nowhere, Nowhere, Everywhere]),
        ("::", [Nowhere; 4]),
        ("192.0.2.1", [Nowhere, Nowhere, Everywhere, Everywhere]),
        ("::ffff:192.0.2.1", [Nowhere, Nowhere, Everywhere, Everywhere]),
        ("192.0.2.99", [Nowhere, Nowhere, Everywhere, Everywhere]),
        ("203.0.113.1", [Everywhere; 4]),
        ("127.0.0.1", [Outside, Outside, Outside, Everywhere]),
        ("127.0.0.53", [Outside, Outside, Everywhere, Everywhere]),
        ("::ffff:127.0.0.1", [Outside, Outside, Outside, Everywhere]),
        ("::1", [Everywhere, Outside, Everywhere, Outside]),
        ("2001:db8::1", [Everywhere, Nowhere, Everywhere, Everywhere]),
        ("fe80::1", [Everywhere; 4]),
        ("224.0.0.251", [Everywhere; 4]),
    ] {
        let found = reaches.each_ref().map(|reach| left_by(address(bound), reach, &addresses));
        assert_eq!(found, left, "{bound}");
    }
}

/// Two services each publish any subset of two ports. For every change from one such state to
/// another, the incremental `follow_changes` must either match the full `follow` or change nothing.
#[test]
fn following_changes_equals_following_everything() {
    let choices: [&[PortKey]; 4] = [&[], &[SSH], &[WEB], &[SSH, WEB]];
    let states = choices.iter().flat_map(|one| choices.map(|two| records(&[(1, one), (2, two)])));
    let (states, node) = (Vec::from_iter(states), NodeNumber::new(1).unwrap());
    let mut incremental = 0;
    for (old, new) in states.iter().flat_map(|old| states.iter().map(move |new| (old, new))) {
        let keys = new.services.keys().map(|(network, id)| RecordKey::Service(*network, *id));
        let (keys, mut ports) = (BTreeSet::from_iter(keys), Ports::default());
        ports.follow(node, old, &underlay());
        // Each `settle` moves the published ports to their next stage: first they have no owner,
        // then the service owns them, and then host programs are also barred from binding them.
        // Compare `follow_changes` with `follow` at all three stages.
        for _ in 0..3 {
            let (mut some, mut all) = (ports.clone(), ports.clone());
            all.follow(node, new, &underlay());
            let is_done = some.follow_changes(node, [old, new], &keys, &underlay());
            assert_eq!(&some, if is_done { &all } else { &ports }, "from {old:?} to {new:?}");
            incremental += usize::from(is_done);
            ports.settle(Programs::new(), &[SSH, WEB].into());
        }
    }
    // `follow_changes` must not pass this test by always giving up. It must at least handle every
    // change between the 9 states in which the two services share no port. The inner loop tries
    // each change 3 times.
    assert!(incremental >= 3 * 9 * 9, "only {incremental} changes were followed");
}
