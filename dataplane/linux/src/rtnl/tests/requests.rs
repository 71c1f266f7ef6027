//! Tests the type, flags and bytes of the rtnetlink requests that we send.

use std::{
    io,
    net::Ipv6Addr,
    os::fd::{AsFd, AsRawFd},
};

use mesh_dataplane::Family;

use super::*;
use crate::{
    netlink::{Socket, fake::exchange},
    rtnl::{self, LinkChange, Metrics, VethEnd, rules},
};

/// `NLM_F_REQUEST` and `NLM_F_ACK`.
const PLAIN: u16 = 0x5;
const CREATE: u16 = 0x605;
const REPLACE: u16 = 0x505;
const DUMP: u16 = 0x301;

/// Asserts the first request that `call` sends.
#[track_caller]
fn check<T>(call: impl FnOnce(&mut Socket) -> T, kind: u16, flags: u16, body: &[Vec<u8>]) {
    let acknowledgement = (2, vec![0; 20]);
    assert_eq!(exchange(&[acknowledgement], call).1, (kind, flags, body.concat()));
}

#[test]
fn dumps_and_queries() {
    check(rtnl::links, 18, DUMP, &[ifinfo(0, 0, 0), number(29, 8)]);
    check(|s| rtnl::link_named(s, "lo"), 18, PLAIN, &[ifinfo(0, 0, 0), text(3, "lo")]);
    check(rtnl::addresses, 22, DUMP, &[vec![0; 8]]);
    check(rtnl::routes, 26, DUMP, &[vec![0; 12]]);
    check(rtnl::neighbours, 30, DUMP, &[vec![0; 12]]);
    check(rules::list, 34, DUMP, &[vec![0; 12]]);
    check(
        |s| rules::are_supported(s, Family::V6),
        34,
        DUMP,
        &[rtmsg([INET6, 0, 0, 0, 0, 0, 0, 0])],
    );
    check(rtnl::ipv6_forwarding, 82, PLAIN, &[vec![INET6, 0, 0, 0], number(1, u32::MAX)]);
    check(rtnl::ingress_only, 38, DUMP, &[vec![0; 20]]);
    check(|s| rtnl::filters(s, 7, rtnl::EGRESS), 46, DUMP, &[tcmsg(7, 0, 0xffff_fff3, 0)]);
    check(rtnl::all_links, 82, PLAIN, &[vec![INET, 0, 0, 0], number(1, u32::MAX)]);
    let file = io::stdin();
    let body = [vec![0; 4], number(3, file.as_raw_fd().cast_unsigned())];
    check(|s| rtnl::peer_id(s, file.as_fd()), 90, PLAIN, &body);
}

#[test]
fn a_veth_pair_is_one_message() {
    let file = io::stdin();
    let host = VethEnd { name: "mv1", mac: MAC, mtu: 1450, gso_max: None, gso_segments: None };
    let task =
        VethEnd { name: "eth0", mac: MAC, mtu: 1400, gso_max: Some(60_000), gso_segments: Some(1) };
    let peer = [
        ifinfo(0, 0, 0),
        text(3, "eth0"),
        attr(1, &MAC.0),
        number(4, 1400),
        number(41, 60_000),
        number(40, 1),
        number(28, file.as_raw_fd().cast_unsigned()),
    ];
    let info = nest(18, &[text(1, "veth"), nest(2, &[nest(1, &peer)])]);
    let body = [ifinfo(0, 1, 1), text(3, "mv1"), attr(1, &MAC.0), number(4, 1450), info];
    check(|s| rtnl::add_veth(s, &host, &task, file.as_fd()), 16, CREATE, &body);
}

#[test]
fn a_vxlan_device_collects_metadata() {
    let port = attr(15, &4789_u16.to_be_bytes());
    let options = [attr(25, &[1]), attr(7, &[0]), port, attr(18, &[0]), attr(20, &[1])];
    let info = nest(18, &[text(1, "vxlan"), nest(2, &options)]);
    let body = [ifinfo(0, 1, 1), text(3, "vx"), number(4, 1450), info];
    check(|s| rtnl::add_vxlan(s, "vx", 4789, 1450), 16, CREATE, &body);
}

#[test]
fn link_changes() {
    let (mtu, mac, alias, gso_max) = (Some(1400), Some(MAC), Some("mesh"), Some(9));
    let all = LinkChange { up: Some(true), mtu, mac, alias, gso_max, gso_segments: Some(1) };
    let body = [
        ifinfo(7, 1, 0x81),
        number(10, 0),
        number(4, 1400),
        attr(1, &MAC.0),
        text(20, "mesh"),
        number(41, 9),
        number(40, 1),
    ];
    check(|s| rtnl::set_link(s, 7, &all), 16, PLAIN, &body);
    let down = LinkChange { up: Some(false), ..LinkChange::default() };
    check(|s| rtnl::set_link(s, 7, &down), 16, PLAIN, &[ifinfo(7, 0, 0x81), number(10, 0)]);
    check(|s| rtnl::set_link(s, 7, &LinkChange::default()), 16, PLAIN, &[ifinfo(7, 0, 0)]);
    // The kernel refuses this list without `NLA_F_NESTED`.
    let names = nest(0x8000 + 52, &[text(53, "gw0")]);
    check(|s| rtnl::add_altname(s, 7, "gw0"), 108, CREATE, &[ifinfo(7, 0, 0), names]);
    check(|s| rtnl::delete_link(s, 7), 17, PLAIN, &[ifinfo(7, 0, 0)]);
}

#[test]
fn address_changes() {
    let (address, local) = (net("10.0.0.2/24"), attr(2, &[10, 0, 0, 2]));
    let body = [ifaddr(INET, 24, 0, 7), local.clone()];
    check(|s| rtnl::delete_address(s, 7, address), 21, PLAIN, &body);
    let (peer, broadcast) = (attr(1, &[10, 0, 0, 2]), attr(4, &[10, 0, 0, 255]));
    let body = [ifaddr(INET, 24, 0, 7), local, peer, number(8, 2), broadcast];
    check(|s| rtnl::add_address(s, 7, address), 20, REPLACE, &body);
    let octets = Ipv6Addr::LOCALHOST.octets();
    let body = [ifaddr(INET6, 128, 254, 1), attr(2, &octets), attr(1, &octets), number(8, 2)];
    check(|s| rtnl::add_address(s, 1, net("::1/128")), 20, REPLACE, &body);
}

#[test]
fn route_and_rule_changes() {
    let (to, gateway) = (Some(net("10.1.0.0/16")), Some(ip("10.0.0.1")));
    let header = rtmsg([INET, 0, 0, 0, 0, 109, 0, 1]);
    let body = [header, number(15, 28_005), number(4, 7), attr(5, &[10, 0, 0, 1])];
    let (none, sizes) = (Metrics::default(), Metrics { mtu: 1230, advmss: 1170 });
    check(|s| rtnl::add_route(s, 28_005, None, gateway, 7, none), 24, REPLACE, &body);
    let body = [body.concat(), nest(8, &[number(2, 1230), number(8, 1170)])];
    check(|s| rtnl::add_route(s, 28_005, None, gateway, 7, sizes), 24, REPLACE, &body);
    let header = rtmsg([INET, 16, 0, 0, 0, 109, 253, 1]);
    let body = [header, number(15, 254), number(4, 7), attr(1, &[10, 1, 0, 0]), number(6, 5)];
    check(|s| rtnl::add_route(s, rtnl::MAIN_TABLE, to, None, 7, none), 24, REPLACE, &body[..4]);
    check(|s| rtnl::delete_route(s, rtnl::MAIN_TABLE, to, None, 7, 5), 25, PLAIN, &body);
    let header = rtmsg([INET, 32, 32, 0, 0, 0, 0, 0]);
    let body = [header, attr(1, &[10, 0, 0, 1]), attr(2, &[10, 0, 0, 2])];
    check(|s| rtnl::route_to(s, ip("10.0.0.2"), ip("10.0.0.1")), 26, PLAIN, &body);
    check(|s| rules::add(s, ip("10.0.0.2"), net("10.1.0.0/16")), 32, CREATE, &[our_rule()]);
    check(|s| rules::delete(s, ip("10.0.0.2"), net("10.1.0.0/16")), 33, PLAIN, &[our_rule()]);
}

#[test]
fn neighbour_changes() {
    let body = [ndmsg(INET, 7, 0x80), attr(1, &[10, 0, 0, 1]), attr(2, &MAC.0)];
    check(|s| rtnl::add_neighbour(s, 7, ip("10.0.0.1"), MAC), 28, REPLACE, &body);
    check(|s| rtnl::delete_neighbour(s, 7, ip("10.0.0.1")), 29, PLAIN, &body[..2]);
    let parameters = nest(6, &[number(1, 7), attr(5, &100_u64.to_ne_bytes()), number(11, 30)]);
    let body = [vec![INET, 0, 0, 0], text(1, "arp_cache"), parameters];
    check(|s| rtnl::speed_up_resolution(s, 7, Family::V4), 67, PLAIN, &body);
}

#[test]
fn tc_changes() {
    let body = [tcmsg(7, 0xffff_0000, 0xffff_fff1, 0), text(1, "clsact")];
    check(|s| rtnl::add_clsact(s, 7), 36, CREATE, &body);
    let file = io::stdin();
    let options = [number(6, file.as_raw_fd().cast_unsigned()), text(7, "hook"), number(8, 1)];
    let body = [tcmsg(7, 1, 0xffff_fff2, our_info()), text(1, "bpf"), nest(2, &options)];
    check(|s| rtnl::set_filter(s, 7, rtnl::INGRESS, file.as_fd(), "hook"), 44, REPLACE, &body);
    check(|s| rtnl::delete_filter(s, 7, rtnl::INGRESS), 45, PLAIN, &body[..2]);
}
