//! The store's guarantees for each command, and the wording of its rejections.

use std::collections::BTreeSet;

use mesh_types::{
    Revision, Vni,
    record::{Record, Scope},
    spec::{EndpointMode, NetworkSpec, ServiceMode},
    task::{InterfaceKind, TaskState, TaskStatus},
};

use crate::{
    command::{Command, InitCluster, Proposal, Rejection, TaskChange},
    fixtures::{Bench, init, network, network_id, new_node, node_id, port, service, service_id},
    level::Level,
    model::{Availability, ClusterSpec, NodeSpec, NodeState, Role},
    stream::RecordLog,
};

fn error_text<T: std::fmt::Debug>(result: Result<T, Rejection>) -> String {
    result.unwrap_err().to_string()
}

fn try_create_network(bench: &mut Bench, number: u128, spec: NetworkSpec) -> Result<(), Rejection> {
    bench.apply(Command::CreateNetwork { id: network_id(number), spec }).map(drop)
}

fn try_create_service(
    bench: &mut Bench,
    number: u128,
    spec: mesh_types::spec::ServiceSpec,
) -> Result<(), Rejection> {
    let id = service_id(number);
    bench.apply(Command::CreateService { id, spec: Box::new(spec) }).map(drop)
}

#[test]
fn init_comes_first_and_once() {
    let mut bench = Bench::default();
    let add = Command::AddNode(Box::new(new_node(2, Role::Worker)));
    assert!(error_text(bench.apply(add)).contains("not initialised"));
    bench.apply(Command::Init(Box::new(init()))).unwrap();
    let ingress = bench.store.ingress().unwrap();
    assert_eq!(ingress.subnet, "10.0.0.0/24".parse().unwrap());
    assert_eq!(ingress.vni, Vni::MIN);
    assert!(
        error_text(bench.apply(Command::Init(Box::new(init()))))
            .contains("already part of a swarm")
    );
}

#[test]
fn init_fails_if_a_host_route_covers_the_whole_pool() {
    let mut bench = Bench::default();
    let mut command = init();
    command.first.description.host_routes.insert("10.0.0.0/8".parse().unwrap());
    let refusal = error_text(bench.apply(Command::Init(Box::new(command))));
    assert!(refusal.contains("10.0.0.0/8") && refusal.contains("--subnet"), "{refusal}");
    assert_eq!(bench.store.cluster, None);
}

#[test]
fn clear_networks_have_a_port_of_their_own() {
    let init_with = |port, esp_port| {
        let mut command = init();
        command.spec.data_path_port = port;
        command.first.description.esp_port = esp_port;
        Command::Init(Box::new(command))
    };
    for (port, esp_port) in [(4500, None), (4600, Some(4600)), (4790, None), (7946, None)] {
        let refusal = error_text(Bench::default().apply(init_with(port, esp_port)));
        assert!(refusal.contains(&port.to_string()) && refusal.contains("--data-path-port"));
    }
    let mut bench = Bench::default();
    bench.apply(init_with(4500, Some(4600))).unwrap();
    let mut node = new_node(2, Role::Worker);
    let refusal = error_text(bench.apply(Command::AddNode(Box::new(node.clone()))));
    assert!(refusal.contains("4500") && refusal.contains("--esp-port"), "{refusal}");
    node.description.esp_port = Some(4600);
    bench.apply(Command::AddNode(Box::new(node))).unwrap();
}

#[test]
fn leased_subnets_avoid_networks_and_host_routes() {
    let mut bench = Bench::with_nodes(1);
    let mut node = new_node(2, Role::Worker);
    node.description.host_routes =
        ["10.0.1.7/32".parse().unwrap(), "0.0.0.0/0".parse().unwrap()].into();
    bench.apply(Command::AddNode(Box::new(node))).unwrap();
    let id = bench.create_network(1, network("app", None));
    let app = &bench.store.networks[&id];
    assert_eq!(app.subnet, "10.0.2.0/24".parse().unwrap());
    assert_eq!(app.gateway.to_string(), "10.0.2.1");
    assert_eq!(app.vni.get(), 4097);
}

#[test]
fn leased_subnets_overlap_as_little_of_the_hosts_as_possible() {
    let cases: [(&[&str], &[&str], [&str; 2]); 5] = [
        (&[], &["10.0.0.2", "10.0.2.53"], ["10.0.1.0/24", "10.0.3.0/24"]),
        (&["0.0.0.0/1", "10.0.0.0/23"], &[], ["10.0.2.0/24", "10.0.3.0/24"]),
        (&["10.0.0.0/8", "10.0.0.0/16"], &["10.1.0.2"], ["10.1.1.0/24", "10.1.2.0/24"]),
        (&["10.0.0.0/8", "10.0.0.5/32"], &[], ["10.0.1.0/24", "10.0.2.0/24"]),
        (&["10.0.0.0/8"], &[], ["10.0.0.0/24", "10.0.1.0/24"]),
    ];
    for (routes, servers, expected) in cases {
        let (mut bench, mut command) = (Bench::default(), init());
        let description = &mut command.first.description;
        description.extra_routes = routes.iter().map(|it| it.parse().unwrap()).collect();
        description.dns_servers = servers.iter().map(|it| it.parse().unwrap()).collect();
        bench.apply(Command::RaiseLevel(Level::OWN)).unwrap();
        bench.apply(Command::Init(Box::new(command))).unwrap();
        bench.create_network(1, network("app", None));
        let leased = [0, 1].map(|n| bench.store.networks[&network_id(n)].subnet.to_string());
        assert_eq!(leased, expected, "beside {routes:?} and {servers:?}");
    }
}

#[test]
fn an_entry_of_level_2_may_not_overlap_a_hosts_route() {
    let mut bench = Bench::at_level(1, Level::from(2));
    try_create_network(&mut bench, 3, network("chosen", Some("10.9.0.0/24"))).unwrap();
    assert!(try_create_network(&mut bench, 2, network("lan", Some("192.0.2.0/25"))).is_err());
    bench.apply(Command::RaiseLevel(Level::OWN)).unwrap();
    try_create_network(&mut bench, 2, network("lan", Some("192.0.2.0/25"))).unwrap();
}

#[test]
fn overlaps_name_both_sides() {
    let mut bench = Bench::at_level(2, Level::from(2));
    bench.create_network(1, network("app", Some("10.9.0.0/16")));
    let refusal = error_text(try_create_network(&mut bench, 2, network("db", Some("10.9.4.0/24"))));
    assert!(
        refusal.ends_with("subnet 10.9.4.0/24 overlaps 10.9.0.0/16 of network app")
            && refusal.starts_with("Pool overlaps with other one on this address space"),
        "{refusal}"
    );
    let refusal =
        error_text(try_create_network(&mut bench, 2, network("db", Some("192.0.0.0/16"))));
    assert!(
        refusal.contains("192.0.0.0/16 overlaps 192.0.2.0/24, a route of node n1"),
        "{refusal}"
    );
    assert!(try_create_network(&mut bench, 2, network("db", Some("100.127.9.0/24"))).is_err());
    assert!(try_create_network(&mut bench, 2, network("db", Some("10.8.0.1/24"))).is_err());
}

#[test]
fn gateway_and_range_lie_in_the_subnet() {
    let mut bench = Bench::with_nodes(1);
    let mut spec = network("app", Some("10.9.0.0/24"));
    spec.gateway = Some("10.9.1.1".parse().unwrap());
    assert!(error_text(try_create_network(&mut bench, 1, spec.clone())).contains("10.9.1.1"));
    spec.gateway = Some("10.9.0.255".parse().unwrap());
    assert!(try_create_network(&mut bench, 1, spec.clone()).is_err());
    spec.gateway = Some("10.9.0.254".parse().unwrap());
    spec.ip_range = Some("10.9.1.0/28".parse().unwrap());
    assert!(error_text(try_create_network(&mut bench, 1, spec.clone())).contains("10.9.1.0/28"));
    spec.ip_range = Some("10.9.0.32/28".parse().unwrap());
    try_create_network(&mut bench, 1, spec).unwrap();
    let id = bench.create_service(1, service("web", 15, &[network_id(1)]));
    bench.run();
    // The IP range has sixteen addresses, which is enough for the VIP and fifteen tasks.
    assert_eq!(bench.running(id), 15);
    let range: ipnetwork::IpNetwork = "10.9.0.32/28".parse().unwrap();
    for task in bench.live(id) {
        assert!(range.contains(task.leases[0].address.ip()));
    }
}

#[test]
fn name_conflicts_use_dockers_messages() {
    let mut bench = Bench::with_nodes(1);
    let app = bench.create_network(1, network("app", None));
    assert_eq!(
        try_create_network(&mut bench, 2, network("App", None)),
        Err(Rejection::Exists("network with name App already exists".into()))
    );
    bench.create_service(1, service("web", 1, &[app]));
    assert_eq!(
        try_create_service(&mut bench, 2, service("web", 1, &[])),
        Err(Rejection::Exists(
            "name conflicts with an existing object: service web already exists".into()
        ))
    );
    assert!(
        error_text(try_create_service(&mut bench, 2, service("a.b", 1, &[])))
            .starts_with("name must be valid as a DNS name component")
    );
    let nosuch = bench.apply(Command::RemoveService { id: service_id(9) });
    assert_eq!(error_text(nosuch), format!("service {} not found", service_id(9)));
}

#[test]
fn a_published_port_has_one_owner() {
    let mut bench = Bench::with_nodes(1);
    let mut spec = service("web", 1, &[]);
    spec.ports = vec![port(8081), port(0)];
    let web = bench.create_service(1, spec.clone());
    assert_eq!(bench.store.services[&web].ports[1].published, 30_000);
    spec.name = "api".into();
    assert_eq!(
        error_text(try_create_service(&mut bench, 2, spec.clone())),
        format!("port '8081' is already in use by service 'web' ({web}) as an ingress port")
    );
    spec.ports = vec![port(0)];
    let api = bench.create_service(2, spec.clone());
    assert_eq!(bench.store.services[&api].ports[0].published, 30_001);
    // An automatically chosen port number must survive an update of its service, and become free
    // when its service is removed.
    bench.apply(Command::RemoveService { id: web }).unwrap();
    bench.update_service(api, |spec| spec.ports.push(port(8081))).unwrap();
    assert_eq!(bench.store.services[&api].ports[0].published, 30_001);
    spec.name = "x".into();
    spec.ports = vec![port(2377)];
    assert!(
        error_text(try_create_service(&mut bench, 3, spec.clone())).contains("used by mesh itself")
    );
    spec.ports = vec![port(9), port(9)];
    assert!(
        error_text(try_create_service(&mut bench, 3, spec.clone()))
            .contains("duplicate published ports")
    );
    spec.ports = vec![port(9)];
    spec.endpoint_mode = EndpointMode::Dnsrr;
    assert_eq!(
        error_text(try_create_service(&mut bench, 3, spec)),
        "EndpointSpec: port published with ingress mode can't be used with dnsrr mode"
    );
}

#[test]
fn address_exhaustion_is_reported_on_the_task_and_heals() {
    let mut bench = Bench::with_nodes(1);
    let small = bench.create_network(1, network("app", Some("10.0.1.0/29")));
    let web = bench.create_service(1, service("web", 6, &[small]));
    bench.run();
    // The /29 has six host addresses. The gateway and the VIP take two, which leaves four for
    // tasks.
    assert_eq!(bench.running(web), 4);
    let waiting: Vec<_> =
        bench.live(web).into_iter().filter(|t| t.status.state == TaskState::New).collect();
    assert_eq!(waiting.len(), 2);
    for task in waiting {
        assert_eq!(task.status.err, "no free address on network app (10.0.1.0/29): 5 of 5 in use");
    }
    assert!(
        error_text(try_create_service(&mut bench, 2, service("api", 1, &[small])))
            .contains("5 of 5 in use")
    );
    bench.update_service(web, |spec| spec.mode = ServiceMode::Replicated { replicas: 4 }).unwrap();
    bench.run();
    assert_eq!((bench.running(web), bench.live(web).len()), (4, 4));
}

#[test]
fn addresses_are_reused_late() {
    let mut bench = Bench::with_nodes(1);
    let app = bench.create_network(1, network("app", Some("10.5.0.0/28")));
    let web = bench.create_service(1, service("web", 1, &[app]));
    bench.run();
    let address = |bench: &Bench| bench.live(web)[0].leases[0].address.ip();
    let mut seen = vec![address(&bench)];
    for _ in 0..6 {
        let task = bench.live(web)[0].id;
        bench.report(task, TaskState::Failed);
        bench.run();
        bench.now_ms += 6_000;
        bench.run();
        assert!(!seen.contains(&address(&bench)), "reused {:?}", address(&bench));
        seen.push(address(&bench));
    }
}

#[test]
fn published_ports_have_a_virtual_address_too() {
    let mut bench = Bench::at_level(1, Level::FIRST);
    let app = bench.create_network(1, network("app", None));
    let ingress = bench.store.ingress().unwrap().id;
    let mut spec = service("web", 1, &[app]);
    spec.ports = vec![port(8080)];
    let web = bench.create_service(1, spec);
    let on = |bench: &Bench| -> Vec<_> {
        bench.store.services[&web].vips.iter().map(|(network, _)| *network).collect()
    };
    assert_eq!(on(&bench), [app], "an entry of level 1 leases none");
    bench.apply(Command::RaiseLevel(Level::OWN)).unwrap();
    bench.node_level(1, Level::OWN);
    bench.update_service(web, |spec| spec.mode = ServiceMode::Replicated { replicas: 2 }).unwrap();
    assert_eq!(on(&bench), [app, ingress]);
    bench.run();
    assert_eq!(bench.running(web), 2);
    let mut log = RecordLog::default();
    log.update(&bench.store);
    // The VIP on the ingress network carries no traffic, so the service record that nodes receive
    // must omit it.
    let scope = BTreeSet::from([Scope::Network(ingress)]);
    let records = log.delta(Revision::MIN, &BTreeSet::new(), &scope).upserts;
    let vips = records.iter().filter_map(|record| match record {
        Record::Service(service) => Some(service.vip),
        _ => None,
    });
    assert_eq!(vips.collect::<Vec<_>>(), [None]);
    bench.update_service(web, |spec| spec.ports.clear()).unwrap();
    assert_eq!(on(&bench), [app]);
}

#[test]
fn interfaces_follow_networks_and_ports() {
    let mut bench = Bench::with_nodes(1);
    let app = bench.create_network(1, network("app", None));
    let mut inner = network("inner", None);
    inner.internal = true;
    let inner = bench.create_network(2, inner);
    let mut published = service("a", 1, &[app, inner]);
    published.ports = vec![port(8080)];
    let ingress = bench.store.ingress().unwrap().id;
    let cases = [
        (
            published,
            vec!["eth0", "eth1", "gw0"],
            Some(InterfaceKind::IngressGateway { network: ingress }),
        ),
        (
            service("b", 1, &[inner, app]),
            vec!["eth0", "eth1", "gw0"],
            Some(InterfaceKind::LocalGateway),
        ),
        (service("c", 1, &[inner]), vec!["eth0"], None),
        (service("d", 1, &[]), vec!["gw0"], Some(InterfaceKind::LocalGateway)),
    ];
    for (number, (spec, names, gateway)) in (1..).zip(cases) {
        let id = bench.create_service(number, spec);
        bench.run();
        let task = bench.live(id)[0];
        let found: Vec<String> = task.leases.iter().map(|l| l.kind.ifname()).collect();
        assert_eq!(found, names);
        if let Some(kind) = gateway {
            assert_eq!(task.leases.last().unwrap().kind, kind);
        }
    }
    assert_eq!(bench.store.local_gateways[&node_id(1)].len(), 2);
    assert!(!bench.store.local_gateways[&node_id(1)].contains_key(&super::NODE_LOCAL_GATEWAY));
}

#[test]
fn a_network_in_use_cannot_be_removed() {
    let mut bench = Bench::with_nodes(1);
    let app = bench.create_network(1, network("app", None));
    let web = bench.create_service(1, service("web", 1, &[app]));
    bench.run();
    let remove = Command::RemoveNetwork { id: app };
    assert_eq!(error_text(bench.apply(remove.clone())), "network app is in use by service web");
    let task = bench.live(web)[0].clone();
    bench.apply(Command::RemoveService { id: web }).unwrap();
    assert_eq!(
        error_text(bench.apply(remove.clone())),
        format!("network app is in use by task {}", task.name())
    );
    bench.run();
    assert!(bench.store.tasks.is_empty());
    bench.apply(remove).unwrap();
    let ingress = bench.store.ingress().unwrap().id;
    let refusal = bench.apply(Command::RemoveNetwork { id: ingress }).unwrap_err();
    assert!(matches!(refusal, Rejection::Forbidden(_)));
}

#[test]
fn keys_rotate_for_one_network_or_for_all() {
    let mut bench = Bench::with_nodes(1);
    let with_encryption = |name| NetworkSpec { encrypted: true, ..network(name, None) };
    let clear = bench.create_network(1, network("clear", None));
    let rotate = |network| Command::RotateKeys { network };
    assert_eq!(error_text(bench.apply(rotate(None))), "no network is encrypted: there are no keys");
    let (app, db) = (
        bench.create_network(2, with_encryption("app")),
        bench.create_network(3, with_encryption("db")),
    );
    let refusal = error_text(bench.apply(rotate(Some(clear))));
    assert_eq!(refusal, "network clear is not encrypted: it has no keys");
    bench.apply(rotate(None)).unwrap();
    let first = bench.store.revision;
    bench.apply(rotate(Some(db))).unwrap();
    let rotated = |id| bench.store.networks[&id].rotated;
    let all = (rotated(clear), rotated(app), rotated(db));
    assert_eq!(all, (None, Some(first), Some(bench.store.revision)));
    assert_eq!(bench.store.networks[&db].meta.version, bench.store.revision);
    let missing = bench.apply(rotate(Some(network_id(9)))).unwrap_err();
    assert!(matches!(missing, Rejection::NotFound(_)));
}

#[test]
fn the_log_entry_decides_whether_ingress_is_encrypted() {
    for encrypted in [false, true] {
        let init = InitCluster { ingress_encrypted: encrypted, ..init() };
        let proposal = Proposal { now_ms: 1, command: Command::Init(Box::new(init)) };
        let mut store = super::Store::default();
        store.apply(Revision::MIN, &proposal).unwrap();
        assert_eq!(store.ingress().unwrap().spec.encrypted, encrypted);
    }
}

#[test]
fn updates_check_the_version_and_only_task_changes_advance_the_spec_version() {
    let mut bench = Bench::with_nodes(1);
    let web = bench.create_service(1, service("web", 1, &[]));
    let first = bench.version(web);
    let spec = bench.store.services[&web].spec_version;
    bench.update_service(web, |spec| spec.mode = ServiceMode::Replicated { replicas: 2 }).unwrap();
    assert_eq!(bench.store.services[&web].spec_version, spec, "scaling replaces no task");
    bench.update_service(web, |spec| spec.task.force_update += 1).unwrap();
    assert!(bench.store.services[&web].spec_version > spec);
    let stale =
        Command::UpdateService { id: web, version: first, spec: Box::new(service("web", 3, &[])) };
    assert_eq!(error_text(bench.apply(stale)), "update out of sequence");
    let global = bench.update_service(web, |spec| spec.mode = ServiceMode::Global);
    assert_eq!(error_text(global), "service mode change is not allowed");
    let renamed = bench.update_service(web, |spec| spec.name = "api".into());
    assert_eq!(error_text(renamed), "renaming services is not supported");
}

#[test]
fn stale_reports_are_dropped() {
    let mut bench = Bench::with_nodes(2);
    let web = bench.create_service(1, service("web", 1, &[]));
    bench.run();
    let task = bench.live(web)[0].clone();
    bench.report(task.id, TaskState::Preparing);
    assert_eq!(bench.store.tasks[&task.id], task);
    let other = if task.node == Some(node_id(1)) { node_id(2) } else { node_id(1) };
    let failed = TaskStatus { state: TaskState::Failed, ..TaskStatus::default() };
    bench.apply(Command::ReportTasks { node: other, statuses: vec![(task.id, failed)] }).unwrap();
    assert_eq!(bench.store.tasks[&task.id], task, "another node's report");
    bench.report(task.id, TaskState::Failed);
    assert!(bench.store.tasks[&task.id].leases.is_empty());
    let ended = bench.store.tasks[&task.id].clone();
    bench.report(task.id, TaskState::Shutdown);
    assert_eq!(bench.store.tasks[&task.id], ended, "a final state never changes");
    let states: Vec<TaskState> = ended.history.iter().map(|(state, _)| *state).collect();
    assert!(states.is_sorted() && states.last() == Some(&TaskState::Failed));
}

#[test]
fn live_nodes_and_the_last_manager_are_protected_from_removal() {
    let mut bench = Bench::with_nodes(2);
    let (manager, worker) = (node_id(1), node_id(2));
    let web = bench.create_service(1, service("web", 2, &[]));
    bench.run();
    let remove = |id, force| Command::RemoveNode { id, force };
    let message = error_text(bench.apply(remove(worker, false)));
    assert!(message.starts_with("node n2 is not down and can't be removed"), "{message}");
    assert!(message.contains("`node rm --force`"), "{message}");
    assert!(error_text(bench.apply(remove(manager, true))).contains("n1 is the last manager"));
    let version = bench.store.nodes[&manager].meta.version;
    let demote = Command::UpdateNode { id: manager, version, spec: NodeSpec::default() };
    assert_eq!(
        error_text(bench.apply(demote)),
        "attempting to demote the last manager of the swarm"
    );
    bench.node_state(2, NodeState::Down);
    bench.apply(remove(worker, false)).unwrap();
    assert_eq!(bench.store.local_gateways.keys().collect::<Vec<_>>(), [&manager]);
    bench.run();
    assert_eq!(bench.running(web), 2);
    bench.apply(Command::AddNode(Box::new(new_node(3, Role::Worker)))).unwrap();
    assert_eq!(bench.store.nodes[&node_id(3)].number.get(), 3, "numbers are not reused");
}

#[test]
fn a_removed_manager_is_rejected() {
    let mut bench = Bench::with_nodes(1);
    let (known, unknown) = (node_id(2), node_id(3));
    assert!(bench.store.may_be_manager(unknown));
    bench.apply(Command::AddNode(Box::new(new_node(2, Role::Manager)))).unwrap();
    assert!(bench.store.may_be_manager(known));
    let message = error_text(bench.apply(Command::RemoveNode { id: known, force: false }));
    assert!(
        message.starts_with("node n2 is a cluster manager") && message.contains("--force"),
        "{message}"
    );
    bench.apply(Command::RemoveNode { id: known, force: true }).unwrap();
    assert!(!bench.store.may_be_manager(known));
    bench.apply(Command::AddNode(Box::new(new_node(4, Role::Worker)))).unwrap();
    assert!(!bench.store.may_be_manager(node_id(4)));
}

#[test]
fn roles_change_and_a_demoted_manager_is_rejected() {
    let mut bench = Bench::with_nodes(2);
    let (first, second) = (node_id(1), node_id(2));
    let change = |bench: &mut Bench, id, role| {
        let version = bench.store.nodes[&id].meta.version;
        let spec = NodeSpec { role, ..bench.store.nodes[&id].spec.clone() };
        bench.apply(Command::UpdateNode { id, version, spec })
    };
    assert_eq!(bench.store.nodes[&second].voter().get(), 2);
    change(&mut bench, second, Role::Manager).unwrap();
    assert!(bench.store.may_be_manager(second));
    // A promoted node gets a fresh raft voter number, which no earlier log entry mentions. Its node
    // number stays.
    assert_eq!(bench.store.nodes[&second].voter().get(), 3);
    assert_eq!(bench.store.nodes[&second].number.get(), 2);
    change(&mut bench, first, Role::Worker).unwrap();
    assert!(!bench.store.may_be_manager(first));
    let last = change(&mut bench, second, Role::Worker);
    assert_eq!(error_text(last), "attempting to demote the last manager of the swarm");
    // A demoted manager still has a manager's certificate. It must not count as a manager, even
    // after its node is removed from the store.
    bench.apply(Command::RemoveNode { id: first, force: true }).unwrap();
    assert!(!bench.store.may_be_manager(first));
    bench.apply(Command::AddNode(Box::new(new_node(3, Role::Worker)))).unwrap();
    change(&mut bench, node_id(3), Role::Manager).unwrap();
    change(&mut bench, node_id(3), Role::Worker).unwrap();
    change(&mut bench, node_id(3), Role::Manager).unwrap();
    assert!(bench.store.may_be_manager(node_id(3)));
    assert_eq!(bench.store.nodes[&node_id(3)].voter().get(), 6);
    let removed = bench.store.cluster.as_ref().map(|cluster| cluster.removed_managers.clone());
    assert_eq!(removed, Some(vec![first]));
}

#[test]
fn settings_of_the_cluster_change_but_not_its_addresses() {
    let mut bench = Bench::with_nodes(1);
    let cluster = bench.store.cluster.clone().unwrap();
    let (version, spec) = (cluster.meta.version, cluster.spec);
    let update = |version, spec| Command::UpdateCluster { version, spec: Box::new(spec) };
    let other = ClusterSpec { data_path_port: 5000, ..spec.clone() };
    assert!(error_text(bench.apply(update(version, other))).contains("data path port"));
    let changed = ClusterSpec { task_history: 1, certificate_secs: 7200, ..spec.clone() };
    bench.apply(update(version, changed.clone())).unwrap();
    assert_eq!(bench.store.cluster.as_ref().unwrap().spec, changed);
    assert_eq!(bench.apply(update(version, spec)), Err(Rejection::OutOfSequence));
}

#[test]
fn a_decision_made_twice_does_no_harm() {
    let mut bench = Bench::with_nodes(1);
    let web = bench.create_service(1, service("web", 1, &[]));
    let create = |bits| TaskChange::Create {
        id: mesh_types::TaskId::from_bits(bits),
        service: web,
        slot: Some(1),
        node: None,
        desired: TaskState::Running,
        start_at_ms: None,
        replaces: None,
        spec_version: None,
    };
    bench.apply(Command::ChangeTasks(vec![create(1), create(2)])).unwrap();
    bench.apply(Command::ChangeTasks(vec![create(3)])).unwrap();
    assert_eq!(bench.live(web).len(), 1);
    let unknown = mesh_types::TaskId::from_bits(99);
    let delete = TaskChange::Delete { id: unknown };
    bench.apply(Command::ChangeTasks(vec![delete])).unwrap();
}

#[test]
fn the_operator_changes_a_node() {
    let mut bench = Bench::with_nodes(2);
    let spec = NodeSpec { availability: Availability::Drain, ..NodeSpec::default() };
    let version = bench.store.nodes[&node_id(2)].meta.version;
    bench.apply(Command::UpdateNode { id: node_id(2), version, spec: spec.clone() }).unwrap();
    let again = Command::UpdateNode { id: node_id(2), version: Revision::MIN, spec };
    assert_eq!(bench.apply(again), Err(Rejection::OutOfSequence));
}

/// Both ends of a tunnel must have the same IP version.
#[test]
fn tunnels_are_of_one_family() {
    let mut bench = Bench::with_nodes(2);
    let mut new = new_node(9, Role::Worker);
    new.vtep = "2001:db8::9".parse().unwrap();
    let refused = bench.apply(Command::AddNode(Box::new(new.clone())));
    let fragments = ["IPv4", "192.0.2.1", "2001:db8::9", "--advertise-addr"];
    let Err(Rejection::Precondition(message)) = refused else { panic!("{refused:?}") };
    assert!(fragments.iter().all(|word| message.contains(word)), "{message}");
    new.vtep = [192, 0, 2, 9].into();
    bench.apply(Command::AddNode(Box::new(new))).unwrap();
}

/// A joining node must not impersonate a live node.
#[test]
fn an_address_belongs_to_one_node() {
    let mut bench = Bench::with_nodes(2);
    let mut join_with = |change: &dyn Fn(&mut crate::command::NewNode)| {
        let mut new = new_node(9, Role::Worker);
        change(&mut new);
        bench.apply(Command::AddNode(Box::new(new)))
    };
    let address = std::net::IpAddr::from([192, 0, 2, 2]);
    for refused in [
        join_with(&|new| new.vtep = address),
        join_with(&|new| new.address = (address, 7000).into()),
    ] {
        assert!(
            matches!(refused, Err(Rejection::Precondition(message)) if message.contains("192.0.2"))
        );
    }
    // Once node 2 is down, its machine may rejoin with the same address under a new id.
    bench.node_state(2, NodeState::Down);
    let mut new = new_node(9, Role::Worker);
    new.vtep = address;
    bench.apply(Command::AddNode(Box::new(new))).unwrap();
}

/// A worker's address changes, for example, when DHCP assigns a new one.
#[test]
fn a_worker_moves_to_an_address_that_nobody_has() {
    let mut bench = Bench::with_nodes(3);
    let to = |number: u128, last: u8| {
        let vtep = std::net::IpAddr::from([192, 0, 2, last]);
        Command::MoveNode { id: node_id(number), address: (vtep, 2377).into(), vtep }
    };
    assert!(error_text(bench.apply(to(2, 3))).contains("192.0.2.3 is that of node n3"));
    assert!(error_text(bench.apply(to(1, 9))).contains("is a manager"));
    bench.apply(to(2, 9)).unwrap();
    assert_eq!(bench.store.nodes[&node_id(2)].address, ([192, 0, 2, 9], 2377).into());
    // Once node 3 is down, node 2 may take its address. If two nodes have the same address, the
    // revision stream lists only one of them, normally the newer. Here it must list the older node
    // 2, because node 3 is down.
    bench.node_state(3, NodeState::Down);
    bench.apply(to(2, 3)).unwrap();
    let mut log = RecordLog::default();
    log.update(&bench.store);
    let all = log.delta(Revision::MIN, &BTreeSet::new(), &[Scope::Cluster].into()).upserts;
    let numbers = all.iter().filter_map(|record| match record {
        Record::Node(node) => Some(node.number.get()),
        _ => None,
    });
    assert_eq!(numbers.collect::<Vec<_>>(), [1, 2]);
}

#[test]
fn leased_ports_skip_the_ports_that_mesh_uses() {
    let leased = |level: u8| {
        let mut bench = Bench::at_level(1, Level::FIRST);
        bench.apply(Command::RaiseLevel(level.into())).unwrap();
        let mut new = new_node(2, Role::Manager);
        new.description.level = level.into();
        new.address.set_port(30_000);
        bench.apply(Command::AddNode(Box::new(new))).unwrap();
        let mut spec = service("web", 0, &[]);
        spec.ports = vec![port(0)];
        let web = bench.create_service(1, spec);
        bench.store.services[&web].ports[0].published
    };
    assert_eq!(leased(3), 30_001);
    assert_eq!(leased(2), 30_000, "as the managers of that level choose");
}

#[test]
fn leased_ports_go_on_below_their_range_once_it_is_used_up() {
    for (level, expected) in [(2, None), (3, Some(20_000))] {
        let mut bench = Bench::at_level(1, Level::FIRST);
        bench.apply(Command::RaiseLevel(Level::from(level))).unwrap();
        let mut spec = service("all", 0, &[]);
        spec.ports = (30_000..=32_767).map(port).collect();
        let all = bench.create_service(1, spec.clone());
        (spec.name, spec.ports) = ("web".to_owned(), vec![port(0)]);
        let web = service_id(2);
        if try_create_service(&mut bench, 2, spec).is_ok() {
            bench.apply(Command::RemoveService { id: all }).unwrap();
            bench.update_service(web, |spec| spec.task.force_update += 1).unwrap();
        }
        assert_eq!(bench.store.services.get(&web).map(|web| web.ports[0].published), expected);
    }
}

/// One service leases all 12,768 automatically assigned ports, and must keep them across an update.
/// This also tests speed: if the search for a free port restarted for each port, the test would
/// take hours.
#[test]
fn one_service_can_lease_all_ports_and_keep_them() {
    let mut bench = Bench::with_nodes(1);
    let mut spec = service("web", 0, &[]);
    spec.ports = vec![port(0); 12_768];
    let web = bench.create_service(1, spec);
    let expected: Vec<_> = (30_000..=32_767).chain(20_000..=29_999).map(port).collect();
    assert!(bench.store.services[&web].ports == expected);
    bench.update_service(web, |spec| spec.task.force_update += 1).unwrap();
    assert!(bench.store.services[&web].ports == expected);
    let message = error_text(bench.update_service(web, |spec| spec.ports.push(port(0))));
    assert!(message.contains("port is left in 20000-32767"), "{message}");
}

#[test]
fn the_cluster_prints_no_keys() {
    let mut cluster = Bench::with_nodes(1).store.cluster.unwrap();
    cluster.ca_key_pem = "PRIVATE".into();
    (cluster.worker_secret, cluster.manager_secret) = ([77; 16], [77; 16]);
    cluster.gossip_key = [77; 32];
    cluster.ca_rotation = Some(Box::new(crate::model::CaRotation {
        id: [1; 32],
        cert_pem: String::new(),
        key_pem: "PRIVATE".into(),
        cross_pem: String::new(),
        replaces: String::new(),
        started_ms: 0,
    }));
    let printed = format!("{cluster:?}");
    assert!(!printed.contains("PRIVATE") && !printed.contains("77, 77"), "{printed}");
}
