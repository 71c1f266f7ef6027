//! Tests network policy labels, from their validation to the records that a node receives.

use mesh_types::{
    TaskId,
    policy::{ALLOW_FROM, ALLOW_TO, DENY},
    spec::{FailureAction, NetworkSpec, ServiceMode, ServiceSpec, UpdateOrder},
    task::TaskState,
};

use super::*;
use crate::{
    command::{Command, Outcome, Rejection},
    fixtures::{Bench, Follower, network, network_id, node_id, old_worker, service, service_id},
    level::Level,
    model::{AttachmentSpec, Interface},
    warnings,
};

pub(crate) const STACK: &str = "com.docker.stack.namespace";

fn labels(pairs: &[(&str, &str)]) -> Labels {
    pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
}

fn labelled(name: &str, pairs: &[(&str, &str)]) -> ServiceSpec {
    ServiceSpec { labels: labels(pairs), ..service(name, 1, &[]) }
}

pub(crate) fn denying(name: &str) -> NetworkSpec {
    NetworkSpec { labels: labels(&[(POLICY, DENY)]), attachable: true, ..network(name, None) }
}

/// Attaches the container `box` to networks. Each entry names a network and, optionally, the
/// service that the container is a backend of there.
pub(crate) fn attach(id: TaskId, networks: &[(&str, Option<&str>)]) -> Command {
    let interfaces = networks.iter().map(|(network, service)| Interface {
        ifname: format!("to-{network}"),
        network: (*network).to_owned(),
        service: service.map(str::to_owned),
        ..Interface::default()
    });
    let (container, name, interfaces) = (id.to_string(), "box".to_owned(), interfaces.collect());
    let spec = Box::new(AttachmentSpec { container, name, way_out: true, interfaces });
    Command::Attach { node: node_id(1), id, spec }
}

fn create(spec: ServiceSpec) -> Command {
    Command::CreateService { id: service_id(1), spec: Box::new(spec) }
}

fn propose(bench: &mut Bench, command: Command) -> Result<Outcome, Rejection> {
    command.check(&bench.store)?;
    bench.apply(command)
}

fn relabel(bench: &mut Bench, id: ServiceId, pairs: &[(&str, &str)]) -> Result<Outcome, Rejection> {
    let spec = ServiceSpec { labels: labels(pairs), ..bench.store.services[&id].spec.clone() };
    let version = bench.version(id);
    propose(bench, Command::UpdateService { id, version, spec: Box::new(spec) })
}

fn roll_back(bench: &mut Bench, id: ServiceId) -> Result<Outcome, Rejection> {
    bench.apply(Command::RollBackService { id, version: bench.version(id) })
}

#[track_caller]
fn assert_refused(outcome: Result<Outcome, Rejection>, expected: &str) {
    let message = outcome.unwrap_err().to_string();
    assert!(message.contains(expected), "{message}");
}

/// The names of the workloads for which a node holds rules.
fn closed(node: &mut Follower, bench: &Bench) -> String {
    let names = node.follow(&bench.store).policies.values().map(|it| it.name.as_str());
    Vec::from_iter(BTreeSet::from_iter(names)).join(" ")
}

/// Returns one list for each inbound rule of service 1, as `node` sees the rules. A list holds the
/// numbers of the services that the rule allows to connect.
fn selected(node: &mut Follower, bench: &Bench) -> Vec<Vec<u128>> {
    let identity = |number| Identity::of_service(service_id(number));
    let rules = node.follow(&bench.store).policies[&identity(1)].inbound.iter().flatten();
    rules.map(|it| (1..9).filter(|n| it.workloads.contains(&identity(*n))).collect()).collect()
}

#[test]
fn rules_follow_the_services_that_they_select_and_prefer_the_own_stack() {
    let (mut bench, node) = (Bench::with_nodes(1), &mut Follower::default());
    let rules = "API:5432, stack=shop, label=tier, label=tier=web";
    bench.create_service(1, labelled("shop_db", &[(STACK, "shop"), (ALLOW_FROM, rules)]));
    assert_eq!(selected(node, &bench), [vec![], vec![1], vec![], vec![]]);
    assert!(bench.warnings().contains("mesh.allow-from names API, but there is no such service"));
    bench.create_service(2, labelled("api", &[("tier", "web")]));
    assert_eq!(selected(node, &bench), [[2], [1], [2], [2]]);
    assert!(!bench.warnings().contains("no such service"));
    let own = bench.create_service(3, labelled("shop_api", &[]));
    assert_eq!(selected(node, &bench), [[2], [1], [2], [2]], "a prefix alone is no stack");
    relabel(&mut bench, own, &[(STACK, "shop"), ("tier", "back")]).unwrap();
    assert_eq!(selected(node, &bench), [vec![3], vec![1, 3], vec![2, 3], vec![2]]);
    assert_eq!(closed(node, &bench), "shop_db");
    assert_eq!(records(&bench.store)[0].outbound, None);
}

#[test]
fn only_the_records_that_a_change_affects_are_derived_and_no_task_restarts() {
    let mut bench = Bench::with_nodes(2);
    let (mut index, mut seen) = (PolicyIndex::default(), bench.store.revision);
    let mut derived = |bench: &Bench| {
        let changes = bench.store.changes(std::mem::replace(&mut seen, bench.store.revision));
        index.update(&bench.store, changes.as_ref()).len()
    };
    let db = bench.create_service(1, labelled("db", &[]));
    bench.run();
    assert_eq!(derived(&bench), 0, "a cluster without policy");
    let tasks = bench.store.tasks.clone();
    relabel(&mut bench, db, &[(ALLOW_FROM, "api")]).unwrap();
    bench.run();
    assert_eq!(bench.store.tasks, tasks);
    bench.create_service(2, labelled("cache", &[(ALLOW_FROM, "web")]));
    assert_eq!(derived(&bench), 2);
    let vault = bench.create_network(1, denying("vault"));
    let api = bench.create_service(3, service("api", 3, &[vault]));
    assert_eq!(derived(&bench), 2, "api and db");
    for replicas in [5, 0] {
        bench.update_service(api, |spec| spec.mode = ServiceMode::Replicated { replicas }).unwrap();
        assert_eq!(derived(&bench), 1, "only api");
        bench.run();
        assert_eq!(derived(&bench), 0, "tasks come and go");
    }
}

#[test]
fn the_tasks_of_a_removed_service_keep_their_rules_and_their_access_until_they_end() {
    let (mut bench, node) = (Bench::with_nodes(1), &mut Follower::default());
    bench.create_service(1, labelled("db", &[(ALLOW_FROM, "api")]));
    let id = bench.create_service(2, labelled("api", &[(ALLOW_TO, "db")]));
    bench.run();
    let before = node.follow(&bench.store).policies.clone();
    bench.apply(Command::RemoveService { id }).unwrap();
    assert_eq!(node.follow(&bench.store).policies, before);
    let restarted = rmp_serde::from_slice(&rmp_serde::to_vec_named(&bench.store).unwrap()).unwrap();
    assert_eq!(Follower::default().follow(&restarted).policies, before);
    bench.create_service(3, labelled("api", &[]));
    assert_eq!(selected(node, &bench), [[2, 3]]);
    bench.run();
    assert_eq!(selected(node, &bench), [[3]]);
    assert_eq!(closed(node, &bench), "db");
    assert!(bench.store.removed_services.is_empty());
}

#[test]
fn a_denying_network_closes_a_service_until_its_last_task_has_left() {
    let (mut bench, node) = (Bench::with_nodes(1), &mut Follower::default());
    let vault = bench.create_network(1, denying("vault"));
    let id = bench.create_service(1, service("db", 1, &[vault]));
    relabel(&mut bench, id, &[(POLICY, "audit")]).unwrap();
    bench.run();
    assert!(!bench.warnings().contains("no effect"));
    bench.update_service(id, |spec| spec.networks.clear()).unwrap();
    let record = &node.follow(&bench.store).policies[&Identity::of_service(id)];
    assert_eq!((record.mode, &record.inbound), (Mode::Audit, &Some(Vec::new())));
    assert_eq!(record.outbound, record.inbound);
    assert_eq!(closing_networks(&bench.store, record.workload), ["vault"]);
    bench.run();
    assert_eq!(closed(node, &bench), "");
    assert!(bench.warnings().contains("mesh.policy has no effect without rules"));
}

#[test]
fn attachments_are_closed_and_selected_and_keep_the_rules_of_a_removed_service() {
    let (mut bench, node) = (Bench::with_nodes(1), &mut Follower::default());
    bench.create_network(1, denying("vault"));
    let app = bench.create_network(2, NetworkSpec { attachable: true, ..network("app", None) });
    let db = bench.create_service(1, service("db", 0, &[app]));
    relabel(&mut bench, db, &[(ALLOW_FROM, "container=box")]).unwrap();
    let [standalone, backend] = [7, 8].map(TaskId::from_bits);
    bench.apply(attach(standalone, &[("app", None), ("vault", None)])).unwrap();
    bench.apply(attach(backend, &[("app", Some("db"))])).unwrap();
    assert_refused(
        bench.apply(attach(backend, &[("app", Some("db")), ("vault", None)])),
        "same service",
    );
    let rules = record_of(&bench.store, Identity::of_service(db)).unwrap().inbound.unwrap();
    assert_eq!(rules[0].workloads, [Identity::of_task(NO_SERVICE, standalone)].into());
    bench.apply(Command::RemoveService { id: db }).unwrap();
    assert_eq!(closed(node, &bench), "box db");
    bench.apply(attach(standalone, &[("app", None)])).unwrap();
    bench.apply(Command::Detach { node: node_id(1), id: backend }).unwrap();
    assert_eq!(closed(node, &bench), "");
}

#[test]
fn invalid_labels_are_refused_and_ten_thousand_rules_are_not() {
    let bench = &mut Bench::with_nodes(1);
    let many = |peer, count| Vec::from_iter((1..=count).map(|n| format!("{peer}:{n}"))).join(",");
    for (label, value, expected) in [
        (ALLOW_FROM, "api:0", "invalid label mesh.allow-from: rule `api:0`"),
        (ALLOW_TO, "", "it is empty"),
        (POLICY, "audti", "`enforce` or `audit`"),
        (ALLOW_TO, &many("api", 16_385), "at most 16384"),
        (ALLOW_TO, &many("stack=shop", 257), "at most 256"),
    ] {
        assert_refused(propose(bench, create(labelled("db", &[(label, value)]))), expected);
    }
    let mut spec = labelled("db", &[(ALLOW_FROM, &many("192.0.2.0/24", 10_000))]);
    propose(bench, create(spec.clone())).unwrap();
    assert_eq!(records(&bench.store)[0].inbound.as_ref().unwrap().len(), 10_000);
    spec.task.host_network = true;
    let (id, version) = (service_id(1), bench.version(service_id(1)));
    let to_host = Command::UpdateService { id, version, spec: Box::new(spec) };
    assert_refused(propose(bench, to_host), "the host's firewall");
    for (spec, expected) in [
        (NetworkSpec { ingress: true, ..denying("in") }, "an ingress network has no policy"),
        (NetworkSpec { labels: labels(&[(POLICY, "audit")]), ..denying("app") }, "only `deny`"),
    ] {
        assert_refused(
            propose(bench, Command::CreateNetwork { id: network_id(1), spec }),
            expected,
        );
    }
}

#[test]
fn policy_and_old_nodes_exclude_each_other() {
    let rules = create(labelled("db", &[(ALLOW_TO, "none")]));
    for command in [rules, Command::CreateNetwork { id: network_id(1), spec: denying("db") }] {
        let bench = &mut Bench::with_nodes(2);
        bench.node_level(2, Level::from(2));
        assert_refused(propose(bench, command.clone()), "on all nodes: upgrade meshd on n2");
        bench.node_level(2, Level::OWN);
        propose(bench, command).unwrap();
        let join = Command::AddNode(Box::new(old_worker(3)));
        assert_refused(bench.apply(join), "too old for a cluster with network policy (db)");
    }
}

#[test]
fn a_downgraded_node_prevents_a_rollback_to_rules() {
    let bench = &mut Bench::with_nodes(2);
    let id = bench.create_service(1, labelled("db", &[(ALLOW_TO, "none")]));
    bench.node_level(2, Level::from(2));
    relabel(bench, id, &[]).unwrap();

    assert_refused(roll_back(bench, id), "upgrade meshd on n2");
    bench.node_level(2, Level::OWN);
    roll_back(bench, id).unwrap();
    assert_eq!(records(&bench.store).len(), 1);
}

#[test]
fn an_update_that_opens_a_direction_gets_a_warning() {
    let bench = &mut Bench::with_nodes(1);
    let (from, to) = ((ALLOW_FROM, "none"), (ALLOW_TO, "none"));
    let id = bench.create_service(1, labelled("db", &[]));
    for (pairs, expected) in [
        (&[from, to][..], None),
        (&[from, to, (POLICY, "audit")], Some("all inbound and outbound connections")),
        (&[from], None),
        (&[(ALLOW_FROM, "api")], None),
        (&[to], Some("all inbound connections")),
        (&[], Some("all outbound connections")),
    ] {
        let old = bench.store.services[&id].clone();
        let before = enforced_directions(&bench.store, &old);
        relabel(bench, id, pairs).unwrap();
        let message =
            warnings::policy::of_change(&bench.store, &old, &bench.store.services[&id], &before);
        assert_eq!(message.is_some(), expected.is_some(), "{pairs:?}");
        assert!(message.unwrap_or_default().contains(expected.unwrap_or_default()), "{pairs:?}");
    }
}

#[test]
fn status_warns_of_an_automatic_rollback_that_opened_a_service_until_the_next_update() {
    let bench = &mut Bench::with_nodes(1);
    let id = bench.create_service(1, labelled("db", &[]));
    bench.run();
    let update = |spec: &mut ServiceSpec| {
        spec.labels = labels(&[(ALLOW_FROM, "none")]);
        spec.task.image = "broken".to_owned();
        spec.update.on_failure = FailureAction::Rollback;
        spec.update.order = UpdateOrder::StartFirst;
    };
    bench.update_service(id, update).unwrap();
    bench.settle();
    let new = bench.store.tasks.of(id).find(|task| task.spec.image == "broken").unwrap().id;
    bench.report(new, TaskState::Failed);
    bench.run();
    assert!(bench.warnings().contains("opened it to all inbound connections"));
    relabel(bench, id, &[(ALLOW_FROM, "none")]).unwrap();
    assert!(!bench.warnings().contains("opened it"));
}

#[test]
fn labels_of_an_earlier_release_are_ignored_with_a_warning_until_one_is_set() {
    let bench = &mut Bench::at_level(1, Level::FIRST);
    let vault = bench.create_network(1, denying("vault"));
    let old = [(ALLOW_FROM, "db"), (ALLOW_TO, "ask the admin")];
    let spec = ServiceSpec { labels: labels(&old), ..service("db", 1, &[vault]) };
    let id = bench.create_service(1, spec);
    bench.apply(Command::RaiseLevel(Level::OLDEST)).unwrap();
    bench.node_level(1, Level::OWN);
    relabel(bench, id, &[old[0], old[1], ("team", "a")]).unwrap();
    let message = bench.warnings();
    assert!(
        message.contains("--label-rm mesh.allow-from --label-rm mesh.allow-to db`"),
        "{message}"
    );
    assert!(message.contains("network vault: its label mesh.policy is ignored"), "{message}");
    assert_refused(relabel(bench, id, &[old[0], old[1], (POLICY, "audit")]), "`ask the admin`");
    relabel(bench, id, &old[..1]).unwrap();
    assert_eq!(records(&bench.store), []);
    relabel(bench, id, &[old[0], (POLICY, "audit")]).unwrap();
    assert_eq!(records(&bench.store).len(), 1);
    roll_back(bench, id).unwrap();
    assert_eq!(records(&bench.store), []);
}

#[test]
fn misspelt_and_misplaced_labels_get_a_warning_at_once_and_in_status() {
    let warning_for = |key: &str| label_warnings(&labelled("db", &[(key, "none")])).join("|");
    for (keys, fix) in [
        ("mesh.allow_from mesh.allowfrom mesh.allow-form allow-from", "mean mesh.allow-from?"),
        ("mesh.alow-to mseh.allow-to mesh.allowed-to io.mesh.allow-to", "mean mesh.allow-to?"),
        ("Mesh.Policy mesh.polcy mesh.policy.mode", "mean mesh.policy?"),
        ("mesh.deny-from mesh.allow-in mesh.allow-egress mesh.policies", "deny the rest"),
    ] {
        keys.split(' ').for_each(|key| {
            assert!(warning_for(key).ends_with(fix), "{key}: {}", warning_for(key))
        });
    }
    for key in [ALLOW_TO, "mesh.lb", "mesh.publish-on", "policy", "test.policy", STACK, ""] {
        assert_eq!(warning_for(key), "");
    }
    let mut bench = Bench::with_nodes(1);
    let mut spec = labelled("db", &[(ALLOW_TO, "not-yet")]);
    spec.task.labels = labels(&[(ALLOW_FROM, "api")]);
    let app = NetworkSpec { labels: spec.task.labels.clone(), ..network("app", None) };
    let (db, app) = (bench.create_service(1, spec), bench.create_network(1, app));
    let of_service = warnings::policy::of_service(&bench.store, &bench.store.services[&db]);
    let of_network = warnings::policy::of_network(&bench.store.networks[&app]);
    for (immediate, fix) in [(of_service, "`deploy.labels`"), (of_network, "labels of services")] {
        assert!(immediate.len() == 1 && immediate[0].contains(fix), "{immediate:?}");
        assert!(bench.warnings().contains(&immediate[0]));
    }
}

#[test]
fn a_range_or_name_inside_the_own_network_gets_a_warning() {
    let mut bench = Bench::with_nodes(1);
    let app = bench.create_network(2, network("app", Some("10.9.0.0/24")));
    let web = bench.create_service(1, service("web", 1, &[app]));
    let inside = ["tasks.db", "db.app", "tasks.db.app", "10.9.0.0/25"];
    for peer in inside.into_iter().chain(["tasks.example.org", "x.run.app", "10.0.0.0/8"]) {
        relabel(&mut bench, web, &[(ALLOW_TO, peer)]).unwrap();
        assert_eq!(bench.warnings().contains(peer), inside.contains(&peer), "{peer}");
    }
}
