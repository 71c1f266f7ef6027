//! Tests what happens when `MAGLEV` has no gap that is large enough for a service's table.

use super::*;

/// One plan replaces a service with another, and `MAGLEV` cannot hold the full-size tables of both.
/// The old service's space becomes free only after that plan. So the new service must get plain
/// backend lists first, and full-size tables in the next plan.
#[test]
fn a_table_without_a_free_slice_is_a_list_until_there_is_one() {
    let (mut tables, mut model) = (Tables::new(600), Model::default());
    let mut other = World { services: [2].into(), ..small() };
    other.endpoints.values_mut().for_each(|(_, service, _)| *service = 2);
    for (world, len) in [(&small(), 251), (&other, 2), (&other, 251)] {
        let want = world.desired();
        let plan = mesh_dataplane::plan(&want, &mut tables, &model.0);
        assert!(plan.refusals.is_empty());
        assert_eq!(tables.is_cramped(), len == 2);
        for op in &plan.ops {
            model.apply(op);
            model.check_references(op);
        }
        for key in want.services.iter().flat_map(|service| service.keys.keys()) {
            assert_eq!(model.table_of(model.index(*key)).unwrap().len(), len);
        }
    }
}

/// `MAGLEV` has five slots: two for the VIP's backend list, two for the published port's list, and
/// a free one at the end. The port's list can therefore grow in place by one backend. The VIP's
/// list has no room to grow or move, so it must keep its length, and the plan must report a
/// refusal.
#[test]
fn a_list_that_cannot_move_grows_in_place_or_keeps_its_length() {
    for (added, lens, refusals) in [(6, [2, 3], 0), (5, [2, 2], 1)] {
        let (mut tables, mut model, mut world) = (Tables::new(5), Model::default(), small());
        let first = mesh_dataplane::plan(&world.desired(), &mut tables, &model.0);
        first.ops.iter().for_each(|op| model.apply(op));
        world.endpoints.insert(added, (2, 1, 2));
        let want = world.desired();
        let plan = mesh_dataplane::plan(&want, &mut tables, &model.0);
        assert_eq!(plan.refusals.len(), refusals);
        for op in &plan.ops {
            model.apply(op);
            model.check_references(op);
        }
        let keys = want.services.iter().flat_map(|service| service.keys.keys());
        let got: Vec<usize> =
            keys.map(|key| model.table_of(model.index(*key)).unwrap().len()).collect();
        assert_eq!(got, lens);
    }
}

#[test]
fn a_refusal_names_the_service_and_the_full_map() {
    let plan = mesh_dataplane::plan(&small().desired(), &mut Tables::new(3), &Observed::default());
    assert_eq!(plan.refusals.len(), 1);
    assert!(plan.refusals[0].to_string().starts_with("service s1: MAGLEV has no free slice"));
    assert!(plan.refusals[0].to_string().contains("a fixed limit"), "no option raises it");
}

/// Removes every other one of 40 services, which leaves gaps of two slots in `MAGLEV`. Then adds
/// two services whose backend lists fit in no gap. The first two plans refuse them while other
/// tables are moved to make room, and the third plan must place them.
#[test]
fn tables_are_moved_for_lists_that_fit_in_no_gap() {
    let (mut tables, mut model) = (Tables::new(84), Model::default());
    let mut refusals = |world: &World| {
        let plan = mesh_dataplane::plan(&world.desired(), &mut tables, &model.0);
        for op in &plan.ops {
            model.apply(op);
            model.check_references(op);
        }
        plan.refusals.len()
    };
    let endpoints = (0..80).map(|at| (2 * at + 1, (2, at / 2 + 1, 2))).collect();
    let (services, attached) = ((1..=40).collect(), BTreeMap::new());
    let mut world = World { endpoints, services, attached, ..small() };
    assert_eq!(refusals(&world), 0);
    world.services.retain(|service| service.is_multiple_of(2));
    assert_eq!(refusals(&world), 0);
    world.services.extend([41, 42]);
    world.endpoints.extend((80..106).map(|at| (2 * at + 1, (2, 41 + at % 2, 2))));
    assert_eq!([(); 3].map(|()| refusals(&world)), [2, 2, 0]);
    for service in &world.desired().services {
        let index = model.index(*service.keys.keys().next().unwrap());
        let listed = model.table_of(index).unwrap().iter().map(|id| endpoint(*id));
        assert_eq!(Vec::from_iter(listed), active(service));
    }
}
