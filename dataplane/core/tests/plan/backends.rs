//! Tests which backends get new flows.

use super::*;

/// Backends on an unreachable node must get no new flows. But if no node seems reachable, all
/// backends must be used.
#[test]
fn withdrawn_nodes_get_no_flows_while_others_are_reachable() {
    let mut world = small();
    world.withdrawn = BTreeSet::from([2]);
    let one = world.desired();
    assert_eq!(active(&one.services[0]), [endpoint(1)]);
    world.withdrawn = BTreeSet::from([1, 2]);
    assert_eq!(active(&world.desired().services[0]), [endpoint(1), endpoint(3)]);
}

/// Existing flows to an endpoint end only if the managers consider its node lost and this node's
/// probes to that node fail too.
#[test]
fn an_endpoint_is_removed_once_its_node_is_lost_and_unreachable() {
    for case in 0..16 {
        let [lost, draining, withdrawn, encrypted] = [1, 2, 4, 8].map(|bit| case & bit != 0);
        let mut world = small();
        world.encrypted = (encrypted, encrypted);
        if withdrawn {
            let nodes =
                if encrypted { &mut world.withdrawn_encrypted } else { &mut world.withdrawn };
            nodes.insert(2);
        }
        if draining {
            world.endpoints.extend([(3, (2, 1, 1)), (4, (2, 1, 1))]);
        }
        let mut records = world.records();
        records.nodes.get_mut(&number(2)).unwrap().lost = lost;
        let want = world.desired_of(&records, &world.attachments());
        let stays = !(lost && draining && withdrawn);
        for (id, service) in [3, 4].map(endpoint).into_iter().zip(&want.services) {
            assert_eq!(want.objects.contains_key(&Key::Endpoint(id)), stays, "{case:04b}");
            assert_eq!(service.backends.iter().any(|it| it.endpoint == id), stays, "{case:04b}");
        }
        let servers = mesh_dataplane::ipvs::table(&want).unwrap().backends;
        assert_eq!(servers.len(), 1 + usize::from(stays), "{case:04b}");
    }
}

/// An idle service refuses connections at once. Having no tasks is not enough for that, because
/// tasks may soon start: the service must also be scaled to 0.
#[test]
fn a_service_that_was_scaled_to_0_is_idle_after_its_last_task() {
    let mut world = small();
    world.idle = world.services.clone();
    assert!(!world.desired().services[0].idle);
    world.endpoints.clear();
    world.attached.clear();
    assert!(world.desired().services[0].idle);
    world.idle.clear();
    assert!(!world.desired().services[0].idle);
}

/// Reachability is tracked separately for the unencrypted and the encrypted tunnel. A backend must
/// be withdrawn only if its own network's tunnel is down.
#[test]
fn withdrawal_is_per_tunnel() {
    let mut world = small();
    for (encrypted, clear_down, encrypted_down, expected) in [
        (false, true, false, &[1][..]),
        (false, false, true, &[1, 3]),
        (true, true, false, &[1, 3]),
        (true, false, true, &[1]),
    ] {
        world.encrypted.0 = encrypted;
        let only = |on: bool| if on { BTreeSet::from([2]) } else { BTreeSet::new() };
        (world.withdrawn, world.withdrawn_encrypted) = (only(clear_down), only(encrypted_down));
        let want = world.desired();
        let ids: Vec<u64> = active(&want.services[0]).iter().map(|id| id.get()).collect();
        assert_eq!(ids, expected);
        let Value::Endpoint(entry) = &want.objects[&Key::Endpoint(endpoint(3))] else { panic!() };
        assert_eq!(entry.withdrawn, expected.len() == 1);
    }
}

/// When a task is about to stop, its own node marks its endpoints `closed`. They must then get no
/// new flows, even though their records lag behind and still say ready. This holds even if no other
/// backend is left.
#[test]
fn closed_endpoints_get_no_new_flows_and_stay_attached() {
    let mut world = small();
    let before = world.desired();
    world.closed = BTreeSet::from([100]);
    let after = world.desired();
    assert_eq!(active(&after.services[0]), [endpoint(3)]);
    let changed: Vec<&Key> = after
        .objects
        .iter()
        .filter(|(key, value)| before.objects.get(key) != Some(value))
        .map(|(key, _)| key)
        .collect();
    assert_eq!(changed, [&Key::Endpoint(endpoint(1)), &Key::Endpoint(endpoint(2))]);
    assert!(before.objects.keys().eq(after.objects.keys()));
    world.endpoints.retain(|_, (node, ..)| *node == 1);
    assert!(active(&world.desired().services[0]).is_empty());
}

#[test]
fn a_host_port_leads_to_the_newest_local_task_that_serves() {
    // `old` and `new` are the states of a local task and of its successor: 0 is starting, 1
    // draining and 2 ready. `backend` is the endpoint to which the host port must lead. A third
    // task is ready on another node, and must never be chosen.
    for (old, new, backend) in [(2, 0, Some(2)), (2, 2, Some(4)), (2, 1, Some(2)), (1, 0, None)] {
        let world = World {
            nodes: [1, 2].into(),
            endpoints: [(2, (1, 1, old)), (4, (1, 1, new)), (6, (2, 1, 2))].into(),
            attached: [(1, [2].into()), (2, [4].into())].into(),
            mtu: 1500,
            ..World::default()
        };
        let mut records = world.records();
        for record in records.endpoints.values_mut() {
            record.host_ports.push(PortSpec { protocol: Protocol::Tcp, target: 80, published: 81 });
        }
        let services = world.desired_of(&records, &world.attachments()).services;
        assert_eq!(services.len(), 1);
        assert_eq!(services[0].keys[&SlotKey::Published(Protocol::Tcp, 81)].port, 80);
        assert_eq!(active(&services[0]), Vec::from_iter(backend.map(endpoint)));
    }
}

#[test]
fn an_ejected_backend_returns_when_its_sibling_is_lost() {
    let mut world = World { ejected: [1].into(), ..small() };
    world.balancing.eject = Some(std::time::Duration::MAX);
    assert_eq!(active(&world.desired().services[0]), [endpoint(3)]);
    world.withdrawn = BTreeSet::from([2]);
    assert_eq!(active(&world.desired().services[0]), [endpoint(1)]);
}

/// The world's records, in which the endpoint `id` drains as a last resort.
fn with_last_resort(world: &World, id: u64) -> RecordSet {
    let mut records = world.records();
    let record = records.endpoints.values_mut().find(|record| record.id == endpoint(id)).unwrap();
    record.state = EndpointState::Draining;
    record.last_resort = true;
    records
}

#[test]
fn a_last_resort_gets_new_flows_only_while_no_other_backend_can() {
    let chosen = |world: &World| {
        let desired = world.desired_of(&with_last_resort(world, 1), &world.attachments());
        active(&desired.services[0])
    };
    let mut world = World { closed: [100].into(), ..small() };
    assert_eq!(chosen(&world), [endpoint(3)]);

    world.withdrawn.insert(2);
    assert_eq!(chosen(&world), [endpoint(1)]);

    world.endpoints.retain(|_, (node, ..)| *node == 1);
    assert_eq!(chosen(&world), [endpoint(1)]);
}

#[test]
fn a_last_resort_keeps_its_host_port_until_the_successor_is_ready() {
    // The successor's state is 0 while it starts, and 2 when it is ready.
    for (successor, backend) in [(0, 2), (2, 4)] {
        let world = World {
            nodes: [1].into(),
            endpoints: [(2, (1, 1, 1)), (4, (1, 1, successor))].into(),
            attached: [(1, [2].into()), (2, [4].into())].into(),
            mtu: 1500,
            ..World::default()
        };
        let mut records = with_last_resort(&world, 2);
        for record in records.endpoints.values_mut() {
            record.host_ports.push(PortSpec { protocol: Protocol::Tcp, target: 80, published: 81 });
        }

        let services = world.desired_of(&records, &world.attachments()).services;
        assert_eq!(active(&services[0]), [endpoint(backend)]);
    }
}

#[test]
fn only_a_drain_that_lasts_makes_a_last_resort() {
    let at = std::time::Duration::from_secs;
    let records = with_last_resort(&small(), 1);
    let mut known = mesh_dataplane::service::LastResorts::default();

    known.follow(&records, None, at(10));
    known.follow(&records, None, at(11));
    assert!(known.due(at(11)).is_empty());
    assert_eq!(known.due(at(12)).len(), 1);

    known.follow(&small().records(), None, at(13));
    assert!(known.due(at(13)).is_empty());
}
