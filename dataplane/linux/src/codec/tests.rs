//! Tests of the encoding of the maps' keys and values.

use proptest::prelude::*;

use super::*;

fn links() -> LinkTable {
    let mut links = LinkTable::default();
    links.insert(LinkRef::Vxlan(Tunnel::Clear), 7);
    links.insert(LinkRef::Vxlan(Tunnel::Encrypted), 8);
    links.insert(LinkRef::Veth(EndpointId::new(5).unwrap()), 9);
    links
}

/// Checks the exact bytes, because the BPF programs rely on this byte order and these offsets.
#[test]
fn golden_endpoint() {
    let clear = NodeEntry {
        vtep: "192.0.2.3".parse().unwrap(),
        next_hop: "192.0.2.254".parse().unwrap(),
        mtu: 0,
        shared: None,
    };
    let entry = EndpointEntry {
        addresses: Addresses { v4: "10.0.0.5".parse().ok(), v6: Some([0xfd_u8; 16].into()) },
        node: NodeNumber::new(3).unwrap(),
        clear: Some(clear),
        vni: 0x1388,
        link: Some(LinkRef::Veth(EndpointId::new(5).unwrap())),
        ingress: true,
        egress: false,
        draining: false,
        withdrawn: false,
        closed: true,
        mtu: 0,
        identity: Identity::from_bits(7),
        filtered: false,
    };

    let mut want = Vec::new();
    for address in [[10, 0, 0, 5], [192, 0, 2, 3], [192, 0, 2, 254]] {
        want.extend([0; 10]);
        want.extend([0xff, 0xff]);
        want.extend(address);
    }
    want.extend([3, 0, 0, 0, 0, 0, 0, 0, 0x88, 0x13, 0, 0, 9, 0, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0]);
    want.extend([0xfd; 16]);
    want.extend(7_u64.to_le_bytes());
    assert_eq!(encode_value(&Value::Endpoint(entry), &links()), Some(want.clone()));

    // An endpoint on an encrypted network has no VTEP for unencrypted traffic.
    let encrypted = Value::Endpoint(EndpointEntry { clear: None, mtu: 1400, ..entry });
    want[16..48].fill(0);
    want[64] |= 16;
    want[68..72].copy_from_slice(&1400_u32.to_le_bytes());
    assert_eq!(encode_value(&encrypted, &links()), Some(want));
}

#[test]
fn ports_are_in_network_order() {
    let (map, key) = encode_key(&Key::Published(Protocol::Udp, 0x1f90), &links()).unwrap();
    assert_eq!((map, key), (MapId::Published, vec![0x1f, 0x90, 17, 0]));
}

#[test]
fn a_bound_port_round_trips() {
    let exposure = Exposure { ipv6: true, bound4: false, bound6: true };
    let answers = Answers::Outside;
    let port = Value::Published {
        service: 1,
        target: 9,
        answers,
        exposure,
        idle: false,
        ipvs: false,
        shared: false,
        watched: false,
    };
    assert_eq!(encode_value(&port, &links()).unwrap()[6..], (2_u16 | 16 | 64).to_ne_bytes());

    let binding = Key::Binding(Protocol::Sctp, 9, "::1".parse().unwrap());
    for entry in [(Key::Published(Protocol::Sctp, 9), port), (binding, Value::Binding(3))] {
        let (map, key) = encode_key(&entry.0, &links()).unwrap();
        let value = encode_value(&entry.1, &links()).unwrap();
        assert_eq!((key.len(), value.len()), sizes(map));
        assert_eq!(decode(map, &key, &value, &links()), entry);
    }
}

#[test]
fn the_programs_know_the_prefix_of_derived_addresses() {
    let prefix = mesh_net_types::ipv6::GATEWAY_RANGE.network().to_bits() >> 64;
    assert_eq!(prefix, u128::from(abi::GATEWAY_PREFIX));
}

#[test]
fn a_link_that_does_not_exist_has_no_entry() {
    let missing = Key::Port(LinkRef::Veth(EndpointId::new(6).unwrap()));
    assert_eq!(encode_key(&missing, &links()), None);
}

#[test]
fn config_round_trips() {
    let config = Config {
        vtep: "192.0.2.1".parse().unwrap(),
        node: NodeNumber::new(1).unwrap(),
        ingress_vni: 4096,
        ingress_encrypted: false,
        uplink: 2,
        vxlan: LinkRef::Vxlan(Tunnel::Clear),
        encrypted_link: None,
        uplink_mtu: 1500,
        vxlan_port: 4789,
        esp_port: 4500,
        gossip_port: 7947,
        uplink_mac: Mac([2, 3, 4, 5, 6, 7]),
        via_device: true,
        copy_dscp: true,
        change_type: false,
        own: Some("192.0.2.1".parse().unwrap()),
        uplink_closed: true,
        behind_nat: false,
        shared_addresses: true,
        routed: true,
        nft6: true,
        gateway_ranges: [Some("172.30.0.0/20".parse().unwrap()), None],
    };

    let device = LinkRef::Vxlan(Tunnel::Encrypted);
    for encrypted in [None, Some((LinkRef::Index(10), 1408)), Some((device, 1388))] {
        for ingress_encrypted in [false, true] {
            let value = Value::Config(Box::new(Config {
                encrypted_link: encrypted,
                ingress_encrypted,
                ..config.clone()
            }));
            let bytes = encode_value(&value, &links()).unwrap();
            assert_eq!(bytes.len(), sizes(MapId::Config).1);

            let parsed: abi::Config = parse(&bytes).unwrap();
            assert_eq!(parsed.ingress_vni, if ingress_encrypted { 0 } else { 4096 });
            assert_eq!(parsed.sealed_ingress_vni, if ingress_encrypted { 4096 } else { 0 });

            let by_key = parsed.flags & abi::CONFIG_ENCRYPTED_DEVICE != 0;
            assert_eq!(by_key, encrypted.is_some_and(|(link, _)| link == device));
            assert_eq!(decode(MapId::Config, &[0; 4], &bytes, &links()), (Key::Config, value));
        }
    }
}

proptest! {
    /// Decoding loses nothing, whatever a map contains: encoding gives the same bytes again.
    #[test]
    fn decoding_is_lossless(
        map in prop::sample::select(&MapId::ALL[..]), seed: [u8; 180], small: bool,
    ) {
        let (key_size, value_size) = sizes(map);
        // With `small`, limit every byte to 0..=3. Fully random bytes would seldom be valid in
        // the entry's kind and flag fields.
        let bytes: Vec<u8> = seed.iter().map(|b| if small { b % 4 } else { *b }).collect();
        let key = &bytes[..key_size];
        let value = &bytes[key_size..key_size + value_size];

        let (typed, decoded) = decode(map, key, value, &links());
        prop_assert_eq!(encode_key(&typed, &links()), Some((map, key.to_vec())));

        let again = encode_value(&decoded, &links());
        prop_assert!(again.as_deref() == Some(value), "{decoded:?}");
    }
}
