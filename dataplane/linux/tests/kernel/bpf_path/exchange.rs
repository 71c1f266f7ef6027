//! Tests real traffic on the BPF path. Node 1 has an Ethernet uplink, and node 2 a TUN device.

use std::{
    net::{Ipv4Addr, SocketAddrV4, UdpSocket},
    os::fd::{AsRawFd, OwnedFd},
    time::Duration,
};

use mesh_dataplane::probe;
use mesh_ebpf_abi::{Counter, esp};
use mesh_net_types::trace::{Action, Filter, Kind, Transport};
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, setsockopt, socket,
    sockopt::{RcvBufForce, UdpGsoSegment},
};

use super::{Keys, PORT, checksum};
use crate::{
    cluster::{Cluster, Encryption, Mode, OVERLAY_VNI, ROUTER, VIP, vtep},
    encrypted::TAP,
    host::{eventually, inside, ip, ping, timeout},
    net::{
        Connection, ENDPOINT, Forged, Server, receive_within, request_tcp, request_udp,
        send_marked_frame, send_unfinished_frame, udp,
    },
    node::node,
    uplink::Uplink,
};

/// Two nodes with keys for each other. The task `a` is on node 1, and the backend `b` on node 2.
struct Pair {
    keys: [Keys; 2],
    _server: Server,
    cluster: Cluster,
}

impl Pair {
    fn new() -> Self {
        let mode = |clsact| Mode { via_device: false, clsact, encryption: Encryption::Tap };
        let uplinks = [Uplink::Ethernet, Uplink::Tun(1500)];
        let mut cluster = Cluster::over("esp-real", &[mode(false), mode(true)], &uplinks);
        cluster.add_task("a", 1, 1, false);
        cluster.add_task("b", 2, 2, true);
        cluster.settle();
        let keys = Keys::exchange(&cluster);
        Self { keys, _server: Server::start("b", &cluster.netns("b"), 80), cluster }
    }

    fn counted(&self, counter: Counter) -> [u64; 2] {
        [1, 2].map(|number| self.cluster.counted(number, counter))
    }
}

/// Captures the IP packets on all links of a namespace.
struct Capture(OwnedFd);

impl Capture {
    fn start(netns: &str) -> Self {
        let (kind, flags) = (SockType::Datagram, SockFlag::SOCK_NONBLOCK);
        let open = || socket(AddressFamily::Packet, kind, flags, SockProtocol::EthAll).unwrap();
        let socket = inside(netns, open);
        setsockopt(&socket, RcvBufForce, &(8 << 20)).unwrap();
        Self(socket)
    }

    /// Returns the ESP packets from `source` that were captured since the last call.
    fn esp_from(&self, source: Ipv4Addr) -> Vec<Vec<u8>> {
        let (mut buffer, mut found) = (vec![0; 2048], Vec::new());
        while let Ok(len) = recv(self.0.as_raw_fd(), &mut buffer, MsgFlags::empty()) {
            let packet = &buffer[..len];
            let is_udp = len > 28 && packet[0] == 0x45 && packet[9] == 17;
            if is_udp && packet[12..16] == source.octets() && packet[22..24] == PORT.to_be_bytes() {
                found.push(packet[28..].to_vec());
            }
        }
        found
    }
}

/// Whether a frame's TCP or UDP checksum is complete and right.
fn has_valid_checksum(frame: &[u8]) -> bool {
    let (header, segment) = frame[14..].split_at(20);
    let length = (segment.len() as u16).to_be_bytes();
    checksum(&[&header[12..], &[0, header[9]], &length, segment].concat()) == 0
}

#[test]
fn tasks_talk_over_the_bpf_path() {
    let mut pair = Pair::new();
    checksum_offload(&pair);
    a_checksum_inside_the_payload(&pair);
    super_frames_that_leave(&pair);
    marked_probes(&pair);
    traces(&mut pair);
    super_frames_that_arrive(&pair);
}

/// With checksum offload, a task sends packets whose checksums are not computed yet. The BPF
/// programs must compute them before encrypting, and must keep the kernel from writing them into
/// the encrypted packet later. A veth verifies no checksum, so the test decrypts the packets and
/// checks them itself.
fn checksum_offload(pair: &Pair) {
    let Pair { cluster, keys, .. } = pair;
    let (a, b) = (cluster.task("a"), cluster.task("b"));
    let router = cluster.netns("router");
    let links = [(cluster.netns("n1"), "up0"), (a.netns.clone(), "eth0")];
    let offload = |(netns, link): &(String, &str), state: &str| {
        ip(&format!("netns exec {netns} ethtool -K {link} tx {state}"));
    };
    for turned_off in [None, Some(&links[0]), Some(&links[1])] {
        turned_off.into_iter().for_each(|link| offload(link, "off"));
        let captures = [Capture::start(&router), Capture::start(&router)];
        let before = pair.counted(Counter::BpfDecrypted);
        assert_eq!(request_udp(&a.netns, b.address, 80).client.ip(), a.address);
        assert_eq!(request_tcp(&a.netns, VIP, 80).client.ip(), a.address);
        for (at, capture) in captures.iter().enumerate() {
            let packets = capture.esp_from(vtep(at as u64 + 1));
            let frames: Vec<_> = packets.iter().map(|packet| keys[at].tx.decrypt(packet)).collect();
            for protocol in [6, 17] {
                assert!(frames.iter().any(|frame| frame[23] == protocol), "{turned_off:?}");
            }
            for frame in frames {
                assert!(has_valid_checksum(&frame), "{turned_off:?}: {frame:02x?}");
            }
            assert!(pair.counted(Counter::BpfDecrypted)[at] >= before[at] + 2, "{turned_off:?}");
        }
    }
    links.iter().for_each(|link| offload(link, "on"));
    assert_eq!(pair.counted(Counter::DropEspForged), [0, 0]);
}

/// A task, such as a virtual machine, may send its own tunnel packets with checksum offload pending
/// for the inner packet. The BPF programs cannot locate that checksum, so they must pass the frame
/// to the packet process unchanged.
fn a_checksum_inside_the_payload(pair: &Pair) {
    let (a, b) = (pair.cluster.task("a"), pair.cluster.task("b"));
    let sink = inside(&b.netns, || UdpSocket::bind((b.address, 9001)).unwrap());
    let forged = Forged {
        from: (ENDPOINT, 1),
        to: (ENDPOINT, 2),
        source: (Ipv4Addr::new(10, 0, 0, 1), 4000),
        target: (Ipv4Addr::new(10, 0, 0, 2), 9001),
        ..Forged::direct("a tunnel's header, and then an inner packet")
    };
    let frame = forged.bytes().split_off(8);
    inside(&a.netns, || send_unfinished_frame("eth0", &frame, 60));
    let received = receive_within(&sink, timeout()).unwrap();
    assert_eq!(received.len(), forged.text.len());
    assert!(received.starts_with(b"a tunnel's header"), "{received:02x?}");
}

/// The BPF programs encrypt only single packets, and leave a GSO frame to the packet process. For a
/// short time they must leave the flow's next packets to it too, so that these do not overtake the
/// GSO frame.
fn super_frames_that_leave(pair: &Pair) {
    let Pair { cluster, .. } = pair;
    let (a, b) = (cluster.task("a"), cluster.task("b"));
    let sink = inside(&b.netns, || UdpSocket::bind((b.address, 9000)).unwrap());
    let sender = udp(&a.netns, b.address, 9000);
    setsockopt(&sender, UdpGsoSegment, &200).unwrap();
    // Sends datagrams of these lengths, and returns how many packets the BPF programs encrypted.
    let encrypted_of = |lengths: &[usize]| {
        let before = pair.counted(Counter::BpfEncrypted)[0];
        lengths.iter().for_each(|len| assert_eq!(sender.send(&[7; 600][..*len]).unwrap(), *len));
        for _ in 0..lengths.iter().map(|len| len.div_ceil(200)).sum::<usize>() {
            assert!(receive_within(&sink, timeout()).is_some());
        }
        pair.counted(Counter::BpfEncrypted)[0] - before
    };
    eventually("two single packets take the BPF path", || encrypted_of(&[10, 10]) == 2);
    eventually("a GSO frame does not", || encrypted_of(&[600]) == 0);
    eventually("the flow returns", || encrypted_of(&[10]) == 1);
    // Retry: a flow stays with the packet process only briefly, and on a busy machine that time may
    // end between the two sends.
    eventually("a single packet stays behind a GSO frame", || encrypted_of(&[600, 10]) == 0);
    Connection::open(&a.netns, b.address, 80).unwrap().exchange(200_000).unwrap();
}

/// Probes with `PROBE_MARK` test whether the peer receives what the BPF programs encrypt. So the
/// BPF programs must encrypt them even before that is proven, and never leave them to the packet
/// process.
fn marked_probes(pair: &Pair) {
    let Pair { cluster, keys, .. } = pair;
    let (n1, capture) = (cluster.netns("n1"), Capture::start(&cluster.netns("router")));
    let send = |nonce, mark| {
        let request = probe::encrypted_request(node(1), node(2), nonce, 0);
        let before = pair.counted(Counter::ProbeReflected)[1];
        inside(&n1, || send_marked_frame(TAP, &request, mark));
        eventually("the peer answers", || pair.counted(Counter::ProbeReflected)[1] == before + 1);
        capture.esp_from(vtep(1)).iter().any(|packet| keys[0].tx.decrypt(packet) == request)
    };
    assert!(!send(1, 0), "an ordinary probe goes to the packet process");
    keys[0].set_verified(false);
    assert!(send(2, esp::PROBE_MARK));
    keys[0].set_verified(true);
}

fn traces(pair: &mut Pair) {
    let cluster = &mut pair.cluster;
    let any = "0.0.0.0:0".parse().unwrap();
    let filter = Filter { transport: Transport::Echo, flows: [(any, any); 2], arp: None };
    let mut tap = cluster.drive(1, |engine| {
        let (traced, tap) = engine.load_traced()().unwrap();
        engine.set_traced(Some(traced)).unwrap();
        tap
    });
    assert_eq!(cluster.round(1).healed, 0);
    tap.set_filter(&filter, Duration::from_secs(600)).unwrap();
    for verified in [true, false] {
        pair.keys.iter().for_each(|keys| keys.set_verified(verified));
        ping(&cluster.netns("a"), &cluster.task("b").address.to_string());
        let (seen, _) = inside(&cluster.netns("n1"), || tap.take().unwrap());
        let programs: Vec<_> = seen.iter().map(|seen| seen.program.as_str()).collect();
        let [_, out, back] = &seen[..] else { panic!("{seen:#?}") };
        assert_eq!(programs, ["from_task", "to_tap", "from_sealed"]);
        assert_eq!(
            (out.action, out.after, out.before.kind),
            (Action::Pass, out.before, Kind::Echo)
        );
        assert_eq!(out.counted, [if verified { "bpf_encrypted" } else { "to_process" }]);
        assert_eq!(back.counted.iter().any(|name| name == "bpf_decrypted"), verified, "{back:?}");
    }
}

/// If several ESP packets arrive as one GSO buffer, the BPF programs must pass them to the packet
/// process's socket undecrypted. The test sends them from the router, because the other node sends
/// through a TUN device, which would split the buffer.
fn super_frames_that_arrive(pair: &Pair) {
    let Pair { cluster, keys: [keys, _], .. } = pair;
    let process = inside(&cluster.netns("n1"), || UdpSocket::bind((vtep(1), PORT)).unwrap());
    let peer = inside(&cluster.netns("router"), || UdpSocket::bind((ROUTER, PORT)).unwrap());
    keys.set_destination(SocketAddrV4::new(ROUTER, PORT));
    let frame = Forged::direct("merged").bytes().split_off(8);
    let packets = [100_000, 100_001].map(|sequence| keys.rx.encrypt(sequence, OVERLAY_VNI, &frame));
    setsockopt(&peer, UdpGsoSegment, &(packets[0].len() as i32)).unwrap();
    let window = keys.window();
    peer.send_to(&packets.concat(), (vtep(1), PORT)).unwrap();
    for packet in packets {
        assert_eq!(receive_within(&process, timeout()), Some(packet));
    }
    assert!(keys.window() == window);
}
