//! Decides which service gets a node's free host port, if several want it.
//!
//! A port is free between the end of a task and the assignment of its successor. Without a rule, a
//! task that has waited for the port would take it then, and with it the other service's clients.

use std::collections::BTreeSet;

use mesh_types::{
    NodeId,
    spec::{PortSpec, ServiceMode},
    task::TaskState,
};

use super::{
    placement::accepts,
    places::{occupant, places},
    restart::{Verdict, restart_verdict},
};
use crate::{
    model::{Place, Service, Task},
    store::{Claim, Claims, Store},
};

/// The host ports that a task would get on a node. Returns `None` if one is in use, or is kept for
/// another service.
pub(super) fn choose(
    store: &Store,
    task: &Task,
    node: NodeId,
    claimed: &Claims,
) -> Option<Vec<PortSpec>> {
    let ports = store.choose_host_ports(&Claim::of(task), node, claimed)?;
    kept_for(store, task, node).is_none().then_some(ports)
}

/// Another service that waits for one of the task's ports on this node, and has the better claim.
pub(super) fn kept_for<'a>(store: &'a Store, task: &Task, node: NodeId) -> Option<&'a Service> {
    let own = store.services.get(&task.service)?;
    let named = task.spec.host_ports.iter().filter(|port| port.published != 0);
    let mut rivals = named.flat_map(|port| store.services.with_port(port.key()));
    let mut seen = BTreeSet::from([own.id]);
    rivals.find(|rival| {
        seen.insert(rival.id)
            && waits(store, rival, node)
            && priority(store, rival, own, node) > priority(store, own, rival, node)
    })
}

/// Of two services, the one comes first that last had one of their common ports on the node. If
/// neither had one, a service that no deployer controls does.
fn priority(
    store: &Store,
    service: &Service,
    other: &Service,
    node: NodeId,
) -> (Option<u64>, bool) {
    let is_wanted = |by: &Service, port: &PortSpec| {
        port.published != 0 && store.services.with_port(port.key()).any(|it| it.id == by.id)
    };
    let had_port = |task: &&Task| {
        let mut ports = task.spec.host_ports.iter();
        task.node == Some(node)
            && task.has_run()
            && ports.any(|it| is_wanted(service, it) && is_wanted(other, it))
    };
    let last_ms = store.tasks.of(service.id).filter(had_port).map(|it| it.status.since_ms).max();
    (last_ms, !store.is_deployers(service))
}

/// Whether a service is about to need this very node: it is global, or one of its slots last ran
/// there. Any other task can go elsewhere, so it must not keep the port on every node.
fn waits(store: &Store, service: &Service, node: NodeId) -> bool {
    let needs_node = |task: &Task| match task.status.state {
        state if state.is_final() => restart_verdict(task, 0) != Verdict::Done,
        state => state < TaskState::Assigned,
    };
    let is_short = || match service.spec.mode {
        ServiceMode::Global => {
            let tasks = Vec::from_iter(store.tasks.at(service.id, Some(Place::Node(node))));
            occupant(&tasks).is_none_or(needs_node)
        }
        ServiceMode::Replicated { .. } => places(store, service.id).values().any(|tasks| {
            occupant(tasks).is_some_and(needs_node)
                && tasks
                    .iter()
                    .rfind(|task| task.has_run())
                    .is_some_and(|last| last.node == Some(node))
        }),
        // A job has no clients that another service could take.
        ServiceMode::ReplicatedJob { .. } | ServiceMode::GlobalJob => false,
    };
    store.nodes.get(&node).is_some_and(|node| accepts(store, node, service.into())) && is_short()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use mesh_types::{ServiceId, UserId, spec::ServiceSpec};

    use super::*;
    use crate::{
        access::stacks::STACK_LABEL,
        command::{Command, UserChange},
        fixtures::{Bench, port, service},
        model::{Rights, UserRole},
    };

    /// A cluster of one node, in which a deployer has the stack `shop`.
    fn cluster() -> Bench {
        let mut bench = Bench::with_nodes(1);
        let rights =
            Rights { stacks: BTreeSet::from(["shop".to_owned()]), ..UserRole::Deployer.into() };
        let rights = Box::new(rights);
        let change =
            UserChange::Create { name: "dora".to_owned(), rights, certificate: Default::default() };
        bench.apply(Command::ChangeUser { id: UserId::from_bits(1), change }).unwrap();
        bench
    }

    fn create(bench: &mut Bench, id: u128, stack: &str, mode: ServiceMode) -> ServiceId {
        let mut spec = ServiceSpec { mode, ..service(&format!("{stack}_web"), 1, &[]) };
        spec.labels.insert(STACK_LABEL.to_owned(), stack.to_owned());
        spec.task.host_ports.push(port(443));
        bench.create_service(id, spec)
    }

    const MODES: [ServiceMode; 2] = [ServiceMode::Global, ServiceMode::Replicated { replicas: 1 }];

    #[test]
    fn a_port_stays_with_its_service_through_crashes_and_updates() {
        for (first, second) in [("proxy", "shop"), ("shop", "proxy"), ("proxy", "other")] {
            for mode in MODES {
                let mut bench = cluster();
                let holder = create(&mut bench, 2, first, mode);
                bench.run();
                let waiter = create(&mut bench, 1, second, mode);
                bench.run();
                let has_port = |bench: &mut Bench, event: &str| {
                    for _ in 0..3 {
                        bench.run();
                        bench.now_ms += 60_000;
                    }
                    let running = [holder, waiter].map(|service| bench.running(service));
                    assert_eq!(running, [1, 0], "{first} and {second}, {mode:?}: {event}");
                };
                let task = bench.live(holder)[0].id;
                bench.report(task, TaskState::Failed);
                has_port(&mut bench, "a crash");
                bench.update_service(holder, |spec| spec.task.force_update += 1).unwrap();
                has_port(&mut bench, "an update");
                bench.apply(Command::RemoveService { id: holder }).unwrap();
                bench.run();
                assert_eq!(bench.running(waiter), 1, "the port is free once its service is gone");
            }
        }
    }

    #[test]
    fn a_task_that_fits_nowhere_keeps_no_port() {
        let mut bench = cluster();
        let [proxy, shop] =
            [(1, "proxy"), (2, "shop")].map(|(id, it)| create(&mut bench, id, it, MODES[1]));
        let too_large =
            |spec: &mut ServiceSpec| spec.task.resources.reserved.memory_bytes = 1 << 60;
        bench.update_service(proxy, too_large).unwrap();
        bench.run();
        assert_eq!([proxy, shop].map(|service| bench.running(service)), [0, 1]);
    }

    #[test]
    fn a_port_that_nobody_had_goes_to_the_admins_service() {
        let mut bench = cluster();
        let services = [(1, "shop"), (2, "proxy")]
            .map(|(id, stack)| create(&mut bench, id, stack, ServiceMode::Global));
        bench.run();
        assert_eq!(services.map(|service| bench.running(service)), [0, 1]);
    }
}
