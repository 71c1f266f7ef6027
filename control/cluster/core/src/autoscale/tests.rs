//! Autoscaling during failures and updates, and with older releases.

use mesh_types::{autoscale::AUTOSCALE_LABEL, spec::ServiceSpec};

use super::{
    sim::{TARGETS, World, web},
    *,
};
use crate::{
    command::{Outcome, Rejection},
    events::EventLog,
    fixtures::{Bench, node_id, service_id},
    level::Level,
    model::NodeState,
};

/// A service that has grown to eight replicas.
fn busy(target: &str) -> World {
    let mut world = World::new(target);
    world.run(120, |_| 396.0);
    assert_eq!(world.replicas(), 8, "{target}");
    world
}

fn relabel(world: &mut World, value: &str) {
    let set = |spec: &mut ServiceSpec| spec.labels = web(value).labels;
    assert_eq!(world.bench.update_service(service_id(1), set), Ok(Outcome::Warnings(Vec::new())));
}

#[test]
fn missing_measurements_scale_up_but_never_down() {
    for target in TARGETS {
        let mut world = busy(target);
        world.unresponsive = Some(node_id(2));
        assert_eq!(world.run(300, |_| 0.0), [8], "{target}");
        assert!(world.bench.warnings().contains("node n2 does not report its load"));
        world.unresponsive = None;
        assert_eq!(world.run(58, |_| 0.0), [8]);
        assert!(!world.bench.warnings().contains("does not report"));
        assert_eq!(world.run(10, |_| 0.0), [8, 2]);
    }
    let mut world = World::new("rate=50");
    world.unresponsive = Some(node_id(2));
    assert_eq!(world.run(10, |_| 396.0), [2, 4]);
}

#[test]
fn a_silent_daemon_blocks_scaling_down_until_its_node_is_lost() {
    for target in TARGETS {
        let mut world = busy(target);
        world.bench.node_status(2, NodeState::Disconnected, false);
        assert_eq!(world.run(120, |_| 0.0), [8], "{target}");
        world.bench.node_state(2, NodeState::Down);
        world.run(120, |_| 0.0);
        assert_eq!(world.replicas(), 2, "{target}");
    }
}

#[test]
fn a_new_or_stalled_leader_begins_a_new_calm_period() {
    let mut world = busy("rate=50");
    assert_eq!(world.run(50, |_| 0.0), [8]);
    world.autoscaler = Autoscaler::default();
    assert_eq!(world.run(50, |_| 0.0), [8]);
    world.bench.now_ms += 600_000;
    assert_eq!(world.run(58, |_| 0.0), [8]);
    assert_eq!(world.run(6, |_| 0.0), [8, 2]);
}

#[test]
fn tasks_without_a_node_are_kept_while_the_others_are_saturated() {
    let mut world = World::new("cpu=50%");
    world.bench.update_service(service_id(1), |spec| spec.task.max_per_node = 1).unwrap();
    world.run(60, |_| 0.0);
    assert!(world.service().active_rollout().is_none());
    relabel(&mut world, "min=8,max=12,calm=1m,cpu=50%");
    relabel(&mut world, "min=2,max=12,calm=1m,cpu=50%");
    assert_eq!(world.run(300, |_| 900.0), [8]);
}

#[test]
fn the_highest_demand_decides_and_is_the_events_reason() {
    let mut world = World::new("connections=500,rate=50");
    let mut log = EventLog::with_capacity(1000);
    log.poll(&world.bench.store, 0);
    assert_eq!(world.run(20, |_| 1000.0), [2, 12]);
    log.poll(&world.bench.store, 0);
    world.bench.update_service(service_id(1), |_| ()).unwrap();
    log.poll(&world.bench.store, 0);
    let events = log.from(0).unwrap();
    let reasons: Vec<_> = events.iter().filter_map(|it| it.attributes.get("reason")).collect();
    let expected = "autoscaled: rate reached 500/s per replica (target 50/s); that needs 20 \
                    replicas, but max=12";
    assert_eq!(reasons, [expected]);
}

#[test]
fn a_steady_load_writes_nothing() {
    let mut world = busy("cpu=50%,rate=50");
    let revision = world.bench.store.revision;
    world.run(300, |_| 396.0);
    assert_eq!(world.bench.store.revision, revision);
}

#[test]
fn deployments_and_rollbacks_keep_the_replicas() {
    let (mut world, id) = (World::new("rate=50"), service_id(1));
    let Service { meta, spec, .. } = world.service().clone();
    assert_eq!(world.run(40, |at| if at < 20.0 { 196.0 } else { 396.0 }), [2, 4, 8]);
    assert_eq!((&world.service().previous_spec, &world.service().update), (&None, &None));

    let deploy = Command::UpdateService { id, version: meta.version, spec: Box::new(spec) };
    let outcome = world.bench.apply(deploy.clone());
    assert!(
        matches!(outcome, Ok(Outcome::Warnings(warnings)) if warnings[0].contains("replicas is 8"))
    );
    assert_eq!(world.bench.apply(deploy), Err(Rejection::OutOfSequence));

    let version = world.bench.version(id);
    assert_eq!(world.run(20, |_| 496.0), [8, 10]);
    world.bench.apply(Command::RollBackService { id, version }).unwrap();
    assert_eq!(world.replicas(), 10);
}

#[test]
fn a_running_update_gains_tasks_and_loses_none() {
    let mut world = busy("rate=50");
    let slowly = |spec: &mut ServiceSpec| {
        (spec.update.parallelism, spec.update.delay) = (1, Duration::from_secs(3600));
        spec.task.force_update += 1;
    };
    world.bench.update_service(service_id(1), slowly).unwrap();
    let before = world.service().clone();
    assert_eq!(world.run(300, |at| if at < 20.0 { 496.0 } else { 0.0 }), [8, 10]);
    let after = world.service().clone();
    assert_eq!((after.update, after.previous_spec), (before.update, before.previous_spec));
}

#[test]
fn new_settings_apply_at_once_and_void_an_earlier_decision() {
    let (mut world, service) = (busy("rate=50"), service_id(1));
    let version = world.bench.version(service);
    relabel(&mut world, "max=5,rate=50");
    let step = ScalingStep::Scale { replicas: 12, reason: String::new() };
    world.bench.apply(Command::Autoscale { service, version, step }).unwrap();
    relabel(&mut world, "off");
    assert_eq!(world.run(20, |_| 900.0), [5]);
    assert!(probes(&world.bench.store).is_empty());
}

#[test]
fn an_earlier_releases_label_waits_for_an_update() {
    let mut bench = Bench::at_level(1, Level::FIRST);
    let id = bench.create_service(1, web("min=3,max=5,rate=1"));
    bench.apply(Command::RaiseLevel(Level::OLDEST)).unwrap();
    bench.node_level(1, Level::OWN);
    assert!(probes(&bench.store).is_empty() && bench.warnings().contains(AUTOSCALE_LABEL));
    bench.update_service(id, |_| ()).unwrap();
    assert_eq!(bench.store.services[&id].spec.mode, ServiceMode::Replicated { replicas: 3 });
}

#[test]
fn settings_that_cannot_work_are_refused() {
    let create = |spec| Command::CreateService { id: service_id(1), spec: Box::new(spec) };
    let with_mode = |mode| ServiceSpec { mode, ..web("max=3,cpu=50") };
    let mut limited = web("max=3,cpu=95");
    limited.task.resources.limits.amount.nano_cpus = 500_000_000;
    let store = Bench::with_nodes(1).store;
    for (spec, expected) in [
        (web("min=4,max=3,cpu=50"), "min=4 is above max=3"),
        (web("max=10001,cpu=50"), "at most 10000"),
        (with_mode(ServiceMode::Global), "not global"),
        (with_mode(ServiceMode::ReplicatedJob { max_concurrent: 1, completions: 1 }), "job"),
        (ServiceSpec { ports: Vec::new(), ..web("max=3,rate=5") }, "has neither"),
        (limited.clone(), "at most 90%"),
    ] {
        let refusal = create(spec).check(&store).unwrap_err().to_string();
        assert!(refusal.contains(expected), "{refusal}");
    }
    limited.task.resources.reserved.nano_cpus = 250_000_000;
    assert_eq!(create(limited).check(&store), Ok(()));
}
