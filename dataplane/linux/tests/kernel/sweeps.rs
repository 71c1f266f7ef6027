//! Tests that sweeps of large tables and foreign nft rules do not hold up reconciliation, and that
//! no sweep is lost.

use std::{
    mem::offset_of,
    net::{Ipv4Addr, UdpSocket},
    time::Instant,
};

use mesh_ebpf_abi::{FLOW_MESH, FLOW_MESH_REPLY, FLOW_VIP, Flow, FlowKey, map};
use mesh_linux::Engine;
use mesh_net_types::task::InterfaceSpec;

use crate::{
    host::{eventually, inside, ip, sh, timeout},
    net::udp_from,
    node::Node,
};

/// The entries in the kernel's table, and in ours.
const ENTRIES: u32 = 100_000;

/// The key of a UDP flow to a port that is not published.
fn flow_key(kind: u8, number: u32) -> [u8; size_of::<FlowKey>()] {
    let mut key = [0; size_of::<FlowKey>()];
    key[..4].copy_from_slice(&number.to_ne_bytes());
    key[offset_of!(FlowKey, protocol)] = libc::IPPROTO_UDP as u8;
    key[offset_of!(FlowKey, kind)] = kind;
    key
}

/// The key of the replies to `flow_key(FLOW_MESH, number)`, if that entry's value is all zeros.
fn reply_key(number: u32) -> [u8; size_of::<FlowKey>()] {
    let mut key = flow_key(FLOW_MESH_REPLY, 0);
    key[offset_of!(FlowKey, dst)..][..4].copy_from_slice(&number.to_ne_bytes());
    key
}

/// Prints how long each sweep takes.
#[test]
fn no_round_waits_for_a_sweep() {
    Node::new("sweep").inside(async |net| {
        let mut config = net.config();
        config.maps.flows = 2 * ENTRIES;
        let mut engine = Engine::open(config).unwrap();
        let flows = net.map(map::FLOWS);
        let stale = Vec::from_iter((0..100).map(|number| flow_key(FLOW_MESH, number)));
        for key in (0..ENTRIES).map(|number| flow_key(FLOW_VIP, number)).chain(stale.clone()) {
            flows.put(&key, &[0; size_of::<Flow>()]).unwrap();
        }

        engine.set_records(net.records());
        let old = engine.attach(&net.task("old"), &[net.gw0(1)]).await.unwrap();
        let started_at = Instant::now();
        eventually("a sweep", || stale.iter().all(|key| flows.get(key).unwrap().is_none()));
        println!("our table: {:?}", started_at.elapsed());

        let socket = UdpSocket::bind("0.0.0.0:9").unwrap();
        for number in 0..ENTRIES {
            let to = Ipv4Addr::from_bits(Ipv4Addr::LOCALHOST.to_bits() + number);
            socket.send_to(b"?", (to, 9)).unwrap();
        }

        // A walk alone may end before the round does. Each of these needs a request to delete it.
        let task = udp_from(&net.name("old"), 5000, [192, 0, 2, 1], 9);
        for port in 10_000..40_000 {
            task.send_to(b"?", ("192.0.2.1", port)).unwrap();
        }

        // One round ends the old owner and plugs in the new one.
        let heir = [InterfaceSpec { address: old.interfaces[0].address, ..net.gw0(2) }];
        engine.restore(Vec::new());
        engine.attach(&net.task("heir"), &heir).await.unwrap();
        let started_at = Instant::now();
        assert!(!engine.is_swept(&heir));
        assert!(engine.is_swept(&[net.gw0(3)]));

        eventually("a sweep", || engine.is_swept(&heir));
        println!("the kernel's table: {:?}", started_at.elapsed());
        assert!(engine.sweep_error().is_none());
    });
}

/// A node takes no new address with UDP ports before a sweep, and a migration can take a minute.
#[test]
fn no_sweep_waits_for_a_migration() {
    Node::new("sweep-migration").inside(async |net| {
        drop(net.engine());
        let old = net.map(map::FLOWS);

        let mut config = net.config();
        config.maps.flows *= 2;
        let mut engine = Engine::open(config).unwrap();
        let new = net.map(map::FLOWS);

        // The two entries of a flow migrate at different times.
        let mut stale = Vec::new();
        for (number, client_in, reply_in) in [(1, &old, &old), (2, &old, &new), (3, &new, &old)] {
            let client = flow_key(FLOW_MESH, number);
            stale.extend([(&old, client), (client_in, client), (reply_in, reply_key(number))]);
        }
        for (table, key) in &stale {
            table.put(key, &[0; size_of::<Flow>()]).unwrap();
        }

        engine.set_records(net.records());
        engine.attach(&net.task("task"), &[net.gw0(1)]).await.unwrap();
        eventually("a sweep", || {
            stale.iter().all(|(table, key)| table.get(key).unwrap().is_none())
        });
        assert!(engine.is_migrating());
    });
}

#[test]
fn a_failed_sweep_is_reported_and_repeated() {
    assert_swept_despite("failed-sweep", |net, mut engine| {
        inside(&net.prefix, || {
            drop_privileges_of_thread();
            eventually("a failure", || engine.is_swept(&[]) && engine.sweep_error().is_some());
        });
        engine
    });
}

#[test]
fn the_next_daemon_sweeps_what_the_last_one_left() {
    assert_swept_despite("left-sweep", |net, engine| {
        drop(engine);
        net.engine()
    });
}

#[allow(unsafe_code, reason = "the C library would change the user of every thread")]
fn drop_privileges_of_thread() {
    const NOBODY: libc::c_long = 65_534;
    // SAFETY: no pointers are passed.
    let result = unsafe { libc::syscall(libc::SYS_setresuid, NOBODY, NOBODY, NOBODY) };
    assert_eq!(result, 0);
}

/// Lets `fault` strike between a task's end and its sweep. Asserts that the task's translation is
/// gone when the next owner of its address may start.
fn assert_swept_despite(name: &str, fault: fn(&Node, Engine) -> Engine) {
    Node::new(name).inside(async |net| {
        net.task("peer");
        let outside = net.name("peer");
        ip(&format!("link set wire0 netns {outside}"));
        ip(&format!("-n {outside} addr add 192.0.2.9/24 dev wire0"));
        ip(&format!("-n {outside} link set wire0 up"));
        // With this route, the ended address could be a foreign network's.
        ip("route add 172.16.0.0/12 via 192.0.2.9");

        let mut engine = net.engine();
        engine.set_records(net.records());
        engine.attach(&net.task("stays"), &[net.gw0(3)]).await.unwrap();
        let without_old = engine.desired().unwrap();
        let old = engine.attach(&net.task("old"), &[net.gw0(1)]).await.unwrap();

        let peer = udp_from(&outside, 5000, [192, 0, 2, 1], 5000);
        udp_from(&net.name("old"), 5000, [192, 0, 2, 9], 5000).send(b"?").unwrap();
        peer.recv(&mut [0]).unwrap();

        // Unlike a round, this starts no sweep.
        assert!(engine.reconcile(&without_old).await.is_converged());
        let mut engine = fault(net, engine);

        let heir = [InterfaceSpec { address: old.interfaces[0].address, ..net.gw0(2) }];
        engine.set_records(net.records());
        engine.restore(Vec::new());
        engine.attach(&net.task("heir"), &heir).await.unwrap();
        eventually("a sweep", || engine.is_swept(&heir) && engine.sweep_error().is_none());

        let host = UdpSocket::bind("192.0.2.1:5000").unwrap();
        host.set_read_timeout(Some(timeout())).unwrap();
        peer.send(b"!").unwrap();
        host.recv(&mut [0]).expect("the datagram is not translated");
    });
}

#[test]
fn only_a_change_of_our_nft_table_asks_for_a_round() {
    Node::new("foreign-nft").inside(async |net| {
        let mut engine = net.engine();
        engine.set_records(net.records());
        engine.attach(&net.task("a"), &[net.gw0(1)]).await.unwrap();

        for (command, is_damaged) in [
            ("nft add table inet own", false),
            ("nft flush ruleset", true),
            ("saved=$(nft list ruleset); nft flush ruleset; echo \"$saved\" | nft -f -", true),
        ] {
            sh(command);
            assert_eq!(engine.is_nft_damaged(), is_damaged, "{command}");
            assert!(engine.round().await.is_converged());
            assert!(!engine.is_nft_damaged(), "{command}");
        }
    });
}
