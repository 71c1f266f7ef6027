//! Entry points for `cargo xtask fuzz`.

use std::time::Instant;

use hickory_proto::op::Message;
use mesh_net_types::{
    EndpointId, NetworkId, NodeNumber, Protocol, ServiceId, TaskId, Vni,
    record::{EndpointRecord, EndpointState, NetworkRecord, ServiceRecord},
    spec::{EndpointMode, PortSpec},
};

use crate::{
    answer::{Decision, Transport, answer, failure},
    cache::{Cache, CacheKey},
    fast::{self, REPLY_MAX},
    forward::fuzz_accept,
    index::Index,
    reverse::ReverseName,
    snapshot::{Snapshot, TaskView},
    wire::Key,
};

/// Builds a snapshot with each kind of service. Task 1000 is on two of the three networks. Task
/// 1001 is on the third, and may not resolve external names.
#[must_use]
pub fn snapshot() -> Snapshot {
    let network = |n: u128, name: &str| NetworkRecord {
        id: NetworkId::from_bits(n),
        name: name.to_owned(),
        vni: Vni::MIN,
        subnet: format!("10.0.{n}.0/24").parse().expect("a subnet"),
        gateway: [10, 0, n as u8, 254].into(),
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
    };
    let service = |net: u128, id: u128, name: &str, vip: bool| ServiceRecord {
        network: NetworkId::from_bits(net),
        id: ServiceId::from_bits(id),
        name: name.to_owned(),
        aliases: vec![format!("{name}-too"), "*.pages".to_owned()],
        mode: if vip { EndpointMode::Vip } else { EndpointMode::Dnsrr },
        vip: vip.then(|| [10, 0, net as u8, id as u8].into()),
        vip6: None,
        bindings: Default::default(),
        ports: vec![PortSpec { protocol: Protocol::Tcp, target: 80, published: 8080 }],
        idle: false,
        balancing: Default::default(),
        stack: None,
        private_aliases: None,
    };
    let endpoint = |net: u128, id: u64, service: u128, name: &str| EndpointRecord {
        id: EndpointId::new(id).expect("an id"),
        network: NetworkId::from_bits(net),
        node: NodeNumber::MIN,
        address: [10, 0, net as u8, 100 + id as u8].into(),
        address6: None,
        bindings: Default::default(),
        task: TaskId::from_bits(id.into()),
        task_name: format!("{name}.{id}.x"),
        service: ServiceId::from_bits(service),
        state: EndpointState::Ready,
        host_ports: Vec::new(),
        aliases: Vec::new(),
        hostname: None,
        dotted_hostname: None,
        last_resort: false,
    };
    let task = |id: u128, networks: &[u128], forward: bool| TaskView {
        task: TaskId::from_bits(id),
        netns: "/run/netns/none".into(),
        networks: networks.iter().map(|n| NetworkId::from_bits(*n)).collect(),
        forward,
        servers: Vec::new(),
        search: Vec::new(),
        workload: Default::default(),
        links: Vec::new(),
    };
    // Give the service `many` more addresses than fit in a UDP reply without EDNS.
    let many = (10..80).map(|id| endpoint(2, id, 14, "many"));
    Snapshot {
        networks: vec![network(1, "front"), network(2, "Back.end"), network(3, "other")],
        services: vec![
            service(1, 11, "web", true),
            service(2, 11, "web", true),
            service(2, 13, "rr", false),
            service(2, 14, "many", false),
            service(3, 15, "secret", true),
        ],
        endpoints: [
            endpoint(1, 1, 11, "web"),
            endpoint(2, 4, 13, "rr"),
            endpoint(3, 5, 15, "secret"),
        ]
        .into_iter()
        .chain(many)
        .collect(),
        tasks: vec![task(1000, &[1, 2], true), task(1001, &[3], false)],
        ..Snapshot::default()
    }
}

/// Fuzzes the handling of a task's query, which must never panic. Each reply must parse, fit the
/// size limit and carry the query's id. The fast path must agree with the slow path.
pub fn query(index: &Index, task: TaskId, query: &[u8]) {
    let message_of = |bytes: &[u8]| {
        let message = Message::from_vec(bytes).expect("a reply is a message");
        assert_eq!(bytes[..2], query[..2], "a reply has the query's id");
        message
    };
    let rotation = query.len();
    let mut bytes = [0; REPLY_MAX];
    let fast_length = fast::answer(index, index.client(task), query, rotation, &mut bytes);
    let slow = answer(index, task, query, Transport::Udp, rotation);
    if let Decision::Reply(slow) = &slow {
        let message = message_of(slow);
        assert!(slow.len() <= REPLY_MAX, "{} bytes over UDP", slow.len());
        if let Some(length) = fast_length {
            assert_eq!(message, message_of(&bytes[..length]));
        }
    } else {
        assert_eq!(fast_length, None, "the slow path decided {slow:?}");
    }
    if let Decision::Reply(over_tcp) = answer(index, task, query, Transport::Tcp, rotation) {
        message_of(&over_tcp);
        assert!(over_tcp.len() <= usize::from(u16::MAX));
    }
    if let Some(reply) = failure(query, &crate::forward::Unanswered::default()) {
        message_of(&reply);
    }
}

/// Fuzzes the handling of an upstream DNS server's reply. A reply that is passed to the client,
/// directly or from the cache, must carry the id of the client's query.
pub fn upstream(query: &[u8], reply: &[u8]) {
    fuzz_accept(query, reply);
    let now = Instant::now();
    let Some(key) = CacheKey::new(None, false, query) else { return };
    let mut cache = Cache::default();
    cache.insert(Default::default(), key.clone(), query, reply, now);
    if let Some(cached) = cache.find(&key, query, now) {
        assert_eq!(cached[..2], query[..2], "a cached reply has the query's id");
    }
}

/// Fuzzes the parsing of names, including reverse lookup names.
pub fn name(labels: &[u8]) {
    if let Some(key) = Key::from_labels(labels.split(|byte| *byte == b'.')) {
        let _ = ReverseName::read(key.as_bytes());
    }
}
