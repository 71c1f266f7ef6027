//! Follows the commands that warnings name, and sees each warning go.
//!
//! The tests of volumes, of rebalancing and of shared images follow the advice on their subjects.

use mesh_types::{
    Cause, Failure,
    binding::BINDINGS_LABEL,
    canary::CANARY_LABEL,
    container::{API_LABEL, RegistryAuth},
    policy::{ALLOW_FROM, ALLOW_TO},
    spec::{FailureAction, ServiceMode, ServiceSpec},
    task::{TaskState, TaskStatus},
};

use crate::{
    command::Command,
    fixtures::{Bench, new_node, node_id, port, service, service_id},
    level::Level,
    model::{Availability, Node, NodeState, NodeStatus, Role},
    schedule,
};

/// Runs the first command that is named after `words`, in their line.
fn run_advice(bench: &mut Bench, text: &str, words: &str) {
    let advice = text.lines().find_map(|line| line.split_once(words)?.1.split('`').nth(1));
    let advice = advice.unwrap_or_else(|| panic!("no command follows {words:?} in {text:?}"));

    let command = command(bench, advice);
    command.check(&bench.store).unwrap();
    bench.apply(command).unwrap();

    for _ in 0..4 {
        bench.run();
        bench.now_ms += 30_000;
    }
}

fn follow(bench: &mut Bench, words: &str) {
    let warnings = bench.warnings();
    run_advice(bench, &warnings, words);
    assert_eq!(bench.warnings(), "", "after the advice of {warnings:?}");
}

/// What the daemon proposes for a command line.
fn command(bench: &Bench, line: &str) -> Command {
    let node = |name: &str| bench.store.nodes.values().find(|node| node.name() == name).unwrap();
    let id = service_id(1);

    let words = Vec::from_iter(line.split(' '));
    match &words[1..] {
        ["node", "rm", name] => Command::RemoveNode { id: node(name).id, force: false },
        ["node", "rm", "-f", name] => Command::RemoveNode { id: node(name).id, force: true },
        ["node", "update", "--availability", "active", name] => {
            set_availability(node(name), Availability::Active)
        }
        ["service", "rollback", "web"] => {
            Command::RollBackService { id, version: bench.version(id) }
        }
        ["service", "update", flags @ .., "web"] => {
            let mut spec = Box::new(bench.store.services[&id].spec.clone());
            edit(&mut spec, flags);
            Command::UpdateService { id, version: bench.version(id), spec }
        }
        _ => panic!("this test cannot run `{line}`"),
    }
}

fn edit(spec: &mut ServiceSpec, flags: &[&str]) {
    match flags {
        [] => {}
        ["--force"] => spec.task.force_update += 1,
        ["--image", "IMAGE"] => spec.task.image = "right".into(),
        ["--with-registry-auth"] => {
            spec.task.container.registry_auth = Some(RegistryAuth("login".into()));
        }
        ["--label-rm", label, rest @ ..] => {
            spec.labels.remove(*label);
            edit(spec, rest);
        }
        _ => panic!("this test cannot apply {flags:?}"),
    }
}

fn set_availability(node: &Node, availability: Availability) -> Command {
    let mut spec = node.spec.clone();
    spec.availability = availability;
    Command::UpdateNode { id: node.id, version: node.meta.version, spec }
}

fn running(change: impl FnOnce(&mut ServiceSpec)) -> Bench {
    let mut spec = service("web", 1, &[]);
    change(&mut spec);

    let mut bench = Bench::with_nodes(2);
    bench.create_service(1, spec);
    bench.run();
    bench
}

fn fail_task(bench: &mut Bench, cause: Cause) {
    let task = bench.live(service_id(1))[0];
    let status =
        TaskStatus { state: TaskState::Failed, since_ms: bench.now_ms, ..TaskStatus::default() };
    let statuses = vec![(task.id, status.with_error(Failure::new(cause, "scripted")))];
    let report = Command::ReportTasks { node: task.node.unwrap(), statuses };

    bench.apply(report).unwrap();
    bench.settle();
}

#[test]
fn a_node_that_is_gone_is_removed_in_either_role() {
    for role in [Role::Worker, Role::Manager] {
        let joined = || {
            let mut bench = Bench::at_level(2, Level::FIRST);
            bench.apply(Command::AddNode(Box::new(new_node(3, role)))).unwrap();
            bench.apply(Command::RaiseLevel(Level::OWN)).unwrap();
            (1..=3).for_each(|number| bench.node_level(number, Level::OWN));
            bench.node_state(3, NodeState::Down);
            bench
        };
        follow(&mut joined(), "gone for good");

        let mut bench = joined();
        bench.set_node_status(3, NodeStatus::left());
        follow(&mut bench, "left the cluster");

        let mut bench = joined();
        let vtep = std::net::IpAddr::from([192, 0, 2, 3]);
        let address = (vtep, 2377).into();
        bench.apply(Command::MoveNode { id: node_id(2), address, vtep }).unwrap();
        follow(&mut bench, "the same machine");
    }
}

#[test]
fn a_node_that_a_task_needs_is_activated() {
    let mut bench =
        running(|spec| spec.task.constraints = vec!["node.hostname==n2".parse().unwrap()]);
    let drain = set_availability(&bench.store.nodes[&node_id(2)], Availability::Drain);
    bench.apply(drain).unwrap();
    bench.run();
    bench.now_ms += 10_000;
    bench.run();

    follow(&mut bench, "its availability is drain");
}

#[test]
fn labels_of_an_earlier_release_are_removed() {
    for labels in [&[BINDINGS_LABEL][..], &[API_LABEL], &[ALLOW_FROM, ALLOW_TO]] {
        let mut spec = service("web", 1, &[]);
        spec.labels.extend(labels.iter().map(|label| ((*label).to_owned(), "none".to_owned())));

        let mut bench = Bench::at_level(1, Level::FIRST);
        bench.create_service(1, spec);
        bench.apply(Command::RaiseLevel(Level::OWN)).unwrap();
        bench.node_level(1, Level::OWN);

        follow(&mut bench, "an earlier release stored");
    }
}

#[test]
fn a_failed_update_is_rolled_back_or_accepted() {
    for (action, words) in
        [(FailureAction::Pause, "is paused"), (FailureAction::Rollback, "was rolled back")]
    {
        let mut bench = running(|spec| spec.update.on_failure = action);
        bench.update_service(service_id(1), |spec| spec.task.command = vec!["bad".into()]).unwrap();
        bench.run();

        fail_task(&mut bench, Cause::Exited);
        for _ in 0..3 {
            bench.now_ms += 10_000;
            bench.run();
        }

        follow(&mut bench, words);
        assert_eq!(bench.live(service_id(1))[0].spec.command, ["server"]);
    }
}

#[test]
fn the_next_task_gets_the_other_image_or_the_login() {
    for cause in [Cause::ImageNotFound, Cause::ImageDenied] {
        let mut bench = running(|_| ());
        let failed = bench.live(service_id(1))[0].spec.clone();
        fail_task(&mut bench, cause);

        follow(&mut bench, "check the image's name");
        assert_ne!(bench.live(service_id(1))[0].spec, failed);
    }
}

#[test]
fn a_schedule_returns_from_the_future() {
    let mut spec = service("web", 1, &[]);
    spec.mode = ServiceMode::ReplicatedJob { max_concurrent: 1, completions: 1 };
    spec.labels.insert(schedule::LABEL.into(), "@hourly".into());

    let mut bench = Bench::with_nodes(1);
    let right_ms = bench.now_ms;
    bench.now_ms += 80 * 24 * 3_600_000;
    bench.create_service(1, spec);
    bench.now_ms = right_ms;

    follow(&mut bench, "which is in the future");
}

#[test]
fn a_release_that_dropped_its_canary_is_rolled_back() {
    let web = service_id(1);
    let mut bench = running(|spec| {
        spec.ports.push(port(8080));
        spec.labels.insert(CANARY_LABEL.into(), "50%".into());
    });
    let stable = bench.store.services[&web].spec.clone();
    bench.update_service(web, |spec| spec.task.command = vec!["new".into()]).unwrap();
    bench.run();

    let before = bench.store.services[&web].clone();
    bench.update_service(web, |spec| spec.labels.clear()).unwrap();
    let warning = before.dropped_canary_warning(&bench.store.services[&web].spec).unwrap();

    run_advice(&mut bench, &warning, "did not mean that");
    assert_eq!(bench.store.services[&web].spec, stable);
}
