//! Tests a canary's life in the store, and the verdicts of its trial.

use mesh_types::{
    ServiceId,
    canary::{CANARY_LABEL, TRIAL_LABEL},
    policy::ALLOW_FROM,
    record::EndpointState,
    spec::{EndpointMode, ServiceMode, ServiceSpec},
    task::TaskStatus,
};

use super::*;
use crate::{
    autoscale::Reading,
    fixtures::{Bench, Follower, node_id, port, service, service_id, volume},
    leader::LeaderMemory,
    level::Level,
    model::UpdateState,
};

fn web() -> ServiceId {
    service_id(1)
}

fn stable() -> Bench {
    let mut bench = Bench::with_nodes(2);
    bench.create_service(1, ServiceSpec { ports: vec![port(8080)], ..service("web", 3, &[]) });
    bench.run();
    bench
}

fn release(spec: &mut ServiceSpec, share: &str) {
    spec.task.args = vec!["2".into()];
    spec.labels.insert(CANARY_LABEL.into(), share.into());
}

fn with_canary(share: &str) -> Bench {
    let mut bench = stable();
    bench.update_service(web(), |spec| release(spec, share)).unwrap();
    bench.run();
    bench
}

/// The ready backends of the old and the new version, as nodes see them.
fn backends(bench: &Bench) -> (usize, usize) {
    let records = Follower::default().follow(&bench.store).clone();
    let ready = records.endpoints.values().filter(|it| it.state == EndpointState::Ready);
    let (old, new): (Vec<_>, Vec<_>) =
        ready.partition(|it| bench.store.tasks[&it.task].spec.args.is_empty());
    for split in records.services.values().filter_map(|it| it.balancing.canary.as_ref()) {
        assert!(new.iter().all(|it| split.tasks.contains(&it.task)));
        assert!(!old.iter().any(|it| split.tasks.contains(&it.task)));
    }
    (old.len(), new.len())
}

fn wait(bench: &mut Bench, ms: u64) -> UpdateState {
    bench.run();
    bench.now_ms += ms;
    bench.run();
    bench.store.services[&web()].update.as_ref().unwrap().state
}

fn fail(bench: &mut Bench, is_new: bool) {
    let task = bench.live(web()).iter().find(|it| it.spec.args.is_empty() != is_new).unwrap().id;
    bench.report(task, TaskState::Failed);
}

fn promote(bench: &mut Bench, promotion: Promotion) {
    let decision = CanaryDecision::Promote(promotion);
    bench
        .apply(Command::DecideCanary { id: web(), version: bench.version(web()), decision })
        .unwrap();
}

#[test]
fn each_version_is_restarted_and_scaled_as_itself_until_the_rollback() {
    let mut bench = with_canary("10%");
    assert_eq!((wait(&mut bench, 60_000), backends(&bench)), (UpdateState::Updating, (3, 1)));
    fail(&mut bench, false);
    fail(&mut bench, true);
    bench.memory = LeaderMemory::default();
    bench
        .update_service(web(), |spec| spec.mode = ServiceMode::Replicated { replicas: 12 })
        .unwrap();
    wait(&mut bench, 6000);
    assert_eq!(backends(&bench), (12, 2));
    for _ in 0..2 {
        bench.apply(Command::RollBackService { id: web(), version: bench.version(web()) }).unwrap();
        assert_eq!(backends(&bench), (12, 0));
        assert_eq!(wait(&mut bench, 6000), UpdateState::RollbackCompleted);
    }
    bench.update_service(web(), |spec| spec.task.args = vec!["3".into()]).unwrap();
    wait(&mut bench, 60_000);
    assert_eq!(backends(&bench), (12, 2), "the next version is a canary too");
}

#[test]
fn a_rollback_keeps_a_rule_unless_it_came_with_a_version() {
    for (version, is_kept) in [("2", true), ("3", false)] {
        let mut bench = with_canary("10%");
        let close = |spec: &mut ServiceSpec| {
            spec.task.args = vec![version.into()];
            spec.labels.insert(ALLOW_FROM.into(), "none".into());
        };
        bench.update_service(web(), close).unwrap();

        let decision = CanaryDecision::RollBack("it fails".into());
        let version = bench.version(web());
        bench.apply(Command::DecideCanary { id: web(), version, decision }).unwrap();

        let service = &bench.store.services[&web()];
        assert_eq!(service.spec.labels.contains_key(ALLOW_FROM), is_kept);
        assert_eq!(service.has_policy, is_kept);
        assert_eq!(service.opened_by_rollback.is_empty(), is_kept);
    }
}

#[test]
fn a_promotion_keeps_the_canarys_tasks() {
    let mut bench = with_canary("10%");
    let tried = bench.live(web()).iter().find(|it| !it.spec.args.is_empty()).unwrap().id;
    promote(&mut bench, Promotion::Rolling);
    bench.settle();
    assert_eq!(backends(&bench), (2, 1));
    assert_eq!((wait(&mut bench, 60_000), backends(&bench)), (UpdateState::Completed, (0, 3)));
    assert!(bench.live(web()).iter().any(|task| task.id == tried));
}

#[test]
fn a_canarys_tasks_do_not_gather_on_the_free_node() {
    let mut bench = Bench::with_nodes(3);
    bench.create_service(1, ServiceSpec { ports: vec![port(8080)], ..service("web", 2, &[]) });
    bench.run();

    let mut others = service("others", 8, &[]);
    others.task.constraints.push(format!("node.id!={}", node_id(3)).parse().unwrap());
    bench.create_service(2, others);
    bench.run();

    bench.update_service(web(), |spec| release(spec, "60%")).unwrap();
    bench.run();

    let new = bench.live(web()).into_iter().filter(|task| !task.spec.args.is_empty());
    let nodes = Vec::from_iter(new.filter_map(|task| task.node));
    assert!(matches!(nodes[..], [first, second] if first != second), "{nodes:?}");
}

#[test]
fn a_switch_at_once_waits_for_all_new_tasks() {
    for (share, after) in [("0%", (0, 3)), ("10%", (3, 1))] {
        let mut bench = with_canary(share);
        promote(&mut bench, Promotion::AtOnce);
        bench.settle();
        assert_eq!(backends(&bench), after);
        assert_eq!((wait(&mut bench, 60_000), backends(&bench)), (UpdateState::Completed, (0, 3)));
    }
}

#[test]
fn deploying_the_stable_version_again_ends_the_canary() {
    let mut bench = with_canary("0%");
    bench.update_service(web(), |spec| spec.task.args.clear()).unwrap();
    assert_eq!((backends(&bench), bench.store.services[&web()].canary), ((3, 0), None));
}

#[test]
fn versions_that_cannot_share_are_refused() {
    let mut bench = stable();
    let refusal = |bench: &mut Bench, change: fn(&mut ServiceSpec)| {
        let mut spec = Box::new(bench.store.services[&web()].spec.clone());
        release(&mut spec, "10%");
        change(&mut spec);
        let command = Command::UpdateService { id: web(), version: bench.version(web()), spec };
        command.check(&bench.store).and_then(|()| bench.apply(command)).unwrap_err().to_string()
    };
    assert!(
        refusal(&mut bench, |it| it.task.container.mounts.push(volume(false)))
            .contains("would write")
    );
    assert!(refusal(&mut bench, |it| it.endpoint_mode = EndpointMode::Dnsrr).contains("dnsrr"));
    let sticky =
        |it: &mut ServiceSpec| it.labels.extend([("mesh.lb-affinity".into(), "client-ip".into())]);
    assert!(refusal(&mut bench, sticky).contains("affinity"));
    assert!(refusal(&mut bench, |it| it.ports[0].target = 81).contains("networks or ports"));
    assert!(refusal(&mut bench, |it| release(it, "101%")).contains("0% to 100%"));
    bench.node_level(2, Level::from(3));
    assert!(refusal(&mut bench, |_| {}).contains("upgrade meshd on n2"));
}

/// Decides a trial of one minute after `ms`. Each task has these connections and resets.
fn trial(bench: &mut Bench, ms: u64, old: (u64, u64), new: (u64, u64)) -> (usize, usize) {
    bench
        .update_service(web(), |it| it.labels.extend([(TRIAL_LABEL.into(), "1m".into())]))
        .unwrap();
    wait(bench, ms);
    let outcomes = bench.live(web()).into_iter().map(|task| {
        let (accepted, reset) = if task.spec.args.is_empty() { old } else { new };
        let mut outcomes = Outcomes { accepted, reset, ..Outcomes::default() };
        outcomes.answers.requests = accepted;
        outcomes.answers.by_delay[0] = accepted;
        (task.leases[0].endpoint, outcomes)
    });
    let loads = LoadsResponse { outcomes: outcomes.collect(), ..LoadsResponse::default() };
    let reading = Reading { services: [(web(), loads)].into(), ..Reading::default() };
    let idle =
        Reading { services: [(web(), LoadsResponse::default())].into(), ..Reading::default() };
    let readings = [(node_id(1), reading), (node_id(2), idle)].into();
    for command in decide(&bench.store, &readings, bench.now_ms) {
        bench.apply(command).unwrap();
    }
    wait(bench, 60_000);
    backends(bench)
}

#[test]
fn a_trial_needs_its_time_and_its_connections_but_ends_early_on_failures() {
    let (open, promoted, ended) = ((3, 1), (0, 3), (3, 0));
    for (ms, old, new, expected) in [
        (60_000, (300, 0), (100, 0), promoted),
        (59_000, (300, 0), (100, 0), open),
        (600_000, (300, 0), (99, 0), open),
        (60_000, (300, 15), (100, 5), promoted),
        (60_000, (300, 15), (100, 8), open),
        (60_000, (300, 300), (100, 100), open),
        (1000, (30, 0), (10, 10), ended),
        (1000, (3000, 3), (1000, 30), ended),
    ] {
        let mut bench = with_canary("10%");
        assert_eq!(trial(&mut bench, ms, old, new), expected, "{ms} {old:?} {new:?}");
        assert_eq!(bench.warnings().contains("the canary resets connections"), expected == ended);
    }
    let mut bench = with_canary("10%");
    fail(&mut bench, true);
    assert_eq!(trial(&mut bench, 60_000, (300, 0), (100, 0)), ended);
    let kept = |bench: &Bench| bench.store.tasks.values().any(|it| !it.spec.args.is_empty());
    assert!(kept(&bench) && bench.warnings().lines().count() == 1, "{}", bench.warnings());
    bench.update_service(web(), |_| {}).unwrap();
    bench.run();
    assert!(!kept(&bench), "the next update ends the history");
}

fn verdict(bench: &Bench, loads: &Loads<'_>) -> Verdict {
    compare_versions(&bench.store, &bench.store.services[&web()], loads, bench.now_ms)
        .unwrap()
        .verdict
}

#[test]
fn the_crash_of_its_node_is_not_held_against_a_canary() {
    let mut bench = with_canary("100%");
    let task = bench.live(web()).into_iter().find(|it| !it.spec.args.is_empty()).unwrap().clone();
    let node = task.node.unwrap();
    let other = if node == node_id(1) { node_id(2) } else { node_id(1) };

    let lost = Outcomes { accepted: 200, unanswered: 50, ..Outcomes::default() };
    let outcomes = [(task.leases[0].endpoint, lost)].into();
    let counts = LoadsResponse { outcomes, ..LoadsResponse::default() };
    assert!(matches!(verdict(&bench, &[(other, &counts)].into()), Verdict::Open(_)));
    assert!(matches!(verdict(&bench, &[(node, &counts)].into()), Verdict::Bad(_)));

    let status =
        TaskStatus { state: TaskState::Failed, cause: Some(Cause::Lost), ..task.status.clone() };
    bench.apply(Command::ReportTasks { node, statuses: vec![(task.id, status)] }).unwrap();
    assert_eq!(wait(&mut bench, 6000), UpdateState::Updating);
    assert_eq!(backends(&bench), (3, 3));
    assert!(matches!(verdict(&bench, &Loads::new()), Verdict::Open(_)));
}

#[test]
fn neither_ejection_nor_a_stable_restart_hides_a_bad_canary() {
    let mut bench = with_canary("10%");
    let is_bad = |bench: &Bench, loads: &[&LoadsResponse]| {
        let everywhere =
            loads.iter().flat_map(|counts| [1, 2].map(|node| (node_id(node), *counts)));
        matches!(verdict(bench, &everywhere.collect()), Verdict::Bad(_))
    };
    let new = bench.live(web()).into_iter().filter(|it| !it.spec.args.is_empty());
    let ejected = new.map(|it| (it.leases[0].endpoint, mesh_types::load::Fault::Resets)).collect();
    assert!(is_bad(&bench, &[&LoadsResponse { ejected, ..LoadsResponse::default() }]));
    fail(&mut bench, false);
    assert!(!is_bad(&bench, &[]));
    fail(&mut bench, true);
    assert!(is_bad(&bench, &[]));
}
