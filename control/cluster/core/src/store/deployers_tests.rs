//! The limits of a deployer's services, as nodes receive them.

use std::time::Duration;

use mesh_types::{
    NetworkId, UserId,
    container::{Mount, MountSource},
    policy::ResolvedRule,
    spec::Runtime,
    task::TaskAssignment,
    traffic::Identity,
};

use super::*;
use crate::{
    access::{self, tasks::STOP_MAX},
    command::{Command, UserChange},
    fixtures::{Bench, network, service, service_id},
    level::Level,
    model::Rights,
    policy,
    stream::assignments,
};

const DORA: UserId = UserId::from_bits(1);
const ALIAS: &str = "www.example.test";

fn rights(grants: &[&str]) -> Box<Rights> {
    Box::new(Rights {
        role: UserRole::Deployer,
        stacks: ["shop", "depot"].map(str::to_owned).into(),
        grants: grants.iter().map(|grant| grant.parse().unwrap()).collect(),
    })
}

fn change_user(bench: &mut Bench, change: UserChange) {
    bench.apply(Command::ChangeUser { id: DORA, change }).unwrap();
}

fn add_user(bench: &mut Bench, grants: &[&str]) {
    let (name, certificate) = ("dora".to_owned(), Default::default());
    change_user(bench, UserChange::Create { name, rights: rights(grants), certificate });
}

fn in_stack(stack: &str, networks: &[NetworkId]) -> ServiceSpec {
    let mut spec = service(&format!("{stack}_web"), 1, networks);
    spec.labels.insert(STACK_LABEL.to_owned(), stack.to_owned());
    for joined in &mut spec.networks {
        joined.aliases = vec!["web".to_owned(), ALIAS.to_owned()];
    }
    spec
}

fn private(bench: &Bench, id: ServiceId) -> String {
    let private = bench.store.services[&id].private_aliases.as_deref();
    private.map(|it| format!("{:?} in {:?}", it.aliases, it.stacks)).unwrap_or_default()
}

fn assignment(bench: &Bench, id: ServiceId) -> TaskAssignment {
    let node = *bench.store.nodes.keys().next().unwrap();
    assignments(&bench.store, node).into_iter().find(|task| task.service == id).unwrap()
}

fn bind(path: &str, read_only: bool) -> Mount {
    let source = MountSource::Bind {
        path: path.to_owned(),
        propagation: None,
        non_recursive: false,
        writable_below: false,
        create: false,
    };
    Mount { target: "/data".to_owned(), read_only, source }
}

#[test]
fn an_alias_with_a_dot_is_private_until_it_is_granted() {
    let mut bench = Bench::with_nodes(1);
    add_user(&mut bench, &[]);
    let app = bench.create_network(1, network("app", None));
    let shop = bench.create_service(1, in_stack("shop", &[app]));
    let admins = bench.create_service(2, in_stack("proxy", &[app]));
    let expected = r#"{"www.example.test"} in {"depot", "shop"}"#;
    assert_eq!([private(&bench, shop), private(&bench, admins)], [expected, ""]);
    change_user(&mut bench, UserChange::Remove);
    bench.update_service(shop, |spec| spec.task.force_update += 1).unwrap();
    assert_eq!(private(&bench, shop), expected, "the limit outlasts the user");
    add_user(&mut bench, &[&format!("name={ALIAS}")]);
    assert_eq!(private(&bench, shop), "");
    change_user(&mut bench, UserChange::Remove);
    add_user(&mut bench, &[]);
    assert_eq!(private(&bench, shop), "", "a running service keeps what it has");
}

#[test]
fn an_upgrade_limits_only_aliases_that_no_other_stack_can_rely_on() {
    let mut bench = Bench::at_level(1, Level::FIRST);
    bench.apply(Command::RaiseLevel(Level::from(3))).unwrap();
    add_user(&mut bench, &[]);
    let [own, shared] = [1, 2].map(|id| bench.create_network(id, network(&format!("n{id}"), None)));
    let shop = bench.create_service(1, in_stack("shop", &[own]));
    let depot = bench.create_service(2, in_stack("depot", &[shared]));
    bench.create_service(3, service("proxy", 1, &[shared]));
    assert_eq!(private(&bench, shop), "", "an older manager would not store the limit");
    bench.apply(Command::RaiseLevel(Level::OWN)).unwrap();
    assert_eq!([shop, depot].map(|id| private(&bench, id).contains(ALIAS)), [true, false]);
}

#[test]
fn a_stop_is_limited_once_the_service_or_the_deployer_is_gone() {
    for removes_user in [false, true] {
        let mut bench = Bench::with_nodes(1);
        add_user(&mut bench, &[]);
        let services = [(1, "shop"), (2, "proxy")].map(|(id, stack)| {
            let mut spec = in_stack(stack, &[]);
            spec.task.stop_grace_period = Some(Duration::from_secs(87_600 * 3600));
            bench.create_service(id, spec)
        });
        bench.run();
        let limited =
            |bench: &Bench| services.map(|id| assignment(bench, id).longest_stop() <= STOP_MAX);
        assert_eq!(limited(&bench), [false, false]);
        if removes_user {
            change_user(&mut bench, UserChange::Remove);
            assert_eq!(limited(&bench), [true, false]);
        }
        for id in services {
            bench.apply(Command::RemoveService { id }).unwrap();
        }
        assert_eq!(limited(&bench), [true, false]);
        let warnings = bench.warnings();
        assert!(warnings.contains("shop_web.1.") && !warnings.contains("proxy_web"), "{warnings}");
    }
}

#[test]
fn a_task_learns_which_directories_above_its_binds_deployers_write() {
    let mut bench = Bench::with_nodes(1);
    add_user(&mut bench, &["bind=/srv/shop", "bind=/srv/shop/conf", "bind=/opt", "bind-ro=/srv"]);
    let mut spec = in_stack("proxy", &[]);
    spec.task.container.mounts.push(bind("/srv/shop/conf", true));
    let id = bench.create_service(1, spec);
    bench.run();
    let dirs = |bench: &Bench| Vec::from_iter(assignment(bench, id).spec.container.deployer_dirs);
    assert_eq!(dirs(&bench), ["/srv/shop"]);
    let mut spec = in_stack("shop", &[]);
    spec.task.container.mounts.push(bind("/srv/shop", false));
    bench.create_service(2, spec);
    change_user(&mut bench, UserChange::Remove);
    assert_eq!(dirs(&bench), ["/srv/shop"], "the deployer's task can still write there");
}

#[test]
fn a_service_cannot_take_the_name_of_an_admins_alias() {
    let mut bench = Bench::with_nodes(1);
    add_user(&mut bench, &[]);
    let mut database = service("postgres", 1, &[bench.create_network(1, network("back", None))]);
    database.networks[0].aliases = vec!["Shop_Web".to_owned()];
    bench.create_service(1, database);
    let create = Command::CreateService {
        id: ServiceId::from_bits(2),
        spec: Box::new(in_stack("shop", &[])),
    };
    let denial = access::check(&bench.store, &bench.store.users[&DORA], &create).unwrap_err();
    assert!(denial.to_string().contains("--allow-add name=shop_web"), "{denial}");
}

#[test]
fn a_deployers_rule_neither_blocks_nor_admits_anothers_later_label() {
    const IMAGE: &str = "com.docker.stack.image";
    let mut bench = Bench::with_nodes(1);
    add_user(&mut bench, &[]);
    let rights = Box::new(Rights { stacks: ["blog".to_owned()].into(), ..*rights(&[]) });
    let change = UserChange::Create { name: "ed".into(), rights, certificate: Default::default() };
    bench.apply(Command::ChangeUser { id: UserId::from_bits(2), change }).unwrap();
    let labelled = |name: &str, labels: &[(&str, &str)]| {
        let mut spec = in_stack(name.split('_').next().unwrap(), &[]);
        (spec.name, spec.task.image) = (name.to_owned(), "app".to_owned());
        spec.task.runtime = Runtime::Oci;
        spec.labels.extend(labels.iter().map(|(key, it)| ((*key).to_owned(), (*it).to_owned())));
        spec
    };
    let early = bench.create_service(1, labelled("shop_early", &[(IMAGE, "1")]));
    let rules = format!("LABEL={IMAGE}, label=tier=front");
    bench.create_service(2, labelled("blog_db", &[("mesh.allow-from", &rules)]));
    bench.create_service(3, labelled("blog_web", &[("tier", "front")]));
    let late = Box::new(labelled("shop_late", &[(IMAGE, "1"), ("tier", "back")]));
    let (id, version) = (service_id(4), bench.version(early));
    let release = Box::new(labelled("shop_early", &[(IMAGE, "2")]));
    for command in [
        Command::CreateService { id, spec: late },
        Command::UpdateService { id: early, version, spec: release },
    ] {
        assert_eq!(access::check(&bench.store, &bench.store.users[&DORA], &command), Ok(None));
        bench.apply(command).unwrap();
    }
    bench.update_service(id, |it| drop(it.labels.insert("tier".into(), "front".into()))).unwrap();
    let selected = |bench: &Bench| -> Vec<Vec<u128>> {
        let rules = policy::records(&bench.store).remove(0).inbound.unwrap();
        let has = |rule: &ResolvedRule, number| {
            rule.workloads.contains(&Identity::of_service(service_id(number)))
        };
        rules.iter().map(|rule| (1..=4).filter(|it| has(rule, *it)).collect()).collect()
    };
    assert_eq!(selected(&bench), [[1], [3]]);

    let (version, rights) = (bench.store.users[&DORA].meta.version, self::rights(&["label=tier"]));
    change_user(&mut bench, UserChange::SetRights { version, rights });
    assert_eq!(selected(&bench), [&[1][..], &[3, 4]]);
}

fn with_hostname(stack: &str, network: NetworkId, hostname: &str) -> ServiceSpec {
    let mut spec = in_stack(stack, &[network]);
    spec.networks[0].aliases.clear();
    spec.task.hostname = Some(hostname.to_owned());
    spec
}

/// Who resolves the host name of a service's task.
fn audience(bench: &Bench, id: ServiceId) -> String {
    let task = bench.store.tasks.of(id).next().unwrap();
    match crate::stream::dotted_of_task(&bench.store, task, ALIAS) {
        Some(host) => host.stacks.map_or("all".to_owned(), |all| Vec::from_iter(all).join(" ")),
        None => "nobody".to_owned(),
    }
}

#[test]
fn a_host_name_with_a_dot_resolves_only_for_a_new_service() {
    let mut bench = Bench::at_level(1, Level::FIRST);
    bench.apply(Command::RaiseLevel(Level::from(4))).unwrap();
    let app = bench.create_network(1, network("app", None));
    let old = bench.create_service(1, with_hostname("old", app, ALIAS));

    bench.apply(Command::RaiseLevel(Level::OWN)).unwrap();
    bench.node_level(1, Level::OWN);
    bench.update_service(old, |spec| spec.task.force_update += 1).unwrap();
    let new = bench.create_service(2, with_hostname("new", app, ALIAS));
    bench.settle();
    assert_eq!([old, new].map(|id| audience(&bench, id)), ["nobody", "all"]);

    let store = &bench.store;
    let warning = |id| crate::warnings::hostnames::of_service(&store.services[&id]);
    assert_eq!([old, new].map(|id| warning(id).is_some()), [true, false]);
}

#[test]
fn a_host_name_with_a_dot_is_private_until_it_is_granted() {
    let mut bench = Bench::with_nodes(1);
    add_user(&mut bench, &[]);
    let app = bench.create_network(1, network("app", None));
    let shop = bench.create_service(1, with_hostname("shop", app, ALIAS));
    let depot = bench.create_service(2, with_hostname("depot", app, ALIAS));
    bench.settle();

    bench.update_service(depot, |spec| spec.task.hostname = None).unwrap();
    change_user(&mut bench, UserChange::Remove);
    assert_eq!(audience(&bench, shop), "depot shop", "the limit outlasts the user");
    assert_eq!(audience(&bench, depot), "depot shop", "and the task's spec");

    add_user(&mut bench, &[&format!("name={ALIAS}")]);
    assert_eq!(audience(&bench, shop), "all");
}

#[test]
fn a_host_name_with_a_dot_needs_a_grant_on_a_shared_network() {
    let mut bench = Bench::with_nodes(1);
    add_user(&mut bench, &["network=app", "host-programs"]);
    let app = bench.create_network(1, network("app", None));

    for (name, is_refused) in
        [(ALIAS, true), ("a{{.Task.Slot}}.test", true), ("a{{.Task.Slot}}", false)]
    {
        let spec = Box::new(with_hostname("shop", app, name));
        let create = Command::CreateService { id: service_id(1), spec };
        let result = access::check(&bench.store, &bench.store.users[&DORA], &create);
        assert_eq!(result.is_err(), is_refused, "{name}: {result:?}");
    }
}
