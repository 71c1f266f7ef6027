//! Tests local (single-node) networks, on a machine outside a cluster and while it joins and leaves
//! one.

use std::{
    io::{Read, Write},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener, TcpStream, UdpSocket},
    sync::Arc,
    time::Duration,
};

use ipnetwork::Ipv6Network;
use mesh_linux::{Engine, EngineConfig, Lease};
use mesh_net_types::{
    EndpointId, NetworkId, Protocol, TaskId, Vni,
    lan::{Mode, Parent},
    record::{
        EndpointRecord, EndpointState, LocalOptions, NO_SERVICE, NetworkRecord, Record, RecordSet,
        Subnet,
    },
    spec::PortSpec,
    task::InterfaceSpec,
};

use crate::{
    host::{count, inside, ip, sh, timeout},
    net::{Connection, Server, exchange_udp, receive_within, request_tcp, request_udp, udp},
    node::{Node, endpoint, node},
};

const FRONT: u8 = 1;
const BACK: u8 = 2;
const INTERNAL: u8 = 3;
const WITHOUT_ICC: u8 = 4;
const UNMASQUERADED: u8 = 5;
/// The `network` argument of `v4` and `v6` that selects the uplink's subnet. There, host 1 is the
/// machine and host 2 is the external namespace `world`.
const WIRE: u8 = 99;

fn v4(network: u8, host: u8) -> IpAddr {
    if network == WIRE { [192, 0, 2, host].into() } else { [172, 20, network, host].into() }
}

fn v6(network: u8, host: u8) -> Ipv6Addr {
    Ipv6Addr::new(0xfd00, network.into(), 0, 0, 0, 0, 0, host.into())
}

const FAMILIES: [fn(u8, u8) -> IpAddr; 2] = [v4, |network, host| v6(network, host).into()];

fn network(number: u8) -> NetworkRecord {
    let range = format!("{}/64", v6(number, 0)).parse().unwrap();
    NetworkRecord {
        id: NetworkId::from_bits(100 + u128::from(number)),
        name: format!("local{number}"),
        vni: Vni::local(number.into()),
        subnet: format!("{}/24", v4(number, 0)).parse().unwrap(),
        gateway: v4(number, 1),
        more_subnets: vec![Subnet { range, gateway: v6(number, 1).into() }],
        publish_ipv6: false,
        floating: Default::default(),
        routed: Default::default(),
        dns_names: Default::default(),
        egress: Default::default(),
        routes: Default::default(),
        multicast: None,
        mtu: None,
        internal: number == INTERNAL,
        ingress: false,
        encrypted: false,
        rotated: None,
        local: Some(LocalOptions {
            icc: number != WITHOUT_ICC,
            masquerade: number != UNMASQUERADED,
            ..LocalOptions::default()
        }),
    }
}

/// A machine with containers. It starts outside a cluster.
struct Machine<'a> {
    net: &'a mut Node,
    engine: Engine,
    records: RecordSet,
    /// The name of the machine's own namespace.
    host: String,
    /// The parent of the networks that containers join from now on.
    parent: Option<Parent>,
}

/// A container. It has the same name as its namespace.
struct Container {
    name: String,
    lease: Lease,
}

impl<'a> Machine<'a> {
    fn new(net: &'a mut Node) -> Self {
        let engine = Engine::open(net.config().without_cluster()).unwrap();
        Self { host: net.prefix.clone(), net, engine, records: RecordSet::default(), parent: None }
    }

    /// Creates the external host `world` at the far end of the uplink, and returns its namespace.
    /// It routes everything to the machine.
    fn world(&mut self) -> String {
        self.net.task("world");
        let (world, own, other) = (self.net.name("world"), v6(WIRE, 1), v6(WIRE, 2));
        sh(&format!(
            "set -e; sysctl -qw net.ipv6.conf.up0.accept_dad=0; ip link set wire0 netns {world}
             ip addr add {own}/64 dev up0 nodad; ip netns exec {world} sh -ec '
             sysctl -qw net.ipv6.conf.wire0.accept_dad=0; ip link set lo up; ip link set wire0 up
             ip addr add 192.0.2.2/24 dev wire0; ip addr add {other}/64 dev wire0 nodad
             ip route add default via 192.0.2.1; ip route add default via {own}'"
        ));
        world
    }

    /// Starts a container on these networks. `host` is the last part of its address on each.
    async fn run(&mut self, name: &str, networks: &[u8], host: u8) -> Container {
        let path = self.net.task(name);
        let mut specs = Vec::new();
        for (index, &number) in networks.iter().enumerate() {
            let id = endpoint(EndpointId::FIRST_LOCAL.get() + self.records.endpoints.len() as u64);
            let mut network = network(number);
            network.local.as_mut().unwrap().parent = self.parent.clone();
            specs.push(InterfaceSpec {
                endpoint: id,
                ifname: format!("eth{index}"),
                address: format!("{}/24", v4(number, host)).parse().unwrap(),
                address6: Ipv6Network::new(v6(number, host), 64).ok(),
                vni: Some(network.vni),
                gateway: network.gateway,
                default_route: index == 0 && !network.internal,
                owns_route: true,
                link_use: mesh_net_types::task::LinkUse::Open,
                parent: self.parent.clone(),
                ..self.net.eth0(1)
            });
            self.records.insert(Record::Endpoint(EndpointRecord {
                id,
                network: network.id,
                node: node(1),
                address: v4(number, host),
                address6: Some(v6(number, host)),
                task: TaskId::from_bits(specs[0].endpoint.get().into()),
                task_name: name.to_owned(),
                service: NO_SERVICE,
                state: EndpointState::Ready,
                host_ports: Vec::new(),
                bindings: Default::default(),
                aliases: Vec::new(),
                hostname: None,
                dotted_hostname: None,
                last_resort: false,
            }));
            self.records.insert(Record::Network(network));
        }
        self.engine.set_records(Arc::new(self.records.clone()));
        let lease = self.engine.attach(&path, &specs).await.unwrap();
        Container { name: self.net.name(name), lease }
    }

    /// Publishes a container's port 80 at these ports, for TCP and UDP.
    async fn publish(&mut self, container: &Container, ports: &[u16], bindings: &[&str]) {
        let id = container.lease.interfaces[0].endpoint;
        let record = self.records.endpoints.values_mut().find(|it| it.id == id).unwrap();
        for &published in ports {
            let spec = |protocol| PortSpec { protocol, target: 80, published };
            record.host_ports.extend([Protocol::Tcp, Protocol::Udp].map(spec));
        }
        record.bindings.0.extend(bindings.iter().map(|binding| binding.parse().unwrap()));
        self.engine.set_records(Arc::new(self.records.clone()));
        self.settle().await;
    }

    /// Replaces the engine, as joining or leaving a cluster does. `records` are the cluster's
    /// records, to which the local ones are added.
    async fn reopen(&mut self, config: EngineConfig, mut records: RecordSet) {
        records.networks.extend(self.records.networks.clone());
        for record in self.records.endpoints.values() {
            records
                .insert(Record::Endpoint(EndpointRecord { node: config.node, ..record.clone() }));
        }
        let leases = self.engine.leases().to_vec();
        self.engine = Engine::open(config).unwrap();
        self.engine.restore(leases);
        self.engine.set_records(Arc::new(records));
        self.settle().await;
    }

    /// Reconciles, and asserts that a second round finds nothing to change.
    async fn settle(&mut self) {
        let report = self.engine.round().await;
        assert!(report.is_converged(), "{report:?}");
        assert_eq!(self.engine.round().await.applied, [""; 0]);
    }

    async fn end(self) {
        let report = self.engine.teardown().await;
        assert!(report.is_converged(), "{report:?}");
        assert_eq!(count("ip -o link", "mv8"), 0);
        self.net.assert_clean();
    }
}

/// Asserts that no datagram for `address` gets from one namespace to the other.
#[track_caller]
fn assert_cut_off(from: &str, to: &str, address: IpAddr) {
    let receiver = inside(to, || UdpSocket::bind((address, 0))).unwrap();
    udp(from, address, receiver.local_addr().unwrap().port()).send(b"?").unwrap();
    assert_eq!(receive_within(&receiver, Duration::from_millis(100)), None, "{from} to {address}");
}

#[test]
fn a_container_reaches_its_peers_the_host_and_the_world() {
    Node::new("local-reach").inside(async |net| {
        let mut machine = Machine::new(net);
        let (world, host) = (machine.world(), machine.host.clone());
        let a = machine.run("a", &[FRONT], 2).await;
        let b = machine.run("b", &[BACK, FRONT], 3).await;
        let plain = machine.run("plain", &[UNMASQUERADED], 2).await;
        assert_eq!(count("ip -o link", "vxlan"), 0);
        assert_eq!(count(&format!("ip -n {} -o link", a.name), "gw0"), 0);
        let servers = [&b.name, &host, &world].map(|it| Server::start_dual(it, it, 80));
        for at in FAMILIES {
            for (from, to, seen) in [
                (&a.name, at(FRONT, 3), at(FRONT, 2)),
                (&a.name, at(FRONT, 1), at(FRONT, 2)),
                (&a.name, at(WIRE, 2), at(WIRE, 1)),
                (&b.name, at(WIRE, 2), at(WIRE, 1)),
                (&host, at(FRONT, 3), at(FRONT, 1)),
                (&plain.name, at(WIRE, 2), at(UNMASQUERADED, 2)),
            ] {
                println!("{from} to {to}");
                let connection = Connection::open(from, to, 80).unwrap();
                assert_eq!(connection.answer.client.ip(), seen);
                connection.exchange(100_000).unwrap();
                exchange_udp(&udp(from, to, 80), 4000).unwrap();
            }
        }
        drop(servers);

        // A new container takes over the address of `b`. `a` must reach it, although its neighbour
        // cache still has the MAC of `b`.
        machine.engine.detach(&b.lease).await;
        let heir = machine.run("heir", &[FRONT], 3).await;
        let _server = Server::start_dual("heir", &heir.name, 80);
        ip("addr flush dev mv8000000000");
        machine.settle().await;
        assert_eq!(count("ip -o addr show dev mv8000000000", "global"), 2);
        for at in FAMILIES {
            assert_eq!(request_udp(&a.name, at(FRONT, 3), 80).server, "heir");
        }
        machine.end().await;
    });
}

#[test]
fn containers_share_a_parent() {
    Node::new("local-parent").inside(async |net| {
        let mut machine = Machine::new(net);
        let world = machine.world();
        let _server = Server::start_dual("world", &world, 80);
        // Some hosts' kernels lack VLANs and ipvlan. Those of the virtual machines have both.
        let probe = "ip link add probe link up0 type ipvlan && ip link del probe && echo yes; true";
        let has_all = std::env::var_os("MESH_TEST_VM").is_some() || sh(probe).contains("yes");
        let (link, far) = if has_all { ("up0.10", "tagged") } else { ("up0", "wire0") };
        let (gateway, gateway6) = (v4(FRONT, 1), v6(FRONT, 1));
        sh(&format!(
            "ip netns exec {world} sh -ec '
             [ {far} = wire0 ] || ip link add {far} link wire0 up type vlan id 10
             ip addr add {gateway}/24 dev {far}; ip addr add {gateway6}/64 dev {far} nodad'"
        ));
        // The node has a link with the name of the containers' interface, as most hosts do.
        ip("link add eth0 type bridge");
        let modes = [Mode::Bridge, Mode::L2, Mode::L3];
        for (host, mode) in (2..).step_by(2).zip(modes).take(if has_all { 3 } else { 1 }) {
            machine.parent = Some(Parent { link: link.to_owned(), mode });
            let a = machine.run(&format!("a{host}"), &[FRONT], host).await;
            let b = machine.run(&format!("b{host}"), &[FRONT], host + 1).await;
            machine.settle().await;
            ip(&format!("-n {} link set eth0 down", a.name));
            machine.engine.round().await;
            machine.settle().await;
            let _peer = Server::start_dual("b", &b.name, 80);
            for at in FAMILIES {
                // In the mode `l3`, the world would need a route to the containers.
                let outside = mode.has_gateway().then(|| at(WIRE, 2));
                for to in outside.into_iter().chain([at(FRONT, host + 1)]) {
                    let connection = Connection::open(&a.name, to, 80).unwrap();
                    assert_eq!(connection.answer.client.ip(), at(FRONT, host), "{mode:?}");
                }
            }
            machine.engine.detach_all(&[a.lease, b.lease]).await;
            assert_eq!(count(&format!("ip -n {} -o link", a.name), "eth0"), 0);
            assert_eq!(count("ip -o link", "up0.10"), 0);
        }
        machine.end().await;
    });
}

#[test]
fn networks_are_isolated() {
    Node::new("local-apart").inside(async |net| {
        let mut machine = Machine::new(net);
        let world = machine.world();
        let front = machine.run("front", &[FRONT], 2).await.name;
        let back = machine.run("back", &[BACK, INTERNAL, WITHOUT_ICC], 2).await.name;
        let inner = machine.run("inner", &[INTERNAL], 3).await.name;
        let lone = machine.run("lone", &[WITHOUT_ICC], 3).await.name;
        let _servers = [&back, &machine.host, &world].map(|it| Server::start_dual(it, it, 80));
        // Isolation must hold even if the host turns forwarding on for every link and the engine
        // has not reconciled since.
        sh("sysctl -qw net.ipv4.ip_forward=1");
        for at in FAMILIES {
            request_tcp(&inner, at(INTERNAL, 2), 80);
            request_tcp(&inner, at(INTERNAL, 1), 80);
            request_tcp(&lone, at(WIRE, 2), 80);
            assert_cut_off(&front, &back, at(BACK, 2));
            assert_cut_off(&world, &front, at(FRONT, 2));
            assert_cut_off(&lone, &back, at(WITHOUT_ICC, 2));
            // Isolation must hold even if a container with `NET_ADMIN` adds routes via the gateway.
            ip(&format!("-n {lone} route add {} via {}", at(WITHOUT_ICC, 2), at(WITHOUT_ICC, 1)));
            assert_cut_off(&lone, &back, at(WITHOUT_ICC, 2));
            ip(&format!("-n {inner} route add default via {}", at(INTERNAL, 1)));
            assert_cut_off(&inner, &world, at(WIRE, 2));
        }
        machine.end().await;
    });
}

#[test]
fn a_datagram_for_a_group_reaches_each_peer_once() {
    Node::new("local-group").inside(async |net| {
        let mut machine = Machine::new(net);
        let group6 = Ipv6Addr::new(0xff05, 0, 0, 0, 0, 0, 0, 9);
        let group = Ipv4Addr::new(239, 0, 0, 9);
        let (mut names, mut receivers) = (Vec::new(), Vec::new());
        for (host, network) in (2..).zip([FRONT, FRONT, FRONT, WITHOUT_ICC, WITHOUT_ICC]) {
            let name = machine.run(&format!("c{host}"), &[network], host).await.name;
            let receiver = inside(&name, || UdpSocket::bind("[::]:9")).unwrap();
            receiver.join_multicast_v4(&group, &Ipv4Addr::UNSPECIFIED).unwrap();
            receiver.join_multicast_v6(&group6, 0).unwrap();
            receivers.push(receiver);
            names.push(name);
        }
        for to in [v4(FRONT, 255), Ipv4Addr::BROADCAST.into(), group.into(), group6.into()] {
            for name in [&names[1], &names[3]] {
                let any = if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
                let sender = inside(name, || UdpSocket::bind(any)).unwrap();
                sender.set_broadcast(true).unwrap();
                sender.send_to(&[0; 3000], (to, 9)).unwrap();
            }
            for at in [0, 2] {
                assert!(receive_within(&receivers[at], timeout()).is_some(), "{to}");
            }
        }
        for at in [0, 2, 4] {
            assert_eq!(receive_within(&receivers[at], Duration::from_millis(50)), None, "{at}");
        }
        machine.end().await;
    });
}

#[test]
fn published_ports_answer_where_they_are_bound() {
    Node::new("local-ports").inside(async |net| {
        let mut machine = Machine::new(net);
        let (world, host) = (machine.world(), machine.host.clone());
        let web = machine.run("web", &[FRONT, BACK], 2).await;
        let peer = machine.run("peer", &[BACK], 3).await;
        let _server = Server::start_dual("web", &web.name, 80);
        machine.publish(&web, &[8080, 8081, 8082], &["127.0.0.1:8081", "172.20.2.1:8082"]).await;
        let loopbacks: [IpAddr; 2] = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
        for (at, loopback) in FAMILIES.into_iter().zip(loopbacks) {
            assert_eq!(request_tcp(&world, at(WIRE, 1), 8080).client.ip(), at(WIRE, 2));
            for (from, to) in [
                (&world, at(WIRE, 1)),
                (&host, loopback),
                (&host, at(WIRE, 1)),
                (&peer.name, at(WIRE, 1)),
                (&peer.name, at(FRONT, 1)),
                (&web.name, at(FRONT, 1)),
            ] {
                println!("{from} to {to}");
                Connection::open(from, to, 8080).unwrap().exchange(100_000).unwrap();
                exchange_udp(&udp(from, to, 8080), 4000).unwrap();
            }
            // The server has two interfaces, and this client is in the subnet of the one that the
            // port is not published to. Test only TCP: the server's wildcard UDP socket would reply
            // from that interface's address, not from the address that received the request.
            request_tcp(&peer.name, at(BACK, 1), 8080);
            assert!(Connection::open(&world, at(WIRE, 1), 8081).is_err());
            assert!(Connection::open(&world, at(WIRE, 1), 8082).is_err());
        }
        request_tcp(&host, Ipv4Addr::LOCALHOST, 8081);
        request_tcp(&peer.name, v4(BACK, 1), 8082);

        // The published port must answer on 127.0.0.1 even if the machine has no other address and
        // no route.
        ip("addr flush dev up0");
        machine.settle().await;
        request_tcp(&host, Ipv4Addr::LOCALHOST, 8080);
        machine.end().await;
    });
}

#[test]
fn a_connection_outlives_a_join_and_a_leave() {
    Node::new("local-join").inside(async |net| {
        let mut machine = Machine::new(net);
        let world = machine.world();
        let web = machine.run("web", &[FRONT], 2).await;
        machine.publish(&web, &[8080], &[]).await;
        let listener = inside(&web.name, || TcpListener::bind("0.0.0.0:80")).unwrap();
        let to = (v4(WIRE, 1), 8080).into();
        let mut client = inside(&world, || TcpStream::connect_timeout(&to, timeout())).unwrap();
        let (mut server, _) = listener.accept().unwrap();
        for stream in [&client, &server] {
            stream.set_read_timeout(Some(timeout())).unwrap();
        }
        let member = EngineConfig { node: node(7), encrypt_in_bpf: false, ..machine.net.config() };
        let cluster = RecordSet { nodes: [].into(), ..Arc::unwrap_or_clone(machine.net.records()) };
        let alone = machine.net.config().without_cluster();
        for (config, records, tunnels) in [(member, cluster, 1), (alone, RecordSet::default(), 0)] {
            machine.reopen(config, records).await;
            assert_eq!(count("ip -o link", "mesh-vxlan"), tunnels);
            // Joining or leaving changes the node's number, and the open connection must survive
            // that. The server sends first, so that its packet meets a flow entry that still has
            // the old number.
            server.write_all(b"?").unwrap();
            client.read_exact(&mut [0]).unwrap();
            client.write_all(b"!").unwrap();
            server.read_exact(&mut [0]).unwrap();
        }
        machine.end().await;
    });
}

/// A container that runs a VPN client replaces or deletes its default route. The engine must not
/// restore it, or traffic would leak through `eth0`.
#[test]
fn a_container_keeps_the_default_route_that_it_chose() {
    Node::new("local-vpn").inside(async |net| {
        let mut machine = Machine::new(net);
        let vpn = machine.run("vpn", &[FRONT], 2).await.name;
        let ours = || count(&format!("ip -n {vpn} route show default"), "eth0");
        assert_eq!(ours(), 1);
        for (change, left) in [
            ("route replace default dev lo", 0),
            ("route del default", 0),
            ("link set eth0 down", 1),
        ] {
            ip(&format!("-n {vpn} {change}"));
            machine.settle().await;
            assert_eq!(ours(), left, "{change}");
        }
        machine.end().await;
    });
}
