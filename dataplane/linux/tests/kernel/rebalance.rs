//! What becomes of the clients that a node with old records sends to a backend that is gone.

use std::time::Duration;

use mesh_ebpf_abi::Counter;
use mesh_net_types::ids::ServiceId;

use crate::{
    cluster::{Cluster, Mode, vtep},
    host::eventually,
    net::{Server, receive_within, request_tcp, udp},
};

/// Moves all records of the test's service to a new one, which has the same port.
fn replace_service(cluster: &mut Cluster, successor: ServiceId, name: &str) {
    let gone = cluster.interfaces(2, true).map(|interface| interface.endpoint);
    let records = cluster.records_mut();

    for ((network, _), mut service) in std::mem::take(&mut records.services) {
        service.id = successor;
        name.clone_into(&mut service.name);
        records.services.insert((network, successor), service);
    }
    for (key, mut endpoint) in std::mem::take(&mut records.endpoints) {
        endpoint.service = successor;
        if !gone.contains(&endpoint.id) {
            records.endpoints.insert(key, endpoint);
        }
    }
}

#[test]
fn a_client_is_passed_on_only_within_the_backends_service() {
    let mut cluster = Cluster::new("rebalance", &[Mode::default(); 2]);
    let client = cluster.netns("client");
    cluster.add_task("a", 2, 2, true);
    cluster.settle();

    // The first node has no further round, as if its daemon had stopped.
    cluster.add_task("b", 2, 3, true);
    cluster.round(2);
    cluster.detach("a");
    let _server = Server::start("b", &cluster.netns("b"), 80);
    assert_eq!(request_tcp(&client, vtep(1), 8080).server, "b");
    assert_ne!(cluster.counted(2, Counter::MeshRebalanced), 0);

    let name = cluster.published().name.clone();
    replace_service(&mut cluster, ServiceId::from_bits(0xb105), &name);
    cluster.round(2);
    assert_eq!(request_tcp(&client, vtep(1), 8080).server, "b");

    replace_service(&mut cluster, ServiceId::from_bits(0xb106), "blog");
    cluster.round(2);
    assert_eq!(request_tcp(&client, vtep(2), 8080).server, "b");

    let dropped = cluster.counted(2, Counter::DropMesh);
    let socket = udp(&client, vtep(1), 8080);
    socket.send(b"hello").unwrap();
    eventually("a drop", || cluster.counted(2, Counter::DropMesh) > dropped);
    assert_eq!(receive_within(&socket, Duration::from_millis(10)), None);
}
