//! Tests the choice of a manager, and the size and pace of an idle session's messages.

use std::{collections::BTreeMap, time::Duration};

use mesh_control::{level::Level, model::Role};
use mesh_types::Revision;
use tokio::time::Instant;

use super::*;
use crate::messages::{NodeUpdate, ReportRequest, ReportResponse};

const NODE: NodeId = NodeId::from_bits(7);

fn revision(number: u64) -> Revision {
    Revision::new(number).unwrap()
}

fn whole(acked: u64) -> ReportRequest {
    ReportRequest {
        acked: revision(acked),
        reached: (1..=32).map(NodeId::from_bits).collect(),
        missed: Some(Vec::new()),
        daemon: Some(u64::MAX),
        level: Level::OWN,
        ..ReportRequest::default()
    }
}

#[test]
fn every_order_of_the_managers_is_equally_common() {
    let managers = [1_u8, 2, 3].map(|number| ManagerAddress {
        node: NodeId::from_bits(number.into()),
        number: NodeNumber::MIN,
        address: ([192, 0, 2, number], 2377).into(),
        private: None,
    });

    let mut orders: BTreeMap<Vec<SocketAddr>, usize> = BTreeMap::new();
    for node in (10..6010).map(NodeId::from_bits) {
        *orders.entry(candidates(&managers, node)).or_default() += 1;
    }
    assert!(orders.values().all(|count| (880..1120).contains(count)), "{orders:?}");

    for manager in managers {
        assert_eq!(candidates(&managers, manager.node)[0], manager.address);
    }
}

#[test]
fn a_heartbeat_is_short_only_while_the_manager_can_restore_it() {
    let now = Instant::now();
    let mut sender = Heartbeats::new(now);
    let mut manager = KeptHeartbeats::default();
    let kept = ReportResponse { kept: true, ..ReportResponse::default() };
    assert!(manager.restore(NODE, Role::Worker, &mut sender.send(whole(5), now)));
    sender.answered(&kept);

    let mut short = sender.send(whole(6), now);
    assert!(rmp_serde::to_vec_named(&short).unwrap().len() < 56);
    assert!(!KeptHeartbeats::default().restore(NODE, Role::Worker, &mut short));
    assert!(!manager.restore(
        NODE,
        Role::Worker,
        &mut ReportRequest { daemon: Some(1), ..short.clone() }
    ));
    assert!(manager.restore(NODE, Role::Worker, &mut short));
    assert_eq!(short, whole(6));

    let mut large = ReportRequest { reached: vec![NODE; 20_000], ..whole(6) };
    assert!(!manager.restore(NODE, Role::Worker, &mut large));

    assert!(!sender.send(whole(6), now).same, "the answer was lost");
    sender.answered(&ReportResponse::default());
    assert!(!sender.send(whole(6), now).same, "the manager has kept no copy");
    sender.answered(&kept);
    assert!(!sender.send(ReportRequest { missed: Some(vec![NODE]), ..whole(6) }, now).same);
}

#[test]
fn a_slow_node_sends_at_once_what_is_awaited() {
    let now = Instant::now();
    let mut sender = Heartbeats::new(now);
    sender.send(whole(5), now);
    sender.answered(&ReportResponse { kept: true, slow: true, ..ReportResponse::default() });

    assert!(!sender.is_due(&whole(9), revision(5), now + Duration::from_secs(4)));
    assert!(sender.is_due(&whole(5), revision(5), sender.deadline()));
    assert!(!sender.is_due(&whole(5), revision(9), now), "nothing is applied yet");
    assert!(sender.is_due(&whole(9), revision(9), now));

    let missed = ReportRequest { missed: Some(vec![NODE]), ..whole(5) };
    assert!(sender.is_due(&missed, revision(5), now));
}

#[test]
fn a_keepalive_is_small() {
    let keepalive = EncodedUpdate::new(&NodeUpdate::default(), &[]).unwrap();
    assert!(keepalive.0.len() < 56);
}

#[test]
fn workers_name_each_peer_equally_often() {
    let all = BTreeSet::from_iter((1..=100).map(|number| NodeNumber::new(number).unwrap()));
    let reports = Vec::from_iter(all.iter().map(|own| reached_to_report(*own, &all)));

    for peer in &all {
        assert_eq!(reports.iter().filter(|report| report.contains(peer)).count(), REACHED_MAX);
    }
}
