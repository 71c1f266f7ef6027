//! Tests that encrypted networks let no cleartext or forged frames through.
//!
//! Threads stand in for the packet process. Like it, they carry frames from one node's TAP to
//! another's according to the MACs. They bypass the underlay, so any traffic of an encrypted
//! network that appears there is a leak.

use std::{
    collections::BTreeMap,
    fs::{File, OpenOptions},
    io::{Read, Write},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket},
    os::{
        fd::{AsFd, AsRawFd, OwnedFd},
        unix::net::UnixStream,
    },
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    thread::JoinHandle,
    time::Duration,
};

use mesh_dataplane::{EncryptedLink, EncryptedLinkKind, host_name, probe};
use mesh_ebpf_abi::Counter;
use mesh_net_types::net::Mtu;
use nix::{
    poll::{PollFd, PollFlags, PollTimeout, poll},
    sys::socket::{AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, socket},
};

use crate::{
    cluster::{CLIENT, Cluster, Encryption, Mode, OVERLAY_VNI, ROUTER, VIP, tunnel_end, vtep},
    host::{eventually, inside, ip, ping, timeout},
    net::{
        Connection, ENDPOINT, Forged, MESH_FORWARD, MESH_RELAYED, MESH_RETURN, Server,
        exchange_udp, receive_within, request_tcp, request_udp, send_frame, send_frame_here, udp,
    },
    node::{Node, endpoint, node},
};

/// The TAP's name.
pub(crate) const TAP: &str = "mesh-vtep";
/// `struct virtio_net_hdr`, which goes before each frame.
const HEADER: usize = 10;

/// The nodes' TAPs, and the threads that carry frames between them.
pub(crate) struct EncryptedWire {
    shared: Arc<Shared>,
    /// Closing this socket stops all threads.
    stop: Option<UnixStream>,
    stopped: Arc<UnixStream>,
    threads: Vec<JoinHandle<()>>,
    links: BTreeMap<u64, EncryptedLink>,
}

#[derive(Default)]
struct Shared {
    /// The TAPs by node number.
    taps: Mutex<BTreeMap<u64, File>>,
    /// The node of each endpoint.
    owners: Mutex<BTreeMap<u64, u64>>,
    frames: AtomicU64,
    /// The length of the longest non-GSO frame carried so far.
    longest: AtomicU64,
}

impl EncryptedWire {
    pub(crate) fn new() -> Self {
        let (stop, stopped) = UnixStream::pair().unwrap();
        let stopped = Arc::new(stopped);
        Self {
            shared: Arc::default(),
            stop: Some(stop),
            stopped,
            threads: Vec::new(),
            links: BTreeMap::new(),
        }
    }

    /// Creates a node's TAP.
    pub(crate) fn plug(&mut self, netns: &str, number: u64) -> EncryptedLink {
        let tap = inside(netns, open_tap);
        ip(&format!("-n {netns} link set {TAP} mtu 1408 up"));
        let ifindex = inside(netns, || nix::net::if_::if_nametoindex(TAP).unwrap());
        let reader = tap.try_clone().unwrap();
        self.shared.taps.lock().unwrap().insert(number, tap);
        let (shared, stopped) = (Arc::clone(&self.shared), Arc::clone(&self.stopped));
        self.threads.push(std::thread::spawn(move || shared.carry(number, reader, &stopped)));
        let kind = EncryptedLinkKind::Tap { ifindex, name: TAP.to_owned() };
        let link = EncryptedLink { kind, mtu: Mtu::ETHERNET.inside_esp(false) };
        self.links.insert(number, link.clone());
        link
    }

    /// The link that [`Self::plug`] returned.
    pub(crate) fn link(&self, number: u64) -> EncryptedLink {
        self.links[&number].clone()
    }

    /// Records which node an endpoint is on.
    pub(crate) fn learn(&self, endpoint: u64, node: u64) {
        self.shared.owners.lock().unwrap().insert(endpoint, node);
    }

    /// Delivers a frame to a node as if it had just been decrypted.
    pub(crate) fn deliver(&self, number: u64, frame: &[u8]) {
        self.shared.write(number, &[&[0; HEADER], frame].concat());
    }

    /// How many frames have been carried between the TAPs.
    pub(crate) fn frames(&self) -> u64 {
        self.shared.frames.load(Ordering::SeqCst)
    }

    /// The length of the longest non-GSO frame carried so far.
    pub(crate) fn longest(&self) -> u64 {
        self.shared.longest.load(Ordering::SeqCst)
    }
}

impl Drop for EncryptedWire {
    fn drop(&mut self) {
        drop(self.stop.take());
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

impl Shared {
    fn carry(&self, number: u64, mut tap: File, stopped: &UnixStream) {
        let mut buffer = vec![0; 70_000];
        loop {
            let mut ready =
                [tap.as_fd(), stopped.as_fd()].map(|fd| PollFd::new(fd, PollFlags::POLLIN));
            poll(&mut ready, PollTimeout::NONE).unwrap();
            if ready[1].any().unwrap() {
                return;
            }
            let Ok(len) = tap.read(&mut buffer) else { continue };
            let packet = &mut buffer[..len];
            // A frame without a known destination is dropped.
            let Some(target) = self.target(number, &packet[HEADER..]) else { continue };
            self.frames.fetch_add(1, Ordering::SeqCst);
            if packet[1] == 0 {
                self.longest.fetch_max((len - HEADER) as u64, Ordering::SeqCst);
            }
            open(number, &mut packet[HEADER..]);
            self.write(target, packet);
        }
    }

    /// Finds a frame's destination node from its MAC.
    fn target(&self, from: u64, frame: &[u8]) -> Option<u64> {
        let id = number_of(&frame[..6]);
        let node = match frame[0] {
            ENDPOINT | MESH_FORWARD => *self.owners.lock().unwrap().get(&id)?,
            MESH_RETURN => id,
            _ => return None,
        };
        (node != from).then_some(node)
    }

    fn write(&self, number: u64, packet: &[u8]) {
        if let Some(tap) = self.taps.lock().unwrap().get_mut(&number) {
            // As on a real wire, a frame that cannot be written is lost.
            let _ = tap.write(packet);
        }
    }
}

/// Imitates what the packet process does after it decrypts a frame from node `from`.
///
/// A routing mesh frame's source MAC names the node that the client called. If another node sent
/// the frame, it has already been passed on once. It is then marked `MESH_RELAYED`, so that it is
/// not passed on again.
fn open(from: u64, frame: &mut [u8]) {
    if frame[0] == MESH_FORWARD && number_of(&frame[6..12]) != from {
        frame[0] = MESH_RELAYED;
    }
}

fn number_of(mac: &[u8]) -> u64 {
    mac[1..6].iter().fold(0, |number, byte| number << 8 | u64::from(*byte))
}

#[allow(unsafe_code, reason = "nix has no ioctls of TAPs")]
pub(crate) fn open_tap() -> File {
    const IFF_TAP: i16 = 2;
    const IFF_NO_PI: i16 = 0x1000;
    const IFF_VNET_HDR: i16 = 0x4000;
    const TUNSETOFFLOAD: libc::c_ulong = 0x4004_54d0;
    // `TUN_F_CSUM`, `TUN_F_TSO4` and `TUN_F_TSO6`.
    const OFFLOADS: libc::c_ulong = 1 | 2 | 4;
    let file = open_device(TAP, IFF_TAP | IFF_NO_PI | IFF_VNET_HDR);
    // SAFETY: this ioctl takes an integer, not a pointer.
    let done = unsafe { libc::ioctl(file.as_raw_fd(), TUNSETOFFLOAD, OFFLOADS) };
    assert_eq!(done, 0, "{}", std::io::Error::last_os_error());
    file
}

/// Creates a TAP or TUN device in the calling thread's namespace.
#[allow(unsafe_code, reason = "nix has no ioctls of TAPs")]
pub(crate) fn open_device(name: &str, flags: i16) -> File {
    const TUNSETIFF: libc::c_ulong = 0x4004_54ca;
    let file = OpenOptions::new().read(true).write(true).open("/dev/net/tun").unwrap();
    // SAFETY: all zeros is a valid `ifreq`.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (to, from) in request.ifr_name.iter_mut().zip(name.bytes()) {
        *to = from as libc::c_char;
    }
    request.ifr_ifru.ifru_flags = flags;
    // SAFETY: the request lives through the call.
    let done = unsafe { libc::ioctl(file.as_raw_fd(), TUNSETIFF, &raw const request) };
    assert_eq!(done, 0, "{}", std::io::Error::last_os_error());
    file
}

const TAPS: Mode = Mode { via_device: false, clsact: false, encryption: Encryption::Tap };
const MARKER: &str = "in plain words";

/// A packet socket that captures all frames in a namespace.
struct Capture(OwnedFd);

impl Capture {
    fn start(netns: &str) -> Self {
        let (family, kind) = (AddressFamily::Packet, SockType::Raw);
        let all = SockProtocol::EthAll;
        Self(inside(netns, || socket(family, kind, SockFlag::SOCK_NONBLOCK, all).unwrap()))
    }

    /// Counts the frames that contain [`MARKER`], among those captured since the last call.
    fn marked(&self) -> usize {
        let mut buffer = vec![0; 70_000];
        let mut found = 0;
        while let Ok(len) = recv(self.0.as_raw_fd(), &mut buffer, MsgFlags::empty()) {
            let mut windows = buffer[..len].windows(MARKER.len());
            found += usize::from(windows.any(|window| window == MARKER.as_bytes()));
        }
        found
    }
}

/// `a` and `b` are backends on nodes 1 and 2, `c` is on node 1, `d` on node 3.
fn cluster(name: &str, modes: [Mode; 3]) -> Cluster {
    let mut cluster = Cluster::new(name, &modes);
    for (task, on, id, backend) in
        [("a", 1, 1, true), ("b", 2, 2, true), ("c", 1, 3, false), ("d", 3, 4, false)]
    {
        cluster.add_task(task, on, id, backend);
    }
    cluster.settle();
    cluster
}

/// Sends [`MARKER`] in a datagram from one task to another.
fn send_marker(netns: &str, to: Ipv4Addr, port: u16) {
    inside(netns, || {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap();
        socket.send_to(MARKER.as_bytes(), (to, port)).unwrap();
    });
}

/// Unencrypted VXLAN for an encrypted network is dropped, whoever sends it.
#[test]
fn clear_frames_are_refused() {
    clear_frames("clear", Encryption::Tap);
}

#[test]
fn clear_frames_of_ipv6_are_refused() {
    clear_frames("clear-6", Encryption::DeviceV6);
}

fn clear_frames(name: &str, encryption: Encryption) {
    let cluster = cluster(name, [Mode { encryption, ..TAPS }; 3]);
    let (a, d) = (cluster.task("a"), cluster.task("d"));
    let target = inside(&a.netns, || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 9999)).unwrap());
    let client = inside(&cluster.netns("client"), || UdpSocket::bind((CLIENT, 4000)).unwrap());
    let server = Server::start("a", &a.netns, 80);
    let good = Forged::direct(MARKER);
    let (forward, back) = (Forged::forward(8080, MARKER), Forged::back(8080, MARKER));
    let (n2, n3) = (cluster.netns("n2"), cluster.netns("n3"));
    let router = cluster.netns("router");
    let [end1, end2, end3] = [1, 2, 3].map(|number| cluster.end(number));
    let router_address = cluster.router_end();
    // Unencrypted frames must be dropped, whoever sends them. That includes the node of the frame's
    // source task, although the same frame would be accepted from it if it were encrypted.
    for (forged, netns, from, counter) in [
        (good, &n3, end3, Counter::DropClear),
        (good, &n2, end2, Counter::DropClear),
        (good, &router, router_address, Counter::DropTunnelSource),
        (Forged { vni: OVERLAY_VNI + 1, ..good }, &n3, end3, Counter::DropTunnelVni),
        (Forged { vni: 0, ..good }, &n3, end3, Counter::DropTunnelVni),
        (forward, &n3, end3, Counter::DropTunnelVni),
        (Forged { vni: 0, ..forward }, &n3, end3, Counter::DropTunnelVni),
        (Forged { to: (MESH_RELAYED, 101), ..forward }, &n2, end2, Counter::DropNoEndpoint),
        (forward, &router, router_address, Counter::DropTunnelSource),
        (back, &n2, end2, Counter::DropTunnelVni),
        (Forged { vni: 0, ..back }, &n2, end2, Counter::DropTunnelVni),
        (back, &router, router_address, Counter::DropTunnelSource),
    ] {
        let before = cluster.counted(1, counter);
        forged.send(netns, from, end1);
        let what = format!("{forged:?} from {from} counts as {}", counter.name());
        eventually(&what, || cluster.counted(1, counter) == before + 1);
        if encryption != Encryption::Tap {
            // Do not send cleartext to port 4790, the VXLAN port inside ESP. Without a TAP, the
            // test simulates XFRM with a separate route for that port, so the forged packet would
            // pass as encrypted.
            continue;
        }
        // Cleartext to port 4790, which is only used inside ESP, must be dropped too.
        let before = cluster.counted(1, Counter::DropClearPort);
        forged.send_to(netns, from, (end1, 4790));
        eventually("the inner port is refused", || {
            cluster.counted(1, Counter::DropClearPort) == before + 1
        });
    }
    for socket in [&target, &client] {
        assert_eq!(receive_within(socket, Duration::from_millis(50)), None);
    }
    if encryption == Encryption::Tap {
        // The same frame is accepted from the encrypted link.
        cluster.encrypted_wire().deliver(1, &good.bytes()[8..]);
        assert_eq!(receive_within(&target, timeout()).as_deref(), Some(MARKER.as_bytes()));
    }
    assert_eq!(request_tcp(&d.netns, a.address, 80).client.ip(), d.address);
    drop(server);
}

/// Cleartext packets for an encrypted network must be dropped, even if the node has no peer yet and
/// the network has only one endpoint. They must also be dropped while no daemon runs.
#[test]
fn cleartext_is_dropped_without_peers_or_a_daemon() {
    Node::new("alone").inside(async |sandbox| {
        let mut records = Arc::unwrap_or_clone(sandbox.records());
        for network in records.networks.values_mut() {
            network.encrypted = true;
        }
        records.nodes.remove(&node(2));
        records.endpoints.retain(|(_, id), _| id.get() == 1);
        let mut engine = sandbox.engine();
        engine.set_records(Arc::new(records));
        let (task, eth0) = (sandbox.task("a"), sandbox.eth0(1));
        engine.attach(&task, &[eth0]).await.unwrap();
        assert!(engine.round().await.is_converged());
        let netns = sandbox.name("a");
        let target = inside(&netns, || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 9999)).unwrap());
        let output = ip("-o link show up0");
        let mac =
            output.split_whitespace().skip_while(|word| *word != "link/ether").nth(1).unwrap();
        let mac: Vec<u8> = mac.split(':').map(|b| u8::from_str_radix(b, 16).unwrap()).collect();
        let forged = Forged::direct(MARKER);
        let own = Ipv4Addr::new(192, 0, 2, 1);
        let mut sent = 0;
        let mut send_all = || {
            for from in [2, 77] {
                for (port, from_id) in [(4789, 4), (4789, 1), (4790, 4), (4790, 1)] {
                    let forged = Forged { from: (ENDPOINT, from_id), ..forged };
                    let outer = crate::fuzz::udp(
                        Ipv4Addr::new(192, 0, 2, from),
                        (own, port),
                        &forged.bytes(),
                    );
                    let frame = crate::fuzz::ethernet(mac[..].try_into().unwrap(), 0x0800, &outer);
                    send_frame_here("wire0", &frame);
                    sent += 1;
                }
            }
            sent
        };
        let dropped = |engine: &mesh_linux::Engine| -> u64 {
            let reasons = [Counter::DropTunnelSource, Counter::DropClear, Counter::DropClearPort];
            let counters = engine.counters().into_iter();
            counters.filter(|(it, _)| reasons.contains(it)).map(|(_, count)| count).sum()
        };
        let so_far = send_all();
        eventually("all are dropped and counted", || dropped(&engine) == so_far);
        drop(engine);
        let so_far = send_all();
        // A new engine must see the drops that the BPF programs counted while no daemon ran.
        let engine = sandbox.engine();
        eventually("all are dropped and counted", || dropped(&engine) == so_far);
        assert_eq!(receive_within(&target, Duration::from_millis(50)), None);
        engine.teardown().await;
        sandbox.assert_clean();
    });
}

/// A node loses the interface that carries its encrypted traffic. No packet of an encrypted network
/// may then leave the node, but traffic between its own tasks must continue.
#[test]
fn without_a_link_nothing_leaves() {
    let mut cluster = cluster("no-esp", [TAPS; 3]);
    let (a, b, c, d) = (cluster.task("a"), cluster.task("b"), cluster.task("c"), cluster.task("d"));
    let servers = [("a", &a), ("b", &b)].map(|(name, task)| Server::start(name, &task.netns, 80));
    let capture = Capture::start(&cluster.netns("router"));
    let link = cluster.encrypted_wire().link(1);
    cluster.engine(1).set_encrypted_link(None);
    cluster.settle();
    assert!(cluster.round(1).applied.is_empty(), "nothing more to do");
    let client = cluster.netns("client");
    for _ in 0..2 {
        let before = cluster.counted(1, Counter::DropNoSeal);
        let before_that = cluster.counted(1, Counter::ToSealed);
        send_marker(&a.netns, d.address, 80);
        send_marker(&c.netns, b.address, 80);
        // Call a published port on the node that has no encrypted link. With 20 source ports, some
        // flows go to the remote backend, and those must be dropped.
        for port in 5000..5020 {
            inside(&client, || {
                let socket = UdpSocket::bind((CLIENT, port)).unwrap();
                socket.send_to(b"hello", (vtep(1), 8080)).unwrap();
            });
        }
        eventually("they are dropped and counted", || {
            cluster.counted(1, Counter::DropNoSeal) > before + 2
        });
        assert_eq!(cluster.counted(1, Counter::ToSealed), before_that);
        assert_eq!(capture.marked(), 0);
        // Traffic within the node, and between the other nodes, still works.
        assert_eq!(request_tcp(&c.netns, a.address, 80).client.ip(), c.address);
        assert_eq!(request_udp(&d.netns, b.address, 80).client.ip(), d.address);
        cluster.round(1);
    }
    cluster.engine(1).set_encrypted_link(Some(link));
    cluster.settle();
    assert_eq!(request_tcp(&d.netns, a.address, 80).client.ip(), d.address);
    send_marker(&c.netns, b.address, 80);
    assert_eq!(capture.marked(), 0);
    drop(servers);
}

/// If the XFRM policies are missing, the VXLAN device for encrypted networks must neither send nor
/// receive anything.
#[test]
fn a_device_without_policies_passes_nothing() {
    for (name, clsact, encryption) in [
        ("brkn", false, Encryption::Broken),
        ("brkn-cls", true, Encryption::Broken),
        ("brkn-v6", false, Encryption::BrokenV6),
    ] {
        let cluster = cluster(name, [Mode { clsact, encryption, ..TAPS }; 3]);
        let capture = Capture::start(&cluster.netns("router"));
        let (a, d) = (cluster.task("a"), cluster.task("d"));
        let before = cluster.counted(3, Counter::DropClearPort);
        send_marker(&d.netns, a.address, 9999);
        eventually("the clear packet is dropped", || {
            cluster.counted(3, Counter::DropClearPort) == before + 1
        });
        assert_eq!(cluster.counted(3, Counter::ToSealed), 1);
        assert_eq!(capture.marked(), 0);
        assert_eq!(cluster.counted(1, Counter::DropClearPort), 0);
        let (router, to) = (cluster.netns("router"), tunnel_end(1, encryption));
        ip(&format!("-n {router} addr add fd00:1::99/64 dev switch nodad"));
        inside(&router, || {
            let any: IpAddr =
                if to.is_ipv6() { Ipv6Addr::UNSPECIFIED.into() } else { ROUTER.into() };
            UdpSocket::bind((any, 0)).unwrap().send_to(MARKER.as_bytes(), (to, 4790)).unwrap();
        });
        eventually("another host's clear packet is dropped", || {
            cluster.counted(1, Counter::DropClearPort) == 1
        });
    }
}

/// The BPF programs must validate a frame even after it was decrypted. They must drop it if it is
/// malformed, or if its addresses do not match the known endpoints.
#[test]
fn forged_frames_of_the_link() {
    let cluster = cluster("forged", [TAPS; 3]);
    let (a, d) = (cluster.task("a"), cluster.task("d"));
    let target = inside(&a.netns, || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 9999)).unwrap());
    // Frames on the encrypted link have no VXLAN header, so `frame` strips those 8 bytes.
    let good = Forged::direct(MARKER);
    let frame = |forged: Forged| forged.bytes().split_off(8);
    let tagged = {
        let mut bytes = frame(good);
        bytes.splice(12..12, [0x81, 0, 0, 5]);
        bytes
    };
    let kind = |ethertype: u16| {
        let mut bytes = frame(good);
        bytes[12..14].copy_from_slice(&ethertype.to_be_bytes());
        bytes
    };
    let (forward, back) = (Forged::forward(9, MARKER), Forged::back(22, MARKER));
    let request = probe::encrypted_request(node(3), node(1), 7, 0);
    let corrupted = |at: usize| {
        let mut bytes = request.clone();
        bytes[at] ^= 4;
        bytes
    };
    let cases = [
        (
            "an unknown source address",
            frame(Forged { source: (VIP, 4000), ..good }),
            Counter::DropTunnelOwner,
        ),
        (
            "an unknown sender",
            frame(Forged { from: (ENDPOINT, 99), ..good }),
            Counter::DropTunnelOwner,
        ),
        (
            "a sender of another network",
            frame(Forged { from: (ENDPOINT, 102), ..good }),
            Counter::DropTunnelOwner,
        ),
        (
            "from the gateway",
            frame(Forged { from: (ENDPOINT, 0), ..good }),
            Counter::DropTunnelOwner,
        ),
        ("from a node", frame(Forged { from: (MESH_RETURN, 3), ..good }), Counter::DropTunnelOwner),
        (
            "to another address",
            frame(Forged { target: (d.address, 9999), ..good }),
            Counter::DropNoEndpoint,
        ),
        ("to nobody", frame(Forged { to: (ENDPOINT, 99), ..good }), Counter::DropNoEndpoint),
        (
            "to an endpoint elsewhere",
            frame(Forged { to: (ENDPOINT, 2), ..good }),
            Counter::DropNoEndpoint,
        ),
        ("to a node-local gw0", frame(Forged { to: (ENDPOINT, 103), ..good }), Counter::DropClear),
        ("to a group", frame(Forged { to: (0x33, 1), ..good }), Counter::DropNoEndpoint),
        ("a tag", tagged, Counter::DropEtherType),
        ("IPv4 that claims to be IPv6", kind(0x86dd), Counter::DropMalformed),
        ("ARP", kind(0x0806), Counter::DropEtherType),
        ("a port that is not published", frame(forward), Counter::DropMesh),
        (
            "the same, relayed",
            frame(Forged { to: (MESH_RELAYED, 101), ..forward }),
            Counter::DropMesh,
        ),
        (
            "relayed twice",
            frame(Forged { to: (MESH_RELAYED, 222), target: (vtep(3), 8080), ..forward }),
            Counter::DropMesh,
        ),
        (
            "not from an ingress node",
            frame(Forged { from: (ENDPOINT, 4), ..forward }),
            Counter::DropTunnelOwner,
        ),
        ("a reply from an unpublished port", frame(back), Counter::DropMesh),
        (
            "an answer for another node",
            frame(Forged { to: (MESH_RETURN, 2), ..back }),
            Counter::DropTunnelVni,
        ),
        (
            "an answer of an endpoint",
            frame(Forged { from: (ENDPOINT, 102), ..back }),
            Counter::DropTunnelOwner,
        ),
        ("a probe for another node", corrupted(5), Counter::DropProbe),
        ("a probe of an endpoint", corrupted(6), Counter::DropProbe),
        ("a probe of another version", corrupted(18), Counter::DropProbe),
        ("half a probe", request[..20].to_vec(), Counter::DropProbe),
    ];
    let wire = cluster.encrypted_wire();
    let frames_before = wire.frames();
    for (what, bytes, counter) in cases {
        let before = cluster.counted(1, counter);
        wire.deliver(1, &bytes);
        let name = counter.name();
        eventually(&format!("{what} counts as {name}"), || {
            cluster.counted(1, counter) == before + 1
        });
    }
    assert_eq!(receive_within(&target, Duration::from_millis(50)), None);
    assert_eq!(wire.frames(), frames_before, "nothing was answered");
    wire.deliver(1, &frame(good));
    assert_eq!(receive_within(&target, timeout()).as_deref(), Some(MARKER.as_bytes()));
}

/// The BPF programs answer path probes that arrive on the encrypted link. The reply has the same
/// size as the probe.
#[test]
fn probes_inside() {
    for (name, encryption) in [
        ("pr-tap", Encryption::Tap),
        ("pr-dev", Encryption::Device),
        ("pr-v6", Encryption::DeviceV6),
    ] {
        let device = encryption != Encryption::Tap;
        let cluster = cluster(name, [Mode { encryption, ..TAPS }; 3]);
        let link = if device { "mesh-esp" } else { TAP };
        let n3 = cluster.netns("n3");
        let replies = inside(&n3, || {
            let all = SockProtocol::EthAll;
            socket(AddressFamily::Packet, SockType::Raw, SockFlag::SOCK_NONBLOCK, all).unwrap()
        });
        let mut nonce = 0;
        for (peer, packet) in [(1, 0), (2, 0), (1, 500), (1, cluster.mtu())] {
            nonce += 1;
            let request = probe::encrypted_request(node(3), node(peer), nonce, packet);
            send_frame(&n3, link, &request);
            let mut buffer = vec![0; 2000];
            eventually("an answer", || {
                let len = recv(replies.as_raw_fd(), &mut buffer, MsgFlags::empty()).unwrap_or(0);
                let reply = &buffer[..len];
                let answered = probe::decode_encrypted_reply(reply) == Some((node(peer), nonce));
                answered && len == request.len()
            });
        }
        assert_eq!(cluster.counted(1, Counter::ProbeReflected), 3);
        assert_eq!(cluster.counted(2, Counter::ProbeReflected), 1);
        assert_eq!(cluster.counted(3, Counter::DropProbe), 0);
    }
}

/// The path MTU between two nodes is below the MTU of their interfaces. Both tasks and external
/// clients must learn the lower value.
#[test]
fn a_low_path_mtu_is_reported() {
    low_path_mtu("lowmtu", Encryption::Tap);
}

#[test]
fn a_low_path_mtu_is_reported_over_ipv6() {
    low_path_mtu("lowmtu-6", Encryption::DeviceV6);
}

fn low_path_mtu(name: &str, encryption: Encryption) {
    let mut cluster = cluster(name, [Mode { encryption, ..TAPS }; 3]);
    let (a, d) = (cluster.task("a"), cluster.task("d"));
    let server = Server::start("a", &a.netns, 80);
    cluster.set_state("b", mesh_net_types::record::EndpointState::Draining);
    for (own, other) in [(1, 3), (3, 1)] {
        let low_path_mtu = BTreeMap::from([(node(other), Mtu::new(1300).unwrap())]);
        cluster.engine(own).set_path_mtu(low_path_mtu);
    }
    cluster.settle();
    let client = cluster.netns("client");
    for (netns, to, port) in
        [(&d.netns, a.address, 80), (&d.netns, VIP, 80), (&client, vtep(3), 8080)]
    {
        let before = cluster.counted(3, Counter::TooBigSent);
        let socket = udp(netns, to, port);
        let error = exchange_udp(&socket, 1300).expect_err("too big");
        assert_eq!(error.raw_os_error(), Some(libc::EMSGSIZE), "{error}");
        assert_eq!(cluster.counted(3, Counter::TooBigSent), before + 1);
        let route = ip(&format!("-n {netns} route get {to}"));
        assert!(route.contains("mtu 1300"), "{route}");
        exchange_udp(&socket, 1272).unwrap();
        // Bulk TCP must work in both directions, because the server learns the path MTU too.
        Connection::open(netns, to, port).unwrap().exchange(300_000).unwrap();
    }
    // No frame may exceed the path MTU plus the Ethernet header. This measures only the frames that
    // the test carries between TAPs, so it checks nothing on nodes that use a VXLAN device.
    assert!(cluster.encrypted_wire().longest() <= 1314, "{}", cluster.encrypted_wire().longest());
    // Node 2's path MTU was not lowered, so its task can still send full-size packets.
    ping(&cluster.task("b").netns, &a.address.to_string());
    let socket = udp(&cluster.task("b").netns, a.address, 80);
    exchange_udp(&socket, cluster.mtu() - 28).unwrap();
    drop(server);
}

/// Both ends of a veth on an encrypted network have the right MTU and GSO size, and a manual change
/// to either is repaired.
#[test]
fn links_have_their_sizes() {
    let mut cluster = cluster("sizes", [TAPS; 3]);
    let a = cluster.task("a");
    let ends = |cluster: &Cluster| {
        let host = |id| format!("{} dev {}", cluster.netns("n1"), host_name(endpoint(id)));
        let task = |name: &str| format!("{} dev {name}", a.netns);
        [host(1), host(101), task("eth0"), task("gw0")]
            .map(|end| end.split_once(" dev ").map(|(a, b)| (a.to_owned(), b.to_owned())).unwrap())
    };
    let check = |cluster: &Cluster| {
        for (netns, name) in ends(cluster) {
            let output = ip(&format!("-n {netns} -d -o link show {name}"));
            assert!(output.contains("mtu 1408 "), "{output}");
            let size = Mtu::new(1408).unwrap().gso_inside_esp();
            assert!(output.contains(&format!("gso_max_size {size} ")), "{output}");
        }
        // This gateway interface (`gw0`) is on a network of this node alone, which is not
        // encrypted. It must keep the default GSO size.
        let local = host_name(endpoint(103));
        let output = ip(&format!("-n {} -d -o link show {local}", cluster.netns("n1")));
        assert!(output.contains("gso_max_size 65536 "), "{output}");
    };
    check(&cluster);
    for (netns, name) in ends(&cluster) {
        ip(&format!("-n {netns} link set {name} mtu 1300 gso_max_size 40000"));
    }
    assert_eq!(cluster.round(1).healed, 2);
    check(&cluster);
    assert!(cluster.round(1).applied.is_empty());
}
