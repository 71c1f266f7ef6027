//! Scenarios of packets that must be dropped.

use std::{
    net::{IpAddr, Ipv4Addr, UdpSocket},
    time::Duration,
};

use mesh_ebpf_abi::Counter;

use crate::{
    cluster::{CLIENT, Cluster, OVERLAY_VNI, VIP, vtep},
    host::{eventually, inside, ip, timeout},
    net::{ENDPOINT, Forged, MESH_FORWARD, MESH_RETURN, receive_within, send_frame},
};

/// A tunnel packet is accepted only from the node that hosts the inner packet's sender.
pub(super) fn strangers(cluster: &mut Cluster) {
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

/// A task can send only from its own address and MAC.
pub(super) fn spoofing(cluster: &mut Cluster) {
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
pub(super) fn tags(cluster: &mut Cluster) {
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
