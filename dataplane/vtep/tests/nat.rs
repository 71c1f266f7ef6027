//! The test acts as the peer of one packet process, behind a NAT whose mapping changes. Packets
//! must go to the source of the peer's newest authentic packet, and no other packet may redirect
//! them.
//!
//! Everything runs over the loopback of a private network namespace. The test binary also serves as
//! the packet process, so it has no harness.
#![expect(clippy::unwrap_used, reason = "a test")]

use std::{
    env, fs,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    path::PathBuf,
    process::Command,
    time::{Duration, Instant},
};

use mesh_esp::{
    Endpoint, KeyMaterial, Peer, Queue, RxSa, SaId, Slot, Suite, Tables, TxSa,
    aead::SealingKey,
    tables::KeyMetadata,
    wire::{self, HEADROOM, TAILROOM},
};
use mesh_net_types::{EndpointId, Epoch, NodeNumber, Spi, Vni, net::Mtu};
use mesh_vtep::{Config, Vtep};
use nix::{
    net::if_::if_nametoindex,
    sched::{CloneFlags, unshare},
    sys::signal::Signal,
};

const LINK: &str = "mesh-vtep";
const VNI: u64 = 5000;
const SUITE: Suite = Suite::Aes256Gcm;
const TIMEOUT: Duration = Duration::from_secs(20);

fn main() {
    let args: Vec<_> = env::args().collect();
    match args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [_, "vtep", "--dir", dir] => mesh_vtep::process::run(dir.as_ref()).unwrap(),
        [_, .., "--list"] => println!("packets_follow_the_peer: test"),
        _ => packets_follow_the_peer(),
    }
}

fn ip(line: &str) {
    assert!(Command::new("ip").args(line.split(' ')).status().unwrap().success(), "ip {line}");
}

fn packets_follow_the_peer() {
    unshare(CloneFlags::CLONE_NEWNET).expect("root");
    ip("link set lo up");
    for host in 2..=5 {
        ip(&format!("addr add fd00::{host}/128 dev lo nodad"));
    }
    for (name, v6) in [("IPv4", false), ("IPv6", true)] {
        follow(v6);
        println!("test packets_follow_the_peer over {name} ... ok");
    }
    a_shutdown_frees_the_link_and_the_port();
}

fn a_shutdown_frees_the_link_and_the_port() {
    let test = Test::new(false);
    test.vtep.shutdown().unwrap();

    assert!(!test.vtep.heal().unwrap(), "there is nothing to repair");
    assert!(if_nametoindex(LINK).is_err(), "the link is left");
    UdpSocket::bind(test.node).expect("the port is free");
}

/// Returns a loopback address that ends in `host`. The packet process uses host 2. The other hosts
/// are for the peer and for an attacker.
fn at(v6: bool, host: u8, port: u16) -> SocketAddr {
    let ip = if v6 {
        IpAddr::from(Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, host.into()))
    } else {
        Ipv4Addr::new(127, 0, 0, host).into()
    };
    SocketAddr::new(ip, port)
}

fn number(number: u64) -> NodeNumber {
    NodeNumber::new(number).unwrap()
}

fn spi() -> Spi {
    Slot(40).spi(Queue(0), 0x123).unwrap()
}

fn keys(of: u8) -> KeyMaterial {
    KeyMaterial { key: [of; 32], salt: [of; 4] }
}

/// Builds the configuration of node 1, whose endpoint 7 talks to endpoint 8 on node 2. `peer` is
/// the configured address of node 2.
fn tables(peer: SocketAddr) -> Tables {
    let epoch = Epoch::new(1).unwrap();
    let endpoint = |id, on| Endpoint {
        id: EndpointId::new(id).unwrap(),
        vni: Vni::new(VNI).unwrap(),
        node: number(on),
    };
    let (spi, suite) = (spi(), SUITE);
    let peer = Peer {
        node: number(2),
        address: peer,
        tx: vec![TxSa { spi, id: SaId(1), epoch, suite, keys: keys(1), slot: Slot(40) }],
        rx: vec![RxSa { spi, id: SaId(2), epoch, suite, keys: keys(2) }],
        bpf_tx: None,
        bpf_rx: Vec::new(),
        made: KeyMetadata::default(),
    };
    let endpoints = vec![endpoint(7, 1), endpoint(8, 2)];
    Tables {
        node: number(1),
        ingress: None,
        peers: vec![peer],
        endpoints,
        routes: mesh_esp::Routes::default(),
    }
}

/// Returns the peer's packet with this sequence number.
fn packet(sequence: u64) -> Vec<u8> {
    encrypt(sequence, false)
}

fn encrypt(sequence: u64, relayed: bool) -> Vec<u8> {
    let mut frame = vec![2, 0, 0, 0, 0, 7, 2, 0, 0, 0, 0, 8, 0x88, 0xb6];
    frame.resize(60, 9);
    let mut packet = vec![0; HEADROOM + frame.len() + TAILROOM];
    packet[HEADROOM..][..frame.len()].copy_from_slice(&frame);
    let key = SealingKey::new(SUITE, &keys(2));
    let seal = if relayed { wire::seal_relayed } else { wire::seal };
    let length = seal(&key, spi(), sequence, VNI as u32, &mut packet, frame.len());
    packet.truncate(length.unwrap());
    packet
}

struct Test {
    vtep: Vtep,
    dir: PathBuf,
    node: SocketAddr,
    /// The socket from which a local task sends datagrams to the peer's task.
    task: UdpSocket,
}

impl Drop for Test {
    fn drop(&mut self) {
        let _ = self.vtep.shutdown();
        let _ = fs::remove_dir_all(&self.dir);
    }
}

impl Test {
    fn new(v6: bool) -> Self {
        let dir = env::temp_dir().join(format!("mesh-nat-{}-{v6}", std::process::id()));
        let node = at(v6, 2, 4500);
        let config = Config {
            reserved_ports: Vec::new(),
            node: number(1),
            link: LINK.to_owned(),
            local: node,
            mtu: Mtu::ETHERNET.inside_esp(v6),
            queues: 1,
            exe: env::current_exe().unwrap(),
            dir: dir.clone(),
        };
        let vtep = Vtep::open(config).unwrap();
        ip(&format!("link set {LINK} address 02:00:00:00:00:07"));
        ip(&format!("addr add 10.77.0.1/24 dev {LINK}"));
        ip(&format!("neigh add 10.77.0.2 lladdr 02:00:00:00:00:08 dev {LINK}"));
        let task = UdpSocket::bind("10.77.0.1:0").unwrap();
        task.connect("10.77.0.2:9").unwrap();
        Self { vtep, dir, node, task }
    }

    /// Sends a signal to the packet process.
    fn signal(&self, signal: Signal) {
        let name = format!("vtep --dir {}$", self.dir.display());
        let status = Command::new("pkill").args([&format!("-{signal}"), "-f", &name]).status();
        assert!(status.unwrap().success());
    }

    /// Returns how many of the peer's packets were accepted, and how many were dropped as replayed
    /// or forged.
    fn counts(&self) -> (u64, u64) {
        let stats = self.vtep.stats();
        let peer = stats.peers[&number(2)];
        (peer.rx_packets, peer.replay_drops + peer.auth_drops)
    }

    /// Sends packets from a socket, and waits until all were accepted (if `good`) or all were
    /// dropped.
    fn send_and_wait(&self, from: &UdpSocket, packets: &[Vec<u8>], good: bool) {
        let before = self.counts();
        for packet in packets {
            from.send_to(packet, self.node).unwrap();
        }
        let (all, deadline) = (packets.len() as u64, Instant::now() + TIMEOUT);
        let (taken, refused) = if good { (all, 0) } else { (0, all) };
        let expected = (before.0 + taken, before.1 + refused);
        while self.counts() != expected {
            assert!(Instant::now() < deadline, "{:?}, not {expected:?}", self.counts());
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// Asserts that the next packet to the peer arrives at `there`, and at none of the `others`.
    fn assert_reaches(&self, there: &UdpSocket, others: &[&UdpSocket]) {
        let mut bytes = [0; 2048];
        self.task.send(b"for the peer").unwrap();
        there.set_read_timeout(Some(TIMEOUT)).unwrap();
        let (length, from) = there.recv_from(&mut bytes).expect("the packet comes here");
        assert_eq!(from, self.node);
        assert_eq!(wire::parse(&bytes[..length]).unwrap().spi, spi());
        for other in others {
            other.set_nonblocking(true).unwrap();
            assert!(other.recv_from(&mut bytes).is_err(), "{:?} got one too", other.local_addr());
            other.set_nonblocking(false).unwrap();
        }
    }
}

fn follow(v6: bool) {
    let test = Test::new(v6);
    let socket = |host, port| UdpSocket::bind(at(v6, host, port)).unwrap();
    let (announced, behind) = (socket(3, 4500), socket(4, 6000));
    let (rebound, stranger) = (socket(4, 6001), socket(5, 4500));
    test.vtep.install(&tables(announced.local_addr().unwrap())).unwrap();
    test.assert_reaches(&announced, &[&behind, &rebound, &stranger]);

    // The peer is behind a NAT, so its packets come first from the socket `behind` and then from
    // `rebound`. The packet process must always send to the latest source address.
    let withheld = packet(3);
    let first = [packet(1), packet(2), packet(4)];
    test.send_and_wait(&behind, &first, true);
    test.assert_reaches(&behind, &[&announced, &rebound, &stranger]);
    let second: Vec<_> = (5..40).map(packet).collect();
    test.send_and_wait(&rebound, &second, true);
    test.assert_reaches(&rebound, &[&announced, &behind, &stranger]);

    // After a restart, the packet process must still send to the address that it learned from the
    // peer's packets.
    test.signal(Signal::SIGKILL);
    test.assert_reaches(&rebound, &[&announced, &behind, &stranger]);

    // An attacker must not be able to redirect the peer's traffic, either with replays or with
    // forgeries that have old or future sequence numbers.
    test.send_and_wait(&stranger, &[&first[..], &second].concat(), false);
    let forged = |sequence: u64| {
        let mut packet = packet(sequence);
        *packet.last_mut().unwrap() ^= 1;
        packet
    };
    let forgeries: Vec<_> = [3, 39, 40, 41, 9_000, u64::from(u32::MAX)].map(forged).into();
    test.send_and_wait(&stranger, &forgeries, false);
    test.assert_reaches(&rebound, &[&announced, &behind, &stranger]);
    // A delayed packet from another source must not change the peer's address: the packet is valid,
    // but not the newest.
    test.send_and_wait(&stranger, &[withheld], true);
    test.assert_reaches(&rebound, &[&announced, &behind, &stranger]);

    // Configuring the same peer address again must keep the address that was learned from the
    // peer's packets. Configuring a different address must override it.
    test.vtep.install(&tables(announced.local_addr().unwrap())).unwrap();
    test.assert_reaches(&rebound, &[&announced, &behind, &stranger]);
    test.vtep.install(&tables(behind.local_addr().unwrap())).unwrap();
    test.assert_reaches(&behind, &[&announced, &rebound, &stranger]);
    test.send_and_wait(&announced, &[packet(40)], true);
    test.assert_reaches(&announced, &[&behind, &rebound, &stranger]);

    // A packet that is marked as relayed must not change the peer's address. Its source is the
    // relay, or anyone who captured it and removed the relay header.
    test.send_and_wait(&stranger, &[encrypt(41, true)], true);
    test.assert_reaches(&announced, &[&behind, &rebound, &stranger]);

    // The peer becomes a neighbour, which is reached at its private address. Packets to it must
    // then go to the configured address, wherever its own packets come from.
    let mut changed = tables(rebound.local_addr().unwrap());
    changed.routes.neighbours.insert(number(2));
    test.vtep.install(&changed).unwrap();
    test.send_and_wait(&announced, &[packet(42)], true);
    test.assert_reaches(&rebound, &[&announced, &behind, &stranger]);

    // Mark the peer as outbound-only: it accepts no inbound connections. Nothing may be sent to it
    // before its first packet arrives. After that, packets must go to that packet's source,
    // whatever address is configured.
    changed.routes.outbound_peers = std::mem::take(&mut changed.routes.neighbours);
    test.vtep.install(&changed).unwrap();
    test.task.send(b"for the peer").unwrap();
    let deadline = Instant::now() + TIMEOUT;
    while !test.vtep.stats().drops.contains(&("esp_no_address", 1)) {
        assert!(Instant::now() < deadline, "{:?}", test.vtep.stats());
        std::thread::sleep(Duration::from_millis(1));
    }
    test.send_and_wait(&behind, &[packet(43)], true);
    changed.peers[0].address = stranger.local_addr().unwrap();
    test.vtep.install(&changed).unwrap();
    test.assert_reaches(&behind, &[&announced, &rebound, &stranger]);

    // While the packet process is stopped, the queues of the TAP and the socket overflow. The
    // statistics must count both kinds of drop.
    let full = |reason: &str| {
        let drops = test.vtep.stats().drops;
        drops.iter().find(|(name, _)| *name == reason).unwrap().1
    };
    assert_eq!((full("esp_tx_full"), full("esp_rx_full")), (0, 0));
    test.signal(Signal::SIGSTOP);
    for _ in 0..20_000 {
        test.task.send(b"for the peer").unwrap();
        stranger.send_to(&[0; 1400], test.node).unwrap();
    }
    assert!(full("esp_tx_full") > 0 && full("esp_rx_full") > 0);
    test.signal(Signal::SIGCONT);
}
