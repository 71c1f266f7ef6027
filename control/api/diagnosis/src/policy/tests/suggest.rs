//! Tests the network policy labels that `policy suggest` derives from observed flows.

use mesh_api::{Flow, FlowPeer, FlowViolation, SuggestedPolicy};
use proptest::{collection::vec, prelude::*, sample::select};

use super::*;
use crate::policy::suggest::{Names, limit_to_age, suggest};

/// Builds the source or the destination of a flow from its name. An empty name is the catch-all
/// peer under which a node sums up the external addresses that it does not track individually.
fn peer(name: &str) -> FlowPeer {
    let kind = match name {
        "box" => Kind::Attachment,
        "own-node" | "n2" => Kind::Node,
        _ if name.is_empty() || name.parse::<IpAddr>().is_ok() => Kind::Outside,
        _ => Kind::Service,
    };
    let address = (name == "n2").then(|| IpAddr::from([192, 0, 2, 2]));
    FlowPeer { kind, name: name.to_owned(), address, ..FlowPeer::default() }
}

fn flow(from: &str, to: &str, port: u16) -> Flow {
    let (source, destination, protocol) = (peer(from), peer(to), "tcp".to_owned());
    Flow { source, destination, protocol, port: Some(port), connections: 3, ..Flow::default() }
}

fn forbidden(flow: Flow, label: &str, denied: u64) -> Flow {
    let by = FlowViolation { label: label.into(), audit: denied == 0, ..FlowViolation::default() };
    Flow { denied, forbidden_by: vec![by], ..flow }
}

/// The suggestions for `api`, `db` and `web`.
fn shop(all: &Workloads, flows: &[Flow]) -> [SuggestedPolicy; 3] {
    suggest(all, flows, &Names::new(), Some("shop")).try_into().unwrap()
}

#[track_caller]
fn assert_suggested(service: &SuggestedPolicy, values: &[&str], notes: &[&str]) {
    assert_eq!(Vec::from_iter(service.labels.values().map(String::as_str)), values);
    for note in notes {
        assert!(service.notes.iter().any(|it| it.contains(note)), "{note}: {service:?}");
    }
}

#[test]
fn a_stack_gets_short_names_in_audit_mode() {
    let flows = [
        flow("198.51.100.7", "shop_web", 80),
        flow("shop_web", "shop_api", 8000),
        flow("shop_web", "shop_api", 8001),
        Flow { connections: 0, ..flow("shop_api", "shop_db", 5432) },
        flow("shop_api", "blog_db", 5432),
        Flow { refused: 3, ..flow("shop_web", "shop_db", 22) },
        flow("removed", "shop_db", 5432),
    ];
    let [api, db, web] = shop(&cluster(), &flows);
    assert_suggested(&api, &["web:8000-8001", "blog_db:5432, db:5432", "audit"], &[]);
    assert_suggested(&db, &["api:5432", "none", "audit"], &["refused: web:22", "removed:5432"]);
    assert_suggested(&web, &["outside:80", "api:8000-8001", "audit"], &["seen: 198.51.100.7"]);
    let [.., idle] = shop(&cluster(), &[]);
    assert_suggested(&idle, &["outside:80", "none", "audit"], &["no outside client was seen"]);
}

#[test]
fn enforced_rules_stay_and_denied_calls_are_only_listed() {
    let mut all = cluster();
    label(&mut all, "shop_db", ALLOW_FROM, "api:5432");
    let denied = forbidden(flow("shop_web", "shop_db", 5432), ALLOW_FROM, 1);
    let flows = [denied, flow("backup", "shop_db", 5432), flow("shop_db", "box", 25)];
    let [_, db, web] = shop(&all, &flows);
    let notes = ["denied it: web:5432", "earlier: backup:5432", "set it to: container=box:25"];
    assert_suggested(&db, &["api:5432", "enforce"], &notes);
    assert_suggested(&web, &["outside:80", "none", "audit"], &["denied it: db:5432"]);
}

#[test]
fn ranges_and_dns_names_gain_only_what_was_audited() {
    let mut all = cluster();
    label(&mut all, "shop_web", ALLOW_FROM, "198.51.100.0/24:80");
    label(&mut all, "shop_web", ALLOW_TO, "example.com:443");
    label(&mut all, "shop_web", POLICY, "audit");
    let flows = [
        flow("", "shop_web", 80),
        forbidden(flow("203.0.113.1", "shop_web", 80), ALLOW_FROM, 0),
        flow("shop_web", "203.0.113.2", 443),
        forbidden(flow("shop_web", "203.0.113.3", 443), ALLOW_TO, 0),
    ];
    let values =
        ["198.51.100.0/24:80, 203.0.113.1:80", "example.com:443, 203.0.113.3:443", "audit"];
    assert_suggested(&shop(&all, &flows)[2], &values, &["or a range: 203.0.113.2:443"]);
}

#[test]
fn wide_rules_and_hidden_names_are_flagged() {
    let mut all = cluster();
    all.insert(Workload { kind: Kind::Service, name: "db".into(), ..Workload::default() });
    let mut flows =
        Vec::from_iter((1..20).map(|n| flow("shop_api", &format!("203.0.113.{n}"), 443)));
    flows.extend([flow("backup", "shop_api", 7), flow("shop_api", "db", 1)]);
    flows.push(Flow { port: None, ..flow("backup", "shop_api", 7) });
    let notes = ["too many ports", "too many addresses", "hides the name"];
    assert_suggested(&shop(&all, &flows)[0], &["backup:1-65535", "outside:443", "audit"], &notes);
}

#[test]
fn an_address_with_one_plain_name_is_suggested_by_that_name() {
    let (mut names, mut flows) = (Names::new(), Vec::new());
    for (n, known) in (1..).zip(["a.test", "a.test", "b.test c.test", "*.d.test any"]) {
        let address = IpAddr::from([203, 0, 113, n]);
        names.insert(("shop_api".into(), address), known.split(' ').map(String::from).collect());
        flows.push(flow("shop_api", &address.to_string(), 443));
    }
    let values = ["none", "203.0.113.3:443, 203.0.113.4:443, a.test:443", "audit"];
    let notes = ["a.test (203.0.113.1)", "203.0.113.3:443 (b.test, c.test)"];
    assert_suggested(&suggest(&cluster(), &flows, &names, Some("shop"))[0], &values, &notes);
}

#[test]
fn a_stack_was_not_watched_before_it_existed() {
    let nodes = [900, 50].map(|covered| mesh_api::FlowNode { covered, ..Default::default() });
    let (services, nodes) = (shop(&cluster(), &[]).into(), nodes.into());
    let mut all = mesh_api::PolicySuggestion { services, nodes, ..Default::default() };
    limit_to_age(&mut all, |name| Some(if name == "shop_db" { 10 } else { 100 }));
    assert_eq!([all.nodes[0].covered, all.nodes[1].covered], [100, 50]);
    assert_eq!([0, 1].map(|it| all.services[it].notes.concat().contains("newer")), [false, true]);
}

fn any_flow() -> impl Strategy<Value = Flow> {
    let others = ["own-node", "n2", "", "198.51.100.7", "2001:db8::1:7"];
    let ends = (select(NAMES.to_vec()), select([&NAMES[..], &others[..]].concat()), any::<bool>());
    let ports = (select(vec!["tcp", "udp", "sctp"]), proptest::option::weighted(0.9, 78..83u16));
    (ends, ports, 0..3u64).prop_map(|((a, b, is_swapped), (protocol, port), connections)| {
        let base = if is_swapped { flow(b, a, 0) } else { flow(a, b, 0) };
        Flow { protocol: protocol.to_owned(), port, connections, ..base }
    })
}

fn apply(all: &mut Workloads, flows: &[Flow]) -> Vec<mesh_api::Map> {
    let services = suggest(all, flows, &Names::new(), None);
    for it in &services {
        it.labels.iter().for_each(|(key, value)| label(all, &it.service, key, value));
    }
    services.into_iter().map(|it| it.labels).collect()
}

proptest! {
    #[test]
    fn enforcing_the_suggestion_allows_every_flow_that_passed(flows in vec(any_flow(), 0..30)) {
        let mut all = cluster();
        let first = apply(&mut all, &flows);
        prop_assert_eq!(apply(&mut all, &flows), first, "a second suggestion adds nothing");
        NAMES[..5].iter().for_each(|name| label(&mut all, name, POLICY, "enforce"));
        for flow in &flows {
            let [from, to] = [&flow.source, &flow.destination].map(|end| match end.kind {
                Kind::Outside if end.name.is_empty() => "203.0.113.99".to_owned(),
                Kind::Outside => format!("[{}]", end.name),
                _ => end.name.clone(),
            });
            let to = format!("{to}:{}/{}", flow.port.unwrap_or(40_000), flow.protocol);
            let answer = check(&all, &from, &to).unwrap();
            prop_assert_eq!(answer.result, Allowed, "{:?}", answer);
        }
        for port in 77..84 {
            let was_seen = flows.iter().any(|it| {
                (&*it.source.name, &*it.destination.name, &*it.protocol) == ("box", "backup", "tcp")
                    && it.port.is_none_or(|seen| seen == port)
            });
            let answer = check(&all, "box", &format!("backup:{port}")).unwrap();
            prop_assert_eq!(answer.result == Allowed, was_seen);
        }
    }
}
