//! Tests which commands and fields may enter the raft log while the managers run different
//! releases.

use mesh_types::{generic::Generic, spec::Labels, stop, task::TaskState};

use super::*;
use crate::{
    command::NodeReport,
    fixtures::{Bench, network, new_node, node_id, port, service, service_id},
    model::Silent,
    stream::assignments,
};

fn members(levels: &[(u64, u8)]) -> BTreeMap<NodeNumber, Level> {
    let member = |(number, level): &(u64, u8)| (NodeNumber::new(*number).unwrap(), Level(*level));
    levels.iter().map(member).collect()
}

fn on_ssd() -> ServiceSpec {
    let mut spec = service("web", 1, &[]);
    spec.task.constraints.push("engine.labels.disk==ssd".parse().unwrap());
    spec
}

/// A node description with the fields that feature level 2 introduced.
fn level_2_description() -> NodeDescription {
    NodeDescription {
        level: Level::OWN,
        runtimes: ["process".to_owned()].into(),
        engine_labels: Labels::from([("disk".to_owned(), "ssd".to_owned())]),
        held_ports: [("22/tcp".to_owned(), "sshd".to_owned())].into(),
        generic: Generic::parse("gpu=a").unwrap(),
        unsealed: Some("a program has its port".to_owned()),
        advice: vec!["a firewall drops it: let it pass".to_owned()],
        ipvs_netns: Some("mesh-lb".to_owned()),
        warnings: vec![crate::warnings::NodeWarning::new(crate::warnings::Kind::Disk, "full")],
        ..new_node(2, Role::Worker).description
    }
}

fn report_description(bench: &mut Bench, number: u8, description: NodeDescription) {
    let id = node_id(number.into());
    let report = NodeReport { id, status: None, description: Some(description) };
    let command = Command::ReportNodes(vec![report]).fit(bench.store.level).unwrap();
    bench.apply(command).unwrap();
}

#[test]
fn the_level_rises_once_every_manager_understands_it() {
    let mut bench = Bench::with_nodes(2);
    bench.apply(Command::AddNode(Box::new(new_node(3, Role::Manager)))).unwrap();
    let next = |levels| next(&bench.store, &members(levels));
    assert_eq!(next(&[]), None);
    assert_eq!(next(&[(1, 2), (3, 1)]), None);
    assert_eq!(next(&[(1, 2), (3, 3)]), Some(Level(2)), "workers do not count");
    assert_eq!(next(&[(1, 2)]), None, "a manager that has yet to join raft may be old");
    assert_eq!(next(&[(1, 2), (2, 2), (3, 2)]), None, "a leaving manager still gets the log");
    bench.memory.members = members(&[(1, 2), (3, 2)]);
    bench.settle();
    assert_eq!(bench.store.level, Level(2));
    bench.apply(Command::RaiseLevel(Level(1))).unwrap();
    assert_eq!(bench.store.level, Level(2), "the level never decreases");
}

fn set_hold(bench: &mut Bench, is_held: bool) {
    let cluster = bench.store.cluster.clone().unwrap();
    let mut spec = Box::new(cluster.spec);
    if is_held {
        spec.labels.insert(HOLD_LABEL.into(), "true".into());
    } else {
        spec.labels.insert(HOLD_LABEL.into(), "false".into());
    }
    bench.apply(Command::UpdateCluster { version: cluster.meta.version, spec }).unwrap();
}

#[test]
fn a_held_level_rises_only_after_its_release() {
    let mut bench = Bench::with_nodes(1);
    set_hold(&mut bench, true);
    bench.memory.members = members(&[(1, 5)]);
    bench.settle();
    assert_eq!(bench.store.level, Level(4), "a leader of 0.4 would go this far too");
    assert_eq!(next(&bench.store, &bench.memory.members), None);

    set_hold(&mut bench, false);
    bench.settle();
    assert_eq!(bench.store.level, Level(5));

    set_hold(&mut bench, true);
    assert_eq!(bench.store.held_level(), Some(Level(5)), "a late hold lowers nothing");
    assert_eq!(next(&bench.store, &members(&[(1, 6)])), None);
}

#[test]
fn a_refusal_names_the_hold_only_if_that_is_its_cause() {
    let refusal = |held| Command::ExpireJoinTokens.fit_held(Level(3), Some(held)).unwrap_err();
    assert!(refusal(Level(3)).to_string().contains("--hold-level=false"));
    assert!(!refusal(Level(4)).to_string().contains("--hold-level"));

    let mut bench = Bench::with_nodes(1);
    set_hold(&mut bench, true);
    let refusal = bench.store.check_every_node(|level| level >= Level(5), "a feature");
    assert!(refusal.unwrap_err().to_string().contains("--hold-level=false"));
}

#[test]
fn new_features_wait_for_the_level() {
    let mut bench = Bench::with_nodes(2);
    let create = Command::CreateService { id: service_id(1), spec: Box::new(on_ssd()) };
    let refusal = create.clone().fit(bench.store.level).unwrap_err().to_string();
    assert!(refusal.contains("`engine.labels`") && refusal.contains("Upgrade"), "{refusal}");
    report_description(&mut bench, 2, level_2_description());
    let stored = |bench: &Bench| bench.store.nodes[&node_id(2)].description.clone();
    assert_eq!(stored(&bench), new_node(2, Role::Worker).description);
    bench.apply(Command::RaiseLevel(Level(2))).unwrap();
    report_description(&mut bench, 2, level_2_description());
    assert_eq!(stored(&bench), level_2_description());
    assert_eq!(create.clone().fit(bench.store.level), Ok(create));
}

/// At feature level 1, a manager of release 1 may become the leader, and it would never declare a
/// `Disconnected` node lost. So that state must be written as `Down`.
#[test]
fn node_statuses_use_only_values_that_all_managers_know() {
    let new = NodeStatus {
        state: NodeState::Disconnected,
        message: "silent".into(),
        lost: false,
        silent: Silent::Both,
        since_ms: Some(5),
    };
    let old =
        NodeStatus { state: NodeState::Down, message: "silent".into(), ..NodeStatus::default() };
    let report = |status: &NodeStatus| {
        let status = Some(status.clone());
        Command::ReportNodes(vec![NodeReport { id: node_id(1), status, description: None }])
    };
    assert_eq!(report(&new).fit(Level(1)), Ok(report(&old)));
    assert_eq!(report(&new).fit(Level(2)), Ok(report(&new)));
    let address = std::net::SocketAddr::from(([192, 0, 2, 9], 2377));
    let moved = Command::MoveNode { id: node_id(2), address, vtep: address.ip() };
    let refusal = moved.clone().fit(Level(1)).unwrap_err().to_string();
    assert!(refusal.contains("another address of a node"), "{refusal}");
    assert_eq!(moved.clone().fit(Level(2)), Ok(moved));
}

#[test]
fn a_task_goes_only_where_it_is_understood() {
    let mut bench = Bench::with_nodes(2);
    bench.apply(Command::RaiseLevel(Level(2))).unwrap();
    let labelled = NodeDescription { level: Level::FIRST, ..level_2_description() };
    report_description(&mut bench, 2, labelled.clone());
    let web = bench.create_service(1, on_ssd());
    bench.run();
    let err = bench.live(web)[0].status.err.clone();
    assert!(err.contains("meshd too old for this task on 1 node"), "{err}");
    report_description(&mut bench, 2, level_2_description());
    bench.run();
    assert_eq!(bench.running(web), 1);
    let assigned = assignments(&bench.store, node_id(2));
    assert_eq!((assigned[0].spec.constraints.len(), assigned[0].desired), (1, TaskState::Running));
    // The node is downgraded to a release that cannot read the task's spec. It must receive an
    // empty spec, and be told to stop the task.
    report_description(&mut bench, 2, labelled);
    let assigned = assignments(&bench.store, node_id(2));
    assert_eq!(
        (&assigned[0].spec, assigned[0].desired),
        (&TaskSpec::default(), TaskState::Shutdown)
    );
    bench.run();
    assert_eq!(bench.running(web), 0);
}

#[test]
fn only_new_services_without_networks_get_eth0_and_only_on_new_nodes() {
    let mut bench = Bench::with_nodes(1);
    let names = |bench: &mut Bench, id| {
        bench.run();
        let leases = &bench.live(id)[0].leases;
        leases.iter().map(|lease| lease.ifname()).collect::<Vec<_>>().join(" ")
    };
    let published =
        |name, number| ServiceSpec { ports: vec![port(number)], ..service(name, 1, &[]) };
    bench.apply(Command::RaiseLevel(Level(2))).unwrap();
    report_description(&mut bench, 1, level_2_description());
    let old = bench.create_service(1, published("old", 8080));
    assert_eq!(names(&mut bench, old), "gw0");

    bench.apply(Command::RaiseLevel(Level(3))).unwrap();
    let first = bench.live(old)[0].id;
    bench.update_service(old, |spec| spec.task.force_update += 1).unwrap();
    assert_eq!(names(&mut bench, old), "gw0");
    assert_ne!(bench.live(old)[0].id, first);
    let version = bench.store.services[&old].meta.version;
    bench.apply(Command::RollBackService { id: old, version }).unwrap();
    assert_eq!(names(&mut bench, old), "gw0");

    let app = bench.create_network(1, network("app", None));
    let mut tuned = service("tuned", 1, &[]);
    tuned.task.container.sysctls.insert("net.ipv4.conf.gw0.arp_ignore".into(), "1".into());
    let cases = [
        (published("ports", 8081), "eth0"),
        (service("bare", 1, &[]), "eth0"),
        (service("joined", 1, &[app]), "eth0 gw0"),
        (tuned, "gw0"),
    ];
    for (number, (spec, expected)) in (2..).zip(cases) {
        let id = bench.create_service(number, spec);
        assert_eq!(names(&mut bench, id), expected, "service {number}");
    }

    report_description(&mut bench, 1, NodeDescription { level: Level(2), ..level_2_description() });
    let on_old_node = bench.create_service(9, published("late", 8082));
    assert_eq!(names(&mut bench, on_old_node), "gw0");
}

#[test]
fn a_new_service_with_net_admin_has_only_eth_interfaces_unless_it_names_gw0() {
    let mut bench = Bench::with_nodes(1);
    bench.apply(Command::RaiseLevel(Level(3))).unwrap();
    report_description(&mut bench, 1, level_2_description());
    let app = bench.create_network(1, network("app", None));
    let vpn = |name, env: &str| {
        let mut spec = service(name, 1, &[app]);
        spec.task.container.cap_add.insert("CAP_NET_ADMIN".into());
        spec.task.env.push(env.into());
        spec
    };
    let old = bench.create_service(1, vpn("old", "A=b"));
    bench.apply(Command::RaiseLevel(Level(4))).unwrap();
    let ids = [
        old,
        bench.create_service(2, vpn("new", "A=b")),
        bench.create_service(3, vpn("adapted", "DEVICE=gw0")),
        bench.create_service(4, service("plain", 1, &[app])),
    ];
    bench.run();
    assert_eq!(ids.map(|id| bench.live(id)[0].leases[1].ifname()), ["gw0", "eth1", "gw0", "gw0"]);
}

#[test]
fn a_manager_that_is_too_old_is_refused_with_a_remedy() {
    let mut bench = Bench::with_nodes(2);
    bench.apply(Command::RaiseLevel(Level(2))).unwrap();
    let join = |role| Command::AddNode(Box::new(new_node(3, role)));
    let refusal = bench.apply(join(Role::Manager)).unwrap_err().to_string();
    assert!(refusal.contains("too old for a manager") && refusal.contains("Install"), "{refusal}");
    let promoted = |bench: &Bench| {
        let Node { id, meta, mut spec, .. } = bench.store.nodes[&node_id(2)].clone();
        spec.role = Role::Manager;
        Command::UpdateNode { id, version: meta.version, spec }
    };
    assert!(bench.apply(promoted(&bench)).unwrap_err().to_string().contains("too old"));
    bench.apply(join(Role::Worker)).unwrap();
    report_description(&mut bench, 2, level_2_description());
    bench.apply(promoted(&bench)).unwrap();
}

#[test]
fn a_drain_timeout_needs_new_managers_and_reaches_old_workers() {
    let mut bench = Bench::with_nodes(1);
    let web = bench.create_service(1, service("web", 1, &[]));
    bench.run();
    let assigned = |bench: &Bench| {
        let tasks = assignments(&bench.store, node_id(1));
        tasks.iter().map(|task| (task.id, task.desired, task.drain.as_secs())).collect::<Vec<_>>()
    };
    let [(task, _, 10)] = assigned(&bench)[..] else { panic!("{:?}", assigned(&bench)) };
    let update = |bench: &Bench, value: &str| {
        let mut spec = Box::new(bench.store.services[&web].spec.clone());
        spec.labels.insert(stop::DRAIN_LABEL.into(), value.into());
        Command::UpdateService { id: web, version: bench.version(web), spec }
    };
    let refusal = update(&bench, "90").check(&bench.store).unwrap_err().to_string();
    assert!(refusal.contains("invalid label mesh.drain-timeout: `90`"), "{refusal}");
    let refusal = update(&bench, "90s").fit(Level(2)).unwrap_err().to_string();
    assert!(refusal.contains("--drain-timeout") && refusal.contains("Upgrade"), "{refusal}");
    bench.apply(update(&bench, "90s").fit(Level(3)).unwrap()).unwrap();
    bench.run();
    assert_eq!(assigned(&bench), [(task, TaskState::Running, 90)], "the same task runs on");
    // Store an invalid `mesh.drain-timeout`, as an earlier release without validation could have.
    // The service must use the default timeout, and must still accept updates.
    bench.apply(update(&bench, "long")).unwrap();
    assert_eq!(assigned(&bench), [(task, TaskState::Running, 10)]);
    assert_eq!(update(&bench, "long").check(&bench.store), Ok(()));
    assert!(update(&bench, "long").fit(Level(2)).is_ok());
}

#[test]
fn inert_settings_are_stored_once_all_managers_would_keep_them() {
    let update = |election_tick| {
        let inert = InertSettings { election_tick, ..InertSettings::default() };
        let spec = Box::new(ClusterSpec { inert, ..ClusterSpec::default() });
        Command::UpdateCluster { version: mesh_types::Revision::MIN, spec }
    };
    assert_eq!(update(Some(20)).fit(Level(2)), Ok(update(None)));
    assert_eq!(update(Some(20)).fit(Level(3)), Ok(update(Some(20))));
}

#[test]
fn a_nodes_ipv6_flag_is_stored_only_from_level_3() {
    let description = NodeDescription { ipv6: true, ..level_2_description() };
    assert_eq!([2, 3].map(|level| description.clone().at(Level(level)).ipv6), [false, true]);
}

#[test]
fn an_image_named_like_a_commit_stays_on_old_workers() {
    let mut bench = Bench::with_nodes(2);
    bench.apply(Command::RaiseLevel(Level(2))).unwrap();
    report_description(&mut bench, 2, NodeDescription { level: Level(2), ..level_2_description() });
    let old = &bench.store.nodes[&node_id(2)];
    let with_image =
        |image: &str| TaskSpec { image: image.into(), runtime: Runtime::Oci, ..on_ssd().task };
    assert!(old.understands(&with_image("3d94782c0ffee3d94782c0ffee3d94782c0ffee0:latest")));
    assert!(!old.understands(&with_image("sha256:85251b5519ad")));
}
