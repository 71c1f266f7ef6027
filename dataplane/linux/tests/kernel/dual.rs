//! Tests clusters that have IPv6, and datagrams that need fragments, with real sockets.
//!
//! Each kind of tunnel has one test that runs all scenarios, because building a cluster takes
//! longer than running them.

mod affinity;
mod bindings;
mod fragments;
mod host;
mod ipv6;
mod moved;
mod neighbours;
mod networks;
pub(crate) mod policy;
mod reassigned;
mod sctp;
mod source_ports;
mod traffic;

use std::{io::ErrorKind, net::IpAddr};

use mesh_net_types::{net::Protocol, spec::PortSpec};

use crate::{
    cluster::{Cluster, Encryption, Mode, Overlay},
    family::Family,
    host::ping,
    net::{Answer, Connection, Server, exchange_udp, request_tcp, request_udp, udp},
    udp_pair::{DATAGRAM_MAX, Order, Pair},
    uplink::Uplink,
    xfrm::can_encrypt,
};

/// The ids of the tasks of a [`Fixture`].
const A: u8 = 1;
const C: u8 = 3;
const D: u8 = 4;

/// The task and the port where the server of a UDP client-server [`Pair`] listens. The service
/// publishes that port as [`PUBLISHED`].
const BACKEND: (&str, u16) = ("a", 82);
const PUBLISHED: u16 = 8082;
/// The port of a server outside the cluster, in the namespace `client`.
const OUTSIDE: u16 = 53;

/// A cluster of two nodes. Node 1 has the tasks `a` and `c`, and node 2 has `d`. `a` is the only
/// backend, and serves port 80 in both families. The external host `client` serves the port
/// [`OUTSIDE`].
struct Fixture {
    _servers: [Server; 2],
    cluster: Cluster,
}

impl Fixture {
    fn new(name: &str, overlay: Overlay) -> Self {
        Self::over(name, overlay, Encryption::None, Uplink::Ethernet)
    }

    fn over(name: &str, overlay: Overlay, encryption: Encryption, uplink: Uplink) -> Self {
        let modes = [Mode { encryption, ..Mode::default() }; 2];
        let mut cluster = Cluster::over(name, &modes, &[uplink; 2]).with_ipv6(overlay);
        let port = PortSpec { protocol: Protocol::Udp, target: BACKEND.1, published: PUBLISHED };
        cluster.published().ports.push(port);
        for (task, on, id) in [("a", 1, A), ("c", 1, C), ("d", 2, D)] {
            cluster.add_task(task, on, id.into(), id == A);
        }
        cluster.settle();
        let start = |(name, port)| Server::start_dual(name, &cluster.netns(name), port);
        Self { _servers: [("a", 80), ("client", OUTSIDE)].map(start), cluster }
    }
}

type Scenario = (&'static str, fn(&mut Cluster));

macro_rules! scenarios {
    ($($module:ident::$name:ident,)*) => { &[$((stringify!($name), $module::$name)),*] };
}

const SCENARIOS: &[Scenario] = scenarios! {
    ipv6::between_tasks,
    ipv6::through_a_vip,
    ipv6::published_to_the_outside,
    ipv6::published_to_the_inside,
    ipv6::masqueraded,
    source_ports::connections_share_source_ports,
    source_ports::datagrams_share_a_socket,
    fragments::too_big_for_the_tunnel,
    fragments::large_between_tasks,
    fragments::large_through_a_vip,
    fragments::large_through_a_published_port,
    fragments::large_to_the_outside,
    fragments::large_of_the_host,
    ipv6::routed,
    traffic::each_connection_is_counted_once,
};

#[test]
fn all_over_ipv4() {
    run("all-v4", Encryption::None);
}

#[test]
fn all_over_ipv6() {
    run("all-v6", Encryption::NoneV6);
}

#[test]
fn all_encrypted_by_a_process() {
    run("all-tap", Encryption::Tap);
}

/// Uses real XFRM if the kernel supports it, and otherwise a route that simulates it.
#[test]
fn all_encrypted_by_the_kernel() {
    run("all-xfrm", if can_encrypt() { Encryption::Kernel } else { Encryption::Device });
}

/// Runs the scenarios three times, with fewer offloads each time.
fn run(name: &str, encryption: Encryption) {
    let mut fixture = Fixture::over(name, Overlay::DualStack, encryption, Uplink::Ethernet);
    let run_all = |cluster: &mut Cluster, offloads: &str| {
        for (name, scenario) in SCENARIOS {
            println!("{name}, with {offloads}");
            scenario(cluster);
        }
    };
    run_all(&mut fixture.cluster, "all offloads");
    fixture.cluster.switch_off_uplink_offloads();
    run_all(&mut fixture.cluster, "no offloads on the uplinks");
    fixture.cluster.switch_off_sender_offloads();
    run_all(&mut fixture.cluster, "no offloads");
}

/// Calls a task, a VIP and a published port once in each family. This subset is quick enough for
/// the slow virtual machine that runs the oldest kernel.
#[test]
fn each_path_once() {
    let Fixture { cluster, .. } = &Fixture::new("once", Overlay::DualStack);
    for family in Family::BOTH {
        for (from, to, port, large) in [
            ("d", family.task(A), 80, BACKEND.1),
            ("d", family.vip(), 80, BACKEND.1),
            ("client", family.node(1), 8080, PUBLISHED),
            ("client", family.node(2), 8080, PUBLISHED),
        ] {
            assert_carries_bulk(cluster, from, to, port);
            let pair = Pair::open(cluster, from, (to, large), BACKEND);
            pair.exchange(9000, Order::Reversed);
            pair.exchange(DATAGRAM_MAX, Order::Stack);
        }
        request_both(cluster, "d", family.client(), OUTSIDE);
        request_both(cluster, "n2", family.localhost(), 8080);
    }
}

/// Makes one request over UDP and one over TCP.
fn request_both(cluster: &Cluster, from: &str, to: IpAddr, port: u16) -> [Answer; 2] {
    cluster.step(format!("UDP from {from} to port {port} of {to}"));
    let datagram = request_udp(&cluster.netns(from), to, port);
    cluster.step(format!("TCP from {from} to port {port} of {to}"));
    [datagram, request_tcp(&cluster.netns(from), to, port)]
}

/// Asserts that a server answers, and sees the client at the address `seen`.
fn assert_served(cluster: &Cluster, from: &str, to: IpAddr, port: u16, seen: IpAddr) {
    for answer in request_both(cluster, from, to, port) {
        assert_eq!(answer.client.ip(), seen, "from {from} to port {port} of {to}: {answer:?}");
    }
}

/// Asserts that both TCP and UDP get "connection refused". A silent drop gives another error and
/// fails the assertion.
fn assert_refused(cluster: &Cluster, from: &str, to: IpAddr, port: u16) {
    assert_udp_refused(cluster, from, to, port);
    cluster.step(format!("TCP from {from} to port {port} of {to} is refused"));
    let result = Connection::open(&cluster.netns(from), to, port).map(|it| it.answer);
    assert_eq!(result.map_err(|error| error.kind()), Err(ErrorKind::ConnectionRefused));
}

fn assert_udp_refused(cluster: &Cluster, from: &str, to: IpAddr, port: u16) {
    cluster.step(format!("UDP from {from} to port {port} of {to} is refused"));
    let result = exchange_udp(&udp(&cluster.netns(from), to, port), 5);
    assert_eq!(result.map_err(|error| error.kind()), Err(ErrorKind::ConnectionRefused));
}

/// Transfers enough data over TCP, in both directions, that the kernel uses GSO packets.
fn assert_carries_bulk(cluster: &Cluster, from: &str, to: IpAddr, port: u16) {
    cluster.step(format!("bulk TCP from {from} to port {port} of {to}"));
    Connection::open(&cluster.netns(from), to, port).unwrap().exchange(150_000).unwrap();
}

fn assert_pings(cluster: &Cluster, from: &str, to: IpAddr) {
    cluster.step(format!("ping from {from} to {to}"));
    ping(&cluster.netns(from), &to.to_string());
}
