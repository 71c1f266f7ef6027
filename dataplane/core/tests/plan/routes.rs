//! Tests when a missing default route is created.

use mesh_dataplane::RouteTable;

use super::*;

fn key(table: RouteTable) -> Key {
    Key::Route(netns(100), table, "0.0.0.0/0".parse().unwrap())
}

/// Removes a task's default route from the observed state, and applies `edit` to that state.
/// Returns the routing tables that the plan then writes to, in order.
fn written(owns_route: bool, edit: impl FnOnce(&mut BTreeMap<Key, Value>)) -> Vec<RouteTable> {
    let world = small();
    let mut attachments = world.attachments();
    for spec in &mut attachments[0].interfaces {
        spec.owns_route = owns_route;
    }
    let want = world.desired_of(&world.records(), &attachments);
    let mut observed = Observed { objects: want.objects.clone(), ..Observed::default() };
    observed.objects.remove(&key(RouteTable::Main)).unwrap();
    edit(&mut observed.objects);
    let table_of = |op: &Op| match op.key() {
        Key::Route(_, table, _) => Some(*table),
        _ => None,
    };
    plan(&want, &observed).ops.iter().filter_map(table_of).collect()
}

#[test]
fn a_default_route_is_repaired_unless_the_task_owns_it() {
    assert_eq!(written(false, |_| ()), [RouteTable::Main]);
    assert!(written(true, |_| ()).is_empty());
}

/// If a task manages its own routes, mesh creates its default route only once. A copy in another
/// routing table, the *receipt*, records that this was done. If the receipt were written first, a
/// crash between the two writes would leave the task without a default route for good.
#[test]
fn a_route_is_written_before_its_receipt() {
    let tables = written(true, |seen| _ = seen.remove(&key(RouteTable::Receipt)));
    assert_eq!(tables, [RouteTable::Main, RouteTable::Receipt]);
}

#[test]
fn a_new_default_interface_gets_a_new_route() {
    let tables = written(true, |seen| {
        let Some(Value::Route(receipt)) = seen.get_mut(&key(RouteTable::Receipt)) else { panic!() };
        receipt.endpoint = endpoint(1);
    });
    assert_eq!(tables, [RouteTable::Main, RouteTable::Receipt]);
}
