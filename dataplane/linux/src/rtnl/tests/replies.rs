//! Tests replies with attributes that `netlink-packet-route` cannot parse. Such an attribute must
//! neither hide its object nor fail the dump.

use std::{collections::BTreeSet, time::Duration};

use mesh_dataplane::{Family, floating::silent_link::Reachability};
use proptest::prelude::*;

use super::*;
use crate::{
    netlink::{NetlinkError, Socket, fake::exchange},
    notifications::PeerId,
    rtnl::{self, rules},
};

/// Runs `call` on a fake socket that answers a dump with `objects`, and returns the result.
fn listed<T>(objects: &[Vec<u8>], call: impl FnOnce(&mut Socket) -> Result<T, NetlinkError>) -> T {
    // The message type 16 is arbitrary: the socket treats every type as data, except netlink's
    // control types.
    let mut replies: Vec<_> = objects.iter().map(|body| (16, body.clone())).collect();
    replies.push((3, vec![0; 4]));
    exchange(&replies, call).0.unwrap()
}

/// Builds a malformed attribute for each type from 1 to 99, skipping the types in `needed`. Each
/// value is three bytes long, which is the wrong size for any integer or address.
fn odd_attributes(needed: &[u16]) -> Vec<u8> {
    let others = (1..100).filter(|kind| !needed.contains(kind));
    others.flat_map(|kind| attr(kind, &[0xff; 3])).collect()
}

#[test]
fn a_link_of_any_kind_survives_odd_attributes() {
    for kind in ["bond", "bridge", "wireguard", "tun", "gre", "vlan", "macvlan", "veth", "future"] {
        let options = odd_attributes(&[]);
        let info = [text(1, kind), attr(2, &options), text(4, "bond"), attr(5, &options)];
        let body = [
            ifinfo(7, 1, 0),
            odd_attributes(&[]),
            text(3, "eth0"),
            text(20, "uplink"),
            attr(1, &MAC.0),
            number(4, 1500),
            number(41, 65_536),
            number(5, 3),
            number(37, 2),
            number(10, 4),
            nest(18, &info),
            nest(52, &[text(53, "enp1s0")]),
        ];
        let links = listed(&[body.concat()], rtnl::links);
        let link = &links[0];
        assert_eq!((link.index, link.name.as_str(), link.kind.as_str()), (7, "eth0", kind));
        assert_eq!((link.mac, link.mtu, link.gso_max), (Some(MAC), 1500, 65_536));
        assert_eq!((link.peer, link.peer_netns, link.master), (Some(3), Some(PeerId(2)), Some(4)));
        assert_eq!(link.alias, "uplink");
        assert_eq!(link.altnames, ["enp1s0"]);
    }
}

#[test]
fn a_name_need_not_be_utf8_nor_an_address_a_mac() {
    let body = [ifinfo(7, 1, 0), attr(3, b"gre\xff\0"), attr(1, &[192, 0, 2, 1])];
    let links = listed(&[body.concat()], rtnl::links);
    assert_eq!((links[0].name.as_str(), links[0].mac), ("gre\u{fffd}", None));
    assert!(links[0].is_usable() && !links[0].is_loopback());
}

#[test]
fn vxlan_options_survive_odd_ones() {
    for metadata in [attr(25, &[1]), attr(25, &[])] {
        let port = attr(15, &4789_u16.to_be_bytes());
        let options = nest(2, &[odd_attributes(&[]), port, attr(7, &[1]), metadata]);
        let body = [ifinfo(7, 1, 0), nest(18, &[text(1, "vxlan"), options])];
        let links = listed(&[body.concat()], rtnl::links);
        assert_eq!(links[0].vxlan_port, Some(4789));
        assert!(links[0].vxlan_metadata && links[0].vxlan_learning);
    }
}

#[test]
fn sysctls_are_read_from_shorter_and_longer_lists() {
    for count in [27, 100] {
        // The kernel reports a link's sysctls as an array. Give each element its own index as its
        // value, so that the result shows which element was read.
        let values = words(&(0..count).collect::<Vec<u32>>());
        let ipv4 = nest(2, &[attr(1, &values)]);
        let ipv6 = nest(10, &[odd_attributes(&[2]), attr(2, &values)]);
        let body = [ifinfo(7, 1, 0), nest(26, &[attr(45, &[0xff]), ipv4, ipv6])];
        let links = listed(&[body.concat()], rtnl::links);
        let ipv4 = ["forwarding", "rp_filter", "accept_local", "route_localnet"];
        assert_eq!(ipv4.map(|name| links[0].setting("ipv4", name)), [0, 7, 22, 25].map(Some));
        let ipv6 = ["accept_ra", "disable_ipv6"];
        assert_eq!(ipv6.map(|name| links[0].setting("ipv6", name)), [3, 26].map(Some));
    }
}

#[test]
fn the_local_address_is_preferred_to_the_peer_address() {
    let (peer, local) = (attr(1, &[10, 0, 0, 1]), attr(2, &[10, 0, 0, 2]));
    let body = [ifaddr(INET, 32, 0, 7), odd_attributes(&[]), peer, local];
    assert_eq!(listed(&[body.concat()], rtnl::addresses), [(7, net("10.0.0.2/32"))]);
}

#[test]
fn an_address_is_tentative_until_it_has_proved_unique() {
    for (flags, tentative) in [(0x80, false), (0x40, true), (0x08, true)] {
        let mut header = ifaddr(INET6, 64, 0, 7);
        header[2] = flags;
        let body = [header, attr(1, &[0x20; 16])].concat();
        assert_eq!(listed(&[body], rtnl::addresses_with_state)[0].2, tentative);
    }
}

#[test]
fn a_cached_path_mtu_is_not_listed_as_a_route() {
    let route = |flags: u32| {
        let header = [vec![INET6, 0, 0, 0, 254, 109, 0, 1], words(&[flags])].concat();
        [header, number(6, 1024), nest(8, &[number(8, 1170)])].concat()
    };
    let routes = listed(&[route(0x200), route(0)], rtnl::routes);
    assert!(routes.len() == 1 && routes[0].has_default_priority());
    assert_eq!((routes[0].destination(), routes[0].metrics.advmss), (net("::/0"), 1170));
}

#[test]
fn a_kernel_may_lack_ipv6() {
    let refusal = [(-libc::EOPNOTSUPP).to_ne_bytes().to_vec(), vec![0; 16]].concat();
    assert_eq!(exchange(&[(2, refusal)], rtnl::ipv6_forwarding).0.unwrap(), None);
}

#[test]
fn a_route_survives_odd_next_hops_and_metrics() {
    let header = rtmsg([INET, 16, 0, 0, 254, 186, 0, 1]);
    let body = [header, odd_attributes(&[]), attr(1, &[10, 1, 0, 0]), number(6, 20)];
    let routes = listed(&[body.concat()], rtnl::routes);
    let route = routes[0];
    assert!(route.is_main() && route.v4);
    assert_eq!((route.to, route.oif, route.gateway), (Some(net("10.1.0.0/16")), None, None));
    assert_eq!((route.protocol, route.metric), (186, 20));
}

#[test]
fn only_a_default_route_is_listed_without_a_destination() {
    let unreadable = [rtmsg([INET, 16, 0, 0, 254, 3, 0, 1]), attr(1, &[10, 1])];
    let mpls = [rtmsg([28, 20, 0, 0, 254, 3, 0, 1]), attr(1, &[0, 6, 65, 0])];
    let default = [rtmsg([INET, 0, 0, 0, 254, 3, 0, 1]), attr(5, &[10, 0, 0, 1]), number(4, 7)];
    let routes = listed(&[unreadable.concat(), mpls.concat(), default.concat()], rtnl::routes);
    let found: Vec<_> = routes.iter().map(|route| (route.to, route.gateway, route.oif)).collect();
    assert_eq!(found, [(None, Some(ip("10.0.0.1")), Some(7))]);
}

#[test]
fn only_our_rules_are_listed() {
    let ours = [our_rule(), odd_attributes(&[])].concat();
    let other_table = [our_rule(), number(15, 100)].concat();
    assert_eq!(listed(&[other_table, ours], rules::list), [(ip("10.0.0.2"), net("10.1.0.0/16"))]);
}

#[test]
fn a_kernel_may_lack_rules() {
    let replies = [(3, (-libc::EAFNOSUPPORT).to_ne_bytes().to_vec())];
    assert!(!exchange(&replies, |s| rules::are_supported(s, Family::V4)).0);
    assert!(exchange(&replies, rules::list).0.unwrap().is_empty());
}

#[test]
fn only_permanent_neighbours_are_listed() {
    let entry = |state| {
        let (address, mac) = (attr(1, &[10, 0, 0, 1]), attr(2, &MAC.0));
        [ndmsg(INET, 7, state), odd_attributes(&[]), address, mac].concat()
    };
    assert_eq!(listed(&[entry(0x02), entry(0x80)], rtnl::neighbours), [(7, ip("10.0.0.1"), MAC)]);
}

#[test]
fn a_neighbours_age_is_that_of_its_last_answer_or_of_its_failure() {
    let entry = |state| {
        let ages = [300_u32, 0, 100, 0].map(u32::to_ne_bytes).concat();
        [ndmsg(INET, 7, state), odd_attributes(&[]), attr(1, &[10, 0, 0, 1]), attr(3, &ages)]
            .concat()
    };
    let states = [0x01, 0x02, 0x04, 0x08, 0x10, 0x20, 0x40, 0x80];
    let found = listed(&states.map(entry), |s| rtnl::asked_neighbours(s, 7, Family::V4));

    let confirmed = Duration::from_secs(3);
    let updated = Duration::from_secs(1);
    let expected = [
        Reachability::Asked(updated),
        Reachability::InUse(confirmed),
        Reachability::Idle(confirmed),
        Reachability::InUse(confirmed),
        Reachability::InUse(confirmed),
        Reachability::Failed(updated),
    ];
    assert_eq!(Vec::from_iter(found.iter().map(|it| it.reachability)), expected);
}

#[test]
fn only_bpf_filters_are_listed() {
    let header = || tcmsg(7, 1, rtnl::INGRESS, our_info());
    let options = || nest(2, &[odd_attributes(&[]), text(7, "hook"), number(11, 42)]);
    let priority = [header(), text(1, "bpf")].concat();
    // A u32 filter must be skipped. Its attribute 11 holds flags, whereas in a BPF filter it holds
    // the program's id.
    let foreign = [header(), text(1, "u32"), options()].concat();
    let ours = [header(), text(1, "bpf"), odd_attributes(&[1, 2]), options()].concat();
    let filters = listed(&[priority, foreign, ours], |s| rtnl::filters(s, 7, rtnl::INGRESS));
    let found: Vec<_> = filters.iter().map(|f| (f.ours, f.program, f.name.as_str())).collect();
    assert_eq!(found, [(true, Some(42), "hook")]);
}

#[test]
fn an_ingress_qdisc_is_found_among_others() {
    let qdisc = |index, kind| [tcmsg(index, 0, 0, 0), text(1, kind), odd_attributes(&[1])].concat();
    let all = [qdisc(1, "fq_codel"), qdisc(2, "ingress"), qdisc(3, "clsact")];
    assert_eq!(listed(&all, rtnl::ingress_only), BTreeSet::from([2]));
}

#[test]
fn a_port_that_leaves_a_bridge_is_not_deleted() {
    let mut body = ifinfo(7, 0, 0);
    assert!(rtnl::is_deletion_of(7, 17, &body));
    assert!(!rtnl::is_deletion_of(8, 17, &body) && !rtnl::is_deletion_of(7, 16, &body));
    body[0] = libc::AF_BRIDGE as u8;
    assert!(!rtnl::is_deletion_of(7, 17, &body));
}

/// Generates attributes with valid lengths, low type numbers and arbitrary values.
fn any_attributes() -> impl Strategy<Value = Vec<u8>> {
    let one = (0..60_u16, prop::collection::vec(any::<u8>(), 0..20));
    prop::collection::vec(one, 0..20).prop_map(|all| {
        all.iter().flat_map(|(kind, value)| attr(*kind, value)).collect::<Vec<u8>>()
    })
}

proptest! {
    #[test]
    fn no_attribute_hides_a_link_or_fails_a_dump(junk in any_attributes()) {
        let info = nest(18, &[text(1, "vxlan"), attr(2, &junk)]);
        let spec = nest(26, &[attr(2, &junk), attr(10, &junk)]);
        let link = [ifinfo(7, 1, 0), junk.clone(), info, spec].concat();
        prop_assert_eq!(listed(&[link], rtnl::links).len(), 1);
        let filter = [tcmsg(7, 1, 0, 0), text(1, "bpf"), attr(2, &junk)].concat();
        prop_assert_eq!(listed(&[filter], |s| rtnl::filters(s, 7, 0)).len(), 1);
        let with = |header: Vec<u8>| [[header, junk.clone()].concat()];
        let default = with(rtmsg([INET, 0, 0, 0, 254, 3, 0, 1]));
        prop_assert_eq!(listed(&default, rtnl::routes).len(), 1);
        listed(&with(ifaddr(INET, 24, 0, 7)), rtnl::addresses);
        listed(&with(ndmsg(INET, 7, 0x80)), rtnl::neighbours);
        listed(&with(our_rule()), rules::list);
    }
}
