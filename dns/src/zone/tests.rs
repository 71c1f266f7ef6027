//! Tests the zone's answers, and its rate limit.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use hickory_proto::{
    op::{Message, Query},
    rr::RecordType::{self, A, AAAA, AXFR, NS, SOA},
};
use hickory_server::{net::xfer::Protocol, server::Request};
use mesh_net_types::{
    NetworkId, NodeId, NodeNumber, Revision, ServiceId,
    record::{NodeRecord, Record, RecordSet},
    zone::ZoneNode,
};
use proptest::prelude::*;
use serde_json::{from_value, json};

use super::{
    Zone, absolute,
    contents::Contents,
    reply::reply,
    server::RateLimit,
    standing::{Contact, Standing, Version, rules_out_quorum},
};

const SHOP: ServiceId = ServiceId::from_bits(1);

fn number(n: u64) -> NodeNumber {
    NodeNumber::new(n).unwrap()
}

/// Three nodes with two links each, and a service that publishes port 443.
fn records(names: &[&str]) -> RecordSet {
    let (mut records, ingress) = (RecordSet::default(), NetworkId::from_bits(1));
    let names: serde_json::Map<_, _> = names.iter().map(|it| ((*it).into(), json!(SHOP))).collect();
    let network = json!({
        "id": ingress, "name": "ingress", "vni": 4096, "subnet": "10.0.0.0/24", "mtu": null,
        "gateway": "10.0.0.1", "internal": false, "ingress": true, "publish_ipv6": true,
        "dns_names": names,
    });
    records.insert(Record::Network(from_value(network).unwrap()));
    let service = json!({
        "network": ingress, "id": SHOP, "name": "shop", "aliases": [], "vip": null,
        "mode": mesh_net_types::spec::EndpointMode::Vip,
        "ports": [{"protocol": mesh_net_types::Protocol::Tcp, "target": 80, "published": 443}],
    });
    records.insert(Record::Service(from_value(service).unwrap()));
    for n in 1..=3 {
        let [lan, lan6, back] =
            ["192.0.2.", "2001:db8::", "172.16.0."].map(|it| format!("{it}{n}"));
        let own = json!({"answering": [[lan, "eth0"], [lan6, "eth0"], [back, "eth1"]]});
        let node = json!({
            "id": NodeId::from_bits(n.into()), "number": number(n), "name": "n", "vtep": lan,
            "address": lan, "manager": false, "ipv6": true, "in_zone": {"own": own},
        });
        records.insert(Record::Node(from_value(node).unwrap()));
    }
    records
}

fn node(records: &mut RecordSet, n: u64) -> &mut NodeRecord {
    records.nodes.get_mut(&number(n)).unwrap()
}

fn in_zone(records: &mut RecordSet, n: u64) -> &mut ZoneNode {
    node(records, n).in_zone.as_mut().unwrap()
}

fn answer(records: &RecordSet, silent: &BTreeSet<NodeNumber>, query: Vec<u8>) -> Option<Message> {
    let zone = Zone::new("apps.test", &[], vec![[192, 0, 2, 53].into()]).unwrap();
    let request = Request::from_bytes(query, ([192, 0, 2, 9], 9).into(), Protocol::Udp).ok()?;
    let reply = reply(&zone, Contents::new(&zone, records, silent, 0).as_ref(), &request)?;
    Some(Message::from_vec(&reply).unwrap())
}

fn query(name: &str, kind: RecordType) -> Vec<u8> {
    let mut message = Message::query();
    message.add_query(Query::query(absolute(name).unwrap(), kind));
    message.to_vec().unwrap()
}

/// The reply's sorted records, or else its response code.
fn ask_without(records: &RecordSet, silent: &[u64], name: &str, kind: RecordType) -> String {
    let silent = silent.iter().copied().map(number).collect();
    let reply = answer(records, &silent, query(name, kind)).unwrap();
    assert!(!reply.metadata.recursion_available);
    let is_negative = reply.metadata.authoritative && reply.answers.is_empty();
    assert_eq!(reply.authorities.len(), usize::from(is_negative), "a negative answer has the SOA");
    let data = BTreeSet::from_iter(reply.answers.iter().map(|it| it.data.to_string()));
    match data.is_empty() {
        true => format!("{:?}", reply.metadata.response_code),
        false => Vec::from_iter(data).join(" "),
    }
}

fn ask(records: &RecordSet, name: &str, kind: RecordType) -> String {
    ask_without(records, &[], name, kind)
}

#[test]
fn only_the_zone_is_answered() {
    let records = records(&["shop", "a.b.apps.test", "*.wild", "x.y.wild"]);
    let all = "192.0.2.1 192.0.2.2 192.0.2.3";
    for (name, kind, expected) in [
        ("Shop.APPS.test", A, all),
        ("shop.apps.test", AAAA, "2001:db8::1 2001:db8::2 2001:db8::3"),
        ("shop.apps.test", NS, "NoError"),
        ("a.b.apps.test", A, all),
        ("b.apps.test", A, "NoError"),
        ("one.two.wild.apps.test", A, all),
        ("one.wild.apps.test", NS, "NoError"),
        ("z.y.wild.apps.test", A, "NXDomain"),
        ("blog.apps.test", A, "NXDomain"),
        ("apps.test", A, "NoError"),
        ("apps.test", NS, "ns.apps.test."),
        ("ns.apps.test", A, "192.0.2.53"),
        ("apps.test", AXFR, "Refused"),
        ("example.com", A, "Refused"),
    ] {
        assert_eq!(ask(&records, name, kind), expected, "{name} {kind}");
    }
    assert!(ask(&records, "apps.test", SOA).starts_with("ns.apps.test. hostmaster.apps.test. "));
    assert_eq!(ask(&RecordSet::default(), "shop.apps.test", A), "ServFail");
}

#[test]
fn a_name_leads_to_the_healthy_nodes_at_which_the_port_answers() {
    let mut records = records(&["@"]);
    assert_eq!(ask_without(&records, &[2], "apps.test", A), "192.0.2.1 192.0.2.3");
    node(&mut records, 1).drained = true;
    in_zone(&mut records, 2).held_ports.insert("443/tcp".into());
    assert_eq!(ask(&records, "apps.test", A), "192.0.2.3");
    assert_eq!(ask_without(&records, &[3], "apps.test", A), "192.0.2.1");
    records.services.values_mut().for_each(|it| it.bindings = "eth1".parse().unwrap());
    assert_eq!([A, AAAA].map(|it| ask(&records, "apps.test", it)), ["172.16.0.3", "NoError"]);
    in_zone(&mut records, 3).public.insert([203, 0, 113, 3].into());
    assert_eq!(ask(&records, "apps.test", A), "203.0.113.3");
    records
        .networks
        .values_mut()
        .for_each(|it| it.floating = [([192, 0, 2, 100].into(), SHOP)].into());
    assert_eq!(ask(&records, "apps.test", A), "192.0.2.100");
}

#[test]
fn silent_probes_alone_empty_no_answer() {
    let mut records = records(&["@"]);
    node(&mut records, 1).lost = true;
    assert_eq!(ask_without(&records, &[2, 3], "apps.test", A), "ServFail");

    records.nodes.values_mut().for_each(|node| node.lost = true);
    assert_eq!(ask_without(&records, &[2, 3], "apps.test", A), "NoError");
}

#[test]
fn a_server_answers_only_what_it_can_know() {
    use Contact::{Behind, Halted, Managed, Unmanaged};

    let zone = Zone::new("apps.test", &[], Vec::new()).unwrap();
    // Node 1 is the manager, and node 2 has the only task.
    for (nodes, own, silent, contact, expected) in [
        (3, 2, &[][..], Managed, "Ok(3) Err(NXDomain)"),
        (3, 2, &[], Unmanaged, "Ok(3) Err(ServFail)"),
        (3, 2, &[1], Unmanaged, "Ok(2) Err(ServFail)"),
        (3, 2, &[], Halted, "Ok(3) Err(NXDomain)"),
        (3, 3, &[2], Halted, "Err(ServFail) Err(NXDomain)"),
        (3, 2, &[], Behind, "Ok(3) Err(ServFail)"),
        (3, 3, &[2], Behind, "Err(ServFail) Err(ServFail)"),
        (3, 2, &[1, 3], Unmanaged, "Err(ServFail) Err(ServFail)"),
        (3, 2, &[1, 3], Managed, "Ok(3) Err(ServFail)"),
        (3, 1, &[2, 3], Managed, "Err(ServFail) Err(ServFail)"),
        (4, 2, &[1, 3], Unmanaged, "Err(ServFail) Err(ServFail)"),
        (4, 2, &[1, 3], Behind, "Err(ServFail) Err(ServFail)"),
        (2, 2, &[1], Unmanaged, "Ok(1) Err(ServFail)"),
        (2, 1, &[2], Managed, "Ok(1) Err(NXDomain)"),
    ] {
        let mut records = records(&["shop"]);
        node(&mut records, 1).manager = true;
        node(&mut records, 3).lost = nodes < 3;
        let fourth =
            NodeRecord { number: number(4), lost: nodes < 4, ..node(&mut records, 3).clone() };
        records.nodes.insert(fourth.number, fourth);
        let mut task = crate::answer::tests::endpoint(1, 1, SHOP.bits(), "shop.1", "10.0.0.5");
        task.node = number(2);
        records.insert(Record::Endpoint(task));

        let silent = silent.iter().copied().map(number).collect();
        let standing = Standing::of(number(own), &records, &silent, contact);
        let contents = Contents::with_standing(&zone, &records, &silent, 0, standing, &[]);
        let found = contents.map_or("nothing".to_owned(), |contents| {
            let count = |name| contents.find(&absolute(name).unwrap()).map(|both| both.len() / 2);
            format!("{:?} {:?}", count("shop.apps.test"), count("new.apps.test"))
        });
        assert_eq!(found, expected, "node {own} of {nodes}, {contact:?}, without {silent:?}");
    }
}

#[test]
fn the_last_of_three_managers_answers_for_what_it_serves() {
    let zone = Zone::new("apps.test", &[], Vec::new()).unwrap();
    let mut records = records(&["shop", "*.wild"]);
    records.nodes.values_mut().for_each(|node| node.manager = true);
    let mut task = crate::answer::tests::endpoint(1, 1, SHOP.bits(), "shop.1", "10.0.0.5");
    task.node = number(1);
    records.insert(Record::Endpoint(task));

    let find = |records: &RecordSet, own, held: &[std::net::IpAddr], name: &str| {
        let silent = (1..=3).filter(|n| *n != own).map(number).collect();
        let standing = Standing::of(number(own), records, &silent, Contact::Unmanaged);
        let contents = Contents::with_standing(&zone, records, &silent, 0, standing, held).unwrap();
        format!("{:?}", contents.find(&absolute(&format!("{name}.apps.test")).unwrap()))
    };
    for name in ["shop", "a.wild"] {
        assert_eq!(find(&records, 1, &[], name), "Ok([192.0.2.1, 2001:db8::1])");
        assert_eq!(find(&records, 2, &[], name), "Err(ServFail)");
    }
    assert_eq!(find(&records, 1, &[], "new"), "Err(ServFail)");

    in_zone(&mut records, 1).held_ports.insert("443/tcp".into());
    assert_eq!(find(&records, 1, &[], "shop"), "Err(ServFail)");

    let address: std::net::IpAddr = [192, 0, 2, 100].into();
    records.networks.values_mut().for_each(|ingress| ingress.floating = [(address, SHOP)].into());
    assert_eq!(find(&records, 1, &[], "shop"), "Err(ServFail)");
    assert_eq!(find(&records, 1, &[address], "shop"), "Ok([192.0.2.100])");
}

#[test]
fn a_later_revision_supersedes_unless_its_leases_are_the_same() {
    let version = |revision, digest: Option<u64>| Version {
        revision: Revision::new(revision).unwrap(),
        digests: digest.map(|digest| [digest].into()),
    };
    let own = version(5, Some(1));

    assert!(version(6, Some(2)).supersedes(&own));
    assert!(version(6, None).supersedes(&own));
    assert!(!version(6, Some(1)).supersedes(&own));
    assert!(!version(5, None).supersedes(&own));
    assert!(!version(4, Some(2)).supersedes(&own));
}

#[test]
fn half_of_the_voters_rule_out_a_quorum() {
    let voters = |count: u64| BTreeSet::from_iter((1..=count).map(number));
    for (count, needed) in [(1, 1), (2, 1), (3, 2), (4, 2), (5, 3)] {
        let all = voters(count);
        let leaderless = vec![&all; needed];
        assert!(rules_out_quorum(&leaderless));
        assert!(!rules_out_quorum(&leaderless[1..]));
    }
    assert!(!rules_out_quorum(&[&voters(3), &voters(5)]));
}

#[test]
fn an_unsure_server_answers_for_its_own_floating_address_and_no_wildcard() {
    let zone = Zone::new("apps.test", &[], Vec::new()).unwrap();
    let address: std::net::IpAddr = [192, 0, 2, 100].into();
    let mut records = records(&["shop", "*"]);
    records.networks.values_mut().for_each(|ingress| ingress.floating = [(address, SHOP)].into());
    let task = crate::answer::tests::endpoint(1, 1, SHOP.bits(), "shop.1", "10.0.0.5");
    records.insert(Record::Endpoint(task));

    for standing in [Standing::Behind, Standing::CutOff] {
        for held in [vec![], vec![address]] {
            let contents =
                Contents::with_standing(&zone, &records, &BTreeSet::new(), 0, standing, &held)
                    .unwrap();
            let is_known = |name| contents.find(&absolute(name).unwrap()).is_ok();
            assert_ne!(is_known("shop.apps.test"), held.is_empty());
            assert!(!is_known("blog.apps.test"));
        }
    }
}

#[test]
fn no_private_address_replaces_a_public_one_without_carrier() {
    let mut records = records(&["@"]);
    let own = &mut in_zone(&mut records, 1).own;
    own.without_carrier = own.answering.drain(..2).collect();
    assert_eq!(ask(&records, "apps.test", A), "192.0.2.2 192.0.2.3");

    records.services.values_mut().for_each(|shop| shop.bindings = "eth1".parse().unwrap());
    assert_eq!(ask(&records, "apps.test", A), "172.16.0.1 172.16.0.2 172.16.0.3");
}

#[test]
fn obstructed_nodes_are_left_out_unless_they_are_the_majority() {
    let mut records = records(&["@"]);

    in_zone(&mut records, 1).own.obstructed = vec![[192, 0, 2, 1].into()];
    assert_eq!(ask(&records, "apps.test", A), "192.0.2.2 192.0.2.3");

    in_zone(&mut records, 2).own.obstructed = vec![[192, 0, 2, 2].into()];
    assert_eq!(ask(&records, "apps.test", A), "192.0.2.1 192.0.2.2 192.0.2.3");
}

#[test]
fn a_flood_from_one_network_is_limited() {
    let start = Instant::now();
    let mut limit = RateLimit::new(start);
    let mut flood =
        |at| (0..4000).filter(|n| limit.allows([192, 0, 2, *n as u8].into(), at)).count();
    assert_eq!((flood(start), flood(start + Duration::from_millis(100))), (500, 50));
}

proptest! {
    #[test]
    fn a_damaged_query_gets_a_valid_reply_or_none(changes: [(usize, u8); 3]) {
        let mut query = query("a.wild.apps.test", A);
        let length = query.len();
        changes.into_iter().for_each(|(at, byte)| query[at % length] = byte);
        let is_reply = query[2] & 0x80 != 0;
        let reply = answer(&records(&["*.wild"]), &BTreeSet::new(), query);
        prop_assert!(!(is_reply && reply.is_some()));
    }
}
