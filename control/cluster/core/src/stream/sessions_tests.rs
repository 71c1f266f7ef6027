//! Tests which sessions a write wakes, and which revisions count as applied.

use super::*;
use crate::{
    command::Command,
    fixtures::{Bench, network, node_id, service},
};

/// Five nodes that have applied everything.
fn start(bench: &Bench) -> (Sessions, Vec<SessionId>) {
    let mut sessions = Sessions::default();
    sessions.advance(&bench.store);

    let mut ids = Vec::new();
    for node in (1..=5).map(node_id) {
        let id = sessions.open(node, Revision::MIN, BTreeSet::new());
        assert!(sessions.next_update(id, &bench.store).unwrap().is_awaited);
        sessions.acknowledge(node, bench.store.revision);
        ids.push(id);
    }
    (sessions, ids)
}

#[test]
fn a_drain_wakes_and_awaits_only_the_nodes_on_its_network() {
    let mut bench = Bench::with_nodes(5);
    let app = bench.create_network(1, network("app", None));
    let web = bench.create_service(1, service("web", 2, &[app]));
    bench.run();
    let hosts: BTreeSet<_> = bench.live(web).iter().filter_map(|task| task.node).collect();
    let (mut sessions, _) = start(&bench);

    bench.update_service(web, |spec| spec.mode = ServiceMode::Replicated { replicas: 1 }).unwrap();
    bench.round();
    let woken = sessions.advance(&bench.store);
    assert_eq!(BTreeSet::from_iter(woken.iter().map(|id| id.node)), hosts);

    let revision = bench.store.revision;
    let done = |sessions: &Sessions| sessions.applied().filter(|(_, at)| *at == revision).count();
    for (index, id) in woken.into_iter().enumerate() {
        assert!(sessions.next_update(id, &bench.store).unwrap().is_awaited);
        assert_eq!(done(&sessions), 3 + index, "sent is not applied");
        sessions.acknowledge(id.node, revision);
    }
    assert_eq!(done(&sessions), 5);
}

#[test]
fn sessions_share_one_copy_of_a_record() {
    let mut bench = Bench::with_nodes(5);
    let (mut sessions, ids) = start(&bench);
    bench.create_network(1, network("app", None));
    assert_eq!(sessions.advance(&bench.store), ids);

    let first = sessions.next_update(ids[0], &bench.store).unwrap();
    let second = sessions.next_update(ids[1], &bench.store).unwrap();
    assert!(Arc::ptr_eq(&first.upserts[0], &second.upserts[0]));
}

#[test]
fn a_higher_level_sends_all_records_again() {
    let mut bench = Bench::at_level(5, Level::OLDEST);
    let (mut sessions, ids) = start(&bench);

    bench.apply(Command::RaiseLevel(Level::OWN)).unwrap();
    assert_eq!(sessions.advance(&bench.store).len(), 5);
    let delta = sessions.next_update(ids[0], &bench.store).unwrap().delta;
    assert!(delta.reset.contains(&Scope::Cluster));
}
