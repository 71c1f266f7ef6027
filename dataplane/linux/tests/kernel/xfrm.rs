//! Tests encryption between two nodes, each of which encrypts either in the kernel or in the packet
//! process.
//!
//! Here the encrypted link is a plain Ethernet interface with IP addresses and an endpoint's MAC.
//! No BPF programs are attached, so the tests show what the encryption backends alone let through.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsString,
    fmt::Debug,
    fs,
    net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket},
    os::unix::fs::PermissionsExt as _,
    path::PathBuf,
};

use mesh_esp::{
    Endpoint, KeyMaterial, Peer, Queue, RxSa, SaId, Slot, Suite, Tables, TxSa, aead::SealingKey,
    keys::LOST, tables::KeyMetadata, wire,
};
use mesh_linux::{KernelConfig, KernelEncryptor, Usage, netns};
use mesh_net_types::{
    Epoch, Spi,
    mac::{Mac, MacKind},
    net::Mtu,
};
use mesh_vtep::{Config, Vtep};
use nix::net::if_::if_nametoindex;

use crate::{
    host::{count, eventually, in_vm, inside, ip, ping, sh, timeout},
    net::{Connection, Forged, RequestLoop, Server, exchange_udp, receive_within, send_frame, udp},
    node::{endpoint, node, vni},
};

const VNI: u64 = 5000;
pub(crate) const PORT: u16 = 4500;
const SERVER: u16 = 7777;
pub(crate) const SUITES: [Suite; 2] = [Suite::Aes256Gcm, Suite::Chacha20Poly1305];

/// Whether this kernel can encrypt with XFRM. Panics if it cannot in a test virtual machine, whose
/// kernel is known to support it.
pub(crate) fn can_encrypt() -> bool {
    let families = [address(1, false), address(1, true)];
    match families.into_iter().try_for_each(KernelEncryptor::probe) {
        Ok(()) => true,
        Err(missing) if !in_vm() => {
            println!("skipped: this kernel cannot encrypt: {missing:?}");
            false
        }
        Err(missing) => panic!("{missing:?}"),
    }
}

/// A node's underlay address.
fn address(number: u64, v6: bool) -> IpAddr {
    let text = if v6 { format!("2001:db8::{number}") } else { format!("192.0.2.{number}") };
    text.parse().unwrap()
}

/// A node's overlay address.
fn inner(number: u64) -> Ipv4Addr {
    Ipv4Addr::new(10, 77, 0, number as u8)
}

fn spi(receiver: u64, sender: u64, epoch: u64) -> Spi {
    Slot((epoch << 8 | sender) as u16).spi(Queue(0), receiver as u16).unwrap()
}

fn id(from: u64, to: u64, epoch: u64) -> SaId {
    SaId(from << 48 | to << 32 | epoch)
}

fn keys(from: u64, to: u64, epoch: u64) -> KeyMaterial {
    let mut key = [7; 32];
    key[..3].copy_from_slice(&[from as u8, to as u8, epoch as u8]);
    KeyMaterial { key, salt: [from as u8, to as u8, epoch as u8, 9] }
}

/// Builds a node's encryption tables. `tx` is the key epoch that it sends with, and `rx` lists the
/// epochs that it accepts from its peers.
pub(crate) fn tables(
    own: u64,
    others: &[(u64, SocketAddr)],
    suite: Suite,
    tx: Option<u64>,
    rx: &[u64],
) -> Tables {
    let epoch = |epoch| Epoch::new(epoch).unwrap();
    let peer = |(other, address): &(u64, SocketAddr)| Peer {
        node: node(*other),
        address: *address,
        tx: Vec::from_iter(tx.map(|n| TxSa {
            spi: spi(*other, own, n),
            id: id(own, *other, n),
            epoch: epoch(n),
            suite,
            keys: keys(own, *other, n),
            slot: Slot(n as u16),
        })),
        rx: Vec::from_iter(rx.iter().map(|n| RxSa {
            spi: spi(own, *other, *n),
            id: id(*other, own, *n),
            epoch: epoch(*n),
            suite,
            keys: keys(*other, own, *n),
        })),
        bpf_tx: None,
        bpf_rx: Vec::new(),
        made: KeyMetadata::default(),
    };
    let endpoint_on = |number| Endpoint { id: endpoint(number), vni: vni(VNI), node: node(number) };
    Tables {
        node: node(own),
        ingress: None,
        peers: others.iter().map(peer).collect(),
        endpoints: vec![endpoint_on(1), endpoint_on(2)],
        routes: mesh_esp::Routes::default(),
    }
}

/// Opens an encryption backend on a port that was just released. The port may stay in use for a
/// moment, because a child that another test forks holds copies of all sockets until it execs.
fn on_free_port<T, E: Debug>(open: impl Fn() -> Result<T, E>) -> T {
    let mut opened = None;
    eventually("the port is free", || match open() {
        Err(error) if format!("{error:?}").contains("AddrInUse") => false,
        other => {
            opened = Some(other.unwrap());
            true
        }
    });
    opened.unwrap()
}

/// Two nodes and the wire between them.
struct Pair {
    prefix: String,
    directory: PathBuf,
    v6: bool,
    suite: Suite,
}

impl Pair {
    fn new(test: &str, suite: Suite, v6: bool) -> Self {
        let prefix = format!("mesh-{test}-{}", std::process::id());
        let directory = std::env::temp_dir().join(&prefix);
        let pair = Self { prefix, directory, v6, suite };
        for number in 1..=2 {
            fs::create_dir_all(pair.directory.join(number.to_string())).unwrap();
            netns::create(&pair.netns(number)).unwrap();
            ip(&format!("-n {} link set lo up", pair.netns(number)));
        }
        let (one, two) = (pair.netns(1), pair.netns(2));
        ip(&format!("-n {one} link add up0 type veth peer name up0 netns {two}"));
        for number in 1..=2 {
            let netns = pair.netns(number);
            let (v4, v6) = (address(number, false), address(number, true));
            ip(&format!("-n {netns} addr add {v4}/24 dev up0"));
            ip(&format!("-n {netns} addr add {v6}/64 dev up0 nodad"));
            ip(&format!("-n {netns} link set up0 up"));
        }
        pair
    }

    fn netns(&self, number: u64) -> String {
        format!("{}-{number}", self.prefix)
    }

    fn local(&self, number: u64) -> SocketAddr {
        SocketAddr::new(address(number, self.v6), PORT)
    }

    fn mtu(&self) -> u32 {
        if self.v6 { 1388 } else { 1408 }
    }

    /// Builds a node's encryption tables. `tx` is the key epoch that it sends with, and `rx` lists
    /// the epochs that it accepts.
    fn tables(&self, own: u64, tx: Option<u64>, rx: &[u64]) -> Tables {
        let other = 3 - own;
        tables(own, &[(other, self.local(other))], self.suite, tx, rx)
    }

    /// Creates a VXLAN device that sends everything to the other node.
    fn vxlan(&self, number: u64) {
        let (local, remote) = (address(number, self.v6), address(3 - number, self.v6));
        let netns = self.netns(number);
        let checksums = if self.v6 { "udp6zerocsumtx udp6zerocsumrx" } else { "noudpcsum" };
        ip(&format!(
            "-n {netns} link add encrypted address {mac} mtu {mtu} type vxlan id {VNI} \
             local {local} remote {remote} dstport 4790 {checksums} nolearning",
            mac = Mac::from(MacKind::Endpoint(endpoint(number))),
            mtu = self.mtu(),
        ));
        // Disable IPv6 on the link, or its autoconfiguration packets would be counted along with
        // the tests' packets.
        let quiet = || fs::write("/proc/sys/net/ipv6/conf/encrypted/disable_ipv6", "1");
        inside(&netns, quiet).unwrap();
        self.link(number, "encrypted");
    }

    /// Gives a link the node's overlay address, and a static neighbour entry for the other node's.
    fn link(&self, number: u64, link: &str) {
        let (netns, other) = (self.netns(number), 3 - number);
        ip(&format!("-n {netns} addr add {}/24 dev {link}", inner(number)));
        ip(&format!("-n {netns} link set {link} up"));
        let mac = Mac::from(MacKind::Endpoint(endpoint(other)));
        ip(&format!("-n {netns} neigh add {} lladdr {mac} dev {link}", inner(other)));
    }

    fn config(&self, number: u64, holder: &[&str]) -> KernelConfig {
        KernelConfig {
            local: self.local(number),
            directory: self.directory.join(number.to_string()),
            holder: holder.iter().map(OsString::from).collect(),
        }
    }

    fn kernel(&self, number: u64) -> End {
        self.vxlan(number);
        let config = self.config(number, &[]);
        let netns = self.netns(number);
        let encryptor = inside(&netns, || on_free_port(|| KernelEncryptor::open(config.clone())));
        End { netns, encryptor: Encryptor::Kernel(Box::new(encryptor)) }
    }

    fn user(&self, number: u64) -> End {
        let dir = self.directory.join(number.to_string());
        let config = Config {
            reserved_ports: Vec::new(),
            node: node(number),
            link: "mesh-vtep".to_owned(),
            local: self.local(number),
            mtu: Mtu::ETHERNET.inside_esp(self.v6),
            queues: 1,
            exe: self.process(),
            dir,
        };
        let netns = self.netns(number);
        let vtep = inside(&netns, || on_free_port(|| Vtep::open(config.clone())));
        let link = vtep.link();
        let mac = Mac::from(MacKind::Endpoint(endpoint(number)));
        ip(&format!("-n {netns} link set {link} address {mac}"));
        self.link(number, link);
        End { netns, encryptor: Encryptor::User(vtep) }
    }

    /// Writes a script that starts the packet process, by running one test of this executable.
    fn process(&self) -> PathBuf {
        let path = self.directory.join("vtep");
        let own = std::env::current_exe().unwrap();
        let script = format!(
            "#!/bin/sh\n{DIRECTORY}=\"$3\" exec {} --exact xfrm::packet_process --ignored\n",
            own.display()
        );
        fs::write(&path, script).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o700)).unwrap();
        path
    }
}

impl Drop for Pair {
    fn drop(&mut self) {
        for number in 1..=2 {
            let _ = netns::remove(&self.netns(number));
        }
        let _ = fs::remove_dir_all(&self.directory);
    }
}

enum Encryptor {
    Kernel(Box<KernelEncryptor>),
    User(Vtep),
}

/// One of the two nodes.
struct End {
    netns: String,
    encryptor: Encryptor,
}

impl End {
    fn install(&mut self, tables: &Tables) {
        let netns = self.netns.clone();
        inside(&netns, || match &mut self.encryptor {
            Encryptor::Kernel(kernel) => {
                let installed = kernel.install(tables).unwrap();
                assert!(installed.failures.is_empty(), "{:?}", installed.failures);
                assert!(installed.lost.is_empty(), "{:?}", installed.lost);
            }
            Encryptor::User(vtep) => vtep.install(tables).unwrap(),
        });
    }

    /// The kernel's counters for each SA.
    fn stats(&mut self) -> BTreeMap<SaId, Usage> {
        match &mut self.encryptor {
            Encryptor::Kernel(kernel) => kernel.stats().unwrap(),
            Encryptor::User(_) => panic!("this end does not use the kernel"),
        }
    }

    /// Packets sent by an SA.
    fn sent(&mut self, id: SaId) -> u64 {
        match &mut self.encryptor {
            Encryptor::Kernel(_) => self.stats().get(&id).map_or(0, |usage| usage.packets),
            Encryptor::User(vtep) => vtep.sent().get(&id).copied().unwrap_or(0),
        }
    }

    /// Counts the packets that were replayed or failed authentication.
    fn dropped(&mut self) -> u64 {
        match &mut self.encryptor {
            Encryptor::Kernel(_) => {
                self.stats().values().map(|usage| usage.auth_drops + usage.replay_drops).sum()
            }
            Encryptor::User(vtep) => {
                let stats = vtep.stats();
                stats.peers.values().map(|peer| peer.auth_drops + peer.replay_drops).sum()
            }
        }
    }

    fn end(self) {
        let netns = self.netns;
        inside(&netns, || match self.encryptor {
            Encryptor::Kernel(kernel) => {
                kernel.teardown().unwrap();
                assert_eq!(count("ip xfrm state", "src"), 0);
                assert_eq!(count("ip xfrm policy", "src"), 0);
                assert_eq!(count("nft list tables", "mesh-esp"), 0);
            }
            Encryptor::User(vtep) => vtep.shutdown().unwrap(),
        });
    }
}

/// Exchanges pings, full-size datagrams and streams in both directions.
fn exchange_traffic(pair: &Pair) {
    let netns = [pair.netns(1), pair.netns(2)];
    let _servers =
        [1, 2].map(|n: u64| Server::start(&n.to_string(), &netns[n as usize - 1], SERVER));
    for (from, to) in [(1, 2), (2, 1)] {
        let netns = &netns[from - 1];
        let to = inner(to as u64);
        ping(netns, &to.to_string());
        ping(netns, &format!("{to} -M do -s {}", pair.mtu() - 28));
        let answer = exchange_udp(&udp(netns, to, SERVER), 1300).unwrap();
        assert_eq!(answer.client.ip(), IpAddr::from(inner(from as u64)));
        Connection::open(netns, to, SERVER).unwrap().exchange(300_000).unwrap();
    }
}

/// Rotates keys under constant traffic: accept both keys, send with the new one, then drop the old.
fn rotate(pair: &Pair, one: &mut End, two: &mut End) {
    let _server = Server::start("b", &pair.netns(2), SERVER);
    let requests = RequestLoop::start(udp(&pair.netns(1), inner(2), SERVER));
    for epoch in 2..5 {
        let old = epoch - 1;
        for tx in [old, epoch] {
            two.install(&pair.tables(2, Some(tx), &[old, epoch]));
            one.install(&pair.tables(1, Some(tx), &[old, epoch]));
            let sa_id = id(2, 1, tx);
            let before = two.sent(sa_id);
            eventually("answers are sent by these keys", || two.sent(sa_id) > before + 3);
        }
        one.install(&pair.tables(1, Some(epoch), &[epoch]));
        two.install(&pair.tables(2, Some(epoch), &[epoch]));
    }
    let answers = requests.stop();
    println!("{answers} answers through three generations of keys");
    assert!(answers > 6);
}

fn interoperate(test: &str, suite: Suite, v6: bool, ends: [fn(&Pair, u64) -> End; 2]) {
    let pair = Pair::new(test, suite, v6);
    let [mut one, mut two] = [ends[0](&pair, 1), ends[1](&pair, 2)];
    one.install(&pair.tables(1, Some(1), &[1]));
    two.install(&pair.tables(2, Some(1), &[1]));
    exchange_traffic(&pair);
    rotate(&pair, &mut one, &mut two);
    for (end, own) in [(&mut one, 1), (&mut two, 2)] {
        assert!(end.sent(id(own, 3 - own, 4)) > 0, "by the last keys");
        assert_eq!(end.dropped(), 0);
    }
    one.end();
    two.end();
}

/// Runs the test with both ciphers, over IPv4 and IPv6.
fn interoperate_in_all_modes(test: &str, ends: [fn(&Pair, u64) -> End; 2]) {
    if can_encrypt() {
        for (suite, v6) in SUITES.into_iter().flat_map(|suite| [(suite, false), (suite, true)]) {
            interoperate(test, suite, v6, ends);
        }
    }
}

#[test]
fn kernel_to_kernel() {
    interoperate_in_all_modes("kk", [Pair::kernel, Pair::kernel]);
}

#[test]
fn user_to_kernel() {
    interoperate_in_all_modes("uk", [Pair::user, Pair::kernel]);
}

#[test]
fn user_to_user() {
    interoperate("uu", SUITES[0], false, [Pair::user, Pair::user]);
}

/// The environment variable that tells a packet process its directory.
const DIRECTORY: &str = "MESH_TEST_VTEP";

/// This is not a test, but the entry point that the script of [`Pair::process`] runs.
#[test]
#[ignore = "the packet process of other tests"]
fn packet_process() {
    let directory = std::env::var_os(DIRECTORY).expect("a directory");
    mesh_vtep::process::run(directory.as_ref()).unwrap();
}

/// How many packets a node has dropped for a reason (`/proc/net/xfrm_stat`).
fn drops(netns: &str, reason: &str) -> u64 {
    let text = inside(netns, || fs::read_to_string("/proc/thread-self/net/xfrm_stat")).unwrap();
    let line = text.lines().find(|line| line.starts_with(reason)).unwrap();
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

/// How many cleartext packets a chain of our nft table has dropped on a node.
fn clear_drops(netns: &str, chain: &str) -> u64 {
    let text = ip(&format!("netns exec {netns} nft list chain inet mesh-esp {chain}"));
    let words: Vec<_> = text.split_whitespace().collect();
    let at = words.iter().position(|word| *word == "packets").unwrap();
    words[at + 1].parse().unwrap()
}

/// Builds a VXLAN header and an inner UDP datagram, from the overlay address of node `from` to the
/// other node's.
fn vxlan_payload(from: u64, text: &'static str) -> Vec<u8> {
    let to = 3 - from;
    Forged {
        vni: VNI as u32,
        from: (2, from as u8),
        to: (2, to as u8),
        source: (inner(from), 9),
        target: (inner(to), SERVER),
        text,
    }
    .bytes()
}

/// Builds a complete cleartext frame, as if node `from` had sent it.
fn clear_frame(pair: &Pair, from: u64, text: &'static str) -> Vec<u8> {
    underlay_frame(pair, from, 4790, &vxlan_payload(from, text))
}

/// Builds the frame of a UDP datagram without a checksum, from node `from` to the other node.
fn underlay_frame(pair: &Pair, from: u64, port: u16, payload: &[u8]) -> Vec<u8> {
    let to = 3 - from;
    let mac = |number: u64| {
        let netns = pair.netns(number);
        let text = ip(&format!("netns exec {netns} cat /sys/class/net/up0/address"));
        text.trim().parse::<Mac>().unwrap().0
    };
    let (IpAddr::V4(source), IpAddr::V4(target)) = (address(from, false), address(to, false))
    else {
        unreachable!()
    };
    let mut frame = [mac(to), mac(from)].concat();
    frame.extend([8, 0, 0x45, 0]);
    frame.extend((28 + payload.len() as u16).to_be_bytes());
    frame.extend([0, 0, 0x40, 0, 64, 17, 0, 0]);
    frame.extend(source.octets());
    frame.extend(target.octets());
    let words = frame[14..].chunks(2).map(|word| u32::from(u16::from_be_bytes([word[0], word[1]])));
    let sum = words.sum::<u32>();
    let sum = !((sum & 0xffff) + (sum >> 16)) as u16;
    frame[24..26].copy_from_slice(&sum.to_be_bytes());
    for word in [port, port, 8 + payload.len() as u16, 0] {
        frame.extend(word.to_be_bytes());
    }
    frame.extend(payload);
    frame
}

#[test]
fn clear_text_and_other_keys_are_dropped() {
    if !can_encrypt() {
        return;
    }
    let pair = Pair::new("kd", SUITES[0], false);
    let (mut one, mut two) = (pair.kernel(1), pair.kernel(2));
    let (a, b) = (pair.netns(1), pair.netns(2));

    // No peer or key is installed yet, so cleartext must be dropped both on arrival and on sending.
    let listener = inside(&b, || UdpSocket::bind((inner(2), SERVER))).unwrap();
    let clear = clear_frame(&pair, 1, "in clear text");
    send_frame(&a, "up0", &clear);
    eventually("dropped: it is not encrypted", || clear_drops(&b, "input") == 1);
    let sender = udp(&a, inner(2), SERVER);
    let _ = sender.send(b"nothing encrypts this");
    eventually("dropped: no policy lets it out", || drops(&a, "XfrmOutPolBlock") > 0);

    // With keys on both sides, only encrypted packets pass.
    one.install(&pair.tables(1, Some(1), &[1]));
    two.install(&pair.tables(2, Some(1), &[1]));
    ping(&a, &inner(2).to_string());
    send_frame(&a, "up0", &clear);
    eventually("dropped: not by an SA", || clear_drops(&b, "input") == 2);

    // Packets with the right SPI but the wrong keys are counted and dropped.
    let mut wrong = pair.tables(1, Some(2), &[1, 2]);
    two.install(&pair.tables(2, Some(1), &[1, 2]));
    wrong.peers[0].tx[0].keys.key[31] ^= 1;
    one.install(&wrong);
    sender.send(b"encrypted by other keys").unwrap();
    let sa_id = id(1, 2, 2);
    eventually("dropped: authentication fails", || two.stats()[&sa_id].auth_drops == 1);

    // A node that has no outbound keys must send nothing, rather than fall back to cleartext.
    let blocked = drops(&a, "XfrmOutPolBlock");
    one.install(&pair.tables(1, None, &[1]));
    let _ = sender.send(b"nothing encrypts this");
    eventually("dropped: no policy lets it out", || drops(&a, "XfrmOutPolBlock") > blocked);

    // If other software flushes all XFRM policies, our nftables rules must still drop cleartext in
    // both directions.
    two.install(&pair.tables(2, Some(1), &[1, 3]));
    one.install(&pair.tables(1, Some(3), &[1]));
    ping(&a, &inner(2).to_string());
    for netns in [&a, &b] {
        ip(&format!("-n {netns} xfrm policy flush"));
    }
    assert_eq!(clear_drops(&a, "output"), 0);
    let _ = sender.send(b"nothing encrypts this either");
    eventually("dropped: it would leave in clear text", || clear_drops(&a, "output") > 0);
    send_frame(&a, "up0", &clear);
    eventually("dropped: it came in clear text", || clear_drops(&b, "input") == 3);

    // If a firewall reload flushes our nftables table, the XFRM policies must still drop cleartext,
    // and `heal` must restore the table.
    inside(&b, || match &mut two.encryptor {
        Encryptor::Kernel(kernel) => {
            kernel.heal().unwrap();
            sh("nft flush ruleset");
            send_frame(&a, "up0", &clear);
            eventually("dropped: by policy", || drops(&b, "XfrmInTmplMismatch") == 1);
            assert!(kernel.heal().unwrap().changed);
            assert_eq!(clear_drops(&b, "input"), 0);
            assert!(!kernel.heal().unwrap().changed);
        }
        Encryptor::User(_) => unreachable!(),
    });

    // Teardown must also remove the VXLAN device `mesh-esp`. Without the XFRM policies, that device
    // would send cleartext.
    let has_link = || inside(&a, || if_nametoindex("mesh-esp").is_ok());
    ip(&format!("-n {a} link add mesh-esp type vxlan id {VNI} dstport 4791"));
    assert!(has_link());
    // After the teardown a cleartext frame does arrive. It must be the listener's first datagram,
    // which proves that all earlier ones were dropped.
    one.end();
    two.end();
    assert!(!has_link());
    send_frame(&a, "up0", &clear_frame(&pair, 1, "without policies"));
    listener.set_read_timeout(Some(timeout())).unwrap();
    let mut datagram = [0; 64];
    let (len, _) = listener.recv_from(&mut datagram).unwrap();
    assert_eq!(String::from_utf8_lossy(&datagram[..len]), "without policies");
}

/// The kernel must decrypt the packets that a peer's BPF programs encrypt. These use
/// ChaCha20-Poly1305 even if the peer's other SAs use AES. They have no outer UDP checksum, and the
/// high half of their extended sequence number is 0.
#[test]
fn the_kernel_receives_a_bpf_sa() {
    if !can_encrypt() {
        return;
    }
    let pair = Pair::new("kb", Suite::Aes256Gcm, false);
    pair.vxlan(2);
    let (a, b) = (pair.netns(1), pair.netns(2));
    let sa = RxSa {
        spi: spi(2, 1, 9),
        id: id(1, 2, 9),
        epoch: Epoch::new(1).unwrap(),
        suite: Suite::Chacha20Poly1305,
        keys: keys(1, 2, 9),
    };
    let mut now = pair.tables(2, Some(1), &[1]);
    now.peers[0].bpf_rx.push(sa.clone());
    let send = |sequence: u64, text: &'static str| {
        let frame = vxlan_payload(1, text).split_off(8);
        let mut packet = vec![0; wire::packet_len(frame.len())];
        packet[wire::HEADROOM..][..frame.len()].copy_from_slice(&frame);
        let key = SealingKey::new(sa.suite, &sa.keys);
        wire::seal(&key, sa.spi, sequence, VNI as u32, &mut packet, frame.len()).unwrap();
        send_frame(&a, "up0", &underlay_frame(&pair, 1, PORT, &packet));
    };
    let config = pair.config(2, &["sleep", "100000"]);
    inside(&b, || {
        let listener = UdpSocket::bind((inner(2), SERVER)).unwrap();
        let arrives = |sequence: u64, text: &'static str| {
            send(sequence, text);
            assert_eq!(receive_within(&listener, timeout()).as_deref(), Some(text.as_bytes()));
        };
        let mut first = KernelEncryptor::open(config.clone()).unwrap();
        first.install(&now).unwrap();
        arrives(1, "the first");
        send(1, "replayed");
        eventually("the replay is counted", || first.stats().unwrap()[&sa.id].replay_drops == 1);
        arrives(1 << 31, "due for new keys");
        assert_eq!(first.sent().unwrap()[&sa.id], 1 << 31);
        assert_eq!(first.peers().unwrap()[&node(1)].received.packets, 2);
        drop(first);

        // The state file must not contain the key. A restarted daemon reads it back from the
        // kernel.
        let state = fs::read_to_string(config.directory.join("esp-kernel.json")).unwrap();
        assert!(state.contains("bpf_rx") && !state.contains("7,7,7,7"), "{state}");
        let mut second = KernelEncryptor::open(config.clone()).unwrap();
        assert_eq!(second.tables(), Some(&now));
        arrives((1 << 31) + 1, "after a restart");

        // A removed SA must be reported as lost. It must not be recreated, because its empty replay
        // window would accept old packets.
        let (from, to) = (address(1, false), address(2, false));
        sh(&format!("ip xfrm state delete src {from} dst {to} proto esp spi {}", sa.spi.get()));
        assert_eq!(second.heal().unwrap().lost, BTreeSet::from([sa.id]));
        assert_eq!(second.sent().unwrap()[&sa.id], LOST);
        second.teardown().unwrap();
    });
}

/// Encryption keeps working when a daemon exits, and the next daemon adopts its state.
#[test]
fn a_restart_cuts_nothing() {
    if !can_encrypt() {
        return;
    }
    let pair = Pair::new("kr", SUITES[0], false);
    let mut two = pair.kernel(2);
    two.install(&pair.tables(2, Some(1), &[1]));
    pair.vxlan(1);
    let (a, to) = (pair.netns(1), inner(2).to_string());
    let config = pair.config(1, &["sleep", "100000"]);
    let now = pair.tables(1, Some(1), &[1]);
    inside(&a, || {
        let mut first = KernelEncryptor::open(config.clone()).unwrap();
        assert_eq!(first.tables(), None);
        first.install(&now).unwrap();
        ping(&a, &to);
        let before = first.stats().unwrap();
        drop(first);
        ping(&a, &to);

        let mut second = KernelEncryptor::open(config.clone()).unwrap();
        assert_eq!(second.tables(), Some(&now), "the kernel has the keys");
        let installed = second.install(&now).unwrap();
        assert!(installed.failures.is_empty() && installed.lost.is_empty(), "{installed:?}");
        let after = second.stats().unwrap();
        for (id, usage) in before {
            assert!(
                after[&id].sequence > usage.sequence,
                "the sequence number must continue: {id:?}"
            );
        }

        // SAs that someone else removed must be reported as lost, not recreated. A recreated SA
        // would reuse sequence numbers with the same key.
        sh("ip xfrm state flush");
        let installed = second.install(&now).unwrap();
        assert_eq!(installed.lost, BTreeSet::from([id(1, 2, 1), id(2, 1, 1)]));
        assert_eq!(count("ip xfrm state", "src"), 0);
        // Unlike SAs, removed policies are recreated.
        sh("ip xfrm policy flush");
        assert!(second.heal().unwrap().changed);
        assert!(!second.heal().unwrap().changed);
        assert_eq!(count("ip xfrm policy", "dport 4790"), 5, "four that drop, one of the peer");
        drop(second);

        // A helper process keeps the ESP socket open across daemon restarts. Reopening with another
        // ESP port must kill that helper, and so free the old port.
        let local = SocketAddr::new(config.local.ip(), PORT + 1);
        let third = KernelEncryptor::open(KernelConfig { local, ..config.clone() }).unwrap();
        let restored = third.tables().unwrap();
        assert!(restored.peers[0].tx.is_empty() && restored.peers[0].rx.is_empty());
        UdpSocket::bind(config.local).expect("nobody holds the port");
        third.teardown().unwrap();
        assert_eq!(count("ip xfrm policy", "dport 4790"), 0);
        UdpSocket::bind(local).expect("nobody holds the other port");
    });
    two.end();
}

/// When a node switches its encryption backend, the old backend is removed without leftovers.
#[test]
fn switching_backends_leaves_nothing_behind() {
    if !can_encrypt() {
        return;
    }
    let pair = Pair::new("kw", SUITES[0], false);
    let config = pair.config(1, &["sleep", "100000"]);
    for _ in 0..2 {
        drop(pair.user(1));
        Vtep::sweep(&config.directory).unwrap();
        inside(&pair.netns(1), || {
            let mut kernel = on_free_port(|| KernelEncryptor::open(config.clone()));
            kernel.install(&pair.tables(1, Some(1), &[1])).unwrap();
            drop(kernel);
            assert!(KernelEncryptor::has_leftover_socket(&config.directory));
            KernelEncryptor::sweep(&config.directory).unwrap();
            assert!(!KernelEncryptor::has_leftover_socket(&config.directory));
            assert_eq!(count("ip xfrm state", "src"), 0);
            assert_eq!(count("ip xfrm policy", "src"), 0);
        });
    }
}
