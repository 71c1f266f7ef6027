//! Tests that a trace names the rules that denied or audited its packet.

use mesh_api::FlowPeerKind;
use mesh_types::{
    policy::{ALLOW_FROM, ALLOW_TO, POLICY},
    traffic::Identity,
};

use super::*;
use crate::policy::{tests::label, workloads::Workload};

/// The test cluster with policy rules: `front` may connect to nothing, and `web` accepts
/// connections only from `db`.
fn with_rules() -> Directory {
    let mut directory = cluster();
    for (service, party) in directory.services.iter().zip(&directory.parties) {
        directory.workloads.insert(Workload {
            identity: Identity::of_service(service.id),
            kind: FlowPeerKind::Service,
            name: service.name.clone(),
            endpoints: vec![party.interfaces[0].endpoint],
            addresses: [&service.networks[0].vips[..], &party.interfaces[0].addresses[..]].concat(),
            ports: service.ports.iter().map(|port| (*port, None)).collect(),
            ..Workload::default()
        });
    }
    label(&mut directory.workloads, "front", ALLOW_TO, "none");
    label(&mut directory.workloads, "web", ALLOW_FROM, "db:80");
    directory
}

fn traced(directory: &Directory, (from, to): (&str, &str), steps: &[NodeEvent]) -> Trace {
    let (plan, firewalls) = (&plan_in(directory, from, to, None).unwrap(), &Firewalls::default());
    let (journey, watched) = (Journey::starting_at(&steps[0], steps), [node(1), node(2)].into());
    Evidence { directory, plan, journey, probed: false, probe_result: None, watched, firewalls }
        .describe()
}

#[test]
fn a_denial_names_the_label_its_rules_and_the_missing_rule() {
    let outbound = ("policy_outbound", "front's mesh.allow-to is `none`");
    let inbound = ("policy_inbound", "web's mesh.allow-from (db:80)");
    for (from, to, place, (counter, summary), rules) in [
        ("10.0.1.11", "10.0.1.2:80", Place::Task, outbound, "--allow-to 'web:80' front"),
        ("10.0.1.11", "10.0.1.2:80", Place::Task, inbound, "--allow-from 'db:80, front:80' web"),
        ("10.0.1.11", "203.0.113.9:443", Place::Task, outbound, "'203.0.113.9:443'"),
        ("10.0.1.11", "192.0.2.1:22", Place::Task, outbound, "'own-node:22'"),
        ("10.0.1.11", "192.0.2.1:8080", Place::Task, inbound, "'db:80, front:80'"),
        ("192.0.2.1", "192.0.2.1:8080", Place::Loopback, inbound, "'db:80, own-node:80'"),
        ("198.51.100.7", "192.0.2.1:8080", Place::LinkIn, inbound, "'db:80, 198.51.100.7:80'"),
    ] {
        let macs = (Mac::from(endpoint(1)), Mac::from(endpoint(2)));
        let syn = packet(Kind::Syn, (&format!("{from}:40000"), to), macs);
        let mut step = event((1, 1, place), (syn, syn), Action::Drop, &[counter]);
        let [name, what, remedy] = [counter, "", ""].map(str::to_owned);
        step.sighting.reason = Some(Reason { name, what, remedy });
        let trace = traced(&with_rules(), (from, to), &[step]);
        assert!(trace.summary.contains(summary) && trace.advice.contains(rules), "{trace:?}");
    }
}

#[test]
fn an_audited_packet_is_answered_with_one_note_for_each_end() {
    let (mut directory, mut steps) = (with_rules(), call());
    ["front", "web"]
        .into_iter()
        .for_each(|name| label(&mut directory.workloads, name, POLICY, "audit"));
    assert_eq!(traced(&directory, ("front.1", "web:80"), &steps).notes.len(), 0);
    steps.iter_mut().for_each(|step| step.sighting.counted.push("policy_audited".into()));
    let trace = traced(&directory, ("front.1", "web:80"), &steps);
    assert_eq!((trace.result, trace.notes.len()), (TraceResult::Answered, 2), "{trace:?}");
    assert!(trace.notes[1].contains("add `front:80` to web's mesh.allow-from"), "{trace:?}");
}

#[test]
fn an_answer_is_followed_through_the_filter_of_its_task() {
    let (task, host) = ("172.30.0.9:40000", "192.0.2.1:22");
    let syn = packet(Kind::Syn, (task, host), (Mac::from(endpoint(1)), Mac::GATEWAY));
    let answer = packet(Kind::SynAck, (host, task), (Mac::GATEWAY, Mac::from(endpoint(1))));
    let steps = [
        event((1, 1, Place::Task), (syn, syn), Action::Pass, &["to_host"]),
        event((1, 2, Place::ToTask), (answer, answer), Action::Pass, &[]),
    ];
    let trace = traced(&cluster(), ("front.1", host), &steps);
    assert_eq!(trace.result, TraceResult::Answered);
    assert_eq!(trace.steps[1].decision, "delivered to front.1");
}
