//! A confined deployer's services, as the leader and the nodes treat them.

use mesh_types::{
    UserId,
    policy::{Mode, format_rules},
    spec::{Runtime, ServiceMode, UpdateOrder},
};

use super::*;
use crate::{
    access::{self, tasks::STOP_MAX},
    command::{Command, UserChange},
    fixtures::{Bench, node_id, service, service_id},
    model::{Confinement, NodeState, Rights},
    policy,
    stream::assignments,
};

const DORA: UserId = UserId::from_bits(1);

fn change_user(bench: &mut Bench, change: UserChange) {
    bench.apply(Command::ChangeUser { id: DORA, change }).unwrap();
    bench.run();
}

fn confine(bench: &mut Bench, change: impl FnOnce(&mut Confinement)) {
    let mut confinement = Box::<Confinement>::default();
    change(&mut confinement);
    change_user(bench, UserChange::Confine(confinement));
}

fn in_shop(name: &str, replicas: u64) -> ServiceSpec {
    let mut spec = service(&format!("shop_{name}"), replicas, &[]);
    spec.labels.insert(STACK_LABEL.to_owned(), "shop".to_owned());
    spec
}

/// Three nodes, of which the first is the manager, and a deployer with three running tasks.
fn bench() -> (Bench, ServiceId) {
    let mut bench = Bench::with_nodes(3);
    let rights =
        Box::new(Rights { stacks: ["shop".to_owned()].into(), ..UserRole::Deployer.into() });
    let (name, certificate) = ("dora".to_owned(), Default::default());
    change_user(&mut bench, UserChange::Create { name, rights, certificate });
    let id = bench.create_service(1, in_shop("web", 3));
    bench.run();
    (bench, id)
}

/// Why the deployer may not create a service, or an empty text.
fn refusal(bench: &Bench, change: impl FnOnce(&mut ServiceSpec)) -> String {
    let mut spec = Box::new(in_shop("new", 1));
    (spec.task.runtime, spec.task.image) = (Runtime::Oci, "app".to_owned());
    change(&mut spec);
    let command = Command::CreateService { id: service_id(9), spec };
    let checked = access::check(&bench.store, &bench.store.users[&DORA], &command);
    checked.err().map(|it| it.to_string()).unwrap_or_default()
}

#[test]
fn a_constraint_moves_running_tasks_and_outlasts_the_user() {
    let (mut bench, id) = bench();
    let on_manager = |bench: &Bench| bench.live(id).iter().any(|it| it.node == Some(node_id(1)));
    assert!(on_manager(&bench));
    confine(&mut bench, |it| it.constraints = vec!["node.role==worker".parse().unwrap()]);
    bench.now_ms += 10_000;
    bench.run();
    assert_eq!((bench.running(id), on_manager(&bench)), (3, false));
    change_user(&mut bench, UserChange::Remove);
    bench.update_service(id, |it| it.task.force_update += 1).unwrap();
    assert!(!bench.store.services[&id].confinements.is_empty());
    bench.update_service(id, |it| it.task.image = "the-admins".to_owned()).unwrap();
    assert!(bench.store.services[&id].confinements.is_empty());
}

#[test]
fn the_scheduler_holds_the_quota_through_updates_and_failures() {
    let (mut bench, id) = bench();
    confine(&mut bench, |it| it.quota.tasks = 4);
    assert_eq!(refusal(&bench, |_| {}), "");
    let two = refusal(&bench, |it| it.mode = ServiceMode::Replicated { replicas: 2 });
    assert!(two.contains("more than 4 tasks"), "{two}");
    let global = ServiceSpec { mode: ServiceMode::Global, ..in_shop("each", 0) };
    let global = bench.create_service(2, global);
    bench.run();
    assert_eq!(bench.running(global), 1);
    assert!(bench.warnings().contains("confined to 4 tasks"), "{}", bench.warnings());
    bench.apply(Command::RemoveService { id: global }).unwrap();

    confine(&mut bench, |it| it.quota.tasks = 3);
    let settle = |bench: &mut Bench| {
        for _ in 0..10 {
            bench.now_ms += 10_000;
            bench.run();
        }
        let service = &bench.store.services[&id];
        assert!(
            bench
                .live(id)
                .iter()
                .all(|task| !service.outdates(task) || task.node == Some(node_id(3)))
        );
        let is_up = |it: &&&crate::model::Task| {
            it.node.is_some_and(|node| !bench.store.nodes[&node].is_down())
        };
        assert_eq!(bench.live(id).iter().filter(is_up).count(), 3);
    };
    for order in [UpdateOrder::StopFirst, UpdateOrder::StartFirst] {
        let update = |spec: &mut ServiceSpec| {
            spec.update.order = order;
            spec.task.force_update += 1;
        };
        bench.update_service(id, update).unwrap();
        settle(&mut bench);
    }
    bench.node_state(3, NodeState::Down);
    settle(&mut bench);
}

#[test]
fn a_quota_of_memory_needs_limits() {
    let (mut bench, _) = bench();
    confine(&mut bench, |it| it.quota.memory_bytes = 1 << 30);
    let limited =
        |bytes| refusal(&bench, |it| it.task.resources.limits.amount.memory_bytes = bytes);
    assert!(limited(0).contains("needs --limit-memory"));
    assert_eq!(limited(1 << 30), "");
    assert!(limited((1 << 30) + 1).contains("more than 1GiB of memory"));
}

#[test]
fn a_deployer_narrows_its_policy_but_does_not_widen_it() {
    let (mut bench, id) = bench();
    bench.create_service(2, service("db", 0, &[]));
    bench.create_service(3, service("billing", 0, &[]));
    confine(&mut bench, |it| it.allow_to = Some("db:5432, outside:443".to_owned()));
    let in_effect = |bench: &Bench| {
        let record = policy::records(&bench.store).remove(0);
        assert_eq!((record.mode, record.inbound), (Mode::Enforce, None));
        format_rules(&Vec::from_iter(record.outbound.unwrap().into_iter().map(|it| it.rule)))
    };
    assert_eq!(in_effect(&bench).replace(' ', ""), "db:5432,outside:443,stack=shop");
    for (label, value, is_allowed) in [
        ("mesh.allow-to", "web, later, db:5432, 192.0.2.0/24:443", true),
        ("mesh.allow-from", "any", true),
        ("mesh.allow-to", "db", false),
        ("mesh.allow-to", "billing:5432", false),
        ("mesh.allow-to", "any:443", false),
        ("mesh.policy", "audit", false),
    ] {
        let refusal = refusal(&bench, |it| drop(it.labels.insert(label.into(), value.into())));
        assert_eq!(refusal.is_empty(), is_allowed, "{label}={value}: {refusal}");
    }
    let labels = [("mesh.allow-to", "billing, any:443"), ("mesh.policy", "audit")];
    let labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned()));
    bench.update_service(id, |it| it.labels.extend(labels)).unwrap();
    assert_eq!(in_effect(&bench).replace(' ', ""), "stack=shop:443,outside:443");
}

#[test]
fn a_grace_period_does_not_keep_a_task_on_an_excluded_node() {
    let (mut bench, _) = bench();
    let mut spec = in_shop("slow", 3);
    spec.task.stop_grace_period = Some(STOP_MAX * 100);
    let id = bench.create_service(2, spec);
    bench.run();
    let confinement = Confinement {
        constraints: vec!["node.role==worker".parse().unwrap()],
        ..Confinement::default()
    };
    let change = UserChange::Confine(Box::new(confinement));
    bench.apply(Command::ChangeUser { id: DORA, change }).unwrap();
    for (node, is_cut) in [(1, true), (2, false)] {
        let tasks = assignments(&bench.store, node_id(node));
        let task = tasks.iter().find(|it| it.service == id).unwrap();
        assert_eq!(task.longest_stop() <= STOP_MAX, is_cut);
    }
}

#[test]
fn what_would_evade_the_rules_is_refused_in_either_order() {
    let (mut bench, id) = bench();
    let own_dns = |it: &mut ServiceSpec| it.task.dns.servers = vec![[192, 0, 2, 1].into()];
    confine(&mut bench, |it| it.allow_to = Some("api.example.test:443".to_owned()));
    assert!(refusal(&bench, own_dns).contains("--dns"));
    bench.update_service(id, own_dns).unwrap();
    let user = &bench.store.users[&DORA];
    let why = access::confinement::obstacle(&bench.store, user, &user.confinement).unwrap();
    assert!(why.contains("shop_web") && why.contains("--dns"), "{why}");
}

#[test]
fn another_deployer_neither_passes_the_bounds_nor_escapes_them() {
    let (mut bench, _) = bench();
    confine(&mut bench, |it| {
        it.allow_from = Some("label=role=proxy".to_owned());
        it.quota.memory_bytes = 1 << 30;
    });
    let stacks = ["shop", "blog"].map(str::to_owned).into();
    let rights = Box::new(Rights { stacks, ..UserRole::Deployer.into() });
    let change = UserChange::Create { name: "ed".into(), rights, certificate: Default::default() };
    let ed = UserId::from_bits(2);
    bench.apply(Command::ChangeUser { id: ed, change }).unwrap();
    for (stack, role, why) in [("blog", "proxy", "label=role"), ("shop", "db", "--limit-memory")] {
        let mut spec = Box::new(service(&format!("{stack}_new"), 1, &[]));
        (spec.task.runtime, spec.task.image) = (Runtime::Oci, "app".to_owned());
        spec.labels
            .extend([(STACK_LABEL, stack), ("role", role)].map(|(k, v)| (k.into(), v.into())));
        let command = Command::CreateService { id: service_id(9), spec };
        let denial = access::check(&bench.store, &bench.store.users[&ed], &command).unwrap_err();
        assert!(denial.to_string().contains(why), "{denial}");
    }
}

#[test]
fn a_replacement_keeps_its_share_also_above_a_lowered_quota() {
    let (mut bench, id) = bench();
    confine(&mut bench, |it| it.quota.tasks = 3);
    // A lower id is scheduled first.
    let greedy = bench.create_service(0, in_shop("greedy", 2));
    for (tasks, order) in [(3, UpdateOrder::StopFirst), (2, UpdateOrder::StartFirst)] {
        confine(&mut bench, |it| it.quota.tasks = tasks);
        let update = |spec: &mut ServiceSpec| {
            spec.update.order = order;
            spec.task.force_update += 1;
        };
        bench.update_service(id, update).unwrap();
        for _ in 0..10 {
            bench.now_ms += 10_000;
            bench.run();
        }
        assert_eq!((bench.running(id), bench.running(greedy)), (3, 0));
        assert!(bench.live(id).iter().all(|task| !bench.store.services[&id].outdates(task)));
    }
    confine(&mut bench, |it| it.quota.tasks = 3);
    bench.update_service(id, |it| it.mode = ServiceMode::Replicated { replicas: 1 }).unwrap();
    bench.now_ms += 10_000;
    bench.run();
    assert_eq!((bench.running(id), bench.running(greedy)), (1, 2));
}
