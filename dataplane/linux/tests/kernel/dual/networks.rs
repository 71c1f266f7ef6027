//! Tests overlay networks that have no IPv4, or that gained subnets after their creation.

use std::net::IpAddr;

use mesh_net_types::record::{EndpointState, Subnet};

use super::{A, C, D, Fixture, OUTSIDE, assert_carries_bulk, assert_pings, assert_served};
use crate::{
    cluster::{Encryption, Overlay},
    family::Family::{self, V4, V6},
    host::{count, ip},
    net::Server,
    node::{INGRESS, OVERLAY},
    uplink::Uplink,
};

/// The overlay network has only IPv6, but each task's `gw0` still has IPv4.
#[test]
fn a_network_without_ipv4() {
    let Fixture { cluster, .. } = &Fixture::new("v6-only", Overlay::V6);
    assert_eq!(count(&format!("ip -n {} addr show eth0", cluster.netns("d")), "inet "), 0);
    for to in [V6.task(A), V6.vip()] {
        assert_pings(cluster, "d", to);
        assert_served(cluster, "c", to, 80, V6.task(C));
        assert_served(cluster, "d", to, 80, V6.task(D));
        assert_carries_bulk(cluster, "d", to, 80);
    }
    for family in Family::BOTH {
        assert_served(cluster, "client", family.node(2), 8080, family.client());
        assert_served(cluster, "d", family.client(), OUTSIDE, family.node(2));
    }
}

#[test]
fn ipv4_loopback_answers_on_nodes_without_ipv4() {
    let Fixture { cluster, .. } =
        &mut Fixture::over("v6-hosts", Overlay::V6, Encryption::NoneV6, Uplink::Ethernet);
    for node in ["n1", "n2"] {
        ip(&format!("-4 -n {} addr flush dev up0", cluster.netns(node)));
    }
    cluster.settle();
    for (node, seen) in [("n1", [169, 254, 1, 1]), ("n2", [169, 254, 1, 2])] {
        assert_served(cluster, node, V4.localhost(), 8080, seen.into());
        assert_carries_bulk(cluster, node, V4.localhost(), 8080);
    }
}

#[test]
fn running_tasks_reach_a_subnet_that_was_added() {
    let Fixture { cluster, .. } = &mut Fixture::new("grown", Overlay::V4);
    let mut interfaces = cluster.interfaces(2, true);
    let grown = [(OVERLAY, "10.0.1"), (INGRESS, "10.255.1")];
    for (interface, (network, prefix)) in interfaces.iter_mut().zip(grown) {
        interface.address = format!("{prefix}.2/24").parse().unwrap();
        interface.gateway = format!("{prefix}.254").parse().unwrap();
        let range = format!("{prefix}.0/24").parse().unwrap();
        let record = cluster.records_mut().networks.get_mut(&network).unwrap();
        record.more_subnets.push(Subnet { range, gateway: interface.gateway });
    }
    let new: IpAddr = interfaces[0].address.ip();
    cluster.plug("b", 2, interfaces, true);
    cluster.set_state("a", EndpointState::Draining);
    cluster.settle();
    let _server = Server::start("b", &cluster.netns("b"), 80);
    for (from, id) in [("c", C), ("d", D)] {
        assert_served(cluster, from, new, 80, V4.task(id));
        assert_served(cluster, from, V4.vip(), 80, V4.task(id));
    }
    assert_served(cluster, "b", V4.task(A), 80, new);
    assert_served(cluster, "b", V4.vip(), 80, V4.vip());
    assert_served(cluster, "client", V4.node(1), 8080, V4.client());
    assert_served(cluster, "b", V4.client(), OUTSIDE, V4.node(2));
}
