//! Tests packets between nodes: the overlay, VIPs, the routing mesh, and what must be dropped. The
//! same scenarios run in every encapsulation mode, and between nodes with different modes.

use std::{
    collections::BTreeSet,
    io::{ErrorKind, Read, Write},
    net::{IpAddr, Ipv4Addr, SocketAddrV4, UdpSocket},
    time::{Duration, Instant},
};

use mesh_dataplane::probe;
use mesh_ebpf_abi::Counter;
use mesh_types::record::EndpointState;

use crate::{
    cluster::{CLIENT, Cluster, Encryption, Mode, OVERLAY_VNI, VIP, vtep},
    host::{eventually, in_vm, inside, ip, ping, timeout},
    net::{
        Answer, Connection, ENDPOINT, Forged, LAST_ACK, MESH_FORWARD, MESH_RETURN, Server,
        count_tcp, exchange_udp, forge_reset, forge_segment, receive_within, request_tcp,
        request_udp, resets, send_frame, udp, udp_from, unique_port,
    },
    node::node,
    uplink::Uplink,
    xfrm::can_encrypt,
};

const DIRECT: Mode = Mode { via_device: false, clsact: false, encryption: Encryption::None };
const DEVICE: Mode = Mode { via_device: true, clsact: false, encryption: Encryption::None };
const CLSACT: Mode = Mode { via_device: false, clsact: true, encryption: Encryption::None };

const ENCRYPTED: Mode = Mode { encryption: Encryption::Tap, ..DIRECT };
const ENCRYPTED_CLSACT: Mode = Mode { encryption: Encryption::Tap, ..CLSACT };

/// A transfer size that is large enough to make TCP use GSO packets.
fn bulk() -> usize {
    if in_vm() { 1_000_000 } else { 8_000_000 }
}

#[test]
fn direct() {
    run_in_new_cluster("direct", [DIRECT; 3]);
}

#[test]
fn via_device() {
    run_in_new_cluster("device", [DEVICE; 3]);
}

/// All modes share one wire format, so their nodes interoperate.
#[test]
fn mixed() {
    run_in_new_cluster("mixed", [DIRECT, DEVICE, CLSACT]);
}

/// Nodes with different encapsulation modes also interoperate over an IPv6 underlay.
#[test]
fn over_ipv6() {
    let modes =
        [DIRECT, DEVICE, CLSACT].map(|mode| Mode { encryption: Encryption::NoneV6, ..mode });
    run_in_new_cluster("v6", modes);
}

/// Encrypted networks over a TAP.
#[test]
fn encrypted() {
    run_in_new_cluster("encrypted", [ENCRYPTED, ENCRYPTED, ENCRYPTED_CLSACT]);
}

/// Encrypted networks over a VXLAN device. The BPF programs select each packet's destination node
/// by setting its tunnel key.
#[test]
fn encrypted_device() {
    let device = Mode { encryption: Encryption::Device, ..DIRECT };
    run_in_new_cluster(
        "esp-dev",
        [device, device, Mode { encryption: Encryption::Device, ..CLSACT }],
    );
}

/// Encrypted networks with real XFRM, if the kernel supports it.
#[test]
fn encrypted_kernel() {
    if can_encrypt() {
        let kernel = Mode { encryption: Encryption::Kernel, ..DIRECT };
        run_in_new_cluster(
            "esp-ker",
            [kernel, kernel, Mode { encryption: Encryption::Kernel, ..CLSACT }],
        );
    }
}

/// Encrypted networks over a VXLAN device on an IPv6 underlay. The inner packets are still IPv4.
#[test]
fn encrypted_device_v6() {
    let device = Mode { encryption: Encryption::DeviceV6, ..DIRECT };
    run_in_new_cluster(
        "esp-v6",
        [device, device, Mode { encryption: Encryption::DeviceV6, ..CLSACT }],
    );
}

/// Every uplink is a VPN interface, without Ethernet headers and with the minimum MTU of IPv6.
#[test]
fn over_tun() {
    run_over("tun", [DIRECT, DEVICE, CLSACT], [Uplink::Tun(1280); 3]);
}

#[test]
fn ipv6_over_tun() {
    run_over(
        "tun-v6",
        [Mode { encryption: Encryption::NoneV6, ..DIRECT }; 3],
        [Uplink::Tun(1280); 3],
    );
}

/// Encrypted networks over VPN uplinks. This uses real XFRM if the kernel supports it, and
/// simulated encryption otherwise.
#[test]
fn encrypted_over_tun() {
    let encryption = if can_encrypt() { Encryption::Kernel } else { Encryption::Tap };
    run_over("tun-esp", [Mode { encryption, ..DIRECT }; 3], [Uplink::Tun(1280); 3]);
}

/// One node's uplink is a VPN. Its peers are on Ethernet, where the BPF programs write the tunnel
/// headers themselves.
#[test]
fn one_node_on_tun() {
    run_over("tun-one", [DIRECT; 3], [Uplink::Tun(1500), Uplink::Ethernet, Uplink::Ethernet]);
}

fn run_over(name: &str, modes: [Mode; 3], uplinks: [Uplink; 3]) {
    run_scenarios(&mut Cluster::over(name, &modes, &uplinks), modes[0].encryption.is_enabled());
}

fn run_in_new_cluster(name: &str, modes: [Mode; 3]) {
    run_over(name, modes, [Uplink::Ethernet; 3]);
}

/// Runs the scenarios with four tasks. `a` on node 1 and `b` on node 2 are the backends of `web`.
/// `c` on node 1 and `d` on node 3 are not backends, so node 3 has none.
pub(crate) fn run_scenarios(cluster: &mut Cluster, encrypted: bool) {
    let started = Instant::now();
    for (task, on, id, backend) in
        [("a", 1, 1, true), ("b", 2, 2, true), ("c", 1, 3, false), ("d", 3, 4, false)]
    {
        cluster.add_task(task, on, id, backend);
    }
    cluster.settle();
    let servers = ["a", "b"].map(|task| Server::start(task, &cluster.netns(task), 80));
    println!("set up: {:?}", started.elapsed());
    for (name, scenario) in SCENARIOS {
        if encrypted && CLEAR_ONLY.contains(name) {
            continue;
        }
        let started = Instant::now();
        scenario(cluster);
        println!("{name}: {:?}", started.elapsed());
    }
    drop(servers);
}

type Scenario = fn(&mut Cluster);

const SCENARIOS: &[(&str, Scenario)] = &[
    ("overlay", overlay),
    ("segments stay whole", segments),
    ("VIP", vip),
    ("hairpin", hairpin),
    ("mesh through every node", mesh),
    ("one port, many nodes", one_port),
    ("published ports from inside", mesh_from_inside),
    ("published ports from the nodes", mesh_from_nodes),
    ("errors come back", errors),
    ("path MTU", path_mtu),
    ("strangers", strangers),
    ("probes", probes),
    ("spoofing", spoofing),
    ("tags", tags),
    ("withdrawn", withdrawn),
    ("draining", draining),
    ("lost", lost),
    ("unplugged", unplugged),
];

/// The scenarios that apply only to unencrypted networks.
const CLEAR_ONLY: &[&str] = &["strangers"];

/// Sends requests until both backends have answered, and checks every answer.
fn until_both_answer(what: &str, ask: impl Fn() -> Answer, check: impl Fn(&Answer)) {
    let mut seen = BTreeSet::new();
    // The chance that 40 flows miss one of two backends is about 1 in 10^12.
    for _ in 0..40 {
        let answer = ask();
        check(&answer);
        seen.insert(answer.server);
        if seen.len() == 2 {
            return;
        }
    }
    panic!("{what}: only {seen:?} answered");
}

fn overlay(cluster: &mut Cluster) {
    let (a, b, c, d) = (cluster.task("a"), cluster.task("b"), cluster.task("c"), cluster.task("d"));
    for (from, to) in [(&d, &a), (&c, &a), (&c, &b), (&a, &b)] {
        ping(&from.netns, &to.address.to_string());
        for answer in
            [request_tcp(&from.netns, to.address, 80), request_udp(&from.netns, to.address, 80)]
        {
            assert_eq!(answer.client, answer.own);
            assert_eq!(answer.client.ip(), from.address);
        }
    }
}

/// A GSO packet of up to 64 KiB must cross the BPF programs and the tunnel without being segmented.
fn segments(cluster: &mut Cluster) {
    let (a, d) = (cluster.task("a"), cluster.task("d"));
    let counts = |cluster: &Cluster| {
        [(3, Counter::ToTunnel), (1, Counter::FromTunnel), (1, Counter::ToTunnel)]
            .map(|(node, counter)| cluster.counted(node, counter))
    };
    let before = counts(cluster);
    let connection = Connection::open(&d.netns, a.address, 80).unwrap();
    connection.exchange(bulk()).unwrap();
    let after = counts(cluster);
    if cluster.has_tun() {
        return;
    }
    // Without GSO, the data alone would take `single` packets in each direction. The tunnel's
    // packet counters must grow by less than that, even though they also count acknowledgements.
    let single = bulk() as u64 / 1398;
    for (before, after) in before.into_iter().zip(after) {
        assert!(after > before && after - before < single, "{before} to {after}: not {single}");
    }
}

fn vip(cluster: &mut Cluster) {
    for task in [cluster.task("c"), cluster.task("d")] {
        let check = |answer: &Answer| {
            assert_eq!(answer.client, answer.own);
            assert_eq!(answer.client.ip(), task.address);
        };
        until_both_answer("VIP over TCP", || request_tcp(&task.netns, VIP, 80), check);
        until_both_answer("VIP over UDP", || request_udp(&task.netns, VIP, 80), check);
        let before = cluster.counted(task.on, Counter::EchoAnswered);
        ping(&task.netns, &VIP.to_string());
        assert_eq!(cluster.counted(task.on, Counter::EchoAnswered), before + 1);
    }
    let d = cluster.task("d");
    Connection::open(&d.netns, VIP, 80).unwrap().exchange(bulk()).unwrap();
}

/// A backend connects to its own service's VIP. If the connection is balanced back to that backend,
/// the source address must be rewritten to the VIP. Otherwise the backend would reply directly to
/// itself, and the reply would not be translated back.
fn hairpin(cluster: &mut Cluster) {
    let a = cluster.task("a");
    let check = |answer: &Answer| {
        let seen = if answer.server == "a" { VIP } else { a.address };
        assert_eq!(answer.client, (seen, answer.own.port()).into());
    };
    until_both_answer("hairpin over TCP", || request_tcp(&a.netns, VIP, 80), check);
    until_both_answer("hairpin over UDP", || request_udp(&a.netns, VIP, 80), check);
}

fn mesh(cluster: &mut Cluster) {
    let client = cluster.netns("client");
    let check = |answer: &Answer| {
        assert_eq!(answer.client, answer.own);
        assert_eq!(answer.client.ip(), CLIENT);
    };
    for node in 1..=3 {
        let before = cluster.counted(node, Counter::MeshIn);
        until_both_answer("mesh over TCP", || request_tcp(&client, vtep(node), 8080), check);
        until_both_answer("mesh over UDP", || request_udp(&client, vtep(node), 8080), check);
        Connection::open(&client, vtep(node), 8080).unwrap().exchange(bulk() / 4).unwrap();
        assert!(cluster.counted(node, Counter::MeshIn) > before);
    }
}

/// A client connects to a published port on all three nodes, from one source port. There are two
/// backends, so at least two flows reach the same backend, where their addresses and ports would be
/// identical. The later flow must therefore get a translated source port.
fn one_port(cluster: &mut Cluster) {
    let client = cluster.netns("client");
    let own = unique_port();
    let check = |answers: Vec<&Answer>| {
        let seen: BTreeSet<_> = answers.iter().map(|a| (&a.server, a.client)).collect();
        assert_eq!(seen.len(), 3, "{answers:?}");
        assert!(answers.iter().all(|answer| answer.client.ip() == CLIENT), "{answers:?}");
        assert!(answers.iter().any(|answer| answer.client.port() != own), "{answers:?}");
    };
    let connections =
        [1, 2, 3].map(|node| Connection::open_from(&client, own, vtep(node), 8080).unwrap());
    check(connections.iter().map(|connection| &connection.answer).collect());
    for connection in connections {
        connection.exchange(100_000).unwrap();
    }
    let sockets = [1, 2, 3].map(|node| udp_from(&client, own, vtep(node), 8080));
    let answers = || sockets.each_ref().map(|socket| exchange_udp(socket, 5).unwrap());
    let first = answers();
    check(first.iter().collect());
    assert_eq!(answers(), first);
}

/// Tasks connect to a published port on every node. The backend must always see the caller's node
/// as the client.
///
/// If a task calls its own node, the BPF programs translate the source address. If it calls another
/// node, the host masquerades it. Task `a` is also a backend, so it may reach itself.
fn mesh_from_inside(cluster: &mut Cluster) {
    for task in [cluster.task("a"), cluster.task("c"), cluster.task("d")] {
        for node in 1..=3 {
            let own = vtep(task.on);
            let check = |answer: &Answer| assert_eq!(answer.client.ip(), own, "{answer:?}");
            until_both_answer(
                "from inside, TCP",
                || request_tcp(&task.netns, vtep(node), 8080),
                check,
            );
            until_both_answer(
                "from inside, UDP",
                || request_udp(&task.netns, vtep(node), 8080),
                check,
            );
        }
    }
}

/// Nodes call their own published ports, at their address and at 127.0.0.1. The backend sees the
/// node's address as the client's, and replies come from the address that was called.
fn mesh_from_nodes(cluster: &mut Cluster) {
    for node in 1..=3 {
        let netns = cluster.netns(&format!("n{node}"));
        let check = |answer: &Answer| assert_eq!(answer.client.ip(), vtep(node), "{answer:?}");
        for to in [vtep(node), Ipv4Addr::LOCALHOST] {
            until_both_answer("from a node, TCP", || request_tcp(&netns, to, 8080), check);
            until_both_answer("from a node, UDP", || request_udp(&netns, to, 8080), check);
            Connection::open(&netns, to, 8080).unwrap().exchange(bulk() / 4).unwrap();
            let refused = Connection::open(&netns, to, 8081).map(|_| ()).expect_err("no listener");
            assert_eq!(refused.raw_os_error(), Some(libc::ECONNREFUSED), "{refused}");
        }
        // A connection to an unpublished port reaches the node's own socket without translation.
        let _own = Server::start("own", &netns, 9999);
        assert_eq!(request_tcp(&netns, Ipv4Addr::LOCALHOST, 9999).client.ip(), Ipv4Addr::LOCALHOST);
    }
}

/// If nothing listens on the backend's port, its TCP reset or ICMP error must reach the client,
/// through a VIP as well as a published port.
fn errors(cluster: &mut Cluster) {
    let (client, d) = (cluster.netns("client"), cluster.task("d"));
    let refused = |netns: &str, to: Ipv4Addr, port: u16| {
        let error = Connection::open(netns, to, port).map(|_| ()).expect_err("nobody listens");
        assert_eq!(error.raw_os_error(), Some(libc::ECONNREFUSED), "TCP {to}:{port}: {error}");
        let error = exchange_udp(&udp(netns, to, port), 5).expect_err("nobody listens");
        assert_eq!(error.raw_os_error(), Some(libc::ECONNREFUSED), "UDP {to}:{port}: {error}");
    };
    for (node, other) in [(1, 2), (3, 1)] {
        // Repeat with different client ports, to reach both local and remote backends.
        for _ in 0..6 {
            refused(&client, vtep(node), 8081);
            refused(&d.netns, vtep(other), 8081);
        }
    }
    for _ in 0..6 {
        refused(&d.netns, VIP, 81);
    }
}

/// A packet of the uplink's full MTU does not fit the tunnel. The node must send an ICMP error,
/// from which the client learns the path MTU.
fn path_mtu(cluster: &mut Cluster) {
    let client = cluster.netns("client");
    let before = cluster.counted(3, Counter::TooBigSent);
    let socket = udp(&client, vtep(3), 8080);
    // Linux sets the DF bit by default, and a connected socket reports the ICMP error as
    // `EMSGSIZE`.
    let error = exchange_udp(&socket, cluster.link_mtu().get() as usize - 28).expect_err("too big");
    assert_eq!(error.raw_os_error(), Some(libc::EMSGSIZE), "{error}");
    assert_eq!(cluster.counted(3, Counter::TooBigSent), before + 1);
    let route = ip(&format!("-n {client} route get {}", vtep(3)));
    let mtu = cluster.mtu();
    assert!(route.contains(&format!("mtu {mtu}")), "{route}");
    let answer = exchange_udp(&socket, mtu - 28).unwrap();
    assert_eq!(answer.client, answer.own);
    ip(&format!("-n {client} route flush cache"));
}

/// A tunnel packet is accepted only from the node that hosts the inner packet's sender.
fn strangers(cluster: &mut Cluster) {
    let a = cluster.task("a");
    let target = inside(&a.netns, || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 9999)).unwrap());
    let good = Forged::direct("genuine");
    let (router, n2, n3) = (cluster.netns("router"), cluster.netns("n2"), cluster.netns("n3"));
    let [end1, end2, end3] = [1, 2, 3].map(|number| cluster.end(number));
    let router_address = cluster.router_end();
    let dropped = |forged: Forged, netns: &str, from: IpAddr, counter: Counter| {
        let before = cluster.counted(1, counter);
        forged.send(netns, from, end1);
        let what = format!("`{}` counts as {}", forged.text, counter.name());
        eventually(&what, || cluster.counted(1, counter) == before + 1);
    };
    let stranger = Forged { text: "stranger", ..good };
    dropped(stranger, &router, router_address, Counter::DropTunnelSource);
    let not_its_owner = Forged { text: "not its owner", ..good };
    dropped(not_its_owner, &n2, end2, Counter::DropTunnelOwner);
    let wrong_network = Forged { text: "wrong network", vni: OVERLAY_VNI + 1, ..good };
    dropped(wrong_network, &n3, end3, Counter::DropTunnelVni);
    let wrong_address = Forged { text: "wrong address", source: (VIP, 4000), ..good };
    dropped(wrong_address, &n3, end3, Counter::DropTunnelOwner);
    let forward = Forged::forward(9999, "not published");
    dropped(forward, &n3, end3, Counter::DropMesh);
    let impersonating = Forged { text: "in another's name", ..forward };
    // Node 2 sends a routing mesh packet that names node 3 as the node that the client called. That
    // alone is legal: a node does it to pass a packet on when the chosen backend is gone. But the
    // port is not published, so node 1 must drop the packet.
    dropped(impersonating, &n2, end2, Counter::DropMesh);
    // A routing mesh packet whose backend is gone may be passed on to another node only once.
    // `twice` is for an unknown backend, and node 2 has already passed it on, so node 1 must drop
    // it. Node 1 must also drop `unknown_node`, which names a nonexistent node as its sender, and
    // `outsider`, which comes from the router.
    let twice =
        Forged { text: "twice", to: (MESH_FORWARD, 222), target: (vtep(3), 8080), ..forward };
    dropped(twice, &n2, end2, Counter::DropMesh);
    let unknown_node = Forged { text: "in nobody's name", from: (MESH_RETURN, 9), ..forward };
    dropped(unknown_node, &n2, end2, Counter::DropTunnelOwner);
    let outsider = Forged { text: "outsider", ..forward };
    dropped(outsider, &router, router_address, Counter::DropTunnelSource);
    // Node 1 forwards routing mesh replies to clients, with its own address as the source. It must
    // drop a reply whose source port is not a published port, such as 22.
    let back = Forged::back(22, "no published port");
    dropped(back, &n2, end2, Counter::DropMesh);
    let not_its_endpoint = Forged { text: "not its endpoint", ..back };
    dropped(not_its_endpoint, &n3, end3, Counter::DropTunnelOwner);
    let unknown =
        Forged { text: "unknown backend, unpublished port", from: (MESH_FORWARD, 222), ..back };
    dropped(unknown, &n2, end2, Counter::DropMesh);
    // Node 1 must forward a routing mesh reply from an unknown backend if the source port is a
    // published port. The backend may have just started, so that node 1 has no record of it yet.
    let client = inside(&cluster.netns("client"), || UdpSocket::bind((CLIENT, 4000)).unwrap());
    let newer = Forged { text: "newer", source: (vtep(1), 8080), ..unknown };
    newer.send(&n2, end2, end1);
    assert_eq!(receive_within(&client, timeout()).as_deref(), Some(&b"newer"[..]));
    // The genuine packet, sent from the right node, is delivered. None of the forged packets was.
    good.send(&n3, end3, end1);
    let arrival = receive_within(&target, timeout());
    assert_eq!(arrival.as_deref(), Some(&b"genuine"[..]));
    assert_eq!(receive_within(&target, Duration::from_millis(50)), None);
}

/// A node's BPF programs answer a path probe only if it is valid and comes from another node.
fn probes(cluster: &mut Cluster) {
    let [end2, end3] = [2, 3].map(|number| cluster.end(number));
    let socket = |netns: &str, from: IpAddr, to: u64| {
        inside(&cluster.netns(netns), || {
            let socket = UdpSocket::bind((from, 0)).unwrap();
            socket.connect((cluster.end(to), 4789)).unwrap();
            socket
        })
    };
    for (own, peer) in [(1, 2), (2, 3), (3, 1)] {
        let before = cluster.counted(peer, Counter::ProbeReflected);
        let prober = socket(&format!("n{own}"), cluster.end(own), peer);
        for nonce in [1, u64::MAX] {
            prober.send(&probe::encode_request(node(own), node(peer), nonce)).unwrap();
            let answer = receive_within(&prober, timeout()).expect("an answer");
            assert_eq!(probe::decode_reply(&answer), Some((node(peer), nonce)));
        }
        prober.send(&probe::padded_request(node(own), node(peer), 2, 1000)).unwrap();
        let answer = receive_within(&prober, timeout()).expect("an answer to a padded one");
        assert_eq!(probe::decode_reply(&answer[..probe::LEN]), Some((node(peer), 2)));
        assert_eq!(cluster.counted(peer, Counter::ProbeReflected), before + 3);
    }
    let good = probe::encode_request(node(3), node(1), 7);
    let mut reply = good;
    reply[27] = 2;
    let corrupted = |at: usize| {
        let mut bytes = good;
        bytes[at] ^= 1;
        bytes.to_vec()
    };
    let cases = [
        ("n3", end3, reply.to_vec(), Counter::DropProbe),
        ("n3", end3, corrupted(6), Counter::DropProbe),
        ("n3", end3, corrupted(13), Counter::DropProbe),
        ("n3", end3, corrupted(22), Counter::DropProbe),
        ("n3", end3, good[..24].to_vec(), Counter::DropProbe),
        ("n2", end2, good.to_vec(), Counter::DropProbe),
        ("router", cluster.router_end(), good.to_vec(), Counter::DropTunnelSource),
    ];
    let answered = cluster.counted(1, Counter::ProbeReflected);
    for (netns, from, bytes, counter) in cases {
        let before = cluster.counted(1, counter);
        socket(netns, from, 1).send(&bytes).unwrap();
        let what = format!("{bytes:02x?} of {netns} counts as {}", counter.name());
        eventually(&what, || cluster.counted(1, counter) == before + 1);
    }
    assert_eq!(cluster.counted(1, Counter::ProbeReflected), answered);
}

/// A task can send only from its own address and MAC.
fn spoofing(cluster: &mut Cluster) {
    let (a, d) = (cluster.task("a"), cluster.task("d"));
    let target = inside(&a.netns, || UdpSocket::bind((a.address, 9999)).unwrap());
    let send = |from: Ipv4Addr| {
        inside(&d.netns, || {
            let socket = UdpSocket::bind((from, 0)).unwrap();
            socket.send_to(b"spoofed", (a.address, 9999)).unwrap();
        });
    };
    let before = cluster.counted(3, Counter::DropSourceAddr);
    ip(&format!("-n {} addr add 10.0.0.77/32 dev eth0", d.netns));
    send(Ipv4Addr::new(10, 0, 0, 77));
    eventually("the address is refused", || cluster.counted(3, Counter::DropSourceAddr) > before);
    ip(&format!("-n {} addr del 10.0.0.77/32 dev eth0", d.netns));
    let before = cluster.counted(3, Counter::DropSourceMac);
    ip(&format!("-n {} link set eth0 address 02:00:00:00:00:03", d.netns));
    send(d.address);
    eventually("the MAC is refused", || cluster.counted(3, Counter::DropSourceMac) > before);
    assert_eq!(receive_within(&target, Duration::from_millis(50)), None);
    assert!(cluster.round(3).healed > 0);
    send(d.address);
    assert!(receive_within(&target, timeout()).is_some());
}

/// VLAN-tagged frames are dropped. Otherwise a task's tag would select a VLAN of the underlay, and
/// a tag inside a tunnel would select a VLAN in the receiving task.
fn tags(cluster: &mut Cluster) {
    let (a, b, c) = (cluster.task("a"), cluster.task("b"), cluster.task("c"));
    let receivers =
        [&a, &b].map(|task| inside(&task.netns, || UdpSocket::bind((task.address, 9998)).unwrap()));
    let frame = |to: &crate::cluster::Task, tag: &[u8]| {
        let forged = Forged {
            vni: OVERLAY_VNI,
            from: (ENDPOINT, c.id as u8),
            to: (ENDPOINT, to.id as u8),
            source: (c.address, 9998),
            target: (to.address, 9998),
            text: "tagged",
        };
        let mut frame = forged.bytes();
        frame.splice(8 + 12..8 + 12, tag.iter().copied());
        frame
    };
    const TAG: [u8; 4] = [0x81, 0x00, 0x00, 0x05];
    // Send a tagged frame to a task on the same node, and to a task on another node.
    for to in [&a, &b] {
        let before = cluster.counted(c.on, Counter::DropEtherType);
        send_frame(&c.netns, "eth0", &frame(to, &TAG)[8..]);
        eventually("a tagged frame is refused", || {
            cluster.counted(c.on, Counter::DropEtherType) > before
        });
    }
    // Send a tagged frame inside a tunnel packet that is otherwise valid.
    let before = cluster.counted(b.on, Counter::DropEtherType);
    let payload = frame(&b, &TAG);
    inside(&cluster.netns(&format!("n{}", c.on)), || {
        let socket = UdpSocket::bind((cluster.end(c.on), 0)).unwrap();
        socket.send_to(&payload, (cluster.end(b.on), 4789)).unwrap();
    });
    eventually("a tagged frame in a tunnel is refused", || {
        cluster.counted(b.on, Counter::DropEtherType) > before
    });
    for socket in &receivers {
        assert_eq!(receive_within(socket, Duration::from_millis(50)), None);
    }
    // Without the tag, the same frames are delivered.
    for (to, socket) in [&a, &b].into_iter().zip(&receivers) {
        send_frame(&c.netns, "eth0", &frame(to, &[])[8..]);
        assert!(receive_within(socket, timeout()).is_some());
    }
}

/// When a backend's node is withdrawn from load balancing, a flow that has had no reply moves to
/// another backend. Established flows stay.
fn withdrawn(cluster: &mut Cluster) {
    let (client, d) = (cluster.netns("client"), cluster.task("d"));
    let (a, b) = (cluster.netns("a"), cluster.netns("b"));
    // These sockets receive but never reply.
    let silent = ["a", "b"].map(|task| {
        let bound = || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 81)).unwrap();
        (task, inside(&cluster.netns(task), bound))
    });
    let goes_to = |socket: &UdpSocket| {
        socket.send(b"hello").unwrap();
        let mut arrival = None;
        eventually("a backend receives the datagram", || {
            let a_moment = Duration::from_millis(1);
            arrival = silent.iter().find(|(_, socket)| receive_within(socket, a_moment).is_some());
            arrival.is_some()
        });
        arrival.map(|(task, _)| *task).unwrap()
    };
    for (netns, to, silent_port, port) in [(&client, vtep(3), 8081, 8080), (&d.netns, VIP, 81, 80)]
    {
        let established = (0..40)
            .map(|_| Connection::open(netns, to, port).unwrap())
            .find(|connection| connection.answer.server == "a")
            .expect("a flow to `a`");
        let half_open = (0..40)
            .map(|_| udp(netns, to, silent_port))
            .find(|socket| goes_to(socket) == "a")
            .expect("a flow to `a`");
        assert_eq!(goes_to(&half_open), "a");
        cluster.set_withdrawn(3, &[1]);
        assert_eq!(goes_to(&half_open), "b");
        // New flows now go to `b`, but the established connection must stay with `a`. That includes
        // the final ACK, which comes after both sides have closed. If `b` got that ACK, it would
        // send a reset.
        let before = resets(&b);
        established.exchange(100_000).unwrap();
        eventually("`a` receives the last ACK", || count_tcp(&a, LAST_ACK) == 0);
        assert_eq!(resets(&b), before, "`b` got packets of a connection to `a`");
        cluster.set_withdrawn(3, &[]);
    }
}

/// A backend that drains keeps its flows and gets no new ones.
fn draining(cluster: &mut Cluster) {
    let (client, d) = (cluster.netns("client"), cluster.task("d"));
    let places = [(client.as_str(), vtep(1), 8080), (&client, vtep(3), 8080), (&d.netns, VIP, 80)];
    let to_a = |(netns, to, port): (&str, Ipv4Addr, u16)| {
        let connection = (0..40)
            .map(|_| Connection::open(netns, to, port).unwrap())
            .find(|connection| connection.answer.server == "a")
            .expect("a flow to `a`");
        let socket = (0..40)
            .map(|_| udp(netns, to, port))
            .find(|socket| exchange_udp(socket, 5).unwrap().server == "a")
            .expect("a flow to `a`");
        (connection, socket)
    };
    let old = places.map(to_a);
    cluster.set_state("a", EndpointState::Draining);
    cluster.settle();
    for (netns, to, port) in places {
        for _ in 0..8 {
            assert_eq!(request_tcp(netns, to, port).server, "b");
            assert_eq!(request_udp(netns, to, port).server, "b");
        }
    }
    for ((netns, to, port), (connection, socket)) in places.into_iter().zip(old) {
        // A forged reset neither ends the connection nor changes its backend.
        let own = connection.answer.own.port();
        forge_reset(netns, own, SocketAddrV4::new(to, port));
        assert_eq!(exchange_udp(&socket, 5).unwrap().server, "a");
        connection.exchange(100_000).unwrap();
    }
    cluster.set_state("a", EndpointState::Ready);
    cluster.settle();
}

/// Connections to a backend must end once its node is declared lost, and not before. Their packets
/// then go to another backend, which does not know the connections and resets them. If there is no
/// other backend, the BPF programs send the reset.
fn lost(cluster: &mut Cluster) {
    let [client, task, host] = ["client", "d", "n3"].map(|name| cluster.netns(name));
    let places = [
        (client.as_str(), vtep(3), 8080),
        (&task, VIP, 80),
        (&task, vtep(3), 8080),
        (&host, Ipv4Addr::LOCALHOST, 8080),
    ];
    let open_to = |server: &str| {
        places.map(|(netns, to, port)| {
            let mut all = (0..40).map(|_| Connection::open(netns, to, port).unwrap());
            all.find(|connection| connection.answer.server == server).expect("a connection")
        })
    };
    let [surviving, to_a, to_b, offloaded, complete] = ["a", "a", "b", "b", "b"].map(open_to);
    let sockets = places.map(|(netns, to, port)| {
        let mut all = (0..40).map(|_| udp(netns, to, port));
        all.find(|socket| exchange_udp(socket, 5).unwrap().server == "a").expect("a flow to `a`")
    });
    let datagrams_go_to = |server: &str| {
        for socket in &sockets {
            assert_eq!(exchange_udp(socket, 5).unwrap().server, server, "{socket:?}");
        }
    };

    cluster.set_state("a", EndpointState::Draining);
    cluster.set_withdrawn(3, &[1]);
    datagrams_go_to("a");
    surviving.into_iter().for_each(|connection| connection.exchange(5).unwrap());

    cluster.set_lost(1, true);
    cluster.round(3);
    datagrams_go_to("b");
    to_a.into_iter().for_each(assert_reset);
    assert_eq!(cluster.counted(3, Counter::DropBackendGone), 0);

    cluster.set_state("b", EndpointState::Draining);
    cluster.set_lost(2, true);
    cluster.set_withdrawn(3, &[1, 2]);
    to_b.into_iter().for_each(assert_reset);
    assert!(cluster.counted(3, Counter::DropBackendGone) >= places.len() as u64);
    // Check that the TCP resets that the BPF programs build have valid checksums. The client
    // verifies them only if checksum offload is off on the node's uplink, so turn that off first.
    // Then turn it off on the client too. That covers both inputs from which a reset is built: a
    // packet with an offloaded checksum, and one with a complete checksum.
    if !in_vm() && !cluster.has_tun() {
        let links = [(&host, "up0"), (&client, "eth0")];
        let offload =
            |(netns, link), to| ip(&format!("netns exec {netns} ethtool -K {link} tx {to}"));
        for (link, [from_client, ..]) in links.into_iter().zip([offloaded, complete]) {
            offload(link, "off");
            assert_reset(from_client);
        }
        links.into_iter().for_each(|link| drop(offload(link, "on")));
    }

    for (task, node) in [("a", 1), ("b", 2)] {
        cluster.set_state(task, EndpointState::Ready);
        cluster.set_lost(node, false);
    }
    cluster.set_withdrawn(3, &[]);
}

/// Builds two nodes. Node 1 has the task `caller`, and node 2 has the only backend of `web`.
fn one_backend(name: &str) -> (Cluster, Server) {
    let mut cluster = Cluster::new(name, &[Mode::default(); 2]);
    cluster.add_task("caller", 1, 1, false);
    cluster.add_task("a", 2, 2, true);
    cluster.settle();
    let server = Server::start("a", &cluster.netns("a"), 80);
    (cluster, server)
}

#[test]
fn a_lost_backend_of_a_removed_service_resets() {
    let (mut cluster, _server) = one_backend("removed");
    let connection = Connection::open(&cluster.netns("caller"), VIP, 80).unwrap();
    cluster.set_state("a", EndpointState::Draining);
    cluster.remove_service();
    cluster.set_lost(2, true);
    cluster.set_withdrawn(1, &[2]);
    assert_reset(connection);
}

/// A node receives a TCP segment for which it has no flow entry, while the only backend is
/// draining. The segment may belong to a live connection to that backend, so the node must drop it
/// without sending a reset.
#[test]
fn a_draining_backend_prevents_the_reset() {
    const ACK: u8 = 0x10;
    let (mut cluster, _server) = one_backend("drains");
    cluster.set_state("a", EndpointState::Draining);
    cluster.settle();
    for (from, to, port) in [("client", vtep(1), 8080), ("caller", VIP, 80)] {
        forge_segment(&cluster.netns(from), 40_000, SocketAddrV4::new(to, port), ACK);
    }
    eventually("two drops", || cluster.counted(1, Counter::DropNoBackend) == 2);
    assert_eq!(cluster.counted(1, Counter::DropBackendGone), 0);
}

/// Sends several segments at once, and expects a reset.
fn assert_reset(connection: Connection) {
    let mut stream = connection.into_stream();
    let ends = format!("{stream:?}");
    let read = stream.write_all(&[0; 4000]).and_then(|()| stream.read(&mut [0]));
    assert_eq!(read.map_err(|error| error.kind()), Err(ErrorKind::ConnectionReset), "{ends}");
}

/// A detached task is no longer reached, and everything else keeps working.
fn unplugged(cluster: &mut Cluster) {
    let (client, d) = (cluster.netns("client"), cluster.task("d"));
    let old = (0..40)
        .map(|_| udp(&client, vtep(3), 8080))
        .find(|socket| exchange_udp(socket, 5).unwrap().server == "a")
        .expect("a flow to `a`");
    exchange_udp(&old, 5).unwrap();
    // Node 3 does not know yet that `a` is gone, and still sends packets for it to node 1. Node 1
    // must pass them on to `b`.
    cluster.detach("a");
    let before = cluster.counted(1, Counter::MeshRebalanced);
    // The UDP flow `old` was established with `a`. Node 1 must move it to `b` and remember that, so
    // that the next datagram does not count as a new flow.
    assert_eq!(exchange_udp(&old, 5).unwrap().server, "b");
    let new = cluster.counted(1, Counter::FlowNew);
    assert_eq!(exchange_udp(&old, 5).unwrap().server, "b");
    assert_eq!(cluster.counted(1, Counter::FlowNew), new);
    for _ in 0..40 {
        for answer in [request_tcp(&client, vtep(3), 8080), request_udp(&client, vtep(3), 8080)] {
            assert_eq!((answer.server.as_str(), answer.client), ("b", answer.own));
        }
    }
    Connection::open(&client, vtep(3), 8080).unwrap().exchange(bulk() / 4).unwrap();
    assert!(cluster.counted(1, Counter::MeshRebalanced) > before);
    cluster.set_state("a", EndpointState::Draining);
    cluster.settle();
    for _ in 0..8 {
        assert_eq!(request_tcp(&d.netns, VIP, 80).server, "b");
        assert_eq!(request_tcp(&cluster.netns("client"), vtep(1), 8080).server, "b");
    }
    let links = ip(&format!("-n {} -o link", cluster.netns("a")));
    assert!(!links.contains("eth0") && !links.contains("gw0"), "{links}");
}
