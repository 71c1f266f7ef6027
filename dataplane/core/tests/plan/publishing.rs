//! Tests where a published port answers while its list of addresses changes, and which backends get
//! new flows.

use mesh_dataplane::{Choice, ServiceEntry};
use mesh_net_types::balance::{Affinity, Preference};

use super::*;

/// Returns where the BPF programs would accept a connection to port 8001, as `(destination address,
/// index of the receiving interface)`.
fn open_to(model: &Model) -> BTreeSet<(&'static str, u32)> {
    let objects = &model.0.objects;
    let Value::Published { exposure, .. } = objects[&Key::Published(Protocol::Tcp, 8001)] else {
        panic!("the port is not published")
    };
    let answers = |(at, link): &(&str, u32)| {
        let address = at.parse().unwrap();
        let binding = objects.get(&Key::Binding(Protocol::Tcp, 8001, address));
        let family = Family::of(address);
        let is_listed = matches!(binding, Some(Value::Binding(only)) if [0, *link].contains(only));
        (family == Family::V4 || exposure.ipv6) && (is_listed || !exposure.is_bound(family))
    };
    let addresses = ["127.0.0.1", "192.0.2.1", "::1", "2001:db8::1"];
    addresses.into_iter().flat_map(|at| [(at, 2), (at, 3)]).filter(answers).collect()
}

/// One plan changes both a port's addresses and its backends, as if another service had taken the
/// port over. At every step, the old backends may be reachable only at the old addresses, and the
/// new backends only at the new addresses.
#[test]
fn a_port_answers_only_where_its_current_service_asks() {
    let places = ["0.0.0.0,[::]", "0.0.0.0", "lo", "eth0", "192.0.2.1,[::]", "192.0.2.9"];
    let cases: Vec<_> = places.iter().flat_map(|it| [(*it, false), (*it, true)]).collect();
    let world = |(places, publish_ipv6): (&str, bool)| World {
        bindings: places.parse().unwrap(),
        publish_ipv6,
        ..small()
    };
    for first in &cases {
        let mut start = Model::default();
        start.bring_to(&world(*first).desired());
        for second in &cases {
            let want = World { withdrawn: [2].into(), ..world(*second) }.desired();
            let (mut model, mut end) = (start.clone(), start.clone());
            end.bring_to(&want);
            let (before, after) = (open_to(&start), open_to(&end));
            let mut has_passed = false;
            for op in &plan(&want, &start.0).ops {
                model.apply(op);
                has_passed |= matches!(op.key(), Key::Table(_) | Key::Service(_));
                let now = open_to(&model);
                let allowed = if has_passed { &after } else { &before };
                assert!(now.is_subset(allowed), "{first:?} to {second:?}: {op} opens {now:?}");
                assert!(now.is_superset(&(&before & &after)), "{first:?} to {second:?}: {op}");
            }
            assert!(has_passed && plan(&want, &model.0).ops.is_empty());
        }
    }
}

#[test]
fn a_host_port_uses_the_bindings_of_its_endpoint() {
    let world = small();
    let mut records = world.records();
    let record = records.endpoints.get_mut(&(INGRESS, endpoint(2))).unwrap();
    record.host_ports.push(PortSpec { protocol: Protocol::Sctp, target: 81, published: 81 });
    record.bindings = "eth0".parse().unwrap();
    let want = world.desired_of(&records, &world.attachments());
    let key = Key::Binding(Protocol::Sctp, 81, "192.0.2.1".parse().unwrap());
    assert_eq!(want.objects[&key], Value::Binding(2));
}

#[test]
fn near_backends_get_all_flows_while_one_is_ready() {
    let mut world = small();
    world.nodes.insert(3);
    world.endpoints.insert(5, (3, 1, 2));
    let chosen = |world: &World, prefer: &Preference, zones: &[(u64, &str)]| {
        let mut records = world.records();
        records.services.values_mut().for_each(|it| it.balancing.prefer = prefer.clone());
        for (node, zone) in zones {
            let labels = &mut records.nodes.get_mut(&number(*node)).unwrap().labels;
            labels.insert("zone".to_owned(), (*zone).to_owned());
        }
        let want = world.desired_of(&records, &world.attachments());
        assert_eq!(want.objects, world.desired().objects, "no endpoint is marked as draining");
        active(&want.services[0]).iter().map(|id| id.get()).collect::<Vec<_>>()
    };
    let zone = Preference::Label("zone".to_owned());
    assert_eq!(chosen(&world, &Preference::Node, &[]), [1]);
    assert_eq!(chosen(&world, &zone, &[(1, "a"), (2, "b"), (3, "a")]), [1, 5]);
    assert_eq!(chosen(&world, &zone, &[(2, "b")]), [1, 3, 5]);
    world.closed.insert(100);
    world.withdrawn.insert(3);
    assert_eq!(chosen(&world, &Preference::Node, &[]), [3]);
    assert_eq!(chosen(&world, &zone, &[(1, "a"), (3, "a")]), [3]);
}

#[test]
fn affinity_is_per_network_and_stays_with_the_programs() {
    let mut world = World { ipvs: Some(20), ..small() };
    world.balancing.affinity = Some(Affinity { timeout: Affinity::TIMEOUT });
    let mut model = Model::default();
    model.bring_to(&world.desired());
    let entries: [ServiceEntry; 2] = [0, 1].map(|index| {
        let Value::Service(entry) = model.0.objects[&Key::Service(index)] else { panic!() };
        entry
    });
    assert_eq!(entries.map(|it| (it.choice, it.affinity_secs)), [(Choice::BySource, 10_800); 2]);
    assert_ne!(entries[0].affinity_id, entries[1].affinity_id);
    let published = &model.0.objects[&Key::Published(Protocol::Tcp, 8001)];
    assert!(matches!(published, Value::Published { ipvs: false, .. }));
}

/// Services come and go on one port, each at its own address. After every operation, an open
/// address must lead to the backends of its own service.
#[test]
fn a_shared_port_never_leads_to_another_service() {
    let world = World {
        nodes: [1, 2].into(),
        services: [1, 2, 3].into(),
        endpoints: [(2, (2, 1, 2)), (4, (2, 2, 2)), (6, (2, 3, 2))].into(),
        mtu: 1500,
        ..World::default()
    };
    let address = |service: u64| format!("192.0.2.{}", 100 + service);
    let desired_of = |present: u64| {
        let (mut records, mut underlay) = (world.records(), world.underlay());
        records.services.retain(|(on, id), _| *on == INGRESS && present >> id.bits() & 1 == 1);
        for record in records.services.values_mut() {
            let number = record.id.bits() as u64;
            record.bindings = address(number).parse().unwrap();
            record.ports[0] = PortSpec { published: 443, target: number as u16, ..record.ports[0] };
            underlay.addresses.insert(address(number).parse().unwrap(), true);
        }
        world.with_input(&underlay, &records, &[], desired)
    };
    let served = |model: &Model| {
        let open = (1..=3).filter_map(|service| {
            let (objects, at) = (&model.0.objects, address(service).parse().unwrap());
            objects.get(&Key::Binding(Protocol::Tcp, 443, at))?;
            let own = objects.get(&Key::SharedPort(Protocol::Tcp, 443, at));
            let entry = own.or(objects.get(&Key::Published(Protocol::Tcp, 443)))?;
            let Value::Published { service: index, target, .. } = *entry else { return None };
            assert_eq!((model.table_of(index)?, u64::from(target)), (&[2 * service][..], service));
            Some(1 << service)
        });
        open.sum::<u64>()
    };
    for (before, after) in (0..8).flat_map(|a| (0..8).map(move |b| (a << 1, b << 1))) {
        let (mut model, want) = (Model::default(), desired_of(after));
        model.bring_to(&desired_of(before));
        for op in &plan(&want, &model.0.clone()).ops {
            model.apply(op);
            assert_eq!(
                served(&model) & before & after,
                before & after,
                "{before} to {after}: {op}"
            );
        }
        assert_eq!(served(&model), after);
    }
}
