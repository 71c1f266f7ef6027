//! Runs `to_tap` and `from_uplink` on single packets, through `BPF_PROG_TEST_RUN`.

use std::{
    fs::File,
    mem::offset_of,
    net::{Ipv4Addr, SocketAddrV4},
    sync::Arc,
    thread,
};

use aya::util::KernelVersion;
use mesh_dataplane::{EncryptedLink, EncryptedLinkKind, Hook, host_name, probe};
use mesh_ebpf_abi::{
    Counter,
    esp::{self, Inbound, Peer},
};
use mesh_esp::wire;
use mesh_linux::{Engine, EngineConfig, monotonic_ns};
use mesh_net_types::{
    net::Mtu,
    record::{EndpointRecord, NodeRecord, Record},
};
use nix::net::if_::if_nametoindex;

use super::{Keys, PORT, SEQUENCE, checksum, noise};
use crate::{
    cluster::{INGRESS_VNI, OVERLAY_VNI},
    encrypted::{TAP, open_tap},
    fuzz::{PASS, REDIRECT, SHOT, ethernet},
    host::{eventually, in_vm, ip},
    net::{ENDPOINT, MESH_FORWARD, MESH_RELAYED, MESH_RETURN},
    node::{INGRESS, Node, OVERLAY, endpoint, node},
    summed,
};

const OWN_MAC: [u8; 6] = [0x52, 0, 0, 0, 0, 1];
const OWN: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(192, 0, 2, 1), PORT);
/// Node 2, as seen through a NAT that changes its port.
const PEER: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(192, 0, 2, 2), 34_500);

/// The length of the Ethernet, IPv4 and UDP headers.
const HEADERS: usize = 42;

/// A mesh MAC in short form: its first byte, which gives its kind, and the endpoint or node number.
type Mac = (u8, u8);
/// The MACs of three overlay endpoints: one on this node, one on the peer, and one on node 3.
const LOCAL: Mac = (ENDPOINT, 1);
const REMOTE: Mac = (ENDPOINT, 9);
const THIRD: Mac = (ENDPOINT, 8);

/// A UDP datagram without a checksum, in IPv4.
fn datagram(from: SocketAddrV4, to: SocketAddrV4, payload: &[u8]) -> Vec<u8> {
    let mut packet = crate::fuzz::udp(*from.ip(), (*to.ip(), to.port()), payload);
    packet[20..22].copy_from_slice(&from.port().to_be_bytes());
    let sum = checksum(&packet[..20]);
    packet[10..12].copy_from_slice(&sum.to_be_bytes());
    packet
}

/// Builds an inner frame. Its ports derive from `len`, so frames of different lengths belong to
/// different flows.
fn frame(from: Mac, to: Mac, len: usize) -> Vec<u8> {
    let end = |(_, id): Mac| SocketAddrV4::new(Ipv4Addr::new(10, 0, 0, id), 2000 + len as u16);
    let macs = [to, from].map(|(kind, id)| [kind, 0, 0, 0, 0, id]).concat();
    let packet = datagram(end(from), end(to), &noise(len, len.saturating_sub(HEADERS)));
    let mut frame = [&macs[..], &[8, 0], &packet].concat();
    frame.truncate(len);
    frame
}

/// A frame that carries a UDP payload to this node.
fn arriving(from: SocketAddrV4, payload: &[u8]) -> Vec<u8> {
    ethernet(OWN_MAC, 0x0800, &datagram(from, OWN, payload))
}

/// Node 1, with keys for node 2.
struct Rig {
    engine: Engine,
    keys: Keys,
    tap: u32,
    uplink: u32,
    /// The last sequence number that the peer used.
    received: u64,
    _tap: File,
}

impl Rig {
    async fn new(net: &mut Node) -> Self {
        ip("link set up0 address 52:00:00:00:00:01 mtu 9000");
        ip("neigh add 192.0.2.2 lladdr 52:00:00:00:00:02 dev up0");
        let _tap = open_tap();
        ip(&format!("link set {TAP} mtu 8908 up"));
        let [tap, uplink] = [TAP, "up0"].map(|name| if_nametoindex(name).unwrap());
        let mut records = Arc::unwrap_or_clone(net.records());
        records.networks.values_mut().for_each(|network| network.encrypted = true);
        let vtep = Ipv4Addr::new(192, 0, 2, 3).into();
        let id = mesh_net_types::NodeId::from_bits(3);
        let third = NodeRecord { id, number: node(3), vtep, ..records.nodes[&node(2)].clone() };
        records.insert(Record::Node(third));
        let model = records.endpoints.values().next().unwrap().clone();
        for (id, network, on) in [(8, OVERLAY, 3), (109, INGRESS, 2), (108, INGRESS, 3)] {
            let address = Ipv4Addr::new(10, if network == INGRESS { 255 } else { 0 }, 0, id).into();
            let (id, node) = (endpoint(id.into()), node(on));
            let record = EndpointRecord { id, network, node, address, ..model.clone() };
            records.insert(Record::Endpoint(record));
        }
        let config = EngineConfig { encrypt_in_bpf: true, ..net.config() };
        let mut engine = Engine::open(config).unwrap();
        assert_eq!(engine.bpf_path(), mesh_linux::BpfPath::On);
        engine.set_records(Arc::new(records));
        let kind = EncryptedLinkKind::Tap { ifindex: tap, name: TAP.to_owned() };
        engine.set_encrypted_link(Some(EncryptedLink { kind, mtu: Mtu::new(8908).unwrap() }));
        let task = net.task("a");
        engine.attach(&task, &[net.eth0(1)]).await.unwrap();
        assert!(engine.round().await.is_converged());
        let keys = Keys::install(&net.pins, 1, 2, PEER);
        Self { engine, keys, tap, uplink, received: 0, _tap }
    }

    fn counted(&self, counter: Counter) -> u64 {
        self.engine.counters().into_iter().find(|(it, _)| *it == counter).unwrap().1
    }

    /// Runs `to_tap`. Returns the encrypted frame, or `None` if it passed the frame unchanged to
    /// the packet process.
    fn send(&self, frame: &[u8]) -> Option<Vec<u8>> {
        match self.engine.test_rewrite(Hook::ToTap(self.tap), self.tap, frame).unwrap() {
            (REDIRECT, outer) => Some(outer),
            (PASS, same) if same == frame => None,
            (action, out) => panic!("action {action} for {frame:02x?}, which became {out:02x?}"),
        }
    }

    /// Checks that `to_tap` produces the same packet for a frame as the packet process would.
    fn assert_encrypts(&self, frame: &[u8], vni: u32) {
        let (sequence, len) = (self.keys.peer.word(SEQUENCE) + 1, frame.len());
        // Retry: during a burst, `to_tap` passes frames to the packet process, and it encrypts
        // again only after a pause.
        let mut outer = None;
        eventually(&format!("a frame of {len} bytes is encrypted"), || {
            outer = self.send(frame);
            outer.is_some()
        });
        let outer = outer.unwrap();
        let payload = self.keys.tx.encrypt(sequence, vni, frame);
        assert!(outer[HEADERS..] == payload, "{len} bytes: {outer:02x?}");
        let (packet, expected) = (&outer[14..], datagram(OWN, PEER, &payload));
        // Compare the outer IP and UDP headers, except for IP's identification, fragment field, TTL
        // and checksum.
        for field in [0..4, 9..10, 12..28] {
            assert_eq!(packet[field.clone()], expected[field], "{len} bytes");
        }
        assert_eq!((&outer[12..14], checksum(&packet[..20])), (&[8, 0][..], 0), "{len} bytes");
    }

    /// Encrypts a frame as the peer would, with its next sequence number.
    fn packet(&mut self, vni: u32, frame: &[u8]) -> Vec<u8> {
        self.received += 1;
        self.keys.rx.encrypt(self.received, vni, frame)
    }

    fn receive(&self, outer: &[u8]) -> (i32, Vec<u8>) {
        self.engine.test_rewrite(Hook::FromUplink, self.uplink, outer).unwrap()
    }

    fn assert_decrypts(&self, packet: &[u8], frame: &[u8]) {
        let (action, out) = self.receive(&arriving(PEER, packet));
        assert!(action == REDIRECT && out == frame, "{} bytes: {action}, {out:02x?}", frame.len());
    }

    fn assert_drops(&self, what: &str, packet: &[u8], reason: Counter) {
        let before = self.counted(reason);
        assert_eq!(self.receive(&arriving(PEER, packet)).0, SHOT, "{what}");
        assert_eq!(self.counted(reason), before + 1, "{what} counts as {}", reason.name());
    }

    fn assert_passes(&self, what: &str, outer: &[u8]) {
        let window = self.keys.window();
        let (action, out) = self.receive(outer);
        assert!(action == PASS && out == outer, "{what}: action {action}");
        assert!(self.keys.window() == window, "{what} moved the window");
    }
}

#[test]
fn the_programs_speak_esp_like_the_packet_process() {
    Node::new("esp-run").inside(async |net| {
        let mut rig = Rig::new(net).await;
        every_length(&mut rig);
        every_kind_of_frame(&rig);
        frames_for_the_process(&rig);
        packets_for_the_process(&mut rig);
        outer_headers_that_vary(&mut rig);
        forgeries(&mut rig);
        replays(&mut rig);
        guards(&mut rig);
        races(&mut rig);
        the_last_sequence_number(&rig);
    });
}

#[test]
fn frames_jump_past_the_tap() {
    Node::new("esp-jump").inside(async |net| {
        let mut rig = Rig::new(net).await;
        let veth = if_nametoindex(host_name(endpoint(1)).as_str()).unwrap();
        let from_task = |rig: &Rig, frame: &[u8]| {
            rig.engine.test_rewrite(Hook::FromTask(endpoint(1)), veth, frame).unwrap()
        };
        let small = frame(LOCAL, REMOTE, 100);
        let (action, out) = from_task(&rig, &small);
        assert_eq!(action, REDIRECT);
        assert_eq!(out.get(HEADERS..), Some(&rig.keys.tx.encrypt(1, OVERLAY_VNI, &small)[..]));

        ip("route add 192.0.2.2/32 dev up0 mtu lock 1000");
        let large = frame(LOCAL, REMOTE, 1200);
        assert_eq!(from_task(&rig, &large), (REDIRECT, large), "a declined frame goes to the TAP");
        assert_eq!(rig.counted(Counter::ToProcess), 1);

        let packet = rig.packet(OVERLAY_VNI, &frame(REMOTE, LOCAL, 100));
        assert_eq!(rig.receive(&arriving(PEER, &packet)).0, REDIRECT);
        let may_jump = KernelVersion::current().unwrap() >= KernelVersion::new(6, 15, 0);
        assert_eq!(rig.counted(Counter::FromSealed), u64::from(may_jump));
    });
}

#[test]
fn a_cached_route_keeps_its_mtu_and_follows_its_neighbour() {
    // An emulated machine may be too slow to send two packets within one tick.
    if in_vm() {
        return;
    }
    Node::new("esp-route").inside(async |net| {
        let rig = Rig::new(net).await;
        ip("route add 192.0.2.2/32 dev up0 mtu lock 1000");
        let send = |len| rig.send(&frame(LOCAL, REMOTE, len));
        // Only a cached route writes the MACs. Otherwise the kernel does, after the program.
        let goes_to = |last| send(100).is_some_and(|it| it[..6] == [0x52, 0, 0, 0, 0, last]);
        eventually("the route is cached", || send(100).is_some() && goes_to(2));
        for _ in 0..20 {
            send(100);
            assert_eq!(send(1200), None, "the frame exceeds the route's MTU");
        }
        ip("neigh replace 192.0.2.2 lladdr 52:00:00:00:00:07 dev up0");
        eventually("the new MAC is used", || send(100).is_some() && goes_to(7));
    });
}

/// The NIC's sum is that of the ciphertext, so the program must withdraw it.
#[test]
fn decryption_leaves_no_stale_checksum_complete() {
    if !summed::is_checked() || !summed::may_be_withdrawn() {
        return;
    }
    Node::new("esp-sum").inside(async |net| {
        let mut rig = Rig::new(net).await;
        for len in [HEADERS, 61, 62, 63, 64, esp::FRAME_MAX] {
            let inner = frame(REMOTE, LOCAL, len);
            let outer = arriving(PEER, &rig.packet(OVERLAY_VNI, &inner));
            let result = rig.engine.test_rewrite_summed(Hook::FromUplink, rig.uplink, &outer);
            assert_eq!(result.unwrap(), (REDIRECT, inner), "{len} bytes");
        }
    });
}

fn every_length(rig: &mut Rig) {
    // Virtual machines are slow, so test only every 13th frame length there. 13 is coprime to ESP's
    // alignment and to the cipher's block size, so every padding length and every partial block
    // size is still covered.
    let lengths = (HEADERS..=esp::FRAME_MAX).rev().step_by(if in_vm() { 13 } else { 1 });
    let (mut packets, mut bytes) = (0, 0);
    for len in lengths {
        rig.assert_encrypts(&frame(LOCAL, REMOTE, len), OVERLAY_VNI);
        let inner = frame(REMOTE, LOCAL, len);
        let packet = rig.packet(OVERLAY_VNI, &inner);
        rig.assert_decrypts(&packet, &inner);
        (packets, bytes) = (packets + 1, bytes + len as u64);
    }
    let of_peer = [
        offset_of!(Peer, tx_packets),
        offset_of!(Peer, tx_bytes),
        offset_of!(Peer, rx_packets),
        offset_of!(Peer, rx_bytes),
    ];
    assert_eq!(of_peer.map(|at| rig.keys.peer.word(at)), [packets, bytes, packets, bytes]);
    assert_eq!(rig.counted(Counter::BpfEncrypted), packets);
}

fn every_kind_of_frame(rig: &Rig) {
    rig.assert_encrypts(&frame((MESH_RETURN, 1), (MESH_FORWARD, 109), 80), INGRESS_VNI);
    rig.assert_encrypts(&frame((MESH_FORWARD, 101), (MESH_RETURN, 2), 81), INGRESS_VNI);
}

/// Tests each condition under which `to_tap` must leave a frame to the packet process. Once the
/// condition is lifted, the same frame must be encrypted, which proves that it was the cause.
fn frames_for_the_process(rig: &Rig) {
    let good = frame(LOCAL, REMOTE, 100);
    let untouched = |what: &str, frame: &[u8]| {
        let before = rig.keys.peer.word(SEQUENCE);
        assert_eq!(rig.send(frame), None, "{what}");
        assert_eq!(rig.keys.peer.word(SEQUENCE), before, "{what} took a sequence number");
    };
    let Keys { peer, .. } = &rig.keys;
    for (what, at, len) in [
        ("an unverified peer", offset_of!(Peer, verified), 4),
        ("a peer without an SA", offset_of!(Peer, active), 4),
        ("a relayed peer", offset_of!(Peer, destination), 8),
        ("an unpublished peer", offset_of!(Peer, node), 8),
    ] {
        let before = peer.bytes();
        peer.write(at, &vec![0; len]);
        untouched(what, &good);
        peer.write(0, &before);
        rig.assert_encrypts(&good, OVERLAY_VNI);
    }
    rig.keys.set_destination(SocketAddrV4::new(Ipv4Addr::new(203, 0, 113, 2), PORT));
    untouched("a peer without a route", &good);
    rig.keys.set_destination(PEER);
    rig.assert_encrypts(&good, OVERLAY_VNI);
    // Use `mtu lock`, because `bpf_fib_lookup` treats the packet as forwarded, and the kernel
    // applies a route's MTU to forwarded packets only if the MTU is locked.
    ip("route add 192.0.2.2 dev up0 mtu lock 1000");
    untouched("a frame that exceeds the route's MTU", &frame(LOCAL, REMOTE, 1000));
    // After a frame has gone to the packet process, the next frames of its flow must go there too,
    // so that they stay in order. `BPF_PROG_TEST_RUN` sets no flow hash, so the long and the short
    // frame count as one flow. The diversion expires quickly and a busy machine may miss it, so
    // retry.
    let long = frame(LOCAL, REMOTE, 1000);
    eventually("a short frame stays behind one that exceeds the route's MTU", || {
        rig.send(&long).is_none() && rig.send(&good).is_none()
    });
    ip("route del 192.0.2.2");
    rig.assert_encrypts(&frame(LOCAL, REMOTE, 1000), OVERLAY_VNI);
    untouched("a long frame", &frame(LOCAL, REMOTE, esp::FRAME_MAX + 1));
    untouched("a frame for a node without keys", &frame(LOCAL, THIRD, 100));
    untouched("a frame for nobody", &frame(LOCAL, (ENDPOINT, 77), 100));
    untouched("a frame for this node", &frame(REMOTE, LOCAL, 100));
    untouched("an ordinary probe", &probe::encrypted_request(node(1), node(2), 7, 0));
}

fn packets_for_the_process(rig: &mut Rig) {
    let inner = frame(REMOTE, LOCAL, 100);
    let packet = rig.packet(OVERLAY_VNI, &inner);
    let moved = |address, port| arriving(SocketAddrV4::new(address, port), &packet);
    rig.assert_passes("another source port", &moved(*PEER.ip(), PORT));
    rig.assert_passes("a nearby port, unmarked", &moved(*PEER.ip(), PEER.port() + 1));
    rig.assert_passes("another source address", &moved(Ipv4Addr::new(192, 0, 2, 3), PEER.port()));
    let held_until = offset_of!(Inbound, held_until_ns);
    assert_eq!(rig.keys.inbound.word(held_until), 0, "a stranger's packet holds the SA");
    let elsewhere = datagram(PEER, SocketAddrV4::new(*OWN.ip(), PORT + 1), &packet);
    rig.assert_passes("another destination port", &ethernet(OWN_MAC, 0x0800, &elsewhere));
    let bulk = rig.keys.tx.encrypt(1, OVERLAY_VNI, &inner);
    rig.assert_passes("another SA", &arriving(PEER, &bulk));
    rig.assert_passes("a keepalive", &arriving(PEER, &[0xff]));
    let long = rig.packet(OVERLAY_VNI, &frame(REMOTE, LOCAL, 2000));
    rig.assert_passes("a long packet", &arriving(PEER, &long));
    assert_ne!(rig.keys.inbound.word(held_until), 0, "the peer's long packet holds nothing");
    rig.keys.inbound.write(held_until, &(monotonic_ns() + 600_000_000_000).to_ne_bytes());
    rig.assert_passes("a packet of a held SA", &arriving(PEER, &packet));
    rig.keys.inbound.write(held_until, &0u64.to_ne_bytes());
    rig.assert_decrypts(&packet, &inner);
}

/// Gives a frame's IPv4 header this type of service.
fn with_tos(mut frame: Vec<u8>, tos: u8) -> Vec<u8> {
    (frame[15], frame[24], frame[25]) = (tos, 0, 0);
    let sum = checksum(&frame[14..34]);
    frame[24..26].copy_from_slice(&sum.to_be_bytes());
    frame
}

fn outer_headers_that_vary(rig: &mut Rig) {
    // The inner type of service has a DSCP and ECT(0).
    let sent = with_tos(frame(LOCAL, REMOTE, 90), 0xba);
    for (ecn, tos) in [(true, 2), (false, 0)] {
        let variation = esp::Variation { ecn, ..esp::Variation::default() }.encode();
        rig.keys.peer.write(offset_of!(Peer, variation), &variation.to_ne_bytes());
        eventually("the outer header has ECN only for a peer that reads it", || {
            rig.send(&sent).is_some_and(|it| it[15] == tos && checksum(&it[14..34]) == 0)
        });
    }
    let inner = frame(REMOTE, LOCAL, 90);
    let packet = rig.packet(OVERLAY_VNI, &with_tos(inner.clone(), 0xba));
    let marked = rig.receive(&with_tos(arriving(PEER, &packet), 3));
    assert_eq!(marked, (REDIRECT, with_tos(inner.clone(), 0xbb)));
    let packet = rig.packet(OVERLAY_VNI, &inner);
    assert_eq!(rig.receive(&with_tos(arriving(PEER, &packet), 3)).0, SHOT);
    assert_eq!(rig.counted(Counter::DropCongested), 1);
}

fn forgeries(rig: &mut Rig) {
    // The loop below flips bits of a packet, including its sequence number. Start far beyond all
    // earlier sequence numbers. Otherwise a flip could produce a used number, and the packet would
    // count as a replay instead of a forgery.
    rig.received = 0x5555_0000;
    let inner = frame(REMOTE, LOCAL, 47);
    let packet = rig.packet(OVERLAY_VNI, &inner);
    let (window, before) = (rig.keys.window(), rig.counted(Counter::DropEspForged));
    let bits = (32..packet.len() * 8).step_by(if in_vm() { 7 } else { 1 });
    let forged = bits.len() as u64;
    for bit in bits {
        let mut packet = packet.clone();
        packet[bit / 8] ^= 1 << (bit % 8);
        assert_eq!(rig.receive(&arriving(PEER, &packet)).0, SHOT, "bit {bit}");
    }
    rig.assert_drops("a shortened packet", &packet[..packet.len() - 4], Counter::DropEspForged);
    assert!(rig.keys.window() == window, "a forgery moved the window");
    assert_eq!(rig.counted(Counter::DropEspForged), before + forged + 1);
    assert_eq!(rig.keys.peer.word(offset_of!(Peer, forged)), forged + 1);
    rig.assert_decrypts(&packet, &inner);
}

fn replays(rig: &mut Rig) {
    let inner = frame(REMOTE, LOCAL, 60);
    let [late, too_old, first] = [(); 3].map(|()| rig.packet(OVERLAY_VNI, &inner));
    for packet in [&first, &late] {
        rig.assert_decrypts(packet, &inner);
        rig.assert_drops("a replay", packet, Counter::DropEspReplay);
    }
    rig.received += esp::window::WORDS as u64 * 32;
    let newest = rig.packet(OVERLAY_VNI, &inner);
    rig.assert_decrypts(&newest, &inner);
    rig.assert_drops("a packet behind the window", &too_old, Counter::DropEspReplay);
    assert_eq!(rig.keys.peer.word(offset_of!(Peer, replayed)), 3);
}

/// After decrypting a packet, the BPF programs must make the same decision to accept or drop it as
/// `frame::admit` does in the packet process.
fn guards(rig: &mut Rig) {
    use Counter::{DropEspInner, DropEspNotHere, DropEspNotPeers};
    // A UDP frame would go straight on to `from_sealed`, whose own guards would hide these. So the
    // frames get an experimental IP protocol.
    let between = |from, to| {
        let mut frame = frame(from, to, 70);
        frame[23] = 253;
        frame
    };
    let (ingress, backend, own) = ((MESH_RETURN, 2), (MESH_FORWARD, 101), (MESH_RETURN, 1));
    let probe = |from, to| probe::encrypted_request(node(from), node(to), 7, 0);
    for (what, vni, inner) in [
        ("a frame of its ingress node", INGRESS_VNI, between(ingress, backend)),
        ("a reply of its backend", INGRESS_VNI, between((MESH_FORWARD, 109), own)),
        ("a reply of a newer backend", INGRESS_VNI, between((MESH_FORWARD, 177), own)),
        ("a probe", 0, probe(2, 1)),
    ] {
        println!("{what}");
        let packet = rig.packet(vni, &inner);
        rig.assert_decrypts(&packet, &inner);
    }
    let relayed = rig.packet(INGRESS_VNI, &between((MESH_RETURN, 3), backend));
    rig.assert_decrypts(&relayed, &between((MESH_RETURN, 3), (MESH_RELAYED, 101)));
    let (overlay, mesh) = (OVERLAY_VNI, INGRESS_VNI);
    for (what, vni, inner, reason) in [
        ("another node's endpoint", overlay, between(THIRD, LOCAL), DropEspNotPeers),
        ("this node's endpoint", overlay, between(LOCAL, LOCAL), DropEspNotPeers),
        ("an unknown endpoint", overlay, between((ENDPOINT, 77), LOCAL), DropEspNotPeers),
        ("another kind of source", overlay, between((MESH_FORWARD, 9), LOCAL), DropEspNotPeers),
        ("a wrong VNI", mesh, between(REMOTE, LOCAL), DropEspNotPeers),
        ("no VNI", 0, between(REMOTE, LOCAL), DropEspNotPeers),
        ("across networks", mesh, between((ENDPOINT, 109), LOCAL), DropEspNotHere),
        ("a remote destination", overlay, between(REMOTE, THIRD), DropEspNotHere),
        ("a mesh frame on an overlay", overlay, between(ingress, backend), DropEspNotPeers),
        ("a mesh frame of an endpoint", mesh, between(REMOTE, backend), DropEspNotPeers),
        ("the mark on the wire", mesh, between(ingress, (MESH_RELAYED, 101)), DropEspNotHere),
        ("another node's backend", mesh, between((MESH_FORWARD, 108), own), DropEspNotPeers),
        ("a reply on an overlay", overlay, between((MESH_FORWARD, 9), own), DropEspNotPeers),
        ("a reply for node 3", mesh, between(backend, (MESH_RETURN, 3)), DropEspNotHere),
        ("a probe in another's name", 0, probe(3, 1), DropEspNotPeers),
        ("a probe on a network", mesh, probe(2, 1), DropEspNotPeers),
        ("a probe for node 3", 0, probe(2, 3), DropEspNotHere),
    ] {
        let packet = rig.packet(vni, &inner);
        rig.assert_drops(what, &packet, reason);
    }
    // Corrupt one plaintext field at a time and encrypt again, so that the packet still
    // authenticates. The offsets count from the start of the plaintext. A 63-byte frame gets three
    // bytes of padding.
    let inner = frame(REMOTE, LOCAL, 63);
    for (what, at) in [
        ("the inner port", 3),
        ("the inner length", 5),
        ("the VXLAN flags", 8),
        ("the padding", 80),
        ("the padding's length", 82),
        ("the next header", 83),
    ] {
        let mut packet = rig.packet(OVERLAY_VNI, &inner);
        assert_eq!(packet.len(), wire::packet_len(66));
        let (head, rest) = packet.split_at_mut(16);
        let (iv, aad) = (head[8..].try_into().unwrap(), [&head[..4], &head[8..]].concat());
        let text = rig.keys.rx.opening.open(iv, &aad, rest).unwrap();
        text[at] ^= 8;
        let tag = rig.keys.rx.sealing.seal(iv, &aad, text).unwrap();
        rest[84..].copy_from_slice(&tag);
        rig.assert_drops(what, &packet, DropEspInner);
    }
}

/// CPUs that run concurrently must never send with the same sequence number, and only one of them
/// may accept a given packet.
fn races(rig: &mut Rig) {
    let count = if in_vm() { 20 } else { 300 };
    let inner = frame(REMOTE, LOCAL, 64);
    let packets: Vec<_> = (0..count).map(|_| rig.packet(OVERLAY_VNI, &inner)).collect();
    let rig = &*rig;
    let run = |nth: usize| {
        let accepted = |at: &usize| rig.receive(&arriving(PEER, &packets[*at])).0 == REDIRECT;
        let accepted: Vec<_> = (0..count).filter(accepted).collect();
        let sent =
            (0..count).filter_map(|at| rig.send(&frame(LOCAL, REMOTE, 64 + nth * count + at)));
        let number = |outer: Vec<u8>| wire::parse(&outer[HEADERS..]).unwrap().sequence_low as usize;
        [accepted, sent.map(number).collect()]
    };
    let [a, b] = thread::scope(|scope| {
        [0, 1].map(|nth| scope.spawn(move || run(nth))).map(|thread| thread.join().unwrap())
    });
    for (a, b) in a.iter().zip(&b) {
        assert!(a.len() + b.len() > 0 && !a.iter().any(|number| b.contains(number)), "{a:?} {b:?}");
    }
}

fn the_last_sequence_number(rig: &Rig) {
    let inner = frame(LOCAL, REMOTE, 90);
    rig.keys.peer.write(SEQUENCE, &(esp::SEQUENCE_MAX - 1).to_ne_bytes());
    rig.assert_encrypts(&inner, OVERLAY_VNI);
    for len in 91..94 {
        assert_eq!(rig.send(&frame(LOCAL, REMOTE, len)), None, "the counter is exhausted");
    }
    assert!(rig.keys.peer.word(SEQUENCE) >= esp::SEQUENCE_MAX);
}
