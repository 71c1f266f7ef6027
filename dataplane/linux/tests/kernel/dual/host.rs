//! Tests that IPv6 for tasks leaves the host's own configuration intact.

use std::{
    net::{IpAddr, UdpSocket},
    thread,
    time::{Duration, Instant},
};

use super::{OUTSIDE, assert_served};
use crate::{
    cluster::{Cluster, Mode, Overlay, ROUTER_LINK_LOCAL},
    family::Family::V6,
    host::{eventually, inside, ip},
    net::{Server, send_frame},
    packet::{Packet, Transport, framed},
};

/// Sends a router advertisement (RFC 4861 section 4.2) with this lifetime in seconds.
fn advertise(cluster: &Cluster, lifetime: u16) {
    const ADVERTISEMENT: u8 = 134;
    let [from, to] = [ROUTER_LINK_LOCAL, "ff02::1"].map(|text| text.parse::<IpAddr>().unwrap());
    let mut payload = vec![0; 12];
    payload[2..4].copy_from_slice(&lifetime.to_be_bytes());
    let packet = Packet::new((from, 0), (to, 0), Transport::Icmp(ADVERTISEMENT), payload);
    let packet = Packet { hop_limit: 255, ..packet };
    let frame = framed([0x52, 0, 0, 0, 0, 0xff], [0x33, 0x33, 0, 0, 0, 1], V6, &packet.bytes());
    send_frame(&cluster.netns("router"), "switch", &frame);
}

/// When IPv6 forwarding is enabled on an interface, Linux deletes the routes that it learned from
/// router advertisements, and by default ignores new advertisements. mesh enables forwarding, but
/// the host must still keep its default route.
#[test]
fn the_host_keeps_its_route_from_advertisements() {
    const SHORT: u16 = 2;
    const LONG: u16 = 1800;
    let mut cluster = Cluster::new("adverts", &[Mode::default()]).with_ipv6(Overlay::DualStack);
    let node = cluster.netns("n1");
    let _outside = Server::start_dual("client", &cluster.netns("client"), OUTSIDE);
    let has_route = || {
        let bound = inside(&node, || UdpSocket::bind((V6.unspecified(), 0)).unwrap());
        bound.connect((V6.client(), OUTSIDE)).is_ok()
    };
    ip(&format!("netns exec {node} sysctl -qw net.ipv6.conf.up0.accept_ra=1"));
    ip(&format!("-6 -n {node} route del default"));
    advertise(&cluster, LONG);
    eventually("the host learns the route", has_route);

    cluster.add_task("a", 1, 1, true);
    cluster.settle();
    assert!(has_route(), "forwarding has removed the route");
    assert_served(&cluster, "a", V6.client(), OUTSIDE, V6.node(1));

    let end = Instant::now() + Duration::from_secs(SHORT.into());
    while Instant::now() < end {
        advertise(&cluster, SHORT);
        thread::sleep(Duration::from_millis(100));
    }
    cluster.settle();
    eventually("advertisements renew the route", || {
        advertise(&cluster, SHORT);
        has_route()
    });
    // The default route could still be the long-lived one from before mesh enabled forwarding.
    // Withdraw it with a lifetime of 0, to prove that the host still processes advertisements.
    advertise(&cluster, 0);
    eventually("an advertisement withdraws the route", || !has_route());
    advertise(&cluster, LONG);
    eventually("the host learns the route again", has_route);
    assert_served(&cluster, "a", V6.client(), OUTSIDE, V6.node(1));
}
