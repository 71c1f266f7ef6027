//! Tests `policy check`, and defines the sample cluster that the network policy tests share.

mod suggest;

use std::net::IpAddr;

use mesh_api::{
    FlowPeerKind as Kind,
    PolicyResult::{Allowed, Audited, Denied},
};
use mesh_types::{
    NetworkId, NodeId, Protocol, ServiceId,
    policy::{ALLOW_FROM, ALLOW_TO, Direction, POLICY, ResolvedRule, Rule, RulePeer, parse_rules},
    spec::PortSpec,
    traffic::Identity,
};

use super::{
    check::check,
    workloads::{Workload, Workloads},
};

const NAMES: [&str; 6] = ["shop_web", "shop_api", "shop_db", "blog_db", "backup", "box"];

/// A cluster with the nodes n1 (192.0.2.1) and n2 (192.0.2.2), in which all workloads of [`NAMES`]
/// run on n1.
///
/// The Nth workload, counted from 1, has the service id N and the address 10.0.1.N. `shop_web`
/// publishes 8080:80, `blog_db` is alone on its network, and `box` is an attached container.
pub(crate) fn cluster() -> Workloads {
    let mut all = Workloads::default();
    for n in [1u8, 2] {
        let addresses = [IpAddr::from([192, 0, 2, n]); 2];
        all.nodes.insert(NodeId::from_bits(n.into()), (format!("n{n}"), addresses));
    }
    let port = PortSpec { protocol: Protocol::Tcp, target: 80, published: 8080 };
    for (n, name) in (1u8..).zip(NAMES) {
        all.insert(Workload {
            identity: Identity::of_service(ServiceId::from_bits(n.into())),
            kind: if name == "box" { Kind::Attachment } else { Kind::Service },
            name: name.to_owned(),
            stack: name.split_once('_').map(|(stack, _)| stack.to_owned()),
            networks: [NetworkId::from_bits((name == "blog_db").into())].into(),
            nodes: [NodeId::from_bits(1)].into(),
            addresses: vec![IpAddr::from([10, 0, 1, n])],
            ports: (n == 1).then_some((port, None)).into_iter().collect(),
            ..Workload::default()
        });
    }
    all
}

/// Sets one of a service's policy labels.
pub(crate) fn label(all: &mut Workloads, service: &str, key: &str, text: &str) {
    let mut owner = all.named(Kind::Service, service).unwrap().clone();
    let resolve = |rule: Rule| {
        let found = match &rule.peer {
            RulePeer::Service(name) => all.service(name, owner.stack.as_deref()),
            RulePeer::Container(name) => all.named(Kind::Attachment, name),
            _ => None,
        };
        ResolvedRule { workloads: found.iter().map(|it| it.identity).collect(), rule }
    };
    let rules =
        |direction| parse_rules(text, direction).unwrap().into_iter().map(resolve).collect();
    match key {
        ALLOW_FROM => owner.policy.inbound = Some(rules(Direction::Inbound)),
        ALLOW_TO => owner.policy.outbound = Some(rules(Direction::Outbound)),
        _ => owner.policy.mode = text.parse().unwrap(),
    }
    all.insert(owner);
}

fn closed() -> Workloads {
    let mut all = cluster();
    label(&mut all, "shop_db", ALLOW_FROM, "api:5432, container=box, 10.0.0.0/8");
    label(&mut all, "shop_web", ALLOW_FROM, "198.51.100.0/24:80, own-node:80, api:80");
    label(&mut all, "shop_api", ALLOW_TO, "db:5432, *.example.com:443, 192.0.2.0/24:8080");
    label(&mut all, "backup", ALLOW_TO, "own-node:22");
    label(&mut all, "backup", POLICY, "audit");
    all
}

#[test]
fn both_ends_decide_for_every_kind_of_peer() {
    let all = closed();
    for (from, to, ends) in [
        ("api", "db:5432", &[Allowed, Allowed][..]),
        ("api", "db:5432/udp", &[Denied, Denied]),
        ("api", "blog_db:5432", &[Denied, Allowed]),
        ("db", "api:1", &[Allowed, Allowed]),
        ("10.0.1.1", "shop_db:5432", &[Allowed, Denied]),
        ("box", "shop_db", &[Allowed, Allowed]),
        ("backup", "shop_db:5432", &[Audited, Denied]),
        ("backup", "n1:22", &[Allowed]),
        ("backup", "n2:22", &[Audited]),
        ("api", "pay.example.com:443", &[Allowed]),
        ("api", "example.com:443", &[Denied]),
        ("198.51.100.7", "web:80", &[Allowed]),
        ("198.51.100.7", "web:8080", &[Allowed]),
        ("web", "tasks.db:5432", &[Allowed, Denied]),
        ("198.51.100.7", "n2:8080", &[Allowed]),
        ("2001:db8::1:7", "web:80", &[Denied]),
        ("own-node", "web:80", &[Allowed]),
        ("n2", "n2:8080", &[Allowed]),
        ("n1", "n2:8080", &[Denied]),
        // `api` runs on n1, so only n1 knows that `api` is the caller. n2 sees just n1's address,
        // which the rules of `web` do not allow.
        ("api", "n1:8080", &[Allowed, Allowed]),
        ("api", "n2:8080", &[Allowed, Denied]),
    ] {
        let answer = check(&all, from, to).unwrap();
        assert_eq!(Vec::from_iter(answer.ends.iter().map(|it| it.result)), ends, "{answer:?}");
        assert_eq!(Some(&answer.result), ends.iter().max(), "{answer:?}");
    }
    assert_eq!(check(&all, "api", "db:5432").unwrap().ends[1].rule, "api:5432");
}

#[test]
fn the_printed_fix_allows_the_connection_and_keeps_the_other_rules() {
    for (from, to) in [
        ("backup", "shop_db:53/udp"),
        ("2001:db8::7", "web:80"),
        ("api", "example.org:443"),
        ("api", "own-node:22"),
        ("api", "n2:8080"),
        ("api", "box"),
    ] {
        let mut all = closed();
        let answer = check(&all, from, to).unwrap();
        assert_eq!(answer.result, Denied, "{answer:?}");
        for end in answer.ends.iter().filter(|end| end.result != Allowed) {
            label(&mut all, &end.workload, &end.label, end.fix.rsplit('\'').nth(1).unwrap());
        }
        assert_eq!(check(&all, from, to).unwrap().result, Allowed, "{answer:?}");
        assert_eq!(check(&all, "api", "db:5432").unwrap().result, Allowed);
    }
}

#[test]
fn notes_mention_other_factors() {
    for (from, to, note) in [
        ("web", "blog_db:5432", "share no network"),
        ("api", "web:8080", "check shop_web:80"),
        ("198.51.100.7", "api:80", "does not publish 80"),
        ("api", "203.0.113.9:443", "`*.example.com:443` may still allow"),
        ("api", "db", "checks a ping"),
    ] {
        let notes = check(&closed(), from, to).unwrap().notes;
        assert!(notes.len() == 1 && notes[0].contains(note), "{notes:?}");
    }
}

#[test]
fn an_end_that_is_unknown_or_not_one_peer_is_refused() {
    for (from, to, expected) in [
        ("backup", "db:5432", "shop_db, blog_db"),
        ("apo", "web:80", "apo not found"),
        ("stack=shop", "web:80", "many peers"),
        ("198.51.100.0/24", "web:80", "many peers"),
        ("example.com", "web:80", "give its address"),
        ("api", "web:80-90", "the server with one"),
        ("api", "web:http", "is not a port"),
        ("198.51.100.7", "203.0.113.9:80", "no rule applies"),
    ] {
        let message = check(&closed(), from, to).unwrap_err().to_string();
        assert!(message.contains(expected), "{message}");
    }
}
