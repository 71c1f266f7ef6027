//! Tests which backend gets a connection: affinity, and the preference for backends near the
//! caller.

use std::{
    collections::BTreeSet,
    net::IpAddr,
    time::{Duration, Instant},
};

use mesh_net_types::{
    balance::{AFFINITY_LABEL, AFFINITY_TIMEOUT_LABEL, ALGORITHM_LABEL, PREFER_LABEL},
    record::{EndpointState, Record},
};

use super::{Fixture, reassigned::BLOG, request_both};
use crate::{
    cluster::{Cluster, Overlay},
    family::Family::{self, V4, V6},
    host::eventually,
    net::Server,
    node::node,
};

/// Round-robin, so a client without affinity reaches every backend.
const IN_TURN: (&str, &str) = (ALGORITHM_LABEL, "round-robin");
const AFFINITY: (&str, &str) = (AFFINITY_LABEL, "client-ip");

/// A client, and the address and port that it calls.
type Call = (&'static str, IpAddr, u16);

fn add_backend(cluster: &mut Cluster, name: &'static str, on: u64, id: u64) -> Server {
    cluster.add_task(name, on, id, true);
    cluster.settle();
    Server::start_dual(name, &cluster.netns(name), 80)
}

/// Opens eight flows, and returns the names of the backends that answered, joined as in `a+b`.
fn backends(cluster: &Cluster, (from, to, port): Call) -> String {
    let answers = (0..4).flat_map(|_| request_both(cluster, from, to, port));
    let names: BTreeSet<_> = answers.map(|answer| answer.server).collect();
    Vec::from_iter(names).join("+")
}

/// Two calls for which node 2 picks the backend: one to the VIP, and one to a published port.
fn calls(family: Family) -> [Call; 2] {
    [("d", family.vip(), 80), ("client", family.node(2), 8080)]
}

#[test]
fn a_client_keeps_its_backend_while_that_is_ready() {
    let Fixture { cluster, .. } = &mut Fixture::new("affinity", Overlay::DualStack);
    let assert_all_reach = |cluster: &Cluster, backend: &str, when: &str| {
        for call in Family::BOTH.into_iter().flat_map(calls) {
            assert_eq!(backends(cluster, call), backend, "{call:?}, {when}");
        }
    };
    cluster.label(&[IN_TURN, AFFINITY]);
    cluster.settle();
    assert_all_reach(cluster, "a", "with one backend");
    let _b = add_backend(cluster, "b", 2, 2);
    assert_all_reach(cluster, "a", "after the service was scaled");
    cluster.set_state("a", EndpointState::Draining);
    cluster.settle();
    assert_all_reach(cluster, "b", "after its backend went");
    cluster.set_state("a", EndpointState::Ready);
    cluster.settle();
    assert_all_reach(cluster, "b", "after its first backend came back");
    cluster.label(&[IN_TURN]);
    cluster.settle();
    assert_all_reach(cluster, "a+b", "without affinity");
}

/// A client's affinity to backend `a` expires, and then the affinity timeout is raised. The expired
/// entry must not become valid again. The service is also set to prefer the local backend `b`, so
/// the client must now reach `b`.
#[test]
fn a_longer_timeout_revives_no_client() {
    let Fixture { cluster, .. } = &mut Fixture::new("affinity-end", Overlay::V4);
    let [call, _] = calls(V4);
    cluster.label(&[AFFINITY, (AFFINITY_TIMEOUT_LABEL, "1s")]);
    cluster.settle();
    assert_eq!(backends(cluster, call), "a");
    let expiry = Instant::now() + Duration::from_millis(1100);
    let _b = add_backend(cluster, "b", 2, 2);
    eventually("the client expires", || Instant::now() > expiry);
    cluster.label(&[AFFINITY, (PREFER_LABEL, "node")]);
    cluster.settle();
    assert_eq!(backends(cluster, call), "b");
}

/// With affinity, the default algorithm derives a client's first backend from the client's address.
/// The client must therefore reach the same backend through every node.
#[test]
fn all_nodes_give_a_client_the_same_backend() {
    let Fixture { cluster, .. } = &mut Fixture::new("affinity-all", Overlay::V4);
    cluster.label(&[AFFINITY]);
    let _more = [("b", 2, 2), ("e", 2, 5)].map(|(name, on, id)| add_backend(cluster, name, on, id));
    for family in Family::BOTH {
        let [one, two] = [1, 2].map(|to| backends(cluster, ("client", family.node(to), 8080)));
        assert!(one == two && !one.contains('+'), "{family:?}: {one} and {two}");
    }
}

#[test]
fn backends_near_the_caller_come_first() {
    let Fixture { cluster, .. } = &mut Fixture::new("prefer", Overlay::DualStack);
    let _b = add_backend(cluster, "b", 2, 2);
    for (prefer, zones, on_first, on_second) in [
        ("node", ["east", "east"], "a", "b"),
        ("label:zone", ["east", "east"], "a+b", "a+b"),
        ("label:zone", ["east", "west"], "a", "b"),
    ] {
        cluster.label(&[IN_TURN, (PREFER_LABEL, prefer)]);
        for (number, zone) in (1..).zip(zones) {
            let record = cluster.records_mut().nodes.get_mut(&node(number)).unwrap();
            record.labels.insert("zone".to_owned(), zone.to_owned());
        }
        cluster.settle();
        assert_eq!(backends(cluster, ("c", V4.vip(), 80)), on_first, "{prefer}, {zones:?}");
        for call in calls(V6) {
            assert_eq!(backends(cluster, call), on_second, "{call:?}, {prefer}, {zones:?}");
        }
    }
    cluster.set_state("b", EndpointState::Draining);
    cluster.settle();
    for call in calls(V4) {
        assert_eq!(backends(cluster, call), "a", "{call:?}, while no near backend is ready");
    }
}

#[test]
fn a_client_leaves_a_container_that_has_moved_to_another_service() {
    let Fixture { cluster, .. } = &mut Fixture::new("moved", Overlay::DualStack);
    cluster.label(&[AFFINITY]);
    cluster.settle();
    for call in calls(V4) {
        assert_eq!(backends(cluster, call), "a", "{call:?}");
    }

    let _b = add_backend(cluster, "b", 2, 2);
    for (_, mut endpoint) in cluster.records().endpoints.clone() {
        if endpoint.task_name == "a" {
            endpoint.service = BLOG;
            cluster.records_mut().insert(Record::Endpoint(endpoint));
        }
    }
    cluster.settle();

    for call in calls(V4) {
        assert_eq!(backends(cluster, call), "b", "{call:?}");
    }
}
