//! Tests how the choice of tunnel and its MTU affect the settings of interfaces.

use super::*;

/// Link and path MTUs depend on the tunnel that carries the network.
#[test]
fn mtus_depend_on_the_tunnel() {
    let mut world = small();
    let sizes = |world: &World| {
        let want = world.desired();
        let Value::Veth(veth) = &want.objects[&Key::Veth(endpoint(1))] else { panic!() };
        let Value::Endpoint(entry) = &want.objects[&Key::Endpoint(endpoint(3))] else { panic!() };
        let Value::Node(node) = &want.objects[&Key::Node(number(2))] else { panic!() };
        (veth.mtu, veth.gso_max, entry.mtu, node.mtu)
    };
    world.path_mtu = BTreeMap::from([(2, 1300)]);
    assert_eq!(sizes(&world), (1450, Some(65_536), 1342, 1342));
    world.encrypted = (true, true);
    // The MTUs and the GSO limit must be the same before and after the device for encrypted traffic
    // is created.
    assert_eq!(sizes(&world), (1408, Some(60_312), 1300, 1300));
    for kind in [tap(), Some(EncryptedLinkKind::Vxlan)] {
        world.encrypted_link = kind;
        assert_eq!(sizes(&world), (1408, Some(60_312), 1300, 1300));
    }
}

/// The kernel removes the IPv6 sysctls of an interface whose MTU is below 1280 bytes, so the
/// desired state must not include them.
#[test]
fn a_low_mtu_link_has_no_ipv6_sysctls() {
    let mut world = small();
    world.encrypted_link = tap();
    let is_ipv6_sysctl =
        |key: &Key| matches!(key, Key::Sysctl { path, .. } if path.contains("ipv6"));
    assert!(world.desired().objects.keys().any(is_ipv6_sysctl));
    world.mtu = 1320;
    assert!(!world.desired().objects.keys().any(is_ipv6_sysctl));
}

/// An interface may be attached before the record of its network arrives. The network may turn out
/// to be encrypted, so the endpoint must not use the unencrypted tunnel meanwhile.
#[test]
fn a_network_that_is_not_known_is_not_clear() {
    let world = small();
    let attachments = world.attachments();
    let want = world.desired_of(&RecordSet::default(), &attachments);
    for id in [1, 2] {
        let Value::Endpoint(entry) = &want.objects[&Key::Endpoint(endpoint(id))] else { panic!() };
        assert_eq!(entry.clear, None);
    }
}
