//! Tests new connections from the ports of earlier ones, whose end no node has seen, after a VIP
//! or a published port has come to lead elsewhere.

use std::{
    net::{SocketAddr, TcpListener, TcpStream},
    slice,
};

use mesh_ebpf_abi::Counter;
use mesh_ebpf_core::wire::TCP_SYN;
use mesh_linux::{Engine, floating::FlowTable, monotonic_ns};
use mesh_net_types::{ServiceId, floating, net::Protocol, record::Record};
use nix::sys::socket::{SockType, setsockopt, sockopt::TcpRepair};

use super::{A, Fixture};
use crate::{
    cluster::{Cluster, Overlay},
    family::Family,
    host::inside,
    net::{Connection, Server, connected, forge_segment, unique_port},
    node::{WEB, node},
};

/// The fixture publishes this port, and has no server behind it.
const PUBLISHED: u16 = 8081;
const TARGET: u16 = 81;
pub(super) const BLOG: ServiceId = ServiceId::from_bits(77);

/// Gives the VIP and the published ports to the service [`BLOG`].
pub(super) fn pass_to_blog(cluster: &mut Cluster) {
    for mut service in std::mem::take(&mut cluster.records_mut().services).into_values() {
        service.id = BLOG;
        cluster.records_mut().insert(Record::Service(service));
    }
    cluster.settle();
}

/// A client that always calls from the same port.
#[derive(Debug)]
struct Client {
    netns: String,
    port: u16,
    to: SocketAddr,
}

impl Client {
    fn new(netns: String, to: impl Into<SocketAddr>) -> Self {
        Self { netns, port: unique_port(), to: to.into() }
    }

    fn connect(&self) -> Connection {
        let opened = Connection::open_from(&self.netns, self.port, self.to.ip(), self.to.port());
        opened.unwrap_or_else(|error| panic!("{self:?}: {error}"))
    }
}

/// Outside clients at the backend's node and at the other one, and a task that calls its own node.
fn clients_of_port(cluster: &Cluster) -> Vec<Client> {
    let mut clients = Vec::new();
    for family in Family::BOTH {
        for (from, node) in [("client", 1), ("client", 2), ("d", 2)] {
            clients.push(Client::new(cluster.netns(from), (family.node(node), PUBLISHED)));
        }
    }
    clients
}

/// Connects each client to the task `a`, and ends the connection at both ends without a packet.
fn leave_open_flows(cluster: &Cluster, clients: &[Client]) {
    let listener = inside(&cluster.netns("a"), || TcpListener::bind(("::", TARGET))).unwrap();

    for client in clients {
        let near = inside(&client.netns, || connected(SockType::Stream, client.port, client.to));
        let near = TcpStream::from(near.unwrap_or_else(|error| panic!("{client:?}: {error}")));
        let (far, _) = listener.accept().unwrap();

        // A socket in repair mode closes silently.
        for socket in [near, far] {
            setsockopt(&socket, TcpRepair, &1).unwrap();
        }
    }
}

fn assert_served_by(clients: &[Client], server: &str) {
    let is_misled = |client: &&Client| client.connect().answer.server != server;
    let misled = Vec::from_iter(clients.iter().filter(is_misled));
    assert!(misled.is_empty(), "{server} has not answered {misled:#?}");
}

#[test]
fn a_new_connection_follows_to_another_service_and_an_open_one_stays() {
    let Fixture { cluster, .. } = &mut Fixture::new("new-owner", Overlay::DualStack);
    cluster.plug_as("blog", 1, cluster.interfaces(8, true), BLOG);
    cluster.settle();

    let all_clients = |cluster: &Cluster| {
        let mut clients = clients_of_port(cluster);
        clients.extend(Family::BOTH.map(|it| Client::new(cluster.netns("d"), (it.vip(), TARGET))));
        clients
    };
    let returning = all_clients(cluster);
    leave_open_flows(cluster, &returning);

    let _servers = ["a", "blog"].map(|name| Server::start_dual(name, &cluster.netns(name), TARGET));
    let open = Vec::from_iter(all_clients(cluster).iter().map(Client::connect));

    pass_to_blog(cluster);
    assert_served_by(&returning, "blog");
    for connection in open {
        connection.exchange(3).unwrap();
    }
}

#[test]
fn a_new_connection_follows_a_port_to_another_target() {
    let Fixture { cluster, .. } = &mut Fixture::new("new-target", Overlay::DualStack);
    let clients = clients_of_port(cluster);
    leave_open_flows(cluster, &clients);
    let _former = Server::start_dual("former", &cluster.netns("a"), TARGET);

    for port in &mut cluster.published().ports {
        if port.published == PUBLISHED {
            port.target = 80;
        }
    }
    cluster.settle();

    assert_served_by(&clients, "a");
}

#[test]
fn a_repeated_syn_changes_no_flow_that_leads_to_the_right_place() {
    let Fixture { cluster, .. } = &mut Fixture::new("same-owner", Overlay::DualStack);
    let _server = Server::start_dual("a", &cluster.netns("a"), TARGET);

    // The direct connection collides with the one through the VIP, and so has a flow too.
    let through_vip = Client::new(cluster.netns("d"), (Family::V4.vip(), TARGET));
    let to = (Family::V4.task(A), TARGET).into();
    let direct = Client { netns: cluster.netns("d"), to, ..through_vip };

    let mut clients = clients_of_port(cluster);
    clients.extend([through_vip, direct]);
    let open = Vec::from_iter(clients.iter().map(Client::connect));

    cluster.step("each client repeats its SYN");
    for client in &clients {
        if let SocketAddr::V4(to) = client.to {
            forge_segment(&client.netns, client.port, to, TCP_SYN);
        }
    }

    for connection in open {
        connection.exchange(3).unwrap();
    }
    assert_eq!([1, 2].map(|node| cluster.counted_in_step(node, Counter::FlowNew)), [0, 0]);
}

#[test]
fn a_new_holder_finds_its_own_old_flow_in_the_way_of_a_connection() {
    let Fixture { cluster, .. } = &mut Fixture::new("old-holder", Overlay::DualStack);
    let client = Client::new(cluster.netns("client"), (Family::V4.node(2), PUBLISHED));
    let before_ns = monotonic_ns() - 1_000_000_000;
    leave_open_flows(cluster, slice::from_ref(&client));

    let to_task = |id: u8| {
        let [_, gw0] = cluster.interfaces(id.into(), true);
        let from = (Family::V4.client(), client.port);
        let to = (client.to.ip(), PUBLISHED);
        floating::Connection(from, to, Protocol::Tcp, gw0.endpoint)
    };
    let former = to_task(A);
    let current = to_task(8);

    let table = FlowTable::open(&cluster.pin_dir(2)).unwrap();
    let obstacles = |listed, began_ns| table.take_over(node(2), &[listed], began_ns).unwrap();

    assert_eq!(obstacles(former, monotonic_ns()), [], "the flow leads to the right backend");
    assert_eq!(obstacles(current, before_ns), [], "the flow is newer than the take-over");
    assert_eq!(obstacles(current, monotonic_ns()), [(former, current)]);

    let mut unloaded = Vec::new();
    table.forget(&[former, former], &mut unloaded).unwrap();
    assert_eq!(obstacles(current, monotonic_ns()), []);
    assert_eq!(table.unchanged(vec![current]).unwrap().len(), 1);

    let floating::Connection(.., backend) = former;
    assert_eq!(unloaded, [backend], "the flow was there only once");

    let engine = cluster.engine(2);
    let load = |engine: &Engine| engine.loads(WEB).iter().map(|it| it.flows).sum::<u64>();
    assert_eq!(load(engine), 1);
    engine.count_ended([(backend, 1)].into());
    assert_eq!(load(engine), 0);
}
