//! Tests the answer for each kind of name, and that no query causes a panic.

use hickory_proto::{op::Message, rr::RData};
use mesh_net_types::{
    EndpointId, NetworkId, NodeNumber, Protocol, Revision, ServiceId, TaskId, Vni,
    record::{EndpointRecord, EndpointState, NetworkRecord, ServiceRecord},
    spec::{EndpointMode, PortSpec},
};
use proptest::prelude::*;

use super::*;
use crate::forward::Failure;
use crate::snapshot::{Policy, Snapshot, TaskView};

pub(crate) fn network(n: u128, name: &str, subnet: &str) -> NetworkRecord {
    NetworkRecord {
        id: NetworkId::from_bits(n),
        name: name.to_owned(),
        vni: Vni::MIN,
        subnet: subnet.parse().unwrap(),
        gateway: "10.0.0.1".parse().unwrap(),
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
        ingress: false,
        encrypted: false,
        rotated: None,
        local: None,
    }
}

pub(crate) fn service(
    net: u128,
    id: u128,
    name: &str,
    aliases: &[&str],
    vip: Option<&str>,
) -> ServiceRecord {
    ServiceRecord {
        network: NetworkId::from_bits(net),
        id: ServiceId::from_bits(id),
        name: name.to_owned(),
        aliases: aliases.iter().map(|alias| (*alias).to_owned()).collect(),
        mode: if vip.is_some() { EndpointMode::Vip } else { EndpointMode::Dnsrr },
        vip: vip.map(|vip| vip.parse().unwrap()),
        vip6: None,
        bindings: Default::default(),
        ports: Vec::new(),
        idle: false,
        balancing: Default::default(),
        stack: None,
        private_aliases: None,
    }
}

pub(crate) fn endpoint(
    net: u128,
    id: u64,
    service: u128,
    name: &str,
    address: &str,
) -> EndpointRecord {
    let task = TaskId::from_bits(u128::from(id));
    EndpointRecord {
        id: EndpointId::new(id).unwrap(),
        network: NetworkId::from_bits(net),
        node: NodeNumber::MIN,
        address: address.parse().unwrap(),
        address6: None,
        bindings: Default::default(),
        task,
        task_name: format!("{name}.{task}"),
        service: ServiceId::from_bits(service),
        state: EndpointState::Ready,
        host_ports: Vec::new(),
        aliases: Vec::new(),
        hostname: None,
        dotted_hostname: None,
        last_resort: false,
    }
}

/// Builds the snapshot that most tests use. The querying task is attached to the networks `front`
/// and `Back.end`, in that order, but not to `other`.
pub(crate) fn snapshot() -> Snapshot {
    let mut starting = endpoint(1, 3, 11, "web.3", "10.0.0.13");
    starting.state = EndpointState::Starting;
    Snapshot {
        revision: Revision::new(42).unwrap(),
        networks: vec![
            network(1, "front", "10.0.0.0/24"),
            network(2, "Back.end", "10.0.1.0/24"),
            network(3, "other", "10.0.2.0/24"),
        ],
        services: vec![
            service(1, 11, "web", &["www", "shared"], Some("10.0.0.2")),
            service(2, 11, "web", &[], Some("10.0.1.2")),
            service(1, 12, "API", &["shared", "web"], Some("10.0.0.3")),
            service(2, 13, "rr", &[], None),
            service(2, 14, "idle", &[], None),
            service(3, 15, "secret", &[], Some("10.0.2.2")),
        ],
        endpoints: vec![
            endpoint(1, 1, 11, "web.1", "10.0.0.11"),
            endpoint(1, 2, 11, "web.2", "10.0.0.12"),
            starting,
            endpoint(2, 4, 13, "rr.1", "10.0.1.21"),
            endpoint(2, 5, 13, "rr.2", "10.0.1.22"),
            endpoint(2, 6, 13, "rr.3", "fd00::6"),
        ],
        tasks: vec![
            TaskView {
                task: client(),
                netns: "/run/netns/none".into(),
                networks: vec![NetworkId::from_bits(1), NetworkId::from_bits(2)],
                forward: true,
                servers: Vec::new(),
                search: Vec::new(),
                workload: Default::default(),
                links: Vec::new(),
            },
            TaskView {
                task: isolated_client(),
                netns: "/run/netns/none".into(),
                networks: vec![NetworkId::from_bits(3)],
                forward: false,
                servers: Vec::new(),
                search: Vec::new(),
                workload: Default::default(),
                links: Vec::new(),
            },
        ],
        all_services: vec!["db".to_owned(), "web".to_owned()],
        sctp_ports: Vec::new(),
        forward_domains: Vec::new(),
        gateway_range: "100.127.0.0/16".parse().ok(),
        name_rules: Default::default(),
        upstreams: Vec::new(),
        policy: Policy::default(),
    }
}

pub(crate) fn client() -> TaskId {
    TaskId::from_bits(1000)
}

pub(crate) fn isolated_client() -> TaskId {
    TaskId::from_bits(1001)
}

pub(super) fn query(name: &str, kind: RecordType) -> Message {
    let mut message = Message::query();
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
    message
}

fn decide(task: TaskId, name: &str, kind: RecordType) -> Decision {
    let query = query(name, kind).to_vec().unwrap();
    answer(&Index::new(&snapshot()), task, &query, Transport::Udp, 0)
}

pub(super) fn reply(decision: Decision) -> Message {
    let Decision::Reply(bytes) = decision else { panic!("no reply: {decision:?}") };
    Message::from_vec(&bytes).unwrap()
}

fn check(name: &str, expected: &[&str]) {
    let reply = reply(decide(client(), name, RecordType::A));
    let addresses: Vec<_> = reply.answers.iter().map(|record| record.data.to_string()).collect();
    assert_eq!(addresses, expected, "{name}");
    assert_eq!(reply.metadata.response_code, ResponseCode::NoError, "{name}");
    assert!(reply.answers.iter().all(|record| record.ttl == 5));
    assert!(reply.metadata.recursion_available && reply.metadata.authoritative);
}

fn check_missing(name: &str) {
    let reply = reply(decide(client(), name, RecordType::A));
    assert_eq!(reply.metadata.response_code, ResponseCode::NXDomain, "{name}");
    assert!(matches!(reply.authorities[0].data, RData::SOA(_)), "{name}");
}

#[test]
fn names_of_services_and_tasks() {
    let id = TaskId::from_bits(1);
    check("web.", &["10.0.0.2"]);
    check("WEB.", &["10.0.0.2"]);
    check("web.front.", &["10.0.0.2"]);
    check("web.back.end.", &["10.0.1.2"]);
    check("api.", &["10.0.0.3"]);
    check("www.", &["10.0.0.2"]);
    check("www.front.", &["10.0.0.2"]);
    check("shared.", &["10.0.0.2", "10.0.0.3"]);
    check("tasks.web.", &["10.0.0.11", "10.0.0.12"]);
    check("tasks.www.front.", &["10.0.0.11", "10.0.0.12"]);
    check("rr.", &["10.0.1.21", "10.0.1.22"]);
    check(&format!("web.1.{id}."), &["10.0.0.11"]);
    check(&format!("web.1.{id}.front."), &["10.0.0.11"]);
    check(&format!("web.3.{}.", TaskId::from_bits(3)), &["10.0.0.13"]);
    check(&format!("{}.", id), &["10.0.0.11"]);
}

#[test]
fn attachments_share_names_but_never_shadow_services_or_tasks() {
    let task = format!("web.1.{}", TaskId::from_bits(1));
    let mut snapshot = snapshot();
    for (id, name, address) in [(7, "box", "10.0.0.31"), (8, "crate", "10.0.0.32")] {
        let aliases = [name, "Both", "web", "www", &task].map(str::to_owned).into();
        let attached = endpoint(1, id, 0, name, address);
        snapshot
            .endpoints
            .insert(0, EndpointRecord { task_name: name.into(), aliases, ..attached });
    }
    let index = Index::new(&snapshot);
    let ask = |name: &str, kind| {
        let query = query(name, kind).to_vec().unwrap();
        let answers = reply(answer(&index, client(), &query, Transport::Udp, 0)).answers;
        let mut found: Vec<String> = answers.iter().map(|it| it.data.to_string()).collect();
        found.sort();
        found
    };
    assert_eq!(ask("box.front.", RecordType::A), ["10.0.0.31"]);
    assert_eq!(ask("both.", RecordType::A), ["10.0.0.31", "10.0.0.32"]);
    assert_eq!([ask("web.", RecordType::A), ask("www.", RecordType::A)], [["10.0.0.2"]; 2]);
    assert_eq!(ask(&format!("{task}."), RecordType::A), ["10.0.0.11"]);
    assert_eq!(ask("32.0.0.10.in-addr.arpa.", RecordType::PTR), ["crate.front."]);
}

#[test]
fn unknown_internal_names_get_nxdomain() {
    check_missing("nosuch.front.");
    check_missing("nosuch.back.end.");
    check_missing("www.back.end.");
    check_missing("tasks.nosuch.");
    check_missing("secret.");
    check_missing("nosuch.");
    check_missing("web\\.front.");
    check_missing("secret.other.");
    check_missing("tasks.secret.other.");
    check_missing("tasks.nosuch.front.");
    check_missing("_80._tcp.nosuch.front.");
    check_missing(&format!("web.9.{}.front.", TaskId::from_bits(9)));
    check_missing("_http._tcp.web.");
    check_missing("_http._tcp.secret.");
    check_missing("_http.front.");
    check_missing(&format!("web.9.{}.", TaskId::from_bits(9)));
    check_missing("b._dns-sd._udp.0.0.0.10.in-addr.arpa.");
}

#[test]
fn external_names_are_forwarded() {
    for name in [
        "example.test.",
        "web.example.test.",
        "tasks.example.test.",
        "x.other.",
        "www.example.front.",
        "x.run.back.end.",
        "tasks.www.example.front.",
        "_ldap._tcp.dc.example.front.",
        "_http._tcp.example.test.",
        ".",
        "web\\.front.example.test.",
        "8.8.8.8.in-addr.arpa.",
        "1.168.192.in-addr.arpa.",
        "10.in-addr.arpa.",
    ] {
        assert_eq!(decide(client(), name, RecordType::A), Decision::Forward, "{name}");
    }
}

#[test]
fn queries_of_an_isolated_task_are_not_forwarded() {
    let reply = reply(decide(isolated_client(), "example.test.", RecordType::A));
    assert_eq!(reply.metadata.response_code, ResponseCode::NXDomain);
    let unknown = TaskId::from_bits(77);
    assert!(matches!(decide(unknown, "example.test.", RecordType::A), Decision::Reply(_)));
}

#[test]
fn known_names_without_records_of_the_type_get_nodata() {
    for (name, kind) in [
        ("web.", RecordType::AAAA),
        ("web.", RecordType::MX),
        ("idle.", RecordType::A),
        ("tasks.idle.", RecordType::A),
    ] {
        let reply = reply(decide(client(), name, kind));
        assert_eq!(reply.metadata.response_code, ResponseCode::NoError, "{name}");
        assert!(reply.answers.is_empty());
        assert!(matches!(reply.authorities[0].data, RData::SOA(_)), "{name}");
        assert_eq!(reply.authorities[0].ttl, 5);
    }
    let v6 = reply(decide(client(), "rr.", RecordType::AAAA));
    assert_eq!(v6.answers[0].data.to_string(), "fd00::6");
}

/// A suffix of an existing name must not get NXDOMAIN, because clients would then assume that no
/// name exists below it (RFC 8020).
#[test]
fn parent_names_exist() {
    let mut all = snapshot();
    all.services[0].aliases.push("*.pages".to_owned());
    all.services[0].aliases.push("a.b.c".to_owned());
    let index = Index::new(&all);
    let code = |name: &str| {
        let query = query(name, RecordType::A).to_vec().unwrap();
        let reply = reply(answer(&index, client(), &query, Transport::Udp, 0));
        assert!(reply.answers.is_empty());
        reply.metadata.response_code
    };
    for name in ["front.", "Back.End.", "end.", "pages.", "pages.front.", "b.c.front.", "c."] {
        assert_eq!(code(name), ResponseCode::NoError, "{name}");
    }
    for name in ["other.", "ront.", "x.front.", "b.front.", "c.back.end."] {
        assert_eq!(code(name), ResponseCode::NXDomain, "{name}");
    }
}

#[test]
fn addresses_have_names() {
    let pointer = |address: &str| {
        let reversed: Vec<_> = address.split('.').rev().collect();
        decide(client(), &format!("{}.in-addr.arpa.", reversed.join(".")), RecordType::PTR)
    };
    let name = |address: &str| reply(pointer(address)).answers[0].data.to_string();
    assert_eq!(name("10.0.0.2"), "web.front.");
    assert_eq!(name("10.0.0.11"), format!("web.1.{}.front.", TaskId::from_bits(1)));
    // The querying task can see no name for these addresses. They are cluster addresses or
    // loopback addresses, so their reverse lookups must get NXDOMAIN instead of being forwarded
    // upstream.
    for address in ["10.0.0.99", "10.0.2.2", "100.127.0.3", "127.0.0.1"] {
        let reply = reply(pointer(address));
        assert_eq!(reply.metadata.response_code, ResponseCode::NXDomain, "{address}");
    }
    for address in ["192.0.2.1", "10.9.9.9", "192.168.1.1"] {
        assert_eq!(pointer(address), Decision::Forward, "{address}");
    }

    let isolated = reply(decide(isolated_client(), "1.1.168.192.in-addr.arpa.", RecordType::PTR));
    assert_eq!(isolated.metadata.response_code, ResponseCode::NXDomain);
}

#[test]
fn names_in_home_arpa_are_ordinary_names() {
    let mut all = snapshot();
    all.services[0].aliases.extend(["shop.home.arpa", "*.blog.home.arpa"].map(str::to_owned));
    let index = Index::new(&all);
    let ask = |name: &str| {
        let query = query(name, RecordType::A).to_vec().unwrap();
        answer(&index, client(), &query, Transport::Udp, 0)
    };

    for name in ["shop.home.arpa.", "a.blog.Home.ARPA."] {
        assert_eq!(reply(ask(name)).answers[0].data.to_string(), "10.0.0.2", "{name}");
    }
    for name in ["nas.home.arpa.", "home.arpa.", "ipv4only.arpa."] {
        assert_eq!(ask(name), Decision::Forward, "{name}");
    }
}

#[test]
fn an_alias_leaves_the_domains_other_records_to_its_owner() {
    let mut all = snapshot();
    all.services[0].aliases.extend(["shop.test", "*.blog.test"].map(str::to_owned));
    let index = Index::new(&all);

    for (name, kind, is_forwarded) in [
        ("_acme-challenge.shop.test.", RecordType::TXT, true),
        ("_acme-challenge.blog.test.", RecordType::TXT, true),
        ("_acme-challenge.a.blog.test.", RecordType::CNAME, true),
        ("shop.test.", RecordType::SOA, true),
        ("shop.test.", RecordType::AAAA, false),
        ("shop.test.", RecordType::HTTPS, false),
        ("shop.test.", RecordType::MX, false),
        ("_acme-challenge.shop.test.front.", RecordType::TXT, false),
        ("_acme-challenge.web.", RecordType::TXT, false),
        ("web.front.", RecordType::TXT, false),
    ] {
        let query = query(name, kind).to_vec().unwrap();
        let decision = answer(&index, client(), &query, Transport::Udp, 0);
        assert_eq!(decision == Decision::Forward, is_forwarded, "{name} {kind}");
    }

    for (name, code) in [("shop.test.", 0), ("other.test.", 3)] {
        let mut denial = query(name, RecordType::TXT).to_vec().unwrap();
        denial[3] = 3;
        keep_existing(&index, client(), &mut denial);
        assert_eq!(denial[3], code, "{name}");
    }
}

/// Builds the sample snapshot, in which the service `web` also publishes a TCP port and a UDP port.
fn with_ports() -> Snapshot {
    let mut all = snapshot();
    let port = |target, protocol| PortSpec { protocol, target, published: 8000 };
    let mut published = service(4, 11, "web", &[], None);
    published.ports = vec![port(80, Protocol::Tcp), port(5000, Protocol::Udp)];
    all.services.push(published);
    all
}

#[test]
fn ports_of_services_have_srv_records() {
    let index = Index::new(&with_ports());
    let ask = |name: &str, kind| {
        let query = query(name, kind).to_vec().unwrap();
        reply(answer(&index, client(), &query, Transport::Udp, 0))
    };
    for name in [
        "_80._tcp.web.",
        "_HTTP._tcp.web.front.",
        "_80._tcp.tasks.web.",
        "_80._tcp.www.",
        "_5000._udp.web.",
    ] {
        let reply = ask(name, RecordType::SRV);
        let mut targets: Vec<_> = reply
            .answers
            .iter()
            .map(|record| match &record.data {
                RData::SRV(srv) => (srv.target.to_ascii(), srv.port),
                other => panic!("{name}: {other:?}"),
            })
            .collect();
        targets.sort();
        let port = if name.contains("_udp") { 5000 } else { 80 };
        let target = |n| (format!("web.{n}.{}.front.", TaskId::from_bits(n)), port);
        assert_eq!(targets, [target(1), target(2)], "{name}: only ready tasks");
        let mut addresses: Vec<_> =
            reply.additionals.iter().map(|record| record.data.to_string()).collect();
        addresses.sort();
        assert_eq!(addresses, ["10.0.0.11", "10.0.0.12"], "{name}");
        assert_eq!(ask(name, RecordType::A).metadata.response_code, ResponseCode::NoError);
    }
    for name in ["_81._tcp.web.", "_80._udp.web.", "_80._tcp.api.", "_80._tcp.secret."] {
        let reply = ask(name, RecordType::SRV);
        assert_eq!(reply.metadata.response_code, ResponseCode::NXDomain, "{name}");
    }
}

#[test]
fn many_srv_records_are_truncated_over_udp() {
    let mut many = with_ports();
    many.endpoints =
        (1..=100).map(|n| endpoint(1, n, 11, "web.1", &format!("10.0.0.{n}"))).collect();
    let index = Index::new(&many);
    let query = query("_80._tcp.web.", RecordType::SRV).to_vec().unwrap();
    let truncated = reply(answer(&index, client(), &query, Transport::Udp, 0));
    assert!(
        truncated.metadata.truncation
            && truncated.additionals.is_empty()
            && !truncated.answers.is_empty()
    );
    let complete = reply(answer(&index, client(), &query, Transport::Tcp, 0));
    assert_eq!((complete.answers.len(), complete.additionals.len()), (100, 100));
}

#[test]
fn a_wildcard_alias_matches_all_names_below() {
    let mut all = snapshot();
    all.services[0].aliases.push("*.pages".to_owned());
    all.services[2].aliases.push("own.pages".to_owned());
    let index = Index::new(&all);
    let ask = |name: &str| {
        let query = query(name, RecordType::A).to_vec().unwrap();
        let reply = reply(answer(&index, client(), &query, Transport::Udp, 0));
        reply.answers.iter().map(|record| record.data.to_string()).collect::<Vec<_>>()
    };
    for name in ["a.pages.", "A.b.Pages.", "a.pages.front.", "*.pages."] {
        assert_eq!(ask(name), ["10.0.0.2"], "{name}");
    }
    assert_eq!(ask("own.pages."), ["10.0.0.3"]);
    for name in ["pages.", "pages.front.", "pages.back.end."] {
        assert!(ask(name).is_empty(), "{name}");
    }
}

/// A task may run its own recursive resolver, so NS, DS and SOA queries for top-level domains must
/// be forwarded. The same queries for cluster names must not be.
#[test]
fn zone_queries_for_top_level_domains_are_forwarded() {
    for kind in [RecordType::NS, RecordType::DS, RecordType::SOA] {
        assert_eq!(decide(client(), "com.", kind), Decision::Forward, "{kind}");
        for name in ["web.", "secret.", &format!("{}.", TaskId::from_bits(9))] {
            assert_ne!(decide(client(), name, kind), Decision::Forward, "{name} {kind}");
        }
    }
    check_missing("com.");
}

#[test]
fn localhost_resolves_to_loopback() {
    for name in ["localhost.", "x.LocalHost."] {
        let v4 = reply(decide(client(), name, RecordType::A));
        assert_eq!(v4.answers[0].data.to_string(), "127.0.0.1");
        let v6 = reply(decide(client(), name, RecordType::AAAA));
        assert_eq!(v6.answers[0].data.to_string(), "::1");
    }
}

#[test]
fn answers_have_the_configured_ttl() {
    let mut other = snapshot();
    other.policy.ttl = 77;
    let index = Index::new(&other);
    for (name, kind) in [
        ("web.", RecordType::A),
        ("web.", RecordType::ANY),
        ("2.0.0.10.in-addr.arpa.", RecordType::PTR),
    ] {
        let query = query(name, kind).to_vec().unwrap();
        let reply = reply(answer(&index, client(), &query, Transport::Udp, 0));
        assert_eq!(reply.answers[0].ttl, 77);
    }
    let query = query("nosuch.", RecordType::A).to_vec().unwrap();
    let reply = reply(answer(&index, client(), &query, Transport::Udp, 0));
    let RData::SOA(soa) = &reply.authorities[0].data else { panic!() };
    assert_eq!((reply.authorities[0].ttl, soa.minimum), (77, 77));
}

#[test]
fn an_isolated_task_may_query_its_own_servers() {
    let mut own = snapshot();
    own.tasks[1].servers = vec!["10.0.2.9".parse().unwrap()];
    let query = query("example.test.", RecordType::A).to_vec().unwrap();
    let decision = answer(&Index::new(&own), isolated_client(), &query, Transport::Udp, 0);
    assert_eq!(decision, Decision::Forward);
}

#[test]
fn lists_rotate() {
    let index = Index::new(&snapshot());
    let bytes = query("rr.", RecordType::A).to_vec().unwrap();
    let first = |rotation| {
        let decision = answer(&index, client(), &bytes, Transport::Udp, rotation);
        reply(decision).answers[0].data.to_string()
    };
    assert_ne!(first(0), first(1));
    assert_eq!(first(0), first(2));
}

#[test]
fn a_long_answer_is_truncated_over_udp_and_whole_over_tcp() {
    let mut many = snapshot();
    many.endpoints =
        (1..=200).map(|n| endpoint(2, n, 13, "rr.1", &format!("10.0.1.{n}"))).collect();
    let index = Index::new(&many);
    let mut ask = query("rr.", RecordType::A);
    let mut get = |payload: Option<u16>, transport| {
        ask.edns = payload.map(|payload| {
            let mut edns = Edns::new();
            edns.set_max_payload(payload);
            edns
        });
        let bytes = ask.to_vec().unwrap();
        let Decision::Reply(bytes) = answer(&index, client(), &bytes, transport, 7) else {
            panic!("no reply")
        };
        (bytes.len(), Message::from_vec(&bytes).unwrap())
    };
    let (length, plain) = get(None, Transport::Udp);
    assert!(plain.metadata.truncation && length <= 512 && length > 480, "{length}");
    assert!(plain.edns.is_none());
    let (length, large) = get(Some(1232), Transport::Udp);
    assert!(large.metadata.truncation && length <= 1232 && large.edns.is_some());
    let (_, complete) = get(None, Transport::Tcp);
    assert!(!complete.metadata.truncation);
    assert_eq!(complete.answers.len(), 200);
}

#[test]
fn bad_queries_get_their_error() {
    let index = Index::default();
    let code = |bytes: &[u8]| match answer(&index, client(), bytes, Transport::Udp, 0) {
        Decision::Reply(reply) => Message::from_vec(&reply).unwrap().metadata.response_code,
        other => panic!("{other:?}"),
    };
    let good = query("web.", RecordType::A).to_vec().unwrap();
    let mut two = good.clone();
    two[5] = 2;
    assert_eq!(code(&two), ResponseCode::FormErr);
    let mut none = good.clone();
    none[5] = 0;
    assert_eq!(code(&none), ResponseCode::FormErr);
    let mut update = good.clone();
    update[2] |= 5 << 3;
    assert_eq!(code(&update), ResponseCode::NotImp);
    assert_eq!(code(&good[..good.len() - 3]), ResponseCode::FormErr);
    let mut chaos = query("web.", RecordType::TXT);
    chaos.queries[0].query_class = DNSClass::CH;
    assert_eq!(code(&chaos.to_vec().unwrap()), ResponseCode::Refused);
    let mut new_edns = query("web.", RecordType::A);
    let mut edns = Edns::new();
    edns.set_version(1);
    new_edns.edns = Some(edns);
    // Compare the number, because code 16 has two names: BADVERS, which is meant here, and BADSIG
    // (RFC 6895 section 2.3).
    assert_eq!(u16::from(code(&new_edns.to_vec().unwrap())), 16);

    let mut response = good.clone();
    response[2] |= 0x80;
    assert_eq!(answer(&index, client(), &response, Transport::Udp, 0), Decision::Drop);
    assert_eq!(answer(&index, client(), &good[..11], Transport::Udp, 0), Decision::Drop);
}

/// The text of a reply's extended error.
fn explained(reply: &Message) -> Option<String> {
    let option = reply.edns.as_ref()?.option(EXTENDED_ERROR.into())?;
    let EdnsOption::Unknown(_, data) = option else { panic!("{option:?}") };
    Some(String::from_utf8(data[2..].to_vec()).unwrap())
}

fn with_edns(name: &str) -> Vec<u8> {
    let mut ask = query(name, RecordType::A);
    ask.edns = Some(Edns::new());
    ask.to_vec().unwrap()
}

#[test]
fn a_name_on_other_networks_is_explained() {
    let mut snapshot = snapshot();
    snapshot.endpoints.push(endpoint(1, 1000, 12, "API.1", "10.0.0.99"));
    let index = Index::new(&snapshot);
    for (name, explanation) in [
        ("db.", Some("db exists, but shares no network with API")),
        ("tasks.db.", Some("db exists, but shares no network with API")),
        ("db.front.", Some("db exists, but shares no network with API")),
        ("secret.", Some("secret exists, but shares no network with API")),
        ("secret.other.", Some("secret.other exists, but API is not on network other")),
        ("rr.front.", None),
        ("nosuch.", None),
    ] {
        let reply = reply(answer(&index, client(), &with_edns(name), Transport::Udp, 0));
        assert_eq!(reply.metadata.response_code, ResponseCode::NXDomain, "{name}");
        assert_eq!(explained(&reply).as_deref(), explanation, "{name}");
    }
    assert!(reply(decide(client(), "db.", RecordType::A)).edns.is_none(), "the query had no EDNS");
}

#[test]
fn a_failure_names_the_servers() {
    let ask = with_edns("example.test.");
    let failure_of = |unanswered: &Unanswered| {
        let reply = Message::from_vec(&failure(&ask, unanswered).unwrap()).unwrap();
        (reply.metadata.response_code, explained(&reply).unwrap())
    };
    let server = |last: u8| ([192, 0, 2, last], 53).into();
    let mut unanswered = Unanswered { failed: vec![(server(1), Failure::Silent)], refusal: None };
    let silent = "DNS server 192.0.2.1 does not answer";
    assert_eq!(failure_of(&unanswered), (ResponseCode::ServFail, silent.to_owned()));
    let mut refusal = ask.clone();
    (refusal[2], refusal[3]) = (0x81, ResponseCode::Refused.low());
    unanswered.refusal = Some(refusal);
    unanswered.failed.push((server(2), Failure::Refused));
    let both = format!("{silent}; DNS server 192.0.2.2 answers REFUSED");
    assert_eq!(failure_of(&unanswered), (ResponseCode::Refused, both));
}

#[test]
fn a_failure_repeats_the_question() {
    let ask = query("example.test.", RecordType::A);
    let reply =
        Message::from_vec(&failure(&ask.to_vec().unwrap(), &Unanswered::default()).unwrap())
            .unwrap();
    assert_eq!(reply.metadata.id, ask.metadata.id);
    assert_eq!(reply.metadata.response_code, ResponseCode::ServFail);
    assert_eq!(reply.queries, ask.queries);
}

proptest! {
    #[test]
    fn garbage_never_panics_and_replies_parse(
        mut garbage in prop::collection::vec(any::<u8>(), 0..600),
        question: bool,
    ) {
        if question && garbage.len() >= 12 {
            // Use a plausible header, so that the rest of the message is parsed.
            garbage[2..12].copy_from_slice(&[1, 0, 0, 1, 0, 0, 0, 0, 0, 1]);
        }
        let index = Index::new(&snapshot());
        if let Decision::Reply(reply) = answer(&index, client(), &garbage, Transport::Udp, 3) {
            prop_assert!(reply.len() <= 1232);
            prop_assert_eq!(&reply[..2], &garbage[..2]);
            prop_assert!(Message::from_vec(&reply).is_ok());
        }
        let _ = failure(&garbage, &Unanswered::default());
    }

    #[test]
    fn mutated_queries_never_panic(at: prop::sample::Index, byte: u8, tcp: bool) {
        let mut bytes = query("tasks.web.front.", RecordType::A).to_vec().unwrap();
        let at = at.index(bytes.len());
        bytes[at] = byte;
        let transport = if tcp { Transport::Tcp } else { Transport::Udp };
        let index = Index::new(&snapshot());
        if let Decision::Reply(reply) = answer(&index, client(), &bytes, transport, 0) {
            prop_assert!(Message::from_vec(&reply).is_ok());
        }
    }

    #[test]
    fn one_label_below_an_attached_network_never_leaves(host in "(_[a-z]{1,4}\\.){0,2}(tasks\\.)?[a-z0-9][a-z0-9_-]{0,39}") {
        let index = Index::new(&snapshot());
        let Some(key) = Key::from_text(&format!("{host}.front")) else { return Ok(()) };
        let found = index.lookup(index.client(client()), key.as_bytes());
        prop_assert!(found != Lookup::Outside);
    }
}
