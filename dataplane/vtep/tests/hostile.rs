//! The test acts as the peer of one packet process, and sends it replayed and forged datagrams.
//! None of them may reach the TAP, each must be counted, and valid packets must pass throughout.
//!
//! Everything runs over the loopback of a private network namespace. The test binary also serves as
//! the packet process, so it has no harness.
#![expect(clippy::unwrap_used, reason = "a test")]

mod speed;

use std::{
    env, fs,
    net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket},
    os::unix::ffi::OsStrExt as _,
    path::PathBuf,
    process::Command,
    thread,
    time::{Duration, Instant},
};

use mesh_esp::{
    Endpoint, KeyMaterial, Peer, Queue, RxSa, SaId, Slot, Suite, Tables,
    aead::SealingKey,
    tables::KeyMetadata,
    wire::{self, HEADROOM, TAILROOM},
};
use mesh_net_types::{EndpointId, Epoch, NodeNumber, Spi, Vni, net::Mtu};
use mesh_vtep::{Config, Stats, Vtep};
use nix::sched::{CloneFlags, unshare};

const LINK: &str = "mesh-vtep";
const VNI: u64 = 5000;
const NODE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 4500);
const PEER: &str = "127.0.0.2:4500";
/// The names of drop reasons.
const REPLAY: &str = "esp_replay";
const FORGED: &str = "esp_forged";
const UNKNOWN_SPI: &str = "esp_unknown_spi";
const NOT_ESP: &str = "esp_not_esp";

fn main() {
    let args: Vec<_> = env::args().collect();
    match args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [_, "vtep", "--dir", dir] => mesh_vtep::process::run(dir.as_ref()).unwrap(),
        [_, .., "--list"] => println!("hostile_datagrams_are_dropped: test"),
        _ => hostile_datagrams_are_dropped(),
    }
}

/// An SA with which the peer sends.
struct Sa {
    rx: RxSa,
    key: SealingKey,
    sequence: u64,
}

impl Sa {
    fn new(slot: u16, suite: Suite, epoch: u64) -> Self {
        let keys = KeyMaterial { key: [slot as u8; 32], salt: [7; 4] };
        let rx = RxSa {
            spi: Slot(slot).spi(Queue(0), 0x123).unwrap(),
            id: SaId(u64::from(slot) + 1),
            epoch: Epoch::new(epoch).unwrap(),
            suite,
            keys: keys.clone(),
        };
        Self { rx, key: SealingKey::new(suite, &keys), sequence: 0 }
    }

    /// Returns the next packet from a task on the peer's node to a task on this node.
    fn packet(&mut self) -> Vec<u8> {
        self.sequence += 1;
        let mut frame = vec![2, 0, 0, 0, 0, 7, 2, 0, 0, 0, 0, 8, 0x88, 0xb6];
        frame.resize(60, 9);
        let mut packet = vec![0; HEADROOM + frame.len() + TAILROOM];
        packet[HEADROOM..][..frame.len()].copy_from_slice(&frame);
        let (spi, number) = (self.rx.spi, self.sequence);
        let length = wire::seal(&self.key, spi, number, VNI as u32, &mut packet, frame.len());
        packet.truncate(length.unwrap());
        packet
    }
}

fn tables(rx: &[&Sa]) -> Tables {
    let node = |number| NodeNumber::new(number).unwrap();
    let endpoint = |id, on| Endpoint {
        id: EndpointId::new(id).unwrap(),
        vni: Vni::new(VNI).unwrap(),
        node: node(on),
    };
    let peer = Peer {
        node: node(2),
        address: PEER.parse().unwrap(),
        tx: Vec::new(),
        rx: rx.iter().map(|sa| sa.rx.clone()).collect(),
        bpf_tx: None,
        bpf_rx: Vec::new(),
        made: KeyMetadata::default(),
    };
    let endpoints = vec![endpoint(7, 1), endpoint(8, 2)];
    Tables {
        node: node(1),
        ingress: None,
        peers: vec![peer],
        endpoints,
        routes: mesh_esp::Routes::default(),
    }
}

struct Test {
    vtep: Vtep,
    dir: PathBuf,
    peer: UdpSocket,
    /// The number of valid packets sent.
    good: u64,
}

impl Drop for Test {
    fn drop(&mut self) {
        let _ = self.vtep.shutdown();
        let _ = fs::remove_dir_all(&self.dir);
    }
}

impl Test {
    /// Returns the packet process's pid.
    fn pid(&self) -> i32 {
        let is_it = |pid: &i32| {
            let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            line.split(|byte| *byte == 0).any(|word| word == self.dir.as_os_str().as_bytes())
        };
        let all = fs::read_dir("/proc").unwrap().flatten();
        let mut pids = all.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        pids.find(is_it).expect("a process")
    }

    /// Sends a valid packet, and waits until it reaches the TAP. There is only one queue, so all
    /// earlier packets have been processed by then.
    fn good(&mut self, packet: &[u8]) {
        self.peer.send(packet).unwrap();
        self.good += 1;
        self.wait("the good packet is on the link", |_| received() >= self.good);
        // Only the valid packets may have reached the TAP.
        assert_eq!(received(), self.good);
    }

    fn wait(&self, what: &str, until: impl Fn(&Stats) -> bool) {
        let deadline = Instant::now() + Duration::from_secs(20);
        while !until(&self.vtep.stats()) {
            assert!(Instant::now() < deadline, "{what}: {:?}", self.vtep.stats());
            thread::sleep(Duration::from_millis(1));
        }
    }

    fn dropped(&self, reason: &str) -> u64 {
        let drops = self.vtep.stats().drops;
        drops.iter().find(|(name, _)| *name == reason).unwrap().1
    }

    /// Sends `packets` and then the valid packet `good`. Returns how many packets were dropped for
    /// this reason meanwhile.
    fn drops(&mut self, packets: &[Vec<u8>], reason: &str, good: &[u8]) -> u64 {
        let before = self.dropped(reason);
        for packet in packets {
            self.peer.send(packet).unwrap();
        }
        self.good(good);
        self.dropped(reason) - before
    }
}

/// Returns how many frames the packet process has delivered to the kernel through the TAP.
fn received() -> u64 {
    let devices = fs::read_to_string("/proc/thread-self/net/dev").unwrap();
    let line = devices.lines().find_map(|line| line.trim().strip_prefix(LINK)?.strip_prefix(':'));
    line.unwrap().split_whitespace().nth(1).unwrap().parse().unwrap()
}

/// Returns the CPU time that a process has used.
fn cpu(pid: i32) -> Duration {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
    let fields = stat.rsplit(')').next().unwrap().split_whitespace();
    let ticks: u64 = fields.skip(11).take(2).map(|ticks| ticks.parse::<u64>().unwrap()).sum();
    Duration::from_millis(ticks * 10)
}

fn hostile_datagrams_are_dropped() {
    unshare(CloneFlags::CLONE_NEWNET).expect("root");
    assert!(Command::new("ip").args(["link", "set", "lo", "up"]).status().unwrap().success());
    for suite in [Suite::Aes256Gcm, Suite::Chacha20Poly1305] {
        hostile(suite);
        println!("test hostile_datagrams_are_dropped with {suite} ... ok");
    }
}

fn hostile(suite: Suite) {
    let dir = env::temp_dir().join(format!("mesh-hostile-{}-{suite}", std::process::id()));
    let config = Config {
        reserved_ports: Vec::new(),
        node: NodeNumber::new(1).unwrap(),
        link: LINK.to_owned(),
        local: NODE,
        mtu: Mtu::new(1408).unwrap(),
        queues: 1,
        exe: env::current_exe().unwrap(),
        dir: dir.clone(),
    };
    let vtep = Vtep::open(config).unwrap();
    let peer = UdpSocket::bind(PEER).unwrap();
    peer.connect(NODE).unwrap();
    let mut test = Test { vtep, dir, peer, good: received() };
    let (mut old, mut new) = (Sa::new(40, suite, 1), Sa::new(41, suite, 2));
    test.vtep.install(&tables(&[&old])).unwrap();

    // Replay 200 accepted packets three times: in order, in reverse order, and after a restart of
    // the packet process. Every replay must be dropped.
    let captured: Vec<_> = (0..200).map(|_| old.packet()).collect();
    captured.iter().for_each(|packet| test.good(packet));
    assert_eq!(test.dropped(REPLAY), 0);
    assert_eq!(test.drops(&captured, REPLAY, &old.packet()), 200);
    let reversed: Vec<_> = captured.iter().rev().cloned().collect();
    assert_eq!(test.drops(&reversed, REPLAY, &old.packet()), 200);
    let pid = test.pid();
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::SIGKILL).unwrap();
    test.wait("another process", |stats| stats.restarts == 1);
    assert_eq!(test.drops(&captured, REPLAY, &old.packet()), 200);

    // The captured packets must also be dropped during a key rotation, and after the old keys are
    // gone.
    test.vtep.install(&tables(&[&old, &new])).unwrap();
    assert_eq!(test.drops(&captured, REPLAY, &new.packet()), 200);
    // Packets of both SAs arrive out of order. All are accepted, and none counts as a replay.
    let mut mixed: Vec<_> = (0..100).flat_map(|_| [old.packet(), new.packet()]).collect();
    mixed.reverse();
    mixed.swap(20, 150);
    let before = test.vtep.stats().drops;
    mixed.iter().for_each(|packet| test.good(packet));
    assert_eq!(test.vtep.stats().drops, before);
    assert_eq!(test.drops(&mixed, REPLAY, &old.packet()), 200);
    test.vtep.install(&tables(&[&new])).unwrap();
    assert_eq!(test.drops(&captured, UNKNOWN_SPI, &new.packet()), 200);
    // Replay the old SA's packets with the new SA's SPI. They must fail authentication.
    let mut moved = captured.clone();
    moved.iter_mut().for_each(|packet| packet[..4].copy_from_slice(&spi(new.rx.spi)));
    // Leave out the sequence numbers that the new SA has already used. Those packets would count as
    // replays, not as forgeries.
    let used = usize::try_from(new.sequence).unwrap();
    moved.drain(..used);
    assert_eq!(test.drops(&moved, FORGED, &new.packet()), 200 - used as u64);

    // Send copies of a fresh packet, each with one bit flipped. All must be dropped. The reason
    // varies, because a flip may also give an unknown SPI, or a sequence number that is used or far
    // outside the replay window.
    let stats = |test: &Test| {
        [FORGED, REPLAY, UNKNOWN_SPI, NOT_ESP]
            .map(|reason| test.dropped(reason))
            .iter()
            .sum::<u64>()
    };
    let (original, before) = (new.packet(), stats(&test));
    for bit in 0..original.len() * 8 {
        let mut changed = original.clone();
        changed[bit / 8] ^= 1 << (bit % 8);
        test.peer.send(&changed).unwrap();
        // Do not overflow the socket's buffer.
        if bit % 100 == 0 {
            test.wait("all looked at", |_| stats(&test) == before + bit as u64 + 1);
        }
    }
    test.good(&original);
    assert_eq!(stats(&test) - before, original.len() as u64 * 8);

    flood(&mut test, &mut new);
    assert_eq!(test.vtep.stats().restarts, 1);
}

fn spi(spi: Spi) -> [u8; 4] {
    spi.get().to_be_bytes()
}

/// Sends 200,000 forged packets as fast as they are processed, with a valid packet after every
/// hundred.
fn flood(test: &mut Test, sa: &mut Sa) {
    const EACH: u64 = 100;
    const ROUNDS: u64 = 2000;
    let mut forged = sa.packet();
    *forged.last_mut().unwrap() ^= 1;
    let pid = test.pid();
    let log = |test: &Test| fs::read_to_string(test.dir.join("log")).unwrap_or_default();
    let logged = log(test);
    let (before, began, used) = (test.dropped(FORGED), Instant::now(), cpu(pid));
    for round in 0..ROUNDS {
        for _ in 0..EACH {
            test.peer.send(&forged).unwrap();
        }
        test.peer.send(&sa.packet()).unwrap();
        test.good += 1;
        // Do not overflow the socket's buffer.
        if round % 10 == 9 {
            test.wait("the good ones are on the link", |_| received() >= test.good);
        }
    }
    let (took, used) = (began.elapsed(), cpu(pid) - used);
    assert_eq!(received(), test.good);
    assert_eq!(test.dropped(FORGED) - before, EACH * ROUNDS);
    let each = used / (EACH * ROUNDS) as u32;
    // 100,000 forged packets per second must cost less than one CPU, even in a test build.
    speed::target(
        each < Duration::from_micros(10),
        format_args!("forged: {} in {took:?}, {each:?} of the processor each", EACH * ROUNDS),
    );
    assert_eq!(log(test), logged);
}
