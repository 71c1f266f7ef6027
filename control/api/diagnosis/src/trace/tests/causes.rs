//! Tests that a trace points out these causes of trouble:
//! - A firewall chain dropped the packet.
//! - The destination address lies inside one of the sender's own subnets.
//! - The destination name is an alias of several services.
//! - The task dropped the packet.

use mesh_types::trace::FirewallDrop;

use super::*;

/// Builds the trace of a test packet that the task `front.1` sends to `to`. Only the first BPF
/// program on the path reports the packet, and its verdict is `action`.
fn one_step(to: &str, kind: Kind, action: Action, firewalls: &Firewalls) -> Trace {
    let sent = packet(kind, ("172.30.0.9:40000", to), (Mac::from(endpoint(1)), Mac::GATEWAY));
    let mut steps = [event((1, 1, Place::Task), (sent, sent), action, &[])];
    let [name, what, remedy] =
        [if kind == Kind::Arp { "arp" } else { "gateway_peer" }, "", ""].map(str::to_owned);
    steps[0].sighting.reason = (action == Action::Drop).then_some(Reason { name, what, remedy });
    let (directory, plan) = (&cluster(), &plan("front.1", to).unwrap());
    let (journey, watched) = (Journey::starting_at(&steps[0], &steps), [node(1)].into());
    Evidence { directory, plan, journey, probed: true, probe_result: None, watched, firewalls }
        .describe()
}

#[test]
fn a_chain_is_blamed_only_for_the_traced_packet() {
    let server = "198.51.100.7:5432";
    let drop = |src: &str, dst: &str| {
        let (src, dst) = (src.parse().unwrap(), dst.parse().unwrap());
        let (table, chain) = ("ip filter".to_owned(), "FORWARD".to_owned());
        Some(vec![FirewallDrop { src, dst, table, chain, handle: Some(4) }])
    };
    let named = "n1 dropped the packet: table ip filter, chain FORWARD, by the rule with handle 4";
    for (at, report, expected) in [
        (1, drop("172.30.0.9:40000", server), named),
        (1, drop("192.0.2.1:40000", server), named),
        (1, drop(server, "172.30.0.9:40000"), "n1 dropped the answer"),
        (1, drop("172.30.0.9:40001", server), "did not forward the packet"),
        (2, drop("172.30.0.9:40000", server), "nftables reported no drop"),
        (1, None, "forward chain"),
    ] {
        let mut firewalls = Firewalls::default();
        firewalls.add(node(at), report);
        let trace = one_step(server, Kind::Syn, Action::Pass, &firewalls);
        assert!(trace.summary.contains(expected) || trace.advice.contains(expected), "{trace:?}");
        assert_eq!(trace.result, TraceResult::Lost);
    }
}

#[test]
fn the_subnet_that_hides_an_address_is_named() {
    let trace = |to| one_step(to, Kind::Arp, Action::Drop, &Firewalls::default());
    assert!(trace("10.0.1.99:80").summary.contains("10.0.1.0/24, the subnet of network app"));
    let on_gw0 = one_step("172.30.1.1:80", Kind::Syn, Action::Drop, &Firewalls::default());
    assert!(on_gw0.summary.contains("172.30.0.0/20, the cluster's gateway range"));
    let taken = trace("10.0.1.12:80");
    assert!(!taken.advice.contains("hides") && taken.notes[0].contains("network app"), "{taken:?}");
    assert_eq!(plan("front.1", "10.0.2.99:80").unwrap().subnet, None);
}

#[test]
fn an_alias_names_either_end_and_is_flagged_when_shared() {
    assert_eq!(plan("www", "front:80").unwrap().from, "web.1 on n2");
    assert_eq!(plan("n1", "www").unwrap().port, 8080);
    assert_eq!(plan("front.1", "www:80").unwrap().shared_alias, None);
    let mut directory = cluster();
    directory.services[0].networks[0].aliases = vec!["WWW".into(), "web".into()];
    let shared = plan_in(&directory, "front.1", "www:80", None).unwrap();
    assert!(shared.shared_alias.unwrap().contains("front, web share the alias www on network app"));
    assert_eq!(plan_in(&directory, "front.1", "web:80", None).unwrap().addresses, [ip("10.0.1.2")]);
    assert!(plan_in(&directory, "www", "n1", None).unwrap_err().contains("front, web"));
}

#[test]
fn a_task_that_drops_has_neither_received_nor_accepted() {
    use TraceResult::{Answered, Delivered, Unanswered, Unknown};
    for (to, counter, percent, result, words) in [
        ("web:80/udp", "udp_drops", 100.0, Unanswered, "a UDP buffer is full"),
        ("web:80/udp", "undelivered", 100.0, Unanswered, "none of its sockets"),
        ("web:80/udp", "undelivered", 0.01, Unknown, "rarely"),
        ("web:80/udp", "accept_overflows", 100.0, Delivered, "sent no answer"),
        ("web:80", "accept_overflows", 100.0, Unanswered, "accept queue is full"),
        ("web:80", "accept_overflows", 100.0, Answered, "did not answer; another task accepted"),
    ] {
        let macs = (Mac::from(endpoint(1)), Mac::from(endpoint(2)));
        let sent = packet(Kind::Syn, ("10.0.1.11:40000", "10.0.1.12:80"), macs);
        let steps = [event((1, 1, Place::Task), (sent, sent), Action::Redirect, &[])];
        let evidence = Evidence {
            directory: &cluster(),
            plan: &plan("front.1", to).unwrap(),
            journey: Journey::starting_at(&steps[0], &steps),
            probed: true,
            probe_result: (result == Answered).then_some(&ProbeResult::Answer),
            watched: [node(1)].into(),
            firewalls: &Firewalls::default(),
        };
        let counters = serde_json::json!({"Tasks": [{
            "ID": evidence.plan.tasks.last().unwrap().to_string(),
            "Counters": [{"Name": counter, "Value": 0.3, "Percent": percent}],
        }]});
        let counters = serde_json::from_value(counters).unwrap();
        let trace = evidence.with_symptoms(evidence.describe(), &counters);
        assert!(trace.result == result && trace.summary.contains(words), "{trace:?}");
    }
}
