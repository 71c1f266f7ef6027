//! Resource reservations, and the spreading of tasks.

use std::collections::{BTreeMap, BTreeSet};

use mesh_types::{
    NodeId, ServiceId,
    generic::{Generic, Units},
    resources::ResourceSet,
    spec::{Platform, Runtime, ServiceMode, ServiceSpec, UpdateOrder},
    task::TaskState,
};
use proptest::prelude::*;

use crate::{
    command::{Command, NodeReport},
    fixtures::{Bench, node_id, service},
    leader::{placement::assigned_node, tests::availability},
    level::Level,
    model::{Availability, Node, Task, UpdateState},
};

const CPU: u64 = 1_000_000_000;
const GIB: u64 = 1 << 30;

fn reserving(name: &str, replicas: u64, cpus: u64, gib: u64) -> ServiceSpec {
    let mut spec = service(name, replicas, &[]);
    let reserved = &mut spec.task.resources.reserved;
    (reserved.nano_cpus, reserved.memory_bytes) = (cpus * CPU, gib * GIB);
    spec
}

fn wait_reasons(bench: &Bench, id: ServiceId) -> BTreeSet<String> {
    let waiting = |task: &&Task| task.node.is_none() || assigned_node(task).is_none();
    bench.live(id).into_iter().filter(waiting).map(|task| task.status.err.clone()).collect()
}

fn label(bench: &mut Bench, number: u128, key: &str, value: &str) {
    let Node { meta, mut spec, id, .. } = bench.store.nodes[&node_id(number)].clone();
    spec.labels.insert(key.into(), value.into());
    bench.apply(Command::UpdateNode { id, version: meta.version, spec }).unwrap();
}

/// Advances time until nothing is left to do.
fn run_until_idle(bench: &mut Bench) {
    bench.run();
    while let Some(wake) = bench.settle() {
        bench.now_ms = wake;
        bench.run();
    }
}

fn by_node(bench: &Bench, id: ServiceId) -> BTreeMap<NodeId, usize> {
    let mut counts = BTreeMap::new();
    for node in bench.live(id).into_iter().filter_map(assigned_node) {
        *counts.entry(node).or_default() += 1;
    }
    counts
}

#[test]
fn a_task_waits_until_its_reservation_fits() {
    // Nodes of 4 CPUs and 8 GiB.
    let mut bench = Bench::with_nodes(3);
    let big = bench.create_service(1, reserving("big", 4, 3, 1));
    let wide = bench.create_service(2, reserving("wide", 1, 0, 8));
    bench.run();
    assert_eq!(bench.running(big), 3);
    let only = |text: &str| BTreeSet::from([text.to_owned()]);
    assert_eq!(wait_reasons(&bench, big), only("no suitable node (insufficient CPUs on 3 nodes)"));
    assert_eq!(
        wait_reasons(&bench, wide),
        only("no suitable node (insufficient memory on 3 nodes)")
    );
    let huge = bench.create_service(3, reserving("huge", 1, 5, 9));
    bench.run();
    let text = "no suitable node (insufficient CPUs and memory on 3 nodes)";
    assert_eq!(wait_reasons(&bench, huge), only(text));
    // Scaling down frees capacity, and the oldest waiting service gets it first.
    bench.update_service(big, |spec| spec.mode = ServiceMode::Replicated { replicas: 2 }).unwrap();
    bench.run();
    assert_eq!((bench.running(big), bench.running(wide)), (2, 1));
    // Tasks without reservations fit anywhere.
    let small = bench.create_service(4, service("small", 3, &[]));
    bench.run();
    assert_eq!(bench.running(small), 3);
}

#[test]
fn a_global_task_waits_on_its_own_node() {
    let mut bench = Bench::with_nodes(2);
    let mut spec = reserving("all", 0, 3, 0);
    spec.mode = ServiceMode::Global;
    let one = bench.create_service(1, reserving("one", 1, 2, 0));
    bench.run();
    let all = bench.create_service(2, spec);
    bench.run();
    assert_eq!((bench.running(one), bench.running(all)), (1, 1));
    assert_eq!(bench.live(all).len(), 2);
    let text = "no suitable node (insufficient CPUs on 1 node)";
    assert_eq!(wait_reasons(&bench, all), BTreeSet::from([text.to_owned()]));
    bench.apply(Command::RemoveService { id: one }).unwrap();
    bench.run();
    assert_eq!(bench.running(all), 2);
}

#[test]
fn max_replicas_per_node_is_enforced() {
    let mut bench = Bench::with_nodes(2);
    let mut spec = service("web", 5, &[]);
    spec.task.max_per_node = 2;
    let web = bench.create_service(1, spec);
    bench.run();
    assert_eq!(by_node(&bench, web).into_values().collect::<Vec<_>>(), [2, 2]);
    let text = "no suitable node (max replicas per node reached on 2 nodes)";
    assert_eq!(wait_reasons(&bench, web), BTreeSet::from([text.to_owned()]));
    bench.update_service(web, |spec| spec.task.max_per_node = 3).unwrap();
    run_until_idle(&mut bench);
    assert_eq!(bench.running(web), 5);
}

/// A drained node becomes active again while one task is waiting and another is being created. The
/// service allows one task per node, so the node must get only one of the two.
#[test]
fn max_replicas_per_node_is_enforced_on_a_returning_node() {
    let mut bench = Bench::with_nodes(2);
    availability(&mut bench, 2, Availability::Drain);
    let mut spec = service("web", 2, &[]);
    spec.task.max_per_node = 1;
    let web = bench.create_service(1, spec);
    bench.run();
    availability(&mut bench, 2, Availability::Active);
    let more = |spec: &mut ServiceSpec| spec.mode = ServiceMode::Replicated { replicas: 3 };
    bench.update_service(web, more).unwrap();
    run_until_idle(&mut bench);
    assert_eq!(by_node(&bench, web).into_values().collect::<Vec<_>>(), [1, 1]);
}

/// A cluster with a node for each of these architectures, as their kernels name them.
fn with_architectures(architectures: &[&str]) -> Bench {
    let mut bench = Bench::with_nodes(u8::try_from(architectures.len()).unwrap());
    let reports = (1..).zip(architectures).map(|(number, architecture)| {
        let Node { id, mut description, .. } = bench.store.nodes[&node_id(number)].clone();
        (description.architecture, description.os) = ((*architecture).into(), "linux".into());
        description.level = Level::OWN;
        NodeReport { id, status: None, description: Some(description) }
    });
    let reports = Command::ReportNodes(reports.collect());
    bench.apply(reports).unwrap();
    bench
}

fn platforms(names: &[&str]) -> Vec<Platform> {
    let platform = |name: &&str| {
        let (os, architecture) = name.split_once('/').unwrap();
        Platform { architecture: architecture.into(), os: os.into() }
    };
    names.iter().map(platform).collect()
}

#[test]
fn an_image_runs_only_on_its_platforms() {
    let nodes = |names: &[&str]| -> Vec<u128> {
        let mut bench = with_architectures(&["x86_64", "aarch64", "riscv64"]);
        let mut spec = service("web", 0, &[]);
        spec.mode = ServiceMode::Global;
        spec.task.platforms = platforms(names);
        let web = bench.create_service(1, spec);
        bench.run();
        let on = |number: &u128| by_node(&bench, web).contains_key(&node_id(*number));
        (1..=3).filter(on).collect()
    };
    assert_eq!(nodes(&[]), [1, 2, 3]);
    assert_eq!(nodes(&["linux/amd64"]), [1]);
    assert_eq!(nodes(&["linux/x86_64", "linux/arm64"]), [1, 2]);
    assert_eq!(nodes(&["linux/", "windows/amd64"]), [1, 2, 3], "an empty part matches anything");
    assert_eq!(nodes(&["/riscv64"]), [3]);
    assert_eq!(nodes(&["windows/amd64"]), [0; 0]);
}

#[test]
fn a_task_reports_an_unsupported_platform() {
    let mut bench = with_architectures(&["x86_64", "x86_64"]);
    let mut spec = service("web", 1, &[]);
    spec.task.platforms = platforms(&["linux/arm64"]);
    let web = bench.create_service(1, spec);
    bench.run();
    let text = "no suitable node (unsupported platform on 2 nodes)";
    assert_eq!(wait_reasons(&bench, web), BTreeSet::from([text.to_owned()]));
    bench.update_service(web, |spec| spec.task.platforms = platforms(&["linux/amd64"])).unwrap();
    bench.run();
    assert_eq!(bench.running(web), 1);
}

#[test]
fn constraints_and_runtimes_choose_nodes() {
    let nodes = |constraint: &str, runtime: Runtime| -> Vec<u128> {
        let mut bench = with_architectures(&["x86_64", "aarch64"]);
        let Node { id, mut description, .. } = bench.store.nodes[&node_id(2)].clone();
        description.runtimes = BTreeSet::from([Runtime::Process.name().to_owned()]);
        description.engine_labels.insert("disk".to_owned(), "ssd".to_owned());
        let report = NodeReport { id, status: None, description: Some(description) };
        bench.apply(Command::ReportNodes(vec![report])).unwrap();
        let mut spec = service("web", 0, &[]);
        spec.mode = ServiceMode::Global;
        spec.task.runtime = runtime;
        spec.task.constraints.extend(constraint.parse());
        let web = bench.create_service(1, spec);
        bench.run();
        let on = |number: &u128| by_node(&bench, web).contains_key(&node_id(*number));
        (1..=2).filter(on).collect()
    };
    let second = nodes("node.platform.arch==arm64", Runtime::Process);
    assert_eq!(second, [2]);
    assert_eq!(nodes("node.platform.arch!=aarch64", Runtime::Process), [1]);
    assert_eq!(nodes("node.platform.os==Linux", Runtime::Process), [1, 2]);
    assert_eq!(nodes("node.platform.os==windows", Runtime::Process), [0; 0]);
    assert_eq!(nodes("engine.labels.disk==ssd", Runtime::Process), [2]);
    assert_eq!(nodes("node.ip==0.0.0.0/0", Runtime::Process), [1, 2]);
    assert_eq!(nodes("node.ip!=0.0.0.0/0", Runtime::Process), [0; 0]);
    // The second node cannot run containers.
    assert_eq!(nodes("node.platform.os==linux", Runtime::Oci), [1]);
}

/// A client copies the image's platforms from the registry into the spec, but does not always get
/// them. So an update can change the list of platforms while the image stays the same. Such an
/// update must replace no task.
#[test]
fn platforms_alone_replace_no_task() {
    for (mode, left) in [(ServiceMode::Replicated { replicas: 2 }, 2), (ServiceMode::Global, 1)] {
        let mut bench = with_architectures(&["x86_64", "aarch64"]);
        let web = bench.create_service(1, ServiceSpec { mode, ..service("web", 2, &[]) });
        bench.run();
        let before = by_node(&bench, web);
        let ids = |bench: &Bench| bench.live(web).iter().map(|task| task.id).collect::<Vec<_>>();
        let tasks = ids(&bench);
        let arm = platforms(&["linux/arm64"]);
        bench.update_service(web, |spec| spec.task.platforms = arm).unwrap();
        run_until_idle(&mut bench);
        assert_eq!((by_node(&bench, web), ids(&bench)), (before, tasks), "{mode:?}");
        let update = bench.store.services[&web].update.as_ref().map(|update| update.state);
        assert_eq!(update, Some(UpdateState::Completed));
        // Node 1 no longer matches the image's platforms. When its task fails, it must not get a
        // new one.
        let task = bench.live(web).into_iter().find(|task| task.node == Some(node_id(1)));
        let id = task.unwrap().id;
        bench.report(id, TaskState::Failed);
        run_until_idle(&mut bench);
        assert_eq!(by_node(&bench, web), BTreeMap::from([(node_id(2), left)]), "{mode:?}");
    }
}

/// A start-first update normally starts the new task before it stops the old task. Here no node has
/// room for both, so the old task must be stopped first. Otherwise the update would wait forever.
#[test]
fn start_first_stops_the_old_task_if_both_do_not_fit() {
    let full = |spec: &mut ServiceSpec| spec.task.resources.reserved.nano_cpus = 3 * CPU;
    let single = |spec: &mut ServiceSpec| spec.task.max_per_node = 1;
    for restrict in [full as fn(&mut ServiceSpec), single] {
        let mut bench = Bench::with_nodes(2);
        let mut spec = service("web", 2, &[]);
        restrict(&mut spec);
        spec.update.order = UpdateOrder::StartFirst;
        let web = bench.create_service(1, spec);
        bench.run();
        assert_eq!(bench.running(web), 2);
        bench.update_service(web, |spec| spec.task.force_update += 1).unwrap();
        run_until_idle(&mut bench);
        let service = &bench.store.services[&web];
        assert_eq!(service.update.as_ref().unwrap().state, UpdateState::Completed);
        assert!(bench.live(web).iter().all(|task| !service.outdates(task)));
        // If the new spec fits on no node, the old tasks must keep running.
        bench.update_service(web, |spec| spec.task.resources.reserved.nano_cpus = 9 * CPU).unwrap();
        bench.run();
        assert_eq!(bench.running(web), 2);
    }
}

/// When an update stops a task, the freed CPUs must go to the task that replaces it, even if other
/// tasks are waiting for them.
#[test]
fn an_update_keeps_freed_capacity_for_the_successor() {
    for order in [UpdateOrder::StartFirst, UpdateOrder::StopFirst] {
        // The service `own` reserves 3 of the node's 4 CPUs, so an update can start its new task
        // only in place of the old task.
        let mut bench = Bench::with_nodes(1);
        let mut spec = reserving("own", 1, 3, 0);
        spec.update.order = order;
        let own = bench.create_service(9, spec);
        bench.run();
        // The service `other` competes for the CPUs that the update of `own` will free. It would
        // normally get them first, because it has a lower id and its task has waited longer.
        let other = bench.create_service(1, reserving("other", 1, 2, 0));
        bench.run();
        assert_eq!((bench.running(own), bench.running(other)), (1, 0));
        bench.update_service(own, |spec| spec.task.force_update += 1).unwrap();
        run_until_idle(&mut bench);
        let service = &bench.store.services[&own];
        assert_eq!(service.update.as_ref().unwrap().state, UpdateState::Completed, "{order:?}");
        assert_eq!((bench.running(own), bench.running(other)), (1, 0), "{order:?}");
        // When a task fails, its replacement must also get the freed CPUs, ahead of the other
        // service's waiting task.
        let task = bench.live(own)[0].id;
        bench.report(task, TaskState::Failed);
        run_until_idle(&mut bench);
        assert_eq!((bench.running(own), bench.running(other)), (1, 0), "{order:?}");
    }
}

/// Two services are updated at once, and each needs one more CPU. The node has only one free CPU,
/// so only one update may proceed.
#[test]
fn two_updates_do_not_reserve_the_same_capacity() {
    let mut bench = Bench::with_nodes(1);
    let mut ids = Vec::new();
    for (number, name) in [(1, "a"), (2, "b")] {
        let mut spec = reserving(name, 1, 1, 0);
        spec.update.order = UpdateOrder::StartFirst;
        ids.push(bench.create_service(number, spec));
    }
    bench.create_service(3, reserving("rest", 1, 1, 0));
    bench.run();
    for id in &ids {
        bench.update_service(*id, |spec| spec.task.resources.reserved.nano_cpus = 2 * CPU).unwrap();
    }
    bench.run();
    let cpus = |bench: &Bench, id: ServiceId| {
        let tasks = bench.live(id).into_iter().filter(|task| assigned_node(task).is_some());
        tasks.map(|task| task.spec.resources.reserved.nano_cpus / CPU).collect::<Vec<_>>()
    };
    let mut all: Vec<_> = ids.iter().map(|id| cpus(&bench, *id)).collect();
    all.sort();
    // One service is updated, and the other keeps its old task.
    assert_eq!(all, [[1], [2]]);
    assert!(ids.iter().all(|id| bench.running(*id) == 1));
}

/// An update asks for more CPUs than the node has, so its new task can never start. The old task's
/// CPUs must not be kept for it, but must go to the other service's waiting task.
#[test]
fn a_successor_that_does_not_fit_reserves_nothing() {
    let mut bench = Bench::with_nodes(1);
    let mut spec = reserving("own", 1, 3, 0);
    spec.update.order = UpdateOrder::StopFirst;
    let own = bench.create_service(1, spec);
    bench.run();
    let other = bench.create_service(2, reserving("other", 1, 2, 0));
    bench.run();
    bench.update_service(own, |spec| spec.task.resources.reserved.nano_cpus = 9 * CPU).unwrap();
    run_until_idle(&mut bench);
    assert_eq!((bench.running(own), bench.running(other)), (0, 1));
}

#[test]
fn tasks_are_spread_over_labels_first() {
    let mut bench = Bench::with_nodes(5);
    // Zone a has three nodes in two racks, zone b has one node, and one node has no zone.
    for (number, zone, rack) in [(1, "a", "1"), (2, "a", "1"), (3, "a", "2"), (4, "b", "1")] {
        label(&mut bench, number, "zone", zone);
        label(&mut bench, number, "rack", rack);
    }
    let mut spec = service("web", 12, &[]);
    spec.task.spread =
        vec!["node.labels.zone".parse().unwrap(), "node.labels.rack".parse().unwrap()];
    let web = bench.create_service(1, spec);
    bench.run();
    let counts: Vec<usize> = by_node(&bench, web).into_values().collect();
    assert_eq!(counts, [1, 1, 2, 4, 4]);
}

/// Declares a node's generic resources.
fn declare(bench: &mut Bench, number: u8, generic: &str) {
    let id = node_id(number.into());
    let mut description = bench.store.nodes[&id].description.clone();
    description.level = Level::OWN;
    description.generic = Generic::parse(generic).unwrap();
    let report = NodeReport { id, status: None, description: Some(description) };
    bench.apply(Command::ReportNodes(vec![report])).unwrap();
}

fn needing(name: &str, replicas: u64, generic: &[(&str, u64)]) -> ServiceSpec {
    let mut spec = service(name, replicas, &[]);
    spec.task.resources.reserved.generic =
        generic.iter().map(|(kind, count)| ((*kind).to_owned(), *count)).collect();
    spec
}

#[test]
fn named_generic_resources_are_not_shared() {
    let mut bench = Bench::with_nodes(3);
    let gpus = bench.create_service(1, needing("gpus", 2, &[("gpu", 2)]));
    bench.run();
    let text = "no suitable node (insufficient gpu on 3 nodes)";
    assert_eq!(wait_reasons(&bench, gpus), BTreeSet::from([text.to_owned()]));
    declare(&mut bench, 1, "gpu=c,gpu=a,gpu=b,ssd=3");
    bench.run();
    assert_eq!((bench.running(gpus), wait_reasons(&bench, gpus).len()), (1, 1));
    let mixed = bench.create_service(2, needing("mixed", 2, &[("gpu", 1), ("ssd", 2)]));
    bench.run();
    assert_eq!(bench.running(mixed), 1);
    let environment = |bench: &Bench, id| {
        let tasks = bench.live(id).into_iter().filter(|task| assigned_node(task).is_some());
        tasks.flat_map(|task| task.generic.environment()).collect::<Vec<_>>()
    };
    assert_eq!(environment(&bench, gpus), ["DOCKER_RESOURCE_GPU=a,b"]);
    assert_eq!(environment(&bench, mixed), ["DOCKER_RESOURCE_GPU=c", "DOCKER_RESOURCE_SSD=2"]);
    // Released resources go to another task.
    bench.apply(Command::RemoveService { id: gpus }).unwrap();
    declare(&mut bench, 1, "gpu=c,gpu=a,gpu=b,ssd=4");
    bench.run();
    let environment = environment(&bench, mixed);
    assert!(
        environment.contains(&"DOCKER_RESOURCE_GPU=a".to_owned()) && environment.len() == 4,
        "{environment:?}"
    );
}

proptest! {
    /// For any requests, no node exceeds its capacity or its replica limit, no two tasks hold the
    /// same named resource, and no waiting task would fit anywhere.
    #[test]
    fn capacity_is_neither_overcommitted_nor_wasted(
        requests in prop::collection::vec((0_u64..5, 0_u64..5, 0_u64..9, 0_u64..3, 0_u64..4), 1..8),
        is_removed in prop::collection::vec(any::<bool>(), 8),
    ) {
        let mut bench = Bench::with_nodes(4);
        label(&mut bench, 1, "zone", "a");
        for (number, generic) in [(1, "gpu=a,gpu=b,gpu=c"), (2, "gpu=a"), (3, "gpu=2"), (4, "")] {
            declare(&mut bench, number, generic);
        }
        let mut ids = Vec::new();
        for (number, (replicas, cpus, gib, most, gpus)) in (1_u128..).zip(&requests) {
            let mut spec = reserving(&format!("s{number}"), *replicas, *cpus, *gib);
            if *gpus > 0 {
                spec.task.resources.reserved.generic.insert("gpu".into(), *gpus);
            }
            spec.task.max_per_node = *most;
            spec.task.spread = vec!["node.labels.zone".parse().unwrap()];
            ids.push(bench.create_service(number, spec));
            bench.run();
            check(&bench)?;
        }
        for (id, is_removed) in ids.iter().zip(is_removed) {
            if is_removed {
                bench.apply(Command::RemoveService { id: *id }).unwrap();
                bench.run();
                check(&bench)?;
            }
        }
    }
}

fn check(bench: &Bench) -> Result<(), TestCaseError> {
    let tasks = || bench.store.tasks.values();
    let mut free = BTreeMap::new();
    for (id, node) in bench.store.nodes.iter() {
        let (mut used, mut named) = (ResourceSet::default(), BTreeSet::new());
        for task in tasks().filter(|task| assigned_node(task) == Some(*id)) {
            used = used.plus(&task.spec.resources.reserved);
            prop_assert_eq!(&task.generic.counts(), &task.spec.resources.reserved.generic);
            let mut names = task.generic.0.values().flat_map(Units::names);
            prop_assert!(names.all(|name| named.insert(name)), "{named:?}");
        }
        let all = node.capacity();
        prop_assert_eq!(used.min(&all), used.clone(), "the node is overcommitted");
        free.insert(*id, all.minus(&used));
    }
    for task in tasks().filter(|task| !task.status.state.is_final()) {
        let (max_per_node, wanted) = (task.spec.max_per_node, &task.spec.resources.reserved);
        let on = |node| {
            let here =
                |other: &&Task| other.service == task.service && assigned_node(other) == Some(node);
            tasks().filter(here).count() as u64
        };
        match assigned_node(task) {
            Some(node) => prop_assert!(max_per_node == 0 || on(node) <= max_per_node),
            None => {
                let fits = free.iter().find(|(node, free)| {
                    free.minus(wanted).plus(wanted) == **free
                        && (max_per_node == 0 || on(**node) < max_per_node)
                });
                prop_assert_eq!(fits, None, "{:#?}", task);
            }
        }
    }
    Ok(())
}

#[test]
fn a_privileged_task_waits_for_a_node_that_allows_it() {
    let mut bench = Bench::with_nodes(3);
    (1..=3).for_each(|number| declare(&mut bench, number, ""));
    let mut spec = service("vpn", 2, &[]);
    spec.task.runtime = Runtime::Oci;
    spec.task.container.host_access.privileged = true;
    let vpn = bench.create_service(1, spec);
    bench.run();
    let text = "no suitable node (allow_privileged not set on 3 nodes)";
    assert_eq!(wait_reasons(&bench, vpn), BTreeSet::from([text.to_owned()]));
    let Node { id, mut description, .. } = bench.store.nodes[&node_id(2)].clone();
    description.allowed_access.privileged = true;
    let report = NodeReport { id, status: None, description: Some(description) };
    bench.apply(Command::ReportNodes(vec![report])).unwrap();
    bench.run();
    assert_eq!(by_node(&bench, vpn), BTreeMap::from([(id, 2)]));
}
