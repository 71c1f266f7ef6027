//! Tests which meaning of a name wins when a task queries it: a service of the task's own stack, a
//! container's host name, or an external name.

use mesh_net_types::{
    record::{
        DottedHostname, EndpointRecord, EndpointState, PrivateAliases, Record, RecordKey,
        RecordSet, ServiceRecord,
    },
    spec::PortSpec,
};
use proptest::prelude::*;

use super::*;
use crate::{
    answer::tests::{client, endpoint, network, service, snapshot},
    snapshot::Changes,
};

/// Returns the addresses that the client gets, or why it gets none.
fn resolve(snapshot: &Snapshot, name: &str) -> String {
    let index = Index::new(snapshot);
    match index.lookup(index.client(client()), Key::from_text(name).unwrap().as_bytes()) {
        Lookup::Addresses(records) => {
            records.addresses().map(|address| address.to_string()).collect::<Vec<_>>().join(" ")
        }
        Lookup::NoSuchName => "NXDOMAIN".to_owned(),
        Lookup::Outside => "forwarded".to_owned(),
    }
}

#[track_caller]
fn check(snapshot: &Snapshot, expected: &[(&str, &str)]) {
    for (name, expected) in expected {
        assert_eq!(resolve(snapshot, name), *expected, "{name}");
    }
}

fn host(hostname: &str, network: u128, id: u64, service: u128, address: &str) -> EndpointRecord {
    let hostname = Some(hostname.to_owned());
    EndpointRecord { hostname, ..endpoint(network, id, service, "task.1", address) }
}

/// Builds a snapshot in which the stacks `a` and `b` each have a service with the alias `db` on the
/// network `front`. The querying task belongs to `stack`.
fn two_stacks(stack: Option<&str>) -> Snapshot {
    let mut all = snapshot();
    let member = |stack: &str, id, vip| ServiceRecord {
        stack: Some(stack.to_owned()),
        ports: vec![PortSpec { protocol: Protocol::Tcp, target: 80, published: 8000 }],
        ..service(1, id, &format!("{stack}_db"), &["db", "*.db.test"], Some(vip))
    };
    all.services.extend([member("a", 21, "10.0.0.21"), member("b", 22, "10.0.0.22")]);
    all.endpoints
        .extend([host("db-1", 1, 21, 21, "10.0.0.31"), host("db-1", 1, 22, 22, "10.0.0.32")]);
    let caller = service(1, 23, "caller", &[], Some("10.0.0.23"));
    all.services.push(ServiceRecord { stack: stack.map(str::to_owned), ..caller });
    all.endpoints.push(endpoint(1, 1000, 23, "caller.1", "10.0.0.33"));
    all
}

#[test]
fn the_own_stack_wins_for_every_form_of_a_name() {
    for (stack, vip, task) in [("a", "10.0.0.21", "10.0.0.31"), ("b", "10.0.0.22", "10.0.0.32")] {
        let all = two_stacks(Some(stack));
        check(&all, &[("db", vip), ("DB.front", vip), ("x.db.test", vip)]);
        check(&all, &[("tasks.db", task), ("tasks.db.front", task), ("db-1", task)]);
        check(&all, &[("a_db", "10.0.0.21"), ("b_db", "10.0.0.22"), ("web", "10.0.0.2")]);
        let index = Index::new(&all);
        let srv = Key::from_text("_80._tcp.db").unwrap();
        let targets = index.targets(index.client(client()), srv.as_bytes()).unwrap();
        let addresses: Vec<_> = targets.iter().map(|it| it.addresses[0].to_string()).collect();
        assert_eq!(addresses, [task]);
    }
}

#[test]
fn a_caller_of_neither_stack_gets_both() {
    for stack in [None, Some("proxy")] {
        let both = [("db", "10.0.0.21 10.0.0.22"), ("db-1", "10.0.0.31 10.0.0.32")];
        check(&two_stacks(stack), &both);
    }
}

#[test]
fn the_own_stack_wins_on_a_later_network_and_over_a_plain_service() {
    let mut all = two_stacks(Some("c"));
    let own = service(2, 24, "c_db", &["db", "web"], Some("10.0.1.24"));
    all.services.push(ServiceRecord { stack: Some("c".to_owned()), ..own });
    check(&all, &[("db", "10.0.1.24"), ("web", "10.0.1.24"), ("db.back.end", "10.0.1.24")]);
    check(&all, &[("db.front", "10.0.0.21 10.0.0.22"), ("web.front", "10.0.0.2")]);
}

#[test]
fn an_alias_never_shadows_a_service_on_a_later_network() {
    let mut all = two_stacks(Some("blog"));
    all.services.push(service(1, 24, "shop_thief", &["vault"], Some("10.0.0.24")));
    all.services.push(service(2, 25, "vault", &[], Some("10.0.1.25")));
    all.endpoints.push(endpoint(1, 24, 24, "shop_thief.1", "10.0.0.34"));
    all.endpoints.push(endpoint(2, 25, 25, "vault.1", "10.0.1.35"));
    check(&all, &[("vault", "10.0.1.25"), ("tasks.vault", "10.0.1.35")]);
    check(&all, &[("vault.front", "10.0.0.24")]);
}

#[test]
fn a_private_alias_resolves_only_in_its_stacks() {
    let aliases = ["www.example.test", "*.pages.test"];
    for (stack, expected) in [
        (Some("shop"), "10.0.0.24"),
        (Some("depot"), "10.0.0.24"),
        (Some("proxy"), "forwarded"),
        (None, "forwarded"),
    ] {
        let mut all = two_stacks(stack);
        let [private, stacks] = [aliases, ["shop", "depot"]].map(|it| it.map(str::to_owned).into());
        all.services.push(ServiceRecord {
            stack: Some("shop".to_owned()),
            private_aliases: Some(Box::new(PrivateAliases::new(private, stacks))),
            ..service(1, 24, "shop_web", &aliases, Some("10.0.0.24"))
        });
        check(&all, &[("www.example.test", expected), ("x.pages.test", expected)]);
    }
}

#[test]
fn the_own_stack_is_invisible_on_networks_that_the_caller_lacks() {
    let mut all = two_stacks(Some("c"));
    let own = service(3, 24, "c_cache", &["cache"], Some("10.0.2.24"));
    all.services.push(ServiceRecord { stack: Some("c".to_owned()), ..own });
    all.endpoints.push(host("cache-1", 3, 24, 24, "10.0.2.34"));
    check(&all, &[("cache", "NXDOMAIN"), ("cache-1", "NXDOMAIN"), ("cache-1.other", "NXDOMAIN")]);
}

#[test]
fn a_host_name_leads_to_the_task_that_can_serve() {
    use EndpointState::{Draining, Ready, Starting};
    for (old, new, expected) in [
        (Ready, Starting, "10.0.0.41"),
        (Ready, Ready, "10.0.0.41 10.0.0.42"),
        (Draining, Starting, "10.0.0.42"),
        (Draining, Ready, "10.0.0.42"),
        (Draining, Draining, "10.0.0.41 10.0.0.42"),
    ] {
        let mut all = snapshot();
        all.endpoints.push(EndpointRecord { state: old, ..host("Db-2", 1, 41, 12, "10.0.0.41") });
        all.endpoints.push(EndpointRecord { state: new, ..host("db-2", 1, 42, 12, "10.0.0.42") });
        check(&all, &[("db-2", expected), ("db-2.front", expected), ("db-2.back.end", "NXDOMAIN")]);
    }
}

#[test]
fn a_host_name_never_shadows_a_service() {
    let mut all = two_stacks(Some("a"));
    for (id, name) in (41..).zip(["rr", "www", "web.front"]) {
        all.endpoints.push(host(name, 1, id, 12, "10.0.0.41"));
    }
    for (id, name) in (51..).zip(["a_db", "db", "db.front", "Web", "git.example.com"]) {
        all.endpoints.push(host(name, 1, id, 21, "10.0.0.51"));
    }
    check(&all, &[("rr", "10.0.1.21 10.0.1.22 fd00::6"), ("www", "10.0.0.2")]);
    check(&all, &[("web.front", "10.0.0.2"), ("a_db", "10.0.0.21")]);
    check(&all, &[("db", "10.0.0.21"), ("db.front", "10.0.0.21")]);
    check(&all, &[("web", "10.0.0.2"), ("git.example.com", "forwarded")]);
}

/// A service's alias, such as `auth.example.com`, may also be a public name. If the querying task
/// is not on the alias's network, the query must be forwarded upstream. Otherwise the answer would
/// depend on which other tasks run on the node, because a node knows only the aliases on its own
/// tasks' networks.
#[test]
fn a_dotted_name_on_another_network_hides_nothing() {
    let mut all = snapshot();
    let aliases = ["auth.example.com", "*.apps.example.com"];
    all.services.push(service(3, 31, "proxy", &aliases, Some("10.0.2.31")));
    for name in ["auth.example.com", "x.apps.example.com"] {
        check(&all, &[(name, "forwarded"), (&format!("{name}.other"), "NXDOMAIN")]);
    }
}

#[test]
fn missing_names_are_forwarded_only_in_the_listed_domains() {
    let mut all = snapshot();
    let hidden_by = |all: &Snapshot, name| Index::new(all).hidden_by(client(), name);
    check(&all, &[("git.front", "NXDOMAIN")]);
    assert_eq!(hidden_by(&all, "git.front").as_deref(), Some("front"));
    for name in ["git", "front", "tasks.git.front", "web.front", "git.example.test"] {
        assert_eq!(hidden_by(&all, name), None, "{name}");
    }

    all.forward_domains = ["front", "git.back.end", "nd"].map(str::to_owned).into();
    for name in ["Git.Front", "_ldap._tcp.front", "git.back.end"] {
        check(&all, &[(name, "forwarded")]);
        assert_eq!(hidden_by(&all, name), None, "{name}");
    }
    check(&all, &[("web.front", "10.0.0.2"), ("db.back.end", "NXDOMAIN"), ("git", "NXDOMAIN")]);
    check(&all, &[("tasks.git.front", "NXDOMAIN")]);

    all.tasks[0].forward = false;
    check(&all, &[("git.front", "NXDOMAIN")]);
}

fn dotted(name: &str, stack: Option<&str>) -> Option<Box<DottedHostname>> {
    let stacks = stack.map(|stack| [stack.to_owned()].into());
    Some(Box::new(DottedHostname { name: name.to_owned(), stacks }))
}

#[test]
fn a_dotted_host_name_resolves_for_its_audience_and_takes_no_cluster_name() {
    for (name, stack, expected) in [
        ("mq1.mq.test", None, "10.0.0.41"),
        ("mq1.mq.test", Some("a"), "10.0.0.41"),
        ("mq1.mq.test", Some("b"), "forwarded"),
        ("mq1.front", None, "10.0.0.41"),
        ("mq1.back.end", None, "NXDOMAIN"),
        ("web.front", Some("a"), "10.0.0.2"),
        ("tasks.nosuch", None, "NXDOMAIN"),
        ("x.db.test", None, "10.0.0.21"),
    ] {
        let mut all = two_stacks(Some("a"));
        let task = host(name, 1, 41, 12, "10.0.0.41");
        all.endpoints.push(EndpointRecord { dotted_hostname: dotted(name, stack), ..task });
        check(&all, &[(name, expected), ("mq.test", "forwarded")]);
    }
}

#[test]
fn a_containers_host_name_hides_no_task_on_a_later_network() {
    let mut all = snapshot();
    let mut container = endpoint(1, 41, 0, "box", "10.0.0.41");
    container.aliases.push("box".to_owned());
    for named in [container, endpoint(2, 42, 13, "rr.4", "10.0.1.42")] {
        all.endpoints.push(EndpointRecord { dotted_hostname: dotted("mq1.test", None), ..named });
    }
    check(&all, &[("mq1.test", "10.0.1.42")]);
}

/// Everything that a task can learn from an index about these names and addresses.
fn answers(index: &Index, task: TaskId) -> Vec<String> {
    let client = index.client(task);
    let names = NAMES.iter().flat_map(|name| {
        ["", "tasks.", "x.", "_80._tcp."]
            .map(|prefix| format!("{prefix}{}", name.replace("*.", "")))
    });
    let mut all = Vec::new();
    for key in names.filter_map(|name| Key::from_text(&name)) {
        let key = key.as_bytes();
        let (found, targets) = (index.lookup(client, key), index.targets(client, key));
        let more = (index.is_parent_name(client, key), index.explain_invisible(client, key));
        all.push(format!("{}: {found:?} {targets:?} {more:?}", text(key)));
    }
    let addresses = (0..3).flat_map(|net| (0..16).map(move |host| [10, 0, net, host].into()));
    all.extend(addresses.map(|address| format!("{:?}", index.reverse(client, address))));
    all
}

const NAMES: [&str; 8] = ["s0", "s1", "s2", "db", "a.b.test", "*.b.test", "b.test", "db.n1"];

/// Makes a record or its removal from random numbers. Their ranges are small, so names collide.
fn change(numbers: [u8; 8]) -> (RecordKey, Option<Record>) {
    let [kind, net, id, name, other, stack, state, owner] = numbers.map(usize::from);
    let (net, [name, other]) = (net % 3, [name, other].map(|it| NAMES[it % NAMES.len()]));
    let stack = [None, Some("a"), Some("b")][stack % 3];
    let record = match kind % 8 {
        0 => Record::Network(network(net as u128, &format!("n{net}"), &format!("10.0.{net}.0/24"))),
        1..=3 => {
            let (id, vip) = (id % 3, format!("10.0.{net}.{}", id % 3));
            let vip = (state % 2 == 0).then_some(vip.as_str());
            let port = PortSpec { protocol: Protocol::Tcp, target: 80, published: 8000 };
            let private = PrivateAliases::new([other.to_owned()].into(), ["b".to_owned()].into());
            Record::Service(ServiceRecord {
                stack: stack.map(str::to_owned),
                ports: Vec::from_iter((owner % 2 == 0).then_some(port)),
                private_aliases: (owner % 3 == 0).then(|| Box::new(private)),
                ..service(net as u128, id as u128, NAMES[id], &[name, other], vip)
            })
        }
        _ => {
            use EndpointState::{Draining, Ready, Starting};
            let (id, service) = (1 + id as u64 % 6, owner as u128 % 3);
            Record::Endpoint(EndpointRecord {
                state: [Starting, Ready, Ready, Draining][state % 4],
                hostname: stack.map(|_| name.to_owned()),
                dotted_hostname: dotted(other, stack),
                aliases: Vec::from_iter((kind % 8 == 7).then(|| other.to_owned())),
                ..endpoint(net as u128, id, service, "t", &format!("10.0.{net}.{}", 3 + id))
            })
        }
    };
    (record.key(), (kind / 8 % 4 != 0).then_some(record))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// Every name is queried between the changes, so that a stale answer would show.
    #[test]
    fn changes_lead_to_the_same_answers_as_a_new_snapshot(
        steps in prop::collection::vec(any::<[u8; 8]>(), 40),
    ) {
        let (task, mut node) = (TaskId::from_bits(1), snapshot().without_records());
        node.tasks.truncate(1);
        node.tasks[0].task = task;
        node.tasks[0].networks = [0, 1].map(NetworkId::from_bits).into();
        let (mut index, mut records) = (Index::new(&node), RecordSet::default());
        let networks = (0..3).map(|net| [8, net, 0, 0, 0, 0, 0, 0]);
        for (key, record) in networks.chain(steps).map(change) {
            records.remove(key);
            record.into_iter().for_each(|record| records.insert(record));
            index.apply(Changes::new(&records, [key]));
            let whole = node.clone().with_records(&records);
            prop_assert_eq!(answers(&index, task), answers(&Index::new(&whole), task));
            prop_assert_eq!(serde_json::to_string(&index.saved())?, serde_json::to_string(&whole)?);
        }
    }
}
