//! Tests which interfaces and ports network policy filters, and in which order a plan creates their
//! kernel objects.

use std::sync::Arc;

use mesh_dataplane::policy::wanted;
use mesh_net_types::{policy::PolicyRecord, record::NO_SERVICE, traffic::Identity};

use super::*;

fn identity(service: u64) -> Identity {
    Identity::of_service(ServiceId::from_bits(service.into()))
}

/// A policy record that denies all inbound connections to a service.
pub(crate) fn closing(service: u64) -> Record {
    let (workload, inbound) = (identity(service), Some(Vec::new()));
    Record::Policy(Arc::new(PolicyRecord { workload, inbound, ..PolicyRecord::default() }))
}

fn filtered() -> World {
    World { with_rules: [1].into(), ..small() }
}

fn steps(want: &Desired, model: &Model) -> Vec<String> {
    plan(want, &model.0).ops.iter().map(ToString::to_string).collect()
}

#[test]
fn flags_are_set_last_and_cleared_first() {
    let flags = [
        "change ENDPOINTS[1]",
        "change ENDPOINTS[2]",
        "change PORTS[mv0000000001]",
        "change PORTS[mv0000000002]",
    ];
    let needs = ["create program to_task on mv0000000002", "create POLICY_NETNS[mv0000000002]"];
    let mut model = Model::default();
    model.bring_to(&small().desired());
    assert_eq!(steps(&filtered().desired(), &model), [&needs[..], &flags[..]].concat());
    model.bring_to(&filtered().desired());
    let back = steps(&small().desired(), &model);
    assert_eq!(back[..4], flags);
    assert_eq!(back.len(), 6);
}

#[test]
fn a_filtered_veth_has_its_programs_before_its_addresses() {
    let mut recreated = Model::default();
    recreated.bring_to(&filtered().desired());
    recreated.remove_link_dependents(endpoint(2));
    for model in [Model::default(), recreated] {
        let steps = steps(&filtered().desired(), &model);
        let at = |text: &str| steps.iter().position(|step| step.contains(text)).unwrap();
        for program in ["from_task on mv0000000002", "to_task on mv0000000002"] {
            assert!((at("link mv0000000002")..at("create address")).contains(&at(program)));
        }
    }
}

#[test]
fn gw0_and_host_ports_obey_the_service_of_the_other_interfaces() {
    let (world, gateway) = (filtered(), (INGRESS, endpoint(2)));
    let (mut records, mut attachments) = (world.records(), world.attachments());
    let check = |want: &Desired| {
        let Value::Port(port) = want.objects[&Key::Port(LinkRef::Veth(endpoint(2)))] else {
            panic!("gw0 has no entry")
        };
        assert_eq!((port.identity, port.filtered), (identity(1), true));
    };
    let record = records.endpoints.get_mut(&gateway).unwrap();
    record.service = NO_SERVICE;
    record.host_ports.push(PortSpec { protocol: Protocol::Tcp, target: 80, published: 81 });
    let want = world.desired_of(&records, &attachments);
    check(&want);
    assert_eq!(want.services.iter().find(|it| it.host_mode).unwrap().identity, identity(1));

    // Take the gateway interface (`gw0`) off the ingress network, so that it has no endpoint
    // record. Its `InterfaceSpec` then holds no identity, or the identity of an earlier service. In
    // both cases it must get the identity of the service that the container belongs to now.
    records.endpoints.remove(&gateway);
    attachments[0].interfaces[1].vni = None;
    for leased in [Identity::UNKNOWN, identity(2)] {
        attachments[0].interfaces[1].identity = leased;
        check(&world.desired_of(&records, &attachments));
    }
    records.endpoints.clear();
    attachments[0].interfaces[1].identity = identity(1);
    check(&world.desired_of(&records, &attachments));
}

#[test]
fn an_interface_without_a_service_obeys_the_service_of_another_interface() {
    let world = filtered();
    let mut records = world.records();
    let task = records.endpoints[&(INGRESS, endpoint(2))].task;
    let plain = records.endpoints.values_mut().find(|it| it.id == endpoint(1)).unwrap();
    (plain.service, plain.task) = (NO_SERVICE, task);
    let own = Identity::of_endpoint(plain);
    let want = world.desired_of(&records, &world.attachments());
    let Value::Port(port) = want.objects[&Key::Port(LinkRef::Veth(endpoint(1)))] else {
        panic!("the interface has no entry")
    };
    assert_eq!((port.identity, port.filtered), (own, true));
    assert_eq!(wanted(&want, &records)[&own].workload, identity(1));

    // Give the interface a policy record of its own, as a network that denies connections by
    // default would. It must now obey that record, and no longer the service of its container's
    // other interface.
    let closed = PolicyRecord { workload: own, ..PolicyRecord::default() };
    records.policies.insert(own, Arc::new(closed));
    assert_eq!(wanted(&want, &records)[&own].workload, own);
}

#[test]
fn a_node_needs_the_rules_of_its_tasks_and_of_published_services() {
    let world = World { services: [2, 3].into(), with_rules: [1, 2, 3].into(), ..small() };
    let mut records = world.records();
    records.services.remove(&(INGRESS, ServiceId::from_bits(3)));
    let want = world.desired_of(&records, &world.attachments());
    assert!(wanted(&want, &records).into_keys().eq([1, 2].map(identity)));
}
