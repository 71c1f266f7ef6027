//! Tests that a workload which floods a table leaves room to its neighbour, and is named.

use std::{
    mem::offset_of,
    net::{Ipv4Addr, TcpStream, UdpSocket},
    ops::Range,
    sync::Arc,
    time::Duration,
};

use mesh_dataplane::{Hook, host_name};
use mesh_ebpf_abi::{
    map,
    share::{Account, SHARES},
};
use mesh_ebpf_core::{
    share::account_of,
    wire::{TCP_ACK, TCP_RST, TCP_SYN},
};
use mesh_linux::{Engine, SharedTable, monotonic_ns};
use mesh_net_types::{ServiceId, task::InterfaceSpec, traffic::Identity};
use nix::net::if_::if_nametoindex;

use crate::{
    host::{eventually, inside, sh},
    net::{Connection, ENDPOINT, Server, exchange_udp, udp},
    node::{Node, OVERLAY, endpoint},
    packet::{Packet, Transport, framed},
};

/// The endpoints, whose numbers also end their addresses.
const GREEDY: u8 = 1;
const MODEST: u8 = 9;
const BACKEND: u8 = 3;
const VIP: u8 = 200;
const NODE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
/// The capacity of `FLOWS_NEW`. The kernel's LRU is inexact by some hundred entries for each CPU.
const LRU: u16 = 16_384;

fn service(task: u8) -> ServiceId {
    ServiceId::from_bits(100 + u128::from(task))
}

fn identity(task: u8) -> Identity {
    Identity::of_service(service(task))
}

/// Starts two clients, each of a service of its own, and the VIP's only backend.
async fn start(net: &mut Node) -> Engine {
    let mut records = Arc::unwrap_or_clone(net.records());
    for task in [GREEDY, MODEST] {
        let record = records.endpoints.get_mut(&(OVERLAY, endpoint(task.into()))).unwrap();
        record.service = service(task);
        record.node = crate::node::node(1);
    }

    let mut config = net.config();
    // The smallest machines have no shares in the LRU tables. The others add a reserve.
    config.maps.endpoints = 1 << 15;
    config.maps.flows_new = (LRU / 2).into();
    config.encrypt_in_bpf = false;
    let mut engine = Engine::open(config).unwrap();
    engine.set_records(Arc::new(records));
    for task in [GREEDY, MODEST, BACKEND] {
        let interfaces = [net.eth0(task.into()), net.gw0(u64::from(task) + 100)];
        engine.attach(&net.task(&task.to_string()), &interfaces).await.unwrap();
    }
    engine
}

/// Passes a segment through its sender's program. Returns the last byte of its source afterwards.
fn send(engine: &Engine, from: (u8, u16), to: (u8, u16), flags: u8) -> u8 {
    let end = |(host, port): (u8, u16)| (Ipv4Addr::new(10, 0, 0, host), port);
    let mac = |host: u8| [ENDPOINT, 0, 0, 0, 0, if host == VIP { 0 } else { host }];
    let packet = Packet::new(end(from), end(to), Transport::Tcp(flags), Vec::new());
    let frame = framed(mac(from.0), mac(to.0), packet.family(), &packet.bytes());

    let sender = endpoint(from.0.into());
    let link = if_nametoindex(host_name(sender).as_str()).unwrap();
    engine.test_rewrite(Hook::FromTask(sender), link, &frame).unwrap().1[29]
}

fn call(engine: &Engine, client: u8, ports: Range<u16>, flags: u8) {
    for port in ports {
        send(engine, (client, port), (VIP, 80), flags);
    }
}

/// Returns how many of the backend's segments have found their flow.
fn answer(engine: &Engine, client: u8, ports: Range<u16>, flags: u8) -> usize {
    ports.filter(|port| send(engine, (BACKEND, 80), (client, *port), flags) == VIP).count()
}

fn connect(engine: &Engine, client: u8, ports: Range<u16>) {
    call(engine, client, ports.clone(), TCP_SYN);
    assert_eq!(answer(engine, client, ports.clone(), TCP_SYN | TCP_ACK), ports.len());
    call(engine, client, ports, TCP_ACK);
}

#[track_caller]
fn assert_established(net: &Node, engine: &Engine, entries: usize) {
    assert_eq!((net.dump(map::FLOWS).len(), engine.flows().0), (entries, entries as u64));
}

#[test]
fn a_full_table_has_room_for_a_neighbour_and_empties_with_its_task() {
    Node::new("share").inside(async |net| {
        let mut engine = start(net).await;
        connect(&engine, GREEDY, 1..1000);
        assert_established(net, &engine, 1026);
        connect(&engine, MODEST, 1..11);
        assert_established(net, &engine, 1046);
        assert_eq!(engine.used_up_shares(), [(SharedTable::Flows, identity(GREEDY))]);

        call(&engine, GREEDY, 1..3, TCP_RST);
        answer(&engine, MODEST, 1..3, TCP_RST);
        assert_eq!(engine.collect_flows(monotonic_ns()), 0);
        assert_established(net, &engine, 1038);

        // Another task has the address before the collector runs.
        let is_greedy = |spec: &InterfaceSpec| spec.endpoint == endpoint(GREEDY.into());
        let mut leases = engine.leases().to_vec();
        leases.retain(|lease| lease.interfaces.iter().any(is_greedy));
        engine.detach_all(&leases).await;
        let heir = InterfaceSpec { address: net.eth0(GREEDY.into()).address, ..net.eth0(2) };
        engine.attach(&net.task("heir"), &[heir]).await.unwrap();

        engine.collect_flows(monotonic_ns());
        assert_established(net, &engine, 16);
        assert_eq!(engine.used_up_shares(), []);
    });
}

#[test]
fn damaged_accounts_are_counted_again() {
    Node::new("recount").inside(async |net| {
        let mut engine = start(net).await;
        connect(&engine, MODEST, 1..11);

        let accounts = net.map(SHARES);
        accounts.put(&[0; 4], &vec![0x5a; accounts.sizes().1]).unwrap();
        engine.collect_flows(monotonic_ns());

        connect(&engine, GREEDY, 1..11);
        assert_established(net, &engine, 40);
        assert_eq!(engine.used_up_shares(), []);
    });
}

#[test]
fn a_flood_of_new_flows_evicts_only_its_own() {
    Node::new("flood").inside(async |net| {
        let engine = start(net).await;
        call(&engine, GREEDY, 1..LRU, TCP_SYN);
        assert!(net.dump(map::FLOWS_NEW).len() > usize::from(LRU) / 4 * 3, "alone, it has all");
        assert_eq!(engine.used_up_shares(), []);

        call(&engine, MODEST, 1..101, TCP_SYN);
        call(&engine, GREEDY, LRU..u16::MAX, TCP_SYN);
        assert_eq!(answer(&engine, MODEST, 1..101, TCP_SYN | TCP_ACK), 100);
        assert_eq!(engine.used_up_shares(), [(SharedTable::NewFlows, identity(GREEDY))]);
        connect(&engine, GREEDY, 1..101);
    });
}

#[test]
fn beside_a_neighbour_a_workload_has_all_configured_new_flows() {
    Node::new("assured").inside(async |net| {
        let engine = start(net).await;
        let ports = 1..LRU / 4 + 1;

        call(&engine, MODEST, 1..2, TCP_SYN);
        call(&engine, GREEDY, ports.clone(), TCP_SYN);
        assert_eq!(answer(&engine, GREEDY, ports.clone(), TCP_SYN | TCP_ACK), ports.len());
    });
}

#[test]
fn the_largest_workload_makes_room_in_the_hosts_tracking() {
    Node::new("crowd").inside(async |net| {
        let mut engine = start(net).await;
        let read = |name: &str| -> usize {
            sh(&format!("sysctl -n net.netfilter.nf_conntrack_{name}")).trim().parse().unwrap()
        };
        sh("sysctl -qw net.netfilter.nf_conntrack_udp_timeout=600");
        let _server = Server::start("node", &net.prefix, 80);
        let modest = udp(&net.name(&MODEST.to_string()), NODE, 80);

        // Each namespace has a count of its own, but only the first can change the limit.
        let capacity = read("max");
        inside(&net.name(&GREEDY.to_string()), || {
            for own in 0..capacity * 92 / 100 / 1000 {
                let socket = UdpSocket::bind(("0.0.0.0", 10_000 + own as u16)).unwrap();
                for port in 20_000..21_000 {
                    socket.send_to(b"?", (NODE, port)).unwrap();
                }
            }
        });
        assert!(read("count") > capacity * 9 / 10);

        eventually("a sweep", || {
            engine.collect_flows(monotonic_ns());
            engine.used_up_shares() == [(SharedTable::Conntrack, identity(GREEDY))]
        });

        // The workload is named while the sweep still removes its entries.
        let mut before = 0;
        eventually("the end of the sweep", || {
            let count = read("count");
            std::mem::replace(&mut before, count) == count && count < capacity * 81 / 100
        });
        assert!(read("count") >= capacity * 79 / 100);
        exchange_udp(&modest, 1).unwrap();
    });
}

#[test]
fn a_refused_workload_keeps_its_connections_and_opens_no_more() {
    Node::new("refusal").inside(async |net| {
        let _engine = start(net).await;
        let _server = Server::start("node", &net.prefix, 80);
        let open = |task: u8| Connection::open(&net.name(&task.to_string()), NODE, 80);
        let earlier = open(GREEDY).unwrap();

        let accounts = net.map(SHARES);
        let mut value = accounts.get(&[0; 4]).unwrap().unwrap();
        let account = usize::from(account_of(identity(GREEDY).bits()));
        let at = account * size_of::<Account>() + offset_of!(Account, refused_until_ns);
        value[at..at + 8].fill(0xff);
        accounts.put(&[0; 4], &value).unwrap();

        let attempt = || TcpStream::connect_timeout(&(NODE, 80).into(), Duration::from_secs(1));
        assert!(inside(&net.name(&GREEDY.to_string()), attempt).is_err());
        earlier.exchange(100).unwrap();
        open(MODEST).unwrap();
    });
}
