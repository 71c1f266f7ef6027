//! Tests one packet process with real BPF maps. The test acts as the peer, and as the BPF programs:
//! it reads and writes the maps by system calls, in the layout of `mesh_ebpf_abi::esp`.
//!
//! Everything runs over the loopback of a private network namespace. The test binary also serves as
//! the packet process, so it has no harness.
#![expect(clippy::unwrap_used, reason = "a test")]
#![allow(unsafe_code, reason = "the bpf system call")]

use std::{
    env, fs,
    io::IoSliceMut,
    mem::MaybeUninit,
    net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket},
    os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd, RawFd},
    path::PathBuf,
    process::Command,
    thread,
    time::{Duration, Instant},
};

use mesh_ebpf_abi::esp::{self, Destination, window};
use mesh_esp::{
    Endpoint, KeyMaterial, Peer, Queue, RxSa, SaId, Slot, Suite, Tables, TxSa,
    aead::SealingKey,
    tables::KeyMetadata,
    wire::{self, HEADROOM, TAILROOM},
};
use mesh_net_types::{EndpointId, Epoch, NodeNumber, Vni, mac::KIND_MESH_RETURN, net::Mtu};
use mesh_vtep::{BpfStats, Config, PeerStats, Vtep};
use nix::{
    sched::{CloneFlags, unshare},
    sys::{
        signal::{Signal, kill},
        socket::{
            self, AddressFamily, ControlMessageOwned, MsgFlags, SockFlag, SockType, UnixAddr,
        },
    },
    unistd::Pid,
};

const VNI: u64 = 5000;
const SUITE: Suite = Suite::Chacha20Poly1305;
const NODE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 4500);
const PEER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(127, 0, 0, 2)), 4501);
const TIMEOUT: Duration = Duration::from_secs(20);

type Case = (&'static str, fn(Test));

const CASES: &[Case] = &[
    ("the_window_is_shared", the_window_is_shared),
    ("the_destination_follows_the_peer", the_destination_follows_the_peer),
    ("a_probe_from_elsewhere_is_ignored", a_probe_from_elsewhere_is_ignored),
    ("the_destination_follows_the_spare_port", the_destination_follows_the_spare_port),
    ("keys_rotate_and_are_erased", keys_rotate_and_are_erased),
    ("new_maps_lose_the_sas", new_maps_lose_the_sas),
    ("restarts_lose_nothing", restarts_lose_nothing),
    ("entries_without_tables_are_erased", entries_without_tables_are_erased),
    ("hello_is_that_of_the_releases", hello_is_that_of_the_releases),
];

fn main() {
    let args: Vec<_> = env::args().skip(1).collect();
    match args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["vtep", "--dir", dir] => return mesh_vtep::process::run(dir.as_ref()).unwrap(),
        [.., "--list"] => return CASES.iter().for_each(|(name, _)| println!("{name}: test")),
        _ => {}
    }
    let filters: Vec<_> = args.iter().filter(|arg| !arg.starts_with('-')).collect();
    for (name, case) in CASES {
        if filters.is_empty() || filters.iter().any(|filter| name.contains(filter.as_str())) {
            case(Test::new(name));
            println!("test {name} ... ok");
        }
    }
}

/// Calls bpf(2) with the first words of `bpf_attr`.
///
/// # Safety
/// The pointers among the words must be valid for the command.
unsafe fn bpf(command: libc::c_int, attr: [u64; 4]) -> RawFd {
    // SAFETY: the attributes have this size, and the caller vouches for their pointers.
    let result =
        unsafe { libc::syscall(libc::SYS_bpf, command, attr.as_ptr(), size_of_val(&attr)) };
    assert!(result >= 0, "bpf({command}): {}", std::io::Error::last_os_error());
    result as RawFd
}

/// A BPF array of `T`, which must consist of integers.
struct Array<T>(OwnedFd, std::marker::PhantomData<T>);

impl<T> Array<T> {
    fn new(capacity: u32) -> Self {
        let (create, array, mmapable) = (0, 2, 1 << 10);
        let sizes = size_of::<T>() as u64 | u64::from(capacity) << 32;
        // SAFETY: the command takes no pointers, and returns a new descriptor.
        let fd =
            unsafe { OwnedFd::from_raw_fd(bpf(create, [array | 4 << 32, sizes, mmapable, 0])) };
        Self(fd, std::marker::PhantomData)
    }

    fn get(&self, index: u32) -> T {
        let (lookup, mut value) = (1, MaybeUninit::<T>::uninit());
        let (key, to) = (&raw const index as u64, value.as_mut_ptr() as u64);
        // SAFETY: the key and the value have the map's sizes, and the kernel fills the value.
        unsafe {
            bpf(lookup, [self.0.as_raw_fd() as u64, key, to, 0]);
            value.assume_init()
        }
    }

    /// Changes an entry as a BPF program would. The packet process must not write it meanwhile.
    fn change(&self, index: u32, change: impl FnOnce(&mut T)) {
        let (update, mut value) = (2, self.get(index));
        change(&mut value);
        let (key, from) = (&raw const index as u64, &raw const value as u64);
        // SAFETY: the key and the value have the map's sizes.
        unsafe { bpf(update, [self.0.as_raw_fd() as u64, key, from, 0]) };
    }
}

struct Maps {
    peers: Array<esp::Peer>,
    inbound: Array<esp::Inbound>,
}

impl Maps {
    fn new() -> Self {
        Self { peers: Array::new(esp::PEERS_CAPACITY), inbound: Array::new(esp::INBOUND_CAPACITY) }
    }

    fn fds(&self) -> (OwnedFd, OwnedFd) {
        (self.peers.0.try_clone().unwrap(), self.inbound.0.try_clone().unwrap())
    }

    fn peer(&self) -> esp::Peer {
        self.peers.get(2)
    }

    fn inbound(&self, generation: u8) -> esp::Inbound {
        self.inbound.get(index(generation))
    }

    /// Returns the peer address and the local source port that the BPF programs would send with,
    /// according to the BPF map.
    fn destination(&self) -> Option<(SocketAddr, u16)> {
        let word = Some(self.peer().destination).filter(|word| *word != 0)?;
        let Destination { address_be, port_be, local_port_be } = Destination::decode(word);
        Some((
            (address_be.to_ne_bytes(), u16::from_be(port_be)).into(),
            u16::from_be(local_port_be),
        ))
    }

    /// Lists the encryption keys that the BPF maps hold, in ascending order. Each key is
    /// represented by its first byte, which identifies it in these tests.
    fn keys(&self) -> Vec<u8> {
        let outbound = self.peer().outbound.map(|sa| sa.secret);
        let all = outbound.into_iter().chain((1..=3).map(|it| self.inbound(it).secret));
        let mut keys: Vec<_> = all.filter(|it| it.key != [0; 32]).map(|it| it.key[0]).collect();
        keys.sort_unstable();
        keys
    }
}

fn number(number: u64) -> NodeNumber {
    NodeNumber::new(number).unwrap()
}

/// Builds an SA whose key begins with the byte `name`. In key generation `g`, that byte is `g` for
/// the inbound BPF SA, `10 + g` for the outbound BPF SA, and `20 + g` for the packet process's
/// outbound SA.
fn sa(generation: u8, name: u8) -> TxSa {
    let slot = Slot(16 * u16::from(name));
    TxSa {
        spi: slot.spi(Queue(0), 0x123).unwrap(),
        id: SaId(name.into()),
        epoch: Epoch::new(generation.into()).unwrap(),
        suite: SUITE,
        keys: KeyMaterial { key: std::array::from_fn(|at| name + at as u8), salt: [1, 2, 3, name] },
        slot,
    }
}

fn index(generation: u8) -> u32 {
    esp::inbound_index(sa(generation, generation).spi.get(), 0)
}

fn tables(sends: u8, receives: &[u8]) -> Tables {
    let rx = |generation: &u8| {
        let TxSa { spi, id, epoch, suite, keys, slot: _ } = sa(*generation, *generation);
        RxSa { spi, id, epoch, suite, keys }
    };
    let peer = Peer {
        node: number(2),
        address: PEER,
        tx: vec![sa(sends, 20 + sends)],
        rx: Vec::new(),
        bpf_tx: Some(sa(sends, 10 + sends)),
        bpf_rx: receives.iter().map(rx).collect(),
        made: KeyMetadata::default(),
    };
    let endpoint = |(id, on)| Endpoint {
        id: EndpointId::new(id).unwrap(),
        vni: Vni::new(VNI).unwrap(),
        node: number(on),
    };
    Tables {
        node: number(1),
        ingress: None,
        peers: vec![peer],
        endpoints: [(7, 1), (8, 2)].map(endpoint).into(),
        routes: mesh_esp::Routes::default(),
    }
}

/// Builds a packet as the peer's BPF programs would encrypt it, with this generation of keys.
fn packet(generation: u8, sequence: u64) -> Vec<u8> {
    seal(generation, sequence, VNI as u32, [2, 0, 0, 0, 0, 7, 2, 0, 0, 0, 0, 8, 0x88, 0xb6])
}

/// Builds a probe as the peer's BPF programs would encrypt it, with the first generation of keys.
fn probe(sequence: u64) -> Vec<u8> {
    let kind = KIND_MESH_RETURN;
    seal(1, sequence, 0, [kind, 0, 0, 0, 0, 1, kind, 0, 0, 0, 0, 2, 0x88, 0xb5])
}

fn seal(generation: u8, sequence: u64, vni: u32, ethernet: [u8; 14]) -> Vec<u8> {
    let mut packet = vec![0; HEADROOM + 60 + TAILROOM];
    packet[HEADROOM..][..14].copy_from_slice(&ethernet);
    let sa = sa(generation, generation);
    let key = SealingKey::new(SUITE, &sa.keys);
    let length = wire::seal(&key, sa.spi, sequence, vni, &mut packet, 60).unwrap();
    packet.truncate(length);
    packet
}

#[track_caller]
fn wait(until: impl Fn() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !until() {
        assert!(Instant::now() < deadline, "timed out");
        thread::sleep(Duration::from_millis(1));
    }
}

/// The test fixture: a packet process with BPF maps and the first generation of keys, and a socket
/// that acts as its peer.
struct Test {
    vtep: Vtep,
    config: Config,
    maps: Maps,
    peer: UdpSocket,
}

impl Drop for Test {
    fn drop(&mut self) {
        let _ = self.vtep.shutdown();
        let _ = fs::remove_dir_all(&self.config.dir);
    }
}

impl Test {
    fn new(name: &str) -> Self {
        unshare(CloneFlags::CLONE_NEWNET).expect("root");
        assert!(Command::new("ip").args(["link", "set", "lo", "up"]).status().unwrap().success());
        let config = Config {
            reserved_ports: Vec::new(),
            node: number(1),
            link: "mesh-vtep".to_owned(),
            local: NODE,
            mtu: Mtu::ETHERNET.inside_esp(false),
            queues: 1,
            exe: env::current_exe().unwrap(),
            dir: env::temp_dir().join(format!("mesh-{}-{name}", std::process::id())),
        };
        let vtep = Vtep::open(config.clone()).unwrap();
        let test = Self { vtep, config, maps: Maps::new(), peer: UdpSocket::bind(PEER).unwrap() };
        test.vtep.use_maps(test.maps.fds()).unwrap();
        test.vtep.install(&tables(1, &[1])).unwrap();
        test
    }

    fn stats(&self) -> PeerStats {
        self.vtep.stats().peers[&number(2)]
    }

    fn needs_keys(&self) -> bool {
        self.vtep.sent().values().any(|sent| *sent == u64::MAX)
    }

    /// Sends a packet. Returns the reason for which the process dropped it, or `accepted`.
    fn send_from(&self, from: &UdpSocket, packet: &[u8]) -> &'static str {
        let counts = || [self.vtep.stats().drops, vec![("accepted", self.stats().rx_packets)]];
        let before = counts().concat();
        from.send_to(packet, NODE).unwrap();
        let changed = || counts().concat().into_iter().find(|count| !before.contains(count));
        wait(|| changed().is_some());
        changed().unwrap().0
    }

    fn send(&self, generation: u8, sequence: u64) -> &'static str {
        self.send_from(&self.peer, &packet(generation, sequence))
    }

    fn connect(&self) -> OwnedFd {
        let flags = SockFlag::SOCK_CLOEXEC;
        let fd = socket::socket(AddressFamily::Unix, SockType::SeqPacket, flags, None).unwrap();
        let address = UnixAddr::new(&self.config.dir.join("control.sock")).unwrap();
        socket::connect(fd.as_raw_fd(), &address).unwrap();
        fd
    }

    fn pid(&self) -> Pid {
        let credentials = socket::getsockopt(&self.connect(), socket::sockopt::PeerCredentials);
        Pid::from_raw(credentials.unwrap().pid())
    }

    /// Opens a new handle to the packet process without passing maps, as a restarted meshd does
    /// before it has loaded the BPF programs.
    fn reopen(&mut self, exe: PathBuf) {
        // The old handle must be dropped before the new one is opened, or both would supervise the
        // same process. `self.vtep` cannot be empty, so it briefly holds the handle of a throwaway
        // process.
        let (link, dir) = ("stand-in".to_owned(), self.config.dir.join("stand-in"));
        let local = SocketAddr::new(NODE.ip(), 4600);
        self.vtep = Vtep::open(Config { link, dir, local, ..self.config.clone() }).unwrap();
        self.vtep.shutdown().unwrap();
        self.vtep = Vtep::open(Config { exe, ..self.config.clone() }).unwrap();
    }
}

fn the_window_is_shared(test: Test) {
    let (entry, sa) = (test.maps.inbound(1), sa(1, 1));
    assert_eq!((u32::from_be(entry.spi_be), entry.peer), (sa.spi.get(), 2));
    assert_eq!((entry.secret.key, entry.secret.salt), (sa.keys.key, sa.keys.salt));
    let is_new = |number| window::record(test.maps.inbound(1).window[0], number) != 0;

    assert_eq!([1, 3, 3].map(|it| test.send(1, it)), ["accepted", "accepted", "esp_replay"]);
    assert_eq!([1, 2, 3].map(is_new), [false, true, false]);
    // Record packet 2 as if the BPF programs had accepted it. The packet process must then reject
    // it as a replay.
    test.maps.inbound.change(index(1), |it| it.window[0] = window::record(it.window[0], 2));
    assert_eq!(test.send(1, 2), "esp_replay");

    let mut forged = packet(1, 4);
    *forged.last_mut().unwrap() ^= 1;
    assert_eq!(test.send_from(&test.peer, &forged), "esp_forged");
    assert_eq!(test.send(1, (1 << 32) + 4), "esp_forged", "the high half is always 0");
    assert!(is_new(4));
}

fn the_destination_follows_the_peer(test: Test) {
    assert_eq!(test.maps.destination(), Some((PEER, 4500)));
    let [moved, stranger] = [(); 2].map(|()| UdpSocket::bind("127.0.0.3:0").unwrap());
    let there = Some((moved.local_addr().unwrap(), 4500));
    assert_eq!(test.send_from(&moved, &packet(1, 1)), "accepted");
    wait(|| test.maps.destination() == there);

    // Mark sequence number 100 as received, as if the BPF programs had accepted that packet. A
    // lower number from another address is still accepted. But only the newest packet may change
    // the peer's stored address.
    test.maps.inbound.change(index(1), |it| it.window[window::index(100)] = window::record(0, 100));
    assert_eq!(test.send_from(&stranger, &packet(1, 50)), "accepted");
    assert_eq!(test.send_from(&stranger, &packet(1, 100)), "esp_replay");
    assert_eq!(test.maps.destination(), there);

    let mut changed = tables(1, &[1]);
    changed.peers[0].address = "[2001:db8::2]:4500".parse().unwrap();
    test.vtep.install(&changed).unwrap();
    assert_eq!(test.maps.destination(), None);

    // Mark the peer as accepting no inbound connections. The BPF map must have no address for it
    // until its first packet arrives. Then mark this node in the same way. The two now need a
    // relay, so the address must be removed again.
    let mut changed = tables(1, &[1]);
    changed.routes.outbound_peers.insert(number(2));
    test.vtep.install(&changed).unwrap();
    assert_eq!(test.maps.destination(), None);
    assert_eq!(test.send_from(&moved, &packet(1, 101)), "accepted");
    wait(|| test.maps.destination() == there);
    changed.routes.outbound_only = true;
    test.vtep.install(&changed).unwrap();
    assert_eq!(test.maps.destination(), None);
}

fn a_probe_from_elsewhere_is_ignored(test: Test) {
    UdpSocket::bind("127.0.0.3:0").unwrap().send_to(&probe(2), NODE).unwrap();
    wait(|| test.maps.inbound(1).window[0] != 0);
    // Wait for the first probe to be fully handled by sending a second, from the peer's real
    // address. Only the highest sequence number can update the stored address, so the second probe
    // cannot undo a wrong update by the first.
    assert_eq!(test.send_from(&test.peer, &probe(1)), "accepted");
    assert_eq!((test.stats().rx_packets, test.maps.destination()), (1, Some((PEER, 4500))));
}

fn the_destination_follows_the_spare_port(test: Test) {
    let mut changed = tables(1, &[1]);
    changed.routes.outbound_only = true;
    test.vtep.install(&changed).unwrap();
    // A node that accepts no inbound connections sends keepalives to its peer. The test does not
    // reply, so the packet process must try another source port. The keepalives must use the
    // process's own SA, not the BPF programs' SA.
    test.peer.set_read_timeout(Some(TIMEOUT)).unwrap();
    let source = || {
        let mut bytes = [0; 256];
        let (length, from) = test.peer.recv_from(&mut bytes).unwrap();
        assert_eq!(wire::parse(&bytes[..length]).unwrap().spi, sa(1, 21).spi);
        from.port()
    };
    let port = std::iter::repeat_with(source).take(20).find(|port| *port != 4500).unwrap();
    wait(|| test.maps.destination() == Some((PEER, port)));
}

fn keys_rotate_and_are_erased(test: Test) {
    let in_use = || {
        let peer = test.maps.peer();
        u32::from_be(peer.outbound[peer.active as usize - 1].spi_be)
    };
    assert_eq!((test.maps.peer().node, in_use()), (2, sa(1, 11).spi.get()));
    assert!(!test.stats().bpf.sending);
    test.vtep.set_verified(number(2), true);

    test.vtep.install(&tables(2, &[1, 2])).unwrap();
    assert_eq!(in_use(), sa(2, 12).spi.get());
    assert_eq!([1, 2].map(|it| test.send(it, 1)), ["accepted"; 2]);
    test.vtep.install(&tables(3, &[2, 3])).unwrap();
    assert_eq!((in_use(), test.maps.inbound(1).spi_be), (sa(3, 13).spi.get(), 0));
    assert_eq!(test.send(1, 2), "esp_unknown_spi");
    wait(|| test.maps.keys() == [2, 3, 13]);
    assert!(test.stats().bpf.sending && !test.needs_keys());

    // The `verified` flag says that probes have shown the BPF path to a peer to work. It must be
    // cleared when the peer is removed and added again.
    test.vtep.install(&Tables { peers: Vec::new(), ..tables(3, &[]) }).unwrap();
    wait(|| test.maps.keys().is_empty());
    test.vtep.install(&tables(4, &[])).unwrap();
    assert_eq!((test.maps.keys(), test.maps.peer().verified), (vec![14], 0));
    test.vtep.shutdown().unwrap();
    assert_eq!((test.maps.keys(), test.maps.peer().node), (vec![], 0));
}

fn new_maps_lose_the_sas(mut test: Test) {
    assert_eq!(test.send(1, 1), "accepted");
    test.maps.peers.change(2, |it| (it.tx_packets, it.rx_packets, it.forged) = (5, 7, 1));
    test.vtep.use_maps(test.maps.fds()).unwrap();
    assert!(!test.needs_keys(), "these are the same maps");

    let old = std::mem::replace(&mut test.maps, Maps::new());
    test.vtep.use_maps(test.maps.fds()).unwrap();
    assert!(test.needs_keys() && old.keys().is_empty() && test.maps.keys().is_empty());
    assert_eq!([1, 2].map(|it| test.send(1, it)), ["esp_unknown_spi"; 2]);
    test.vtep.install(&tables(2, &[1, 2])).unwrap();
    assert_eq!((test.needs_keys(), test.maps.keys()), (false, vec![2, 12]));
    test.maps.peers.change(2, |it| it.tx_packets += 1);
    assert_eq!([1, 1].map(|it| test.send(2, it)), ["accepted", "esp_replay"]);

    let stats = test.stats();
    assert_eq!(stats.bpf, BpfStats { tx_packets: 6, rx_packets: 7, ..BpfStats::default() });
    assert_eq!((stats.tx_packets, stats.rx_packets, stats.auth_drops), (6, 9, 1));
}

fn restarts_lose_nothing(mut test: Test) {
    test.maps.peers.change(2, |it| (it.outbound[0].sequence, it.tx_packets) = (9, 9));
    assert_eq!(test.send(1, 1), "accepted");
    let pid = test.pid();
    kill(pid, Signal::SIGSTOP).unwrap();
    test.vtep.set_verified(number(2), true);
    kill(pid, Signal::SIGKILL).unwrap();
    wait(|| test.vtep.restarts() == 1);
    let assert_intact = |test: &Test, next| {
        assert_eq!([1, next].map(|it| test.send(1, it)), ["esp_replay", "accepted"]);
        assert_eq!(test.vtep.sent()[&SaId(11)], 9);
        assert_eq!(
            test.stats().bpf,
            BpfStats { tx_packets: 9, sending: true, ..BpfStats::default() }
        );
    };
    assert_intact(&test, 2);

    // Simulate an upgrade, in which the new meshd replaces the packet process before it calls
    // `use_maps`. The maps' entries must survive both steps.
    let (pid, exe) = (test.pid(), test.config.dir.join("upgraded"));
    fs::copy(&test.config.exe, &exe).unwrap();
    test.reopen(exe);
    assert_ne!(test.pid(), pid);
    assert_intact(&test, 3);
    test.vtep.use_maps(test.maps.fds()).unwrap();
    assert_intact(&test, 4);
}

fn entries_without_tables_are_erased(mut test: Test) {
    // Set up BPF maps with leftover keys that no packet process knows. That happens if a packet
    // process of an earlier release has run since the keys were written, or if meshd and the packet
    // process both died.
    let left = Maps::new();
    left.peers.change(2, |it| *it = test.maps.peer());
    left.inbound.change(index(1), |it| *it = test.maps.inbound(1));
    assert_eq!(left.keys(), [1, 11]);

    // A restarted meshd that needs no packet process calls `sweep` to end the old process. That
    // must also erase its keys from the BPF maps. Replace the test's handle first, or the handle
    // would restart the process.
    let (link, dir) = ("next".to_owned(), test.config.dir.join("next"));
    let local = SocketAddr::new(NODE.ip(), 4600);
    test.vtep = Vtep::open(Config { link, dir, local, ..test.config.clone() }).unwrap();
    Vtep::sweep(&test.config.dir).unwrap();
    assert!(test.maps.keys().is_empty());

    test.vtep.use_maps(left.fds()).unwrap();
    assert_eq!((left.peer().node, left.inbound(1).spi_be), (0, 0));
    wait(|| left.keys().is_empty());
}

/// The meshd of another release takes over a packet process only if the reply to `Hello` has
/// exactly the descriptors that it expects. So the reply must not include the BPF maps.
fn hello_is_that_of_the_releases(test: Test) {
    #[derive(serde::Deserialize)]
    struct Setup {
        queues: usize,
        tables: bool,
    }
    #[derive(serde::Deserialize)]
    enum Reply {
        Hello(Option<Setup>),
    }
    let connection = test.connect();
    let hello = rmp_serde::to_vec("Hello").unwrap();
    socket::send(connection.as_raw_fd(), &hello, MsgFlags::empty()).unwrap();
    let (mut bytes, mut space) = ([0; 4096], nix::cmsg_space!([RawFd; 64]));
    let mut parts = [IoSliceMut::new(&mut bytes)];
    let (fd, flags) = (connection.as_raw_fd(), MsgFlags::MSG_CMSG_CLOEXEC);
    let message = socket::recvmsg::<()>(fd, &mut parts, Some(&mut space), flags).unwrap();
    let Some(ControlMessageOwned::ScmRights(fds)) = message.cmsgs().unwrap().next() else {
        panic!("no descriptors");
    };
    let length = message.bytes;
    let Reply::Hello(setup) = rmp_serde::from_slice(&bytes[..length]).unwrap();
    assert!(matches!(setup, Some(Setup { queues: 1, tables: true })));
    let expected = ["mesh-vtep-state", "mesh-vtep-tables", "/dev/net/tun", "socket:"];
    assert_eq!(fds.len(), expected.len());
    for (fd, name) in fds.into_iter().zip(expected) {
        let target = fs::read_link(format!("/proc/self/fd/{fd}")).unwrap();
        assert!(target.to_string_lossy().contains(name), "{target:?} is not {name}");
        nix::unistd::close(fd).unwrap();
    }
}
