//! Tests the desired kernel state for IPv6, and for networks with several subnets.

use std::net::IpAddr;

use mesh_dataplane::{Egress6, Forwarding6, PortEntry, RouteTable, TaskRoute, Veth};
use mesh_net_types::ipv6::gateway_address;

use super::*;

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn dual_stack() -> World {
    World { dual_stack: true, ..small() }
}

fn port(want: &Desired, id: u64) -> PortEntry {
    let Value::Port(port) = want.objects[&Key::Port(LinkRef::Veth(endpoint(id)))] else { panic!() };
    port
}

fn veth(want: &Desired, id: u64) -> &Veth {
    let Value::Veth(veth) = &want.objects[&Key::Veth(endpoint(id))] else { panic!() };
    veth
}

fn address6(want: &Desired, id: u64) -> Option<IpAddr> {
    let Value::Endpoint(entry) = want.objects[&Key::Endpoint(endpoint(id))] else { panic!() };
    entry.addresses.v6.map(IpAddr::V6)
}

fn route(want: &Desired, table: RouteTable, to: &str) -> Option<TaskRoute> {
    match want.objects.get(&Key::Route(netns(100), table, to.parse().unwrap()))? {
        Value::Route(route) => Some(*route),
        other => panic!("{other:?} is not a route"),
    }
}

/// Whether `want` has each of the host's IPv6 objects: the nftables table, forwarding on all
/// interfaces, and forwarding on `lo`.
fn host_objects(want: &Desired) -> [bool; 3] {
    let [all, lo] = Forwarding6::BOTH.map(Key::Forwarding6);
    [Key::Nft(Family::V6), all, lo].map(|key| want.objects.contains_key(&key))
}

/// The operations that are planned to get from `before` to `after`, as text.
fn changes(before: &Desired, after: &Desired) -> Vec<String> {
    let mut model = Model::default();
    model.bring_to(before);
    plan(after, &model.0).ops.iter().map(Op::to_string).collect()
}

fn assert_in_order(ops: &[String], expected: &[&str]) {
    let mut rest = ops.iter();
    for op in expected {
        assert!(rest.any(|it| it.starts_with(op)), "`{op}` is missing or too early: {ops:#?}");
    }
}

#[test]
fn a_running_task_gets_and_loses_its_address_for_published_ports() {
    let (off, on) = (small().desired(), World { publish_ipv6: true, ..small() }.desired());
    let expected = [
        "create IPv6 forwarding of lo",
        "create sysctl net/ipv6/conf/gw0/accept_dad",
        "change sysctl net/ipv6/conf/gw0/disable_ipv6",
        "create address fd7c:91e3:5b26::2/128",
        "create IPv6 default route",
        "change PUBLISHED[8001/tcp]",
        "create program from_uplink on link 5",
    ];
    assert_in_order(&changes(&off, &on), &expected);
    let expected = ["change PUBLISHED", "delete address fd7c", "delete IPv6 forwarding of lo"];
    assert_in_order(&changes(&on, &off), &expected);
    assert_eq!((port(&on, 2).egress6, host_objects(&on)), (Egress6::Refused, [false, false, true]));
    let derived = |id| Some(IpAddr::V6(gateway_address(endpoint(id))));
    assert_eq!([1, 2, 3, 4].map(|id| address6(&on, id)), [None, derived(2), None, derived(4)]);
}

#[test]
fn a_node_without_ipv6_gets_no_ipv6_objects() {
    let world = World { publish_ipv6: true, encrypted_link: tap(), ..small() };
    let mut records = world.records();
    records.nodes.values_mut().for_each(|node| node.ipv6 = false);
    let addresses = small().underlay().addresses;
    let underlay = Underlay { ipv6: None, addresses, ..world.underlay() };
    let want = world.desired_on(&underlay, &records, &world.attachments());
    assert!(want.objects.keys().all(|key| !key.to_string().to_lowercase().contains("ipv6")));
    assert_eq!([2, 4].map(|id| address6(&want, id)), [None; 2]);
    assert!(want.services.iter().flat_map(|it| it.keys.values()).all(|it| !it.exposure.ipv6));
}

#[test]
fn the_host_forwards_only_behind_its_table_and_only_for_a_task() {
    let (off, on) = (small().desired(), dual_stack().desired());
    assert_eq!(port(&on, 2).egress6, Egress6::Masqueraded);
    let expected = [
        "create nft table ip6 mesh",
        "create IPv6 forwarding of all",
        "create sysctl net/ipv6/conf/mv0000000002/addr_gen_mode",
        "change sysctl net/ipv6/conf/mv0000000002/disable_ipv6",
        "create rule from fd7c:91e3:5b26::2 to fd00::/64",
        "create route to fd7c:91e3:5b26::2",
    ];
    assert_in_order(&changes(&off, &on), &expected);
    assert_in_order(
        &changes(&on, &off),
        &["delete IPv6 forwarding of all", "delete nft table ip6"],
    );

    let world = dual_stack();
    let (mut records, attachments) = (world.records(), world.attachments());
    let mut router = world.underlay();
    router.ipv6.as_mut().unwrap().forwarding.insert(Forwarding6::All);
    let on_router = world.desired_on(&router, &records, &attachments);
    assert_eq!(host_objects(&on_router), [true, false, false]);
    let without_address = world.desired_on(&small().underlay(), &records, &attachments);
    assert_eq!(host_objects(&without_address), [false; 3]);
    records.networks.get_mut(&OVERLAY).unwrap().internal = true;
    let internal = world.desired_of(&records, &attachments);
    assert_eq!((host_objects(&internal), address6(&internal, 2)), ([false; 3], None));
}

#[test]
fn both_vips_share_a_table() {
    let want = dual_stack().desired();
    let mut model = Model::default();
    model.bring_to(&want);
    let [v4, v6] = ["10.0.200.1", "fd00::200:1"].map(|at| model.index(SlotKey::Vip(5000, ip(at))));
    assert_eq!(v4, v6);
    let used = |at| want.objects[&Key::MapAddress(5000, ip(at))].clone();
    let uses = [AddressUse::Gateway, AddressUse::Endpoint(endpoint(3))];
    assert_eq!(["fd00::fffe", "fd00::3"].map(used), uses.map(Value::MapAddress));
}

/// A remote task with a published port must take only two entries in the `ADDRESSES` map. With
/// three, 100,000 backends would not fit.
#[test]
fn a_published_task_on_another_node_takes_two_addresses() {
    let mut world = dual_stack();
    let count = |want: Desired| {
        want.objects.keys().filter(|key| matches!(key, Key::MapAddress(..))).count()
    };
    let before = count(world.desired());
    world.endpoints.extend([(51, (2, 1, 2)), (52, (2, 1, 2))]);
    assert_eq!(count(world.desired()), before + 2);
}

#[test]
fn a_routed_address_leads_to_the_gateway_interface() {
    let world = dual_stack();
    let (mut records, mut attachments) = (world.records(), world.attachments());
    attachments[0].interfaces[1].address6 = Some("fd00::1/128".parse().unwrap());
    let remote = records.endpoints.get_mut(&(INGRESS, endpoint(4))).unwrap();
    remote.address6 = Some("fd00::3".parse().unwrap());
    let want = world.desired_of(&records, &attachments);
    for (id, at) in [(2, "fd00::1"), (4, "fd00::3")] {
        let used = Value::MapAddress(AddressUse::Endpoint(endpoint(id)));
        assert_eq!(want.objects[&Key::MapAddress(0, ip(at))], used);
        assert_eq!(address6(&want, id), Some(ip(at)));
    }
    assert!(matches!(&want.objects[&Key::Config], Value::Config(config) if config.routed));
    assert_eq!(
        (port(&want, 2).egress6, host_objects(&want)),
        (Egress6::Routed, [false, false, true])
    );
    assert_eq!(route(&want, RouteTable::Reply, "::/0"), None);
}

#[test]
fn ipv6_keeps_its_minimum_mtu_over_a_low_mtu_underlay() {
    let world = World { mtu: 1280, ..dual_stack() };
    let want = world.desired();
    assert_eq!((veth(&want, 2).mtu, port(&want, 2).mtu), (1280, 1230));
    for table in [RouteTable::Main, RouteTable::Reply] {
        let metrics = |to| route(&want, table, to).map(|route| (route.mtu, route.advmss));
        assert_eq!(["0.0.0.0/0", "::/0"].map(metrics), [Some((1230, 0)), Some((0, 1170))]);
    }
    let segments = |world: &World| {
        let underlay = Underlay { vtep: ip("2001:db8::1"), ..world.underlay() };
        let want = world.desired_on(&underlay, &world.records(), &world.attachments());
        assert!(matches!(&want.objects[&Key::Config], Value::Config(it) if !it.via_device));
        veth(&want, 1).gso_segments
    };
    assert_eq!((veth(&want, 1).gso_segments, segments(&world)), (65_535, 1));
    assert_eq!(segments(&World { encrypted: (true, true), ..world }), 65_535);
    assert_eq!(segments(&dual_stack()), 65_535);
    assert_eq!(segments(&World { path_mtu: [(2, 1200)].into(), ..dual_stack() }), 1);

    // Over IPv4, only the path's MTU is unknown to the kernel.
    let low_path = World { path_mtu: [(2, 1200)].into(), ..dual_stack() };
    assert_eq!(veth(&low_path.desired(), 1).gso_segments, 1);
}

#[test]
fn no_ipv6_range_opens_ipv4_addresses() {
    let world = small();
    let ranges = ["::/0", "::ffff:10.0.0.0/104", "2000::/3"].map(|it| (it.parse().unwrap(), true));
    let underlay = Underlay { ranges: ranges.into(), ..world.underlay() };
    let want = world.desired_on(&underlay, &world.records(), &[]);
    let present = ranges.map(|(range, _)| want.objects.contains_key(&Key::LocalRange(range)));
    assert_eq!(present, [false, false, true]);
}

#[test]
fn running_tasks_follow_a_network_that_grows() {
    let world = small();
    let mut records = world.records();
    for (network, net) in [(OVERLAY, 1), (INGRESS, 254)] {
        let range = format!("10.{net}.0.0/16").parse().unwrap();
        let subnet = Subnet { range, gateway: ip(&format!("10.{net}.0.1")) };
        records.networks.get_mut(&network).unwrap().more_subnets.push(subnet);
    }
    let grown = world.desired_of(&records, &world.attachments());
    let expected = [
        "change nft table ip mesh",
        "create route to 10.1.0.0/16 in netns:[100]",
        "create route to 10.254.0.0/16 in netns:[100]",
        "create rule from 10.255.0.2 to 10.1.0.0/16 in netns:[100]",
        "create rule from 10.255.0.2 to 10.254.0.0/16 in netns:[100]",
        "create ADDRESSES[4096, 10.254.0.1]",
        "create ADDRESSES[5000, 10.1.0.1]",
    ];
    assert_eq!(changes(&world.desired(), &grown), expected);
}

#[test]
fn a_host_without_ipv6_nat_refuses_only_egress() {
    let world = World { publish_ipv6: true, ..dual_stack() };
    let mut underlay = world.underlay();
    underlay.ipv6.as_mut().unwrap().lacks_nat = true;
    let want = world.desired_on(&underlay, &world.records(), &world.attachments());
    assert_eq!(port(&want, 2).egress6, Egress6::Refused);
    assert_eq!(host_objects(&want), [false, false, true]);
    assert!(address6(&want, 1).is_some() && address6(&want, 2).is_some());
}

#[test]
fn a_task_that_disables_ipv6_gets_no_address_for_published_ports() {
    let world = World { publish_ipv6: true, ..small() };
    let mut attachments = world.attachments();
    attachments[0].interfaces[1].ipv6_disabled = true;
    let want = world.desired_of(&world.records(), &attachments);
    assert_eq!(address6(&want, 2), None);
    let is_setting = |key: &Key| key.to_string().contains("gw0/disable_ipv6 in netns:[100]");
    let setting = want.objects.iter().find(|(key, _)| is_setting(key));
    assert_eq!(setting.map(|(_, value)| value), Some(&Value::Sysctl("1".to_owned())));
}
