//! Tests the BPF map entries for peer nodes that are behind NAT, or that are reached through an
//! interface other than the uplink.

use std::net::{IpAddr, Ipv4Addr};

use mesh_dataplane::{Desired, EndpointEntry, Key, NodeEntry, Value, object::NO_ADDRESS};
use mesh_net_types::{nat::Nat, net::Mtu, record::RecordSet};

use super::{World, endpoint, number};

const PRIVATE: Ipv4Addr = Ipv4Addr::new(192, 168, 1, 5);

fn address(node: u8) -> IpAddr {
    Ipv4Addr::new(192, 0, 2, node).into()
}

/// Four nodes. Nodes 2, 3 and 4 have the endpoints 3, 5 and 7 on an unencrypted network, and the
/// endpoints 4, 6 and 8 on an encrypted network.
fn world() -> World {
    World {
        nodes: [1, 2, 3, 4].into(),
        endpoints: (3..=8u64).map(|id| (id, (id.div_ceil(2), 1, 2))).collect(),
        services: [1].into(),
        mtu: 1500,
        encrypted: (false, true),
        ..World::default()
    }
}

fn put_behind_nat(records: &mut RecordSet, node: u64, public: IpAddr, outbound_only: bool) {
    let record = records.nodes.get_mut(&number(node)).unwrap();
    record.vtep = public;
    record.nat = Some(Nat { address: PRIVATE.into(), vtep: PRIVATE.into(), outbound_only });
}

fn node(desired: &Desired, id: u64) -> NodeEntry {
    let Value::Node(entry) = desired.objects[&Key::Node(number(id))] else { panic!("no node") };
    entry
}

fn entry(desired: &Desired, id: u64) -> Option<EndpointEntry> {
    match desired.objects.get(&Key::Endpoint(endpoint(id)))? {
        Value::Endpoint(entry) => Some(*entry),
        other => panic!("{other:?} is not an endpoint"),
    }
}

/// A peer that accepts no inbound connections must get no unencrypted tunnel. Another node may be
/// behind the same public address, and the router may forward the VXLAN port to that node.
#[test]
fn outbound_only_peers_take_no_part_in_clear_tunnels() {
    let world = world();
    let mut records = world.records();
    put_behind_nat(&mut records, 3, address(2), true);
    put_behind_nat(&mut records, 4, address(9), true);
    let desired = world.desired_of(&records, &[]);
    assert_eq!(desired.objects[&Key::Vtep(address(2))], Value::Vtep(number(2)));
    assert!(!desired.objects.contains_key(&Key::Vtep(address(9))));
    assert_eq!([2, 3, 4].map(|id| node(&desired, id).vtep), [address(2), NO_ADDRESS, NO_ADDRESS]);
    assert_eq!([3, 5, 7].map(|id| entry(&desired, id).is_some()), [true, false, false]);
    assert!([4, 6, 8].iter().all(|id| entry(&desired, *id).is_some_and(|it| it.clear.is_none())));
}

#[test]
fn an_outbound_only_node_has_no_clear_tunnels() {
    let world = world();
    let mut records = world.records();
    put_behind_nat(&mut records, 1, address(9), true);
    let desired = world.desired_of(&records, &[]);
    assert_eq!([2, 3, 4].map(|id| node(&desired, id).vtep), [NO_ADDRESS; 3]);
    assert!((3..=8u64).all(|id| entry(&desired, id).is_some() == id.is_multiple_of(2)));
    // The peer's `Vtep` entry must exist even without a tunnel. The BPF programs also use it to
    // keep this node's tasks away from the peer's ports for node-to-node traffic.
    assert_eq!(desired.objects[&Key::Vtep(address(2))], Value::Vtep(number(2)));
}

/// Two nodes behind different NATs may have the same private address. It is then marked `shared`,
/// which changes how the BPF programs build its flow keys. The mark must stay when this node starts
/// to reach one of the two nodes directly at that address, or existing flows would no longer be
/// found.
#[test]
fn a_private_address_is_shared_whoever_is_a_neighbour() {
    let world = world();
    let mut records = world.records();
    put_behind_nat(&mut records, 2, address(2), false);
    let shared = |records: &RecordSet| {
        let desired = world.desired_of(records, &[]);
        [2, 3, 4].map(|id| node(&desired, id).shared)
    };
    assert_eq!(shared(&records), [None; 3]);
    put_behind_nat(&mut records, 3, address(3), true);
    assert_eq!(shared(&records), [Some(PRIVATE), Some(PRIVATE), None]);
    records.localize(number(1), &[number(2)].into());
    assert_eq!(shared(&records), [Some(PRIVATE), Some(PRIVATE), None]);
}

#[test]
fn a_node_cannot_claim_the_tunnel_address_of_another() {
    let world = world();
    // Node 2 really is reachable at its private address. Node 4 falsely claims another node's
    // address as its tunnel endpoint, and the address must stay with its true owner.
    let owner = |claimed: IpAddr, is_neighbour: bool| {
        let mut records = world.records();
        put_behind_nat(&mut records, 2, address(2), false);
        let liar = records.nodes.get_mut(&number(4)).unwrap();
        let address = Ipv4Addr::new(192, 168, 1, 6).into();
        liar.vtep = claimed;
        liar.nat = is_neighbour.then_some(Nat { address, vtep: claimed, outbound_only: false });
        records.localize(number(1), &[number(2), number(4)].into());
        world.desired_of(&records, &[]).objects[&Key::Vtep(claimed)].clone()
    };
    assert_eq!(owner(PRIVATE.into(), true), Value::Vtep(number(2)));
    assert_eq!(owner(PRIVATE.into(), false), Value::Vtep(number(2)));
    assert_eq!(owner(address(3), true), Value::Vtep(number(3)));
    assert_eq!(owner(address(1), true), Value::Vtep(number(1)));
}

#[test]
fn another_link_limits_the_path_before_any_probe() {
    let detours = [(2, 1280), (3, 9000)].map(|(id, mtu)| (address(id), Mtu::new(mtu).unwrap()));
    let mut world = World { detours: detours.into(), ..world() };
    let desired = world.desired();
    assert_eq!(
        [2, 3, 4].map(|id| node(&desired, id).next_hop),
        [NO_ADDRESS, NO_ADDRESS, address(4)]
    );
    assert_eq!([3, 4, 5, 6].map(|id| entry(&desired, id).unwrap().mtu), [1230, 1188, 0, 0]);
    world.path_mtu.insert(2, 1000);
    assert_eq!(node(&world.desired(), 2).mtu, 1000);
}
