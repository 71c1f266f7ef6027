//! Tests the answers on dual-stack networks, IPv6-only networks, and networks to which a subnet was
//! added.

use mesh_net_types::{
    NetworkId, Protocol,
    record::{EndpointRecord, NetworkRecord, Record as Stored, RecordSet, ServiceRecord, Subnet},
    spec::PortSpec,
};

use super::{
    tests::{client, endpoint, network, query, reply, service, snapshot},
    *,
};
use crate::{
    fast::{self, REPLY_MAX},
    snapshot::{Policy, Snapshot},
};

const V4: u128 = 1;
const DUAL: u128 = 2;
const V6: u128 = 3;

fn dual_service(id: u128, name: &str, aliases: &[&str]) -> ServiceRecord {
    let vip6 = format!("2001:db8::{id}").parse().ok();
    ServiceRecord { vip6, ..service(DUAL, id, name, aliases, Some(&format!("10.0.1.{id}"))) }
}

fn dual_endpoint(id: u64, service: u128, name: &str, address: &str) -> EndpointRecord {
    let address6 = format!("2001:db8::1:{id}").parse().ok();
    EndpointRecord { address6, ..endpoint(DUAL, id, service, name, address) }
}

/// Builds a snapshot with an IPv4, a dual-stack and an IPv6 network, and the service `web` on all
/// three. The dual-stack network also has a second IPv4 subnet. The querying task is attached to
/// `networks`.
fn cluster(networks: &[u128]) -> Snapshot {
    let more = [("2001:db8::/64", "2001:db8::1"), ("198.51.100.0/24", "198.51.100.1")];
    let more_subnets = Vec::from(more.map(|(range, gateway)| Subnet {
        range: range.parse().unwrap(),
        gateway: gateway.parse().unwrap(),
    }));
    let mut all = snapshot();
    all.networks = vec![
        network(V4, "four", "10.0.0.0/24"),
        NetworkRecord { more_subnets, ..network(DUAL, "dual", "10.0.1.0/24") },
        network(V6, "six", "fd00::/64"),
    ];
    all.services = vec![
        service(V4, 11, "web", &["www", "db"], Some("10.0.0.11")),
        dual_service(11, "web", &["www"]),
        service(V6, 11, "web", &[], Some("fd00::11")),
        dual_service(12, "postgres", &["db"]),
        service(DUAL, 13, "rr", &["round"], None),
    ];
    let hostname = Some("web-1".to_owned());
    let attached = dual_endpoint(3, 0, "box", "10.0.1.103");
    all.endpoints = vec![
        endpoint(V4, 1, 11, "web.1", "10.0.0.101"),
        EndpointRecord { hostname, ..dual_endpoint(1, 11, "web.1", "10.0.1.101") },
        dual_endpoint(2, 13, "rr.1", "198.51.100.2"),
        EndpointRecord { task_name: "box".into(), aliases: vec!["box".into()], ..attached },
    ];
    all.tasks[0].networks = networks.iter().copied().map(NetworkId::from_bits).collect();
    all
}

/// Returns the reply to a query. If the fast path (`fast::answer`) also handles the query, this
/// asserts that it gives the same reply.
fn ask(snapshot: &Snapshot, name: &str, kind: RecordType) -> Message {
    let (index, request) = (Index::new(snapshot), query(name, kind).to_vec().unwrap());
    let slow = reply(answer(&index, client(), &request, Transport::Udp, 0));
    let mut bytes = [0; REPLY_MAX];
    if let Some(length) = fast::answer(&index, index.client(client()), &request, 0, &mut bytes) {
        assert_eq!(Message::from_vec(&bytes[..length]).unwrap(), slow, "{name} {kind}");
    }
    slow
}

fn data(records: &[Record]) -> String {
    records.iter().map(|record| record.data.to_string()).collect::<Vec<_>>().join(" ")
}

/// Checks the A, AAAA and ANY replies for each `(name, IPv4 addresses, IPv6 addresses)`. An empty
/// string means that the reply must be NODATA.
#[track_caller]
fn check(snapshot: &Snapshot, expected: &[(&str, &str, &str)]) {
    for &(name, a, aaaa) in expected {
        let both = format!("{a} {aaaa}");
        for (kind, addresses) in
            [(RecordType::A, a), (RecordType::AAAA, aaaa), (RecordType::ANY, both.trim())]
        {
            let response = ask(snapshot, name, kind);
            assert_eq!(response.metadata.response_code, ResponseCode::NoError, "{name} {kind}");
            assert_eq!(data(&response.answers), addresses, "{name} {kind}");
            assert_eq!(
                response.authorities.len(),
                usize::from(addresses.is_empty()),
                "{name} {kind}"
            );
        }
    }
}

#[test]
fn every_kind_of_name_has_both_families() {
    let task = format!("web.1.{}.", TaskId::from_bits(1));
    let all = cluster(&[DUAL]);
    for name in ["web.", "www.", "web.dual."] {
        check(&all, &[(name, "10.0.1.11", "2001:db8::11")]);
    }
    for name in ["tasks.web.", "tasks.www.", "web-1.", task.as_str()] {
        check(&all, &[(name, "10.0.1.101", "2001:db8::1:1")]);
    }
    for name in ["rr.", "round."] {
        check(&all, &[(name, "198.51.100.2", "2001:db8::1:2")]);
    }
    check(&all, &[("box.", "10.0.1.103", "2001:db8::1:3")]);
}

#[test]
fn a_family_that_the_task_cannot_reach_has_no_data() {
    check(&cluster(&[V4]), &[("web.", "10.0.0.11", "")]);
    check(&cluster(&[V6]), &[("web.", "", "fd00::11")]);
}

#[test]
fn each_family_comes_from_the_first_network_that_has_it() {
    check(&cluster(&[V4, V6, DUAL]), &[("web.", "10.0.0.11", "fd00::11")]);
    check(&cluster(&[V6, DUAL, V4]), &[("web.", "10.0.1.11", "fd00::11")]);
    check(&cluster(&[DUAL, V6, V4]), &[("web.", "10.0.1.11", "2001:db8::11")]);
    let all = cluster(&[V4, DUAL]);
    check(&all, &[("www.", "10.0.0.11", "2001:db8::11"), ("web.four.", "10.0.0.11", "")]);
    check(&all, &[("tasks.web.", "10.0.0.101", "2001:db8::1:1")]);
}

#[test]
fn the_other_family_leads_to_no_other_service_and_stays_encrypted() {
    let mut all = cluster(&[V4, DUAL]);
    check(&all, &[("db.", "10.0.0.11", ""), ("tasks.db.", "10.0.0.101", "")]);
    all.networks[0].encrypted = true;
    check(&all, &[("web.", "10.0.0.11", "")]);
    all.networks[1].encrypted = true;
    check(&all, &[("web.", "10.0.0.11", "2001:db8::11")]);
}

#[test]
fn addresses_of_all_subnets_have_names_and_are_never_forwarded() {
    let pointer = |networks: &[u128], address: &str| {
        let name = Name::from(address.parse::<IpAddr>().unwrap()).to_ascii();
        let response = ask(&cluster(networks), &name, RecordType::PTR);
        (response.metadata.response_code, data(&response.answers))
    };
    let task = format!("rr.1.{}.dual.", TaskId::from_bits(2));
    let missing = (ResponseCode::NXDomain, String::new());
    for (address, name) in [
        ("2001:db8::11", "web.dual."),
        ("2001:db8::1:2", task.as_str()),
        ("2001:db8::1:3", "box.dual."),
        ("198.51.100.2", task.as_str()),
        ("fd00::11", "web.six."),
    ] {
        assert_eq!(pointer(&[DUAL, V6], address), (ResponseCode::NoError, name.to_owned()));
        assert_eq!(pointer(&[V4], address), missing, "{address}");
    }
    for unused in ["2001:db8::99", "198.51.100.99"] {
        assert_eq!(pointer(&[DUAL], unused), missing, "{unused}");
    }
}

/// The stored form of a snapshot has the SCTP ports apart from the records, and SRV queries must
/// still find them.
#[test]
fn sctp_ports_have_srv_records_but_stay_out_of_the_records() {
    let all = cluster(&[DUAL]);
    let ports = vec![PortSpec { protocol: Protocol::Sctp, target: 3868, published: 3868 }];
    let mut records = RecordSet::default();
    let gateway = endpoint(4, 9, 11, "web.1", "10.0.4.2");
    records.insert(Stored::Endpoint(EndpointRecord { host_ports: ports.clone(), ..gateway }));
    records.insert(Stored::Service(ServiceRecord { ports, ..service(4, 11, "web", &[], None) }));
    all.networks.into_iter().for_each(|it| records.insert(Stored::Network(it)));
    all.services.into_iter().for_each(|it| records.insert(Stored::Service(it)));
    all.endpoints.into_iter().for_each(|it| records.insert(Stored::Endpoint(it)));
    let sent = Snapshot::new(&records, all.tasks, Vec::new(), Policy::default());
    let json = serde_json::to_string(&sent).unwrap();
    assert!(!json.contains(r#""sctp""#), "{json}");
    let response = ask(&serde_json::from_str(&json).unwrap(), "_3868._sctp.web.", RecordType::SRV);
    assert_eq!(response.answers.len(), 1);
    assert_eq!(data(&response.additionals), "10.0.1.101 2001:db8::1:1");
}

#[test]
fn many_addresses_of_one_family_do_not_displace_the_other() {
    let mut all = cluster(&[DUAL]);
    let task = |n: u64| dual_endpoint(n, 13, "rr.1", &format!("10.1.{}.{}", n / 256, n % 256));
    all.endpoints = (1..=2100).map(task).collect();
    let index = Index::new(&all);
    for kind in [RecordType::A, RecordType::AAAA] {
        let request = query("rr.", kind).to_vec().unwrap();
        let complete = reply(answer(&index, client(), &request, Transport::Tcp, 0));
        assert_eq!((complete.answers.len(), complete.metadata.truncation), (MAX_ADDRESSES, false));
    }
}
