//! Property tests of plans that lead from one random cluster to another, or that repair random
//! damage.

use super::*;

#[derive(Debug, Clone)]
enum Damage {
    Remove(prop::sample::Index),
    Change(prop::sample::Index),
    Add(u8),
    LoseLink(prop::sample::Index),
    Slot(prop::sample::Index),
}

fn damages() -> impl Strategy<Value = Vec<Damage>> {
    let one = prop_oneof![
        any::<prop::sample::Index>().prop_map(Damage::Remove),
        any::<prop::sample::Index>().prop_map(Damage::Change),
        any::<u8>().prop_map(Damage::Add),
        any::<prop::sample::Index>().prop_map(Damage::LoseLink),
        any::<prop::sample::Index>().prop_map(Damage::Slot),
    ];
    prop::collection::vec(one, 0..8)
}

fn apply_damage(model: &mut Model, damage: &Damage) {
    let keys: Vec<Key> = model.0.objects.keys().cloned().collect();
    match damage {
        Damage::Remove(at) if !keys.is_empty() => {
            let key = at.get(&keys).clone();
            model.0.objects.remove(&key);
            if let Key::Veth(id) = key {
                model.remove_link_dependents(id);
            }
        }
        Damage::Change(at) if !keys.is_empty() => {
            let value = match at.get(&keys) {
                Key::Veth(_) | Key::Vxlan(_) => return,
                Key::Hook(_) => Value::Hook(Program::Stale),
                _ => Value::Unknown(vec![7]),
            };
            model.0.objects.insert(at.get(&keys).clone(), value);
        }
        Damage::Add(byte) => {
            let key = match byte % 5 {
                4 => {
                    let (index, name) = ((*byte).into(), format!("stray{byte}"));
                    Key::Stray(Ns::Node, Stray::Link { index, name })
                }
                0 => Key::Unknown(MapId::Addresses, vec![*byte]),
                1 => Key::Port(LinkRef::Index((*byte).into())),
                2 => Key::Service((*byte).into()),
                _ => Key::Endpoint(endpoint(u64::from(*byte) + 1000)),
            };
            model.0.objects.insert(key, Value::Unknown(vec![*byte]));
        }
        Damage::LoseLink(at) => {
            let veths = keys.iter().filter_map(|key| match key {
                Key::Veth(id) => Some(*id),
                _ => None,
            });
            let veths: Vec<EndpointId> = veths.collect();
            if !veths.is_empty() {
                let id = *at.get(&veths);
                model.0.objects.remove(&Key::Veth(id));
                model.remove_link_dependents(id);
            }
        }
        Damage::Slot(at) if !model.0.maglev.is_empty() => {
            let at = at.index(model.0.maglev.len());
            model.0.maglev[at] ^= 1;
        }
        _ => {}
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 96,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    /// One plan must turn any state into any other, and no operation may leave a dangling reference
    /// in the maps.
    #[test]
    fn plans_converge_and_are_safe_at_every_step(first in worlds(), second in worlds()) {
        let (one, two) = (first.desired(), second.desired());
        let mut model = Model::default();
        model.bring_to(&one);
        model.assert_matches(&one);
        for op in &plan(&two, &model.0).ops {
            model.apply(op);
            model.check_references(op);
        }
        model.assert_matches(&two);
    }

    /// Whatever was damaged, one plan repairs it.
    #[test]
    fn damage_heals(world in worlds(), damages in damages()) {
        let want = world.desired();
        let mut model = Model::default();
        model.bring_to(&want);
        for damage in &damages {
            apply_damage(&mut model, damage);
        }
        model.bring_to(&want);
        model.assert_matches(&want);
    }

    /// An endpoint's map entry must have a destination in the unencrypted tunnel if and only if its
    /// network is unencrypted. This holds for local and remote endpoints, and even while the device
    /// for encrypted traffic does not exist.
    #[test]
    fn encrypted_endpoints_have_no_clear_tunnel(world in worlds()) {
        let want = world.desired();
        let (overlay, ingress) = world.encrypted;
        let Value::Config(config) = &want.objects[&Key::Config] else { panic!() };
        prop_assert_eq!(config.ingress_encrypted, ingress);
        prop_assert_eq!(config.encrypted_link.is_some(), world.encrypted_link.is_some());
        for (key, value) in &want.objects {
            if let Value::Endpoint(entry) = value {
                let encrypted = match entry.vni {
                    4096 => ingress,
                    5000 => overlay,
                    _ => false,
                };
                prop_assert_eq!(entry.clear.is_none(), encrypted, "{}", key);
                prop_assert!(entry.mtu == 0 || encrypted == (entry.mtu < 1342), "{}", key);
            }
            // The BPF hooks must match the device that carries encrypted traffic. If the kernel
            // encrypts (XFRM), there must be no TAP hook, because packets sent to a TAP would
            // bypass the XFRM policies.
            let device = world.encrypted_link == Some(EncryptedLinkKind::Vxlan);
            if matches!(key, Key::Hook(Hook::ToEncrypted)) {
                prop_assert!(device);
            }
            if matches!(key, Key::Hook(Hook::ToTap(_))) {
                let has_tap = matches!(world.encrypted_link, Some(EncryptedLinkKind::Tap { .. }));
                prop_assert!(has_tap);
            }
            prop_assert!(want.objects.contains_key(&Key::Hook(Hook::ToUplink)));
        }
    }

    /// A service's table does not move within `MAGLEV` as long as its size stays the same.
    #[test]
    fn services_keep_their_slices(world in worlds(), others in worlds()) {
        let mut after = others;
        after.services.extend(&world.services);
        let (one, two) = (world.desired(), after.desired());
        let mut model = Model::default();
        model.bring_to(&one);
        let before = model.clone();
        model.bring_to(&two);
        for old in &one.services {
            let key = *old.keys.keys().next().unwrap();
            let same = two.services.iter().find(|new| new.keys.contains_key(&key));
            let new = same.expect("the service is still there");
            prop_assert_eq!(before.index(key), model.index(key));
            if table(new).len() == table(old).len() {
                let slice = Key::Service(model.index(key));
                let of = |model: &Model| match &model.0.objects[&slice] {
                    Value::Service(entry) => (entry.offset, entry.len, entry.vip, entry.vni),
                    other => panic!("{other:?} is not a service"),
                };
                prop_assert_eq!(of(&before), of(&model));
            }
        }
    }

    /// `Tables` caches the services' backend tables. It must return the same tables whether it
    /// starts empty or was last used for an unrelated set of services.
    #[test]
    fn cached_tables_equal_fresh_tables(first in worlds(), second in worlds()) {
        let (mut tables, services) = (Tables::new(65_536), second.desired().services);
        tables.of(&first.desired().services);
        prop_assert_eq!(tables.of(&services), Tables::new(65_536).of(&services));
    }
}
