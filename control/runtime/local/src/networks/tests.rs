//! Tests local networks and their leases, with a mock of the host and of the cluster's records.

use mesh_types::{Vni, ipv6::Ipv6Spec, record::NetworkRecord};
use proptest::prelude::*;

use super::*;

#[derive(Default)]
struct NodeState {
    cluster: RecordSet,
    routes: Vec<&'static str>,
    bound: Vec<u16>,
}

impl Surroundings for NodeState {
    fn has_link(&self, name: &str) -> bool {
        name == "eth0"
    }

    fn cluster(&self) -> &RecordSet {
        &self.cluster
    }

    fn node(&self) -> Option<NodeId> {
        None
    }

    fn routes(&self) -> Vec<IpNetwork> {
        self.routes.iter().map(|route| route.parse().unwrap()).collect()
    }

    fn is_bound(&self, _: Protocol, at: SocketAddr) -> bool {
        self.bound.contains(&at.port())
    }
}

struct Node {
    store: Networks,
    node_state: NodeState,
    created: u128,
}

impl Node {
    /// A node whose cluster has the overlay `app`.
    fn new() -> Self {
        let mut node_state = NodeState::default();
        let store = Networks::restore(Pools::default(), [], [], 7, &node_state);
        node_state.cluster.insert(Record::Network(NetworkRecord {
            id: NetworkId::from_bits(1),
            name: "app".into(),
            vni: Vni::MIN,
            subnet: "10.0.1.0/24".parse().unwrap(),
            local: None,
            ..store.networks[&BRIDGE].record().unwrap()
        }));
        Self { store, node_state, created: 0 }
    }

    fn create(&mut self, name: &str, set: impl FnOnce(&mut Spec)) -> Result<Network, NetworkError> {
        let mut spec = Spec::named(name);
        set(&mut spec);
        self.created += 1;
        let network = self.store.prepare(spec, self.created << 120, 0, &self.node_state)?;
        self.store.insert(network.clone());
        Ok(network)
    }

    fn plan(&mut self, number: u128, request: &NetworkRequest) -> Result<Plan, NetworkError> {
        let name = format!("c{number}");
        let holder = Holder { task: TaskId::from_bits(number), name: &name, hostname: None };
        self.store.plan(holder, request, &self.node_state)
    }

    fn run(&mut self, number: u128, request: &NetworkRequest) -> Result<Leased, NetworkError> {
        let leased = self.plan(number, request)?.leased;
        self.store.commit(TaskId::from_bits(number), leased.clone());
        Ok(leased)
    }
}

fn subnet(text: &str) -> impl FnOnce(&mut Spec) {
    |spec| spec.common.subnet = Some(text.parse().unwrap())
}

/// Builds a request that publishes the container's ports 80, 81 and so on at the host's `ports`. A
/// host port of 0 asks for any free port.
fn request_for(networks: &[&str], ports: &[u16]) -> NetworkRequest {
    let request = |(target, &port): (u16, &u16)| PortRequest {
        protocol: Protocol::Tcp,
        target,
        host_ip: None,
        host_ports: (port != 0).then_some(port..=port),
    };
    let joins = networks.iter().copied().map(Join::to).collect();
    NetworkRequest { joins, ports: (80..).zip(ports).map(request).collect() }
}

fn interfaces(leased: &Leased) -> Vec<String> {
    leased.leases.iter().map(|lease| format!("{} {}", lease.ifname(), lease.address)).collect()
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, NetworkError>, expected: &str) {
    let message = result.unwrap_err().to_string();
    assert!(message.contains(expected), "{message}");
}

#[test]
fn subnets_avoid_the_host_the_cluster_and_each_other() {
    let mut node = Node::new();
    node.node_state.routes = vec!["128.0.0.0/1", "172.18.3.0/24", "10.0.0.0/8"];
    let own = node.create("own", |spec| spec.common.ipv6 = Some(Ipv6Spec::default())).unwrap();
    let gateways = Vec::from_iter(own.subnets.iter().map(|subnet| subnet.gateway.to_string()));
    assert_eq!(gateways, ["172.19.0.1", "fd01::1"]);
    assert_refused(node.create("x", subnet("172.19.5.0/24")), "of network own");
    assert_refused(node.create("x", subnet("10.0.0.0/16")), "of network app");
    assert_refused(node.create("x", subnet("172.18.0.0/16")), "of this host");
    assert_refused(node.create("x", subnet("127.0.0.0/24")), "loopback");
    assert_refused(node.create("x", subnet("10.9.0.0/31")), "too small");
    assert_refused(node.create("app", |_| ()), "already exists");
    assert_refused(node.create(" ", |_| ()), "invalid network name");
    node.create("in-a-vpn", subnet("10.9.0.0/24")).unwrap();
    node.node_state.routes = vec!["172.16.0.0/12", "192.168.0.0/16"];
    assert_refused(node.create("x", |_| ()), "fully subnetted");
}

#[test]
fn the_default_network_moves_only_while_it_is_empty() {
    let (mut node, request) = (Node::new(), request_for(&["bridge"], &[]));
    node.node_state.routes = vec!["172.17.0.0/16"];
    assert_eq!(interfaces(&node.run(1, &request).unwrap()), ["eth0 172.18.0.2/16"]);
    node.node_state.routes.clear();
    let records = node.store.records();
    assert!(records.endpoints.values().all(|endpoint| endpoint.aliases.is_empty()));
    node.store =
        Networks::restore(Pools::default(), [], node.store.held.clone(), 7, &node.node_state);
    assert_eq!(node.store.records(), records);
    assert_eq!(interfaces(&node.run(2, &request).unwrap()), ["eth0 172.18.0.3/16"]);
    assert_eq!(node.store.records().endpoints.len(), 2);
}

#[test]
fn interfaces_stay_and_ports_follow_the_default_route() {
    let mut node = Node::new();
    node.create("closed", |spec| spec.common.internal = true).unwrap();
    let open = node.create("open", |_| ()).unwrap().id;
    assert!(node.run(1, &request_for(&["closed"], &[0])).unwrap().ports.is_empty());
    let both = node.run(1, &request_for(&["closed", "open"], &[0])).unwrap();
    assert_eq!(interfaces(&both), ["eth1 172.19.0.2/16", "eth0 172.18.0.2/16"]);
    for endpoint in node.store.records().endpoints.values() {
        assert_eq!(endpoint.host_ports.len(), usize::from(endpoint.network == open));
        assert_eq!(endpoint.aliases, ["c1", "000000000000"]);
    }
    let mixed = node.plan(1, &request_for(&["app", "open"], &[0])).unwrap();
    assert!(!mixed.needs_gateway && mixed.leased.leases == both.leases[..1]);
    assert_eq!(mixed.leased.joins[0].ifname.as_deref(), Some("eth0"));
    let overlay = node.plan(1, &request_for(&["app"], &[0])).unwrap();
    assert!(overlay.needs_gateway && overlay.leased.ports == both.ports);
}

#[test]
fn a_port_has_one_owner() {
    let mut node = Node::new();
    node.node_state.bound = vec![61_001];
    let first = node.plan(1, &request_for(&["bridge"], &[0, 61_000])).unwrap().leased;
    assert_eq!(
        Vec::from_iter(first.ports.iter().map(|entry| entry.port.published)),
        [61_000, 61_002]
    );
    assert_refused(
        node.run(2, &request_for(&["bridge"], &[61_000])),
        "already allocated to container c1",
    );
    assert_refused(node.run(2, &request_for(&["bridge"], &[8080, 8080])), "to this container");
    node.store.abandon(TaskId::from_bits(1));
    let mut request = request_for(&["bridge"], &[61_000]);
    request.ports[0].host_ip = "127.0.0.1".parse().ok();
    assert_eq!(
        node.run(2, &request).unwrap().host_ports().1,
        "127.0.0.1:61000/tcp".parse().unwrap()
    );
}

#[test]
fn containers_share_a_port_by_address() {
    let mut node = Node::new();
    let at = |network: &str, address: &str| {
        let mut request = request_for(&[network], &[80]);
        request.ports[0].host_ip = address.parse().ok();
        request
    };
    assert_refused(node.run(1, &at("bridge", "::1")), "family that network bridge lacks");
    node.create("dual", |spec| spec.common.ipv6 = Some(Ipv6Spec::default())).unwrap();
    for (number, address) in [(1, "127.0.0.1"), (2, "192.0.2.1"), (3, "::")] {
        node.run(number, &at("dual", address)).unwrap();
    }
    for (address, owner) in [("", "c1"), ("0.0.0.0", "c1"), ("192.0.2.1", "c2"), ("::1", "c3")] {
        assert_refused(node.run(4, &at("bridge", address)), owner);
    }
    assert_refused(node.run(4, &at("app", "192.0.2.2")), "container c1");
    node.node_state.bound = vec![80];
    assert_refused(node.run(4, &at("bridge", "192.0.2.2")), "a program of the host");
}

#[test]
fn the_operator_chooses_the_pools() {
    let mut node = Node::new();
    node.node_state.routes = vec!["10.0.0.0/8", "10.8.1.0/24"];
    let pools = "10.7.0.0/25, 10.8.0.0/22:24".parse().unwrap();
    node.store = Networks::restore(pools, [], [], 7, &node.node_state);
    assert_eq!(
        interfaces(&node.run(1, &request_for(&["bridge"], &[])).unwrap()),
        ["eth0 10.7.0.2/25"]
    );
    for range in ["10.8.0.0/24", "10.8.2.0/24", "10.8.3.0/24"] {
        assert_eq!(node.create(range, |_| ()).unwrap().subnets[0].range.to_string(), range);
    }
    assert_refused(node.create("x", |_| ()), "local_addr_pools");
    for bad in ["", "10.0.0.1/8", "10.0.0.0/16:8", "10.0.0.0/8:31", "fd00::/8", "127.0.0.0/8"] {
        assert!(bad.parse::<Pools>().is_err(), "{bad}");
    }
}

#[test]
fn impossible_joins_are_refused() {
    let mut node = Node::new();
    node.create("tiny", subnet("10.9.0.0/30")).unwrap();
    let at = |network: &str, address: &str| {
        let join = Join { address: address.parse().ok(), ..Join::to(network) };
        NetworkRequest { joins: vec![join], ports: Vec::new() }
    };
    node.run(1, &at("tiny", "10.9.0.2")).unwrap();
    assert_refused(node.run(2, &at("tiny", "10.9.0.2")), "already in use");
    assert_refused(node.run(2, &at("tiny", "10.9.0.3")), "no configured subnet");
    assert_refused(node.run(2, &at("bridge", "172.17.0.9")), "user defined networks only");
    assert_refused(node.run(2, &request_for(&["tiny"], &[])), "no available addresses");
    assert_refused(node.run(2, &request_for(&["none", "bridge"], &[])), "multiple networks");
    let mut unknown = request_for(&["nosuch"], &[]);
    node.store.check(&mut unknown, &node.node_state.cluster).unwrap();
    assert_refused(node.run(2, &unknown), "network nosuch not found");
}

#[test]
fn only_running_containers_hold_a_network() {
    let mut node = Node::new();
    let id = node.create("b4", |_| ()).unwrap().id;
    let mut request = request_for(&[&display_id(id), "b4"], &[]);
    node.store.check(&mut request, &node.node_state.cluster).unwrap();
    assert_eq!(node.run(1, &request).unwrap().leases.len(), 1);
    assert_refused(node.store.remove(id), "active endpoints");
    assert_refused(node.store.remove(HOST), "pre-defined");
    node.store.release(TaskId::from_bits(1));
    node.store.remove(id).unwrap();
    // The network `b4` is gone, so the start must fail. The name must not be taken for a prefix of
    // the id of `bridge`, which also begins with `b4`.
    assert_refused(node.run(1, &request), "network b4 not found");
    let again = node.create("b4", |_| ()).unwrap().id;
    assert!(node.run(1, &request).unwrap().is_on(again));
}

proptest! {
    #[test]
    fn the_nft_tables_know_every_link(random in prop_oneof![Just(u64::MAX), any::<u64>()]) {
        let mut node = Node::new();
        node.store = Networks::restore(Pools::default(), [], [], random, &node.node_state);
        let id = node.run(1, &request_for(&["bridge"], &[])).unwrap().leases[0].endpoint;
        prop_assert_eq!(id.get() >> 36, 8);
    }

    #[test]
    fn nothing_is_leased_twice(
        steps in prop::collection::vec((0..8_u128, 0..4_u8, 0..4_u16), 0..60)
    ) {
        let mut node = Node::new();
        node.create("small", subnet("10.9.0.0/29")).unwrap();
        for (number, step, port) in steps {
            match step {
                0 => drop(node.run(number, &request_for(&["small"], &[port]))),
                1 => drop(node.run(number, &request_for(&["bridge", "small"], &[port]))),
                2 => drop(node.plan(number, &request_for(&["small", "app"], &[port]))),
                _ => drop(node.store.release(TaskId::from_bits(number))),
            }
            let mut owners = BTreeMap::new();
            for (task, leased) in node.store.taken() {
                let addresses = leased.leases.iter().map(|lease| lease.address.to_string());
                let ports = leased.ports.iter().map(|entry| entry.port.published.to_string());
                for thing in addresses.chain(ports) {
                    prop_assert_eq!(*owners.entry(thing).or_insert(task), task);
                }
            }
        }
    }
}
