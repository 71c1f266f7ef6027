//! Tests that incremental plans for single changes have the same result as full plans.

use std::convert::Infallible;

use mesh_dataplane::Change;
use mesh_net_types::record::RecordKey;

use super::*;

/// A test cluster and its records, which a test may edit.
type State = (World, RecordSet);

/// A simulated node that plans each change incrementally where it can, as the real data plane does.
struct Node {
    state: State,
    full: Desired,
    tables: Tables,
    model: Model,
    capacity: u32,
}

fn with_input<T>((world, records): &State, work: impl FnOnce(&Input) -> T) -> T {
    world.with_input(&world.underlay(), records, &world.attachments(), work)
}

/// Returns the keys of the records that differ between `old` and `new`. It always adds the key of
/// endpoint 3, to test that the planner copes with a key whose record has not changed.
fn changed_keys(old: &RecordSet, new: &RecordSet) -> BTreeSet<RecordKey> {
    let mut keys = BTreeSet::from([RecordKey::Endpoint(OVERLAY, endpoint(3))]);
    for (one, other) in [(old, new), (new, old)] {
        let services = one.services.iter().filter(|(key, it)| other.services.get(key) != Some(it));
        keys.extend(services.map(|(key, _)| RecordKey::Service(key.0, key.1)));
        let endpoints =
            one.endpoints.iter().filter(|(key, it)| other.endpoints.get(key) != Some(it));
        keys.extend(endpoints.map(|(key, _)| RecordKey::Endpoint(key.0, key.1)));
    }
    keys
}

impl Node {
    fn new(state: State, capacity: u32) -> Self {
        let (full, tables) = (with_input(&state, desired), Tables::new(capacity));
        let mut node = Self { state, full, tables, model: Model::default(), capacity };
        node.plan_everything();
        node
    }

    fn plan_everything(&mut self) {
        let plan = mesh_dataplane::plan(&self.full, &mut self.tables, &self.model.0);
        plan.ops.iter().for_each(|op| self.model.apply(op));
    }

    /// Moves the node to the state `next`. Returns how many entries the incremental plan read, and
    /// the plan's operations. Returns `None` if a full plan was needed.
    fn follow(&mut self, next: State, is_checked: bool) -> Option<(usize, Vec<Op>)> {
        let keys = changed_keys(&self.state.1, &next.1);
        let change = with_input(&self.state, |old| {
            with_input(&next, |new| {
                let (mut some, mut all) = (old.ports.clone(), old.ports.clone());
                all.follow(old.node, new.records, old.underlay);
                if some.follow_changes(old.node, [old.records, new.records], &keys, old.underlay) {
                    assert_eq!(some, all);
                }
                let [by_keys, by_comparing] =
                    [Some(&keys), None].map(|keys| Change::between(old, new, &self.full, keys));
                assert_eq!(
                    by_keys.as_ref().map(|it| &it.after),
                    by_comparing.as_ref().map(|it| &it.after)
                );
                by_keys
            })
        });
        let full = with_input(&next, desired);
        self.state = next;
        let Some(mut change) = change else {
            self.full = full;
            self.plan_everything();
            return None;
        };
        change.apply(&mut self.full, &mut self.tables);
        assert_eq!(self.full, full);
        change.reassign_forms(&full, &mut self.tables);
        let Observed { objects: all, maglev } = &self.model.0;
        let mut objects = change.entries(|key| Ok::<_, Infallible>(all.get(key).cloned())).unwrap();
        let read = objects.len();
        let is_listed = |key: &Key| match key {
            Key::SharedPort(..) => !Change::MAPS.contains(&MapId::SharedPorts),
            Key::MapAddress(..) | Key::Endpoint(_) | Key::Service(_) => false,
            key => !matches!(key, Key::Published(..) | Key::Binding(..)),
        };
        objects.extend(all.clone().into_iter().filter(|(key, _)| is_listed(key)));
        let observed = Observed { objects, maglev: Vec::new() };
        let plan = change.plan(&mut self.tables, &observed, |at| maglev.get(at).copied());
        assert!(plan.refusals.is_empty());
        for op in &plan.ops {
            self.model.apply(op);
            if is_checked {
                self.model.check_references(op);
            }
        }
        for (offset, table) in self.tables.placed_from(0) {
            let held = &self.model.0.maglev[offset as usize..][..table.len()];
            assert!(table.iter().map(|slot| slot.bits()).eq(held.iter().copied()));
        }
        Some((read, plan.ops))
    }

    fn remaining_ops(&self) -> Vec<Op> {
        mesh_dataplane::plan(&self.full, &mut Tables::new(self.capacity), &self.model.0).ops
    }
}

/// Builds the records of `world`, and alters the endpoints that `variants` lists by id. The number
/// in `variants` selects the change: a host port, an externally routed IPv6 address, or a duplicate
/// address.
fn state(world: &World, variants: &BTreeMap<u64, u8>) -> State {
    let mut records = world.records();
    for record in records.endpoints.values_mut() {
        let (id, is_gateway) = (record.id.get(), record.network == INGRESS);
        let port = |published| PortSpec { protocol: Protocol::Tcp, target: 80, published };
        match variants.get(&id) {
            Some(0) if is_gateway => record.host_ports.push(port(81)),
            Some(1) if is_gateway => record.host_ports.push(port(8001)),
            Some(2 | 3) if is_gateway => record.address6 = format!("fd01::{id}").parse().ok(),
            Some(2) => record.address = "10.0.0.1".parse().unwrap(),
            _ => {}
        }
    }
    (world.clone(), records)
}

/// Changes the record of the overlay or of a peer, in the way that `number` selects.
fn edit(records: &mut RecordSet, number: u64) {
    let (overlay, peer) = (records.networks.get_mut(&OVERLAY), records.nodes.values_mut().nth(1));
    match (number, overlay, peer) {
        (0, Some(overlay), _) => overlay.encrypted ^= true,
        (1, Some(overlay), _) => overlay.internal ^= true,
        (2, _, Some(peer)) => peer.lost ^= true,
        (3, _, Some(peer)) => peer.vtep = "192.0.2.99".parse().unwrap(),
        (4, _, Some(peer)) => peer.name.push('x'),
        (5, ..) => _ = records.networks.remove(&OVERLAY),
        _ => {}
    }
}

#[test]
fn incremental_plans_match_full_plans_and_are_safe_at_every_step() {
    use proptest::{strategy::ValueTree, test_runner::TestRunner};
    let mut runner = TestRunner::deterministic();
    let steps = prop::collection::vec((0u8..19, 1u64..16, 1u64..4, 1u64..4, 0u8..4), 10);
    let (runs, mut incremental) = ((worlds(), steps), 0);
    for _ in 0..40 {
        let (mut world, steps) = runs.new_tree(&mut runner).unwrap().current();
        world.nodes = [1, 2, 3].into();
        let (mut variants, mut edits) = (BTreeMap::new(), BTreeSet::new());
        let mut node = Node::new(state(&world, &variants), 1 << 17);
        for (kind, id, at, service, variant) in steps {
            let toggle = |set: &mut BTreeSet<u64>, it: u64| set.remove(&it) || set.insert(it);
            match kind {
                0..=2 => _ = world.endpoints.insert(id, (at, service, variant)),
                3 => _ = world.endpoints.remove(&id),
                4 => _ = toggle(&mut world.services, service),
                5 => _ = toggle(&mut world.closed, 99 + at),
                6 => _ = toggle(world.attached.entry(200 + id).or_default(), id),
                7 => _ = toggle(&mut world.withdrawn, at),
                8 => _ = toggle(&mut world.withdrawn_encrypted, at),
                9 | 10 => _ = toggle(&mut world.with_rules, service),
                12 => _ = toggle(&mut world.nodes, 2 + at % 2),
                16.. => {
                    world.balancing.eject = Some(std::time::Duration::MAX);
                    toggle(&mut world.ejected, id);
                }
                13..=15 => _ = toggle(&mut edits, u64::from(variant) + 4 * (id % 2)),
                _ => variants
                    .extend(world.endpoints.keys().skip(id as usize / 2).map(|it| (*it, variant))),
            }
            // An endpoint is attached to one namespace at most.
            let mut attached = BTreeSet::new();
            world.attached.values_mut().for_each(|ids| ids.retain(|id| attached.insert(*id)));
            let mut next = state(&world, &variants);
            edits.iter().for_each(|number| edit(&mut next.1, *number));
            if node.follow(next, true).is_some() {
                incremental += 1;
                assert_eq!(node.remaining_ops(), []);
            }
        }
    }
    assert!(incremental > 200, "{incremental}");
}

#[test]
fn a_change_touches_its_own_entries_and_the_tables_that_it_displaces() {
    // There are 50 services with two backends each, but `MAGLEV` has room for only 30 full-size
    // backend tables.
    let endpoints = (0..100).map(|at| (2 * at + 1, (2, at / 2 + 1, 2))).collect();
    let (services, attached) = ((1..=50).collect(), BTreeMap::new());
    let mut world = World { nodes: [1, 2, 3].into(), endpoints, services, attached, ..small() };
    let none = BTreeMap::new();
    let mut node = Node::new(state(&world, &none), 8800);
    let mut follow = |world: &World| {
        let (read, ops) = node.follow(state(world, &none), false).unwrap();
        assert_eq!(node.remaining_ops(), []);
        (read, ops.len())
    };
    // `follow` returns `(map entries read, operations planned)`. Even without a change, the planner
    // reads two entries, one for each gateway address.
    assert_eq!(follow(&world), (2, 0));
    world.endpoints.insert(199, (2, 50, 1));
    assert_eq!(follow(&world), (8, 3), "the endpoint, the table and the service");
    world.endpoints.insert(1, (2, 1, 1));
    assert_eq!(follow(&world), (10, 5), "another service gets the freed slots");
    world.endpoints.insert(197, (3, 50, 2));
    follow(&world);
    world.withdrawn.insert(3);
    assert_eq!(follow(&world), (8, 1), "a silent peer concerns only its own endpoint");
    world.nodes.insert(4);
    assert_eq!(follow(&world), (2, 2), "a new node concerns no service");
}

#[test]
fn a_shared_port_outlasts_changes_of_other_services() {
    let endpoints = [(2, (2, 1, 2)), (4, (2, 2, 2)), (6, (2, 3, 2))].into();
    let (services, attached) = ([1, 2, 3].into(), BTreeMap::new());
    let mut world = World { nodes: [1, 2].into(), endpoints, services, attached, ..small() };
    let sharing = |world: &World, count: u128| {
        let mut state = state(world, &BTreeMap::new());
        for record in state.1.services.values_mut().filter(|it| it.id.bits() <= count) {
            record.bindings = format!("192.0.2.{}", 100 + record.id.bits()).parse().unwrap();
            record.ports.iter_mut().for_each(|port| port.published = 443);
        }
        state
    };
    let mut node = Node::new(sharing(&world, 1), 8800);
    node.follow(sharing(&world, 2), false);
    assert_eq!(node.remaining_ops(), []);
    world.endpoints.insert(8, (2, 3, 2));
    assert!(node.follow(sharing(&world, 2), false).is_some());
    assert_eq!(node.remaining_ops(), []);
}
