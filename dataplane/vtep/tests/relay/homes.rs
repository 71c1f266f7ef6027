//! A test bed with four nodes, each with a packet process. Two are publicly reachable. The other
//! two (the *homes*) are behind NAT and accept no inbound connections.
//!
//! One NAT router connects all four. It gives both homes the same public address with random ports,
//! and passes nothing from one home to the other.

use std::{
    env, fs,
    net::SocketAddr,
    path::PathBuf,
    process::Command,
    sync::atomic::{AtomicU32, Ordering},
    thread,
    time::{Duration, Instant},
};

use mesh_esp::{
    Endpoint, KeyMaterial, KeyMetadata, Peer, Queue, Routes, RxSa, SaId, Slot, Suite, Tables, TxSa,
};
use mesh_net_types::{EndpointId, Epoch, NodeNumber, Vni, net::Mtu};
use mesh_vtep::{Config, PeerStats, Vtep};

pub(crate) const RELAYS: [u8; 2] = [1, 2];
pub(crate) const A: u8 = 3;
pub(crate) const B: u8 = 4;
/// The number of a simulated node behind NAT. It shares keys with the other nodes but has no packet
/// process, so a test can craft its packets.
pub(crate) const ACTOR: u8 = 5;
/// Pass this instead of a node's number to select the router's namespace.
pub(crate) const ROUTER: u8 = 0;
const QUEUES: u8 = 2;
const TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) struct Homes {
    name: String,
    vteps: Vec<Vtep>,
}

pub(crate) fn number(node: u8) -> NodeNumber {
    NodeNumber::new(node.into()).unwrap()
}

pub(crate) fn address(node: u8) -> SocketAddr {
    ([192, 168, node, 5], 4500).into()
}

/// The SA with which one node sends to another on a queue.
pub(crate) fn sa(from: u8, to: u8, queue: u8) -> TxSa {
    let id = (from * 8 + to) * QUEUES + queue;
    TxSa {
        spi: Slot(id.into()).spi(Queue(queue), 0x123).unwrap(),
        id: SaId(id.into()),
        epoch: Epoch::new(1).unwrap(),
        suite: Suite::Aes256Gcm,
        keys: KeyMaterial { key: [id; 32], salt: [id; 4] },
        slot: Slot(id.into()),
    }
}

pub(crate) fn tables(own: u8) -> Tables {
    let others = || (1..=ACTOR).filter(move |node| *node != own);
    let peer = |node: u8| Peer {
        node: number(node),
        // Nodes with the number `A` or higher are behind NAT, and cannot be reached at their
        // configured address.
        address: if node < A { address(node) } else { ([198, 51, 100, 1], 4500).into() },
        tx: (0..QUEUES).map(|queue| sa(own, node, queue)).collect(),
        rx: (0..QUEUES)
            .map(|queue| sa(node, own, queue))
            .map(|TxSa { spi, id, epoch, suite, keys, .. }| RxSa { spi, id, epoch, suite, keys })
            .collect(),
        bpf_tx: None,
        bpf_rx: Vec::new(),
        made: KeyMetadata::default(),
    };
    let endpoint = |node: u8| Endpoint {
        id: EndpointId::new(node.into()).unwrap(),
        vni: Vni::new(4097).unwrap(),
        node: number(node),
    };
    Tables {
        node: number(own),
        ingress: None,
        peers: others().map(peer).collect(),
        endpoints: (1..=ACTOR).map(endpoint).collect(),
        routes: Routes {
            outbound_only: own >= A,
            outbound_peers: others().filter(|node| *node >= A).map(number).collect(),
            relays: if own >= A { RELAYS.map(number).into() } else { Vec::new() },
            ..Routes::default()
        },
    }
}

/// Waits for a condition, and returns how long that took.
pub(crate) fn until(what: &str, mut condition: impl FnMut() -> bool) -> Duration {
    let began = Instant::now();
    while !condition() {
        assert!(began.elapsed() < TIMEOUT, "timed out waiting until {what}");
        thread::sleep(Duration::from_millis(5));
    }
    began.elapsed()
}

impl Homes {
    /// Builds the test bed, and waits until both nodes behind NAT have found a relay to each other.
    pub(crate) fn new() -> Self {
        static BEDS: AtomicU32 = AtomicU32::new(0);
        let name = format!("mvr-{}-{}", std::process::id(), BEDS.fetch_add(1, Ordering::Relaxed));
        let mut homes = Self { name, vteps: Vec::new() };
        for node in ROUTER..=B {
            let added = Command::new("ip").args(["netns", "add", &homes.netns(node)]).status();
            assert!(added.unwrap().success());
        }
        homes.sh(
            ROUTER,
            "ip link set lo up; echo 1 > /proc/sys/net/ipv4/ip_forward; nft 'add table t
            add chain t cut { type filter hook prerouting priority raw; }
            add chain t far { type filter hook forward priority filter; }
            add chain t out { type nat hook postrouting priority srcnat; }
            add rule t cut iifname { n3, n4 } ip daddr 192.168.3.0-192.168.4.255 drop'",
        );
        homes.set_public_address(1);
        for node in 1..=B {
            homes.add(node);
        }
        for node in 1..=B {
            homes.vtep(node).install(&tables(node)).unwrap();
        }
        until("both have a relay", || homes.relay(A, B).is_some() && homes.relay(B, A).is_some());
        homes
    }

    fn add(&mut self, node: u8) {
        let (netns, net) = (self.netns(node), format!("192.168.{node}"));
        let link = format!(
            "ip link add n{node} up type veth peer up0 netns {netns}
            ip addr add {net}.1/24 dev n{node}"
        );
        self.sh(ROUTER, &link);
        let uplink = format!(
            "ip addr add {net}.5/24 dev up0; ip link set up0 up; ip route add default via {net}.1"
        );
        self.sh(node, &uplink);
        let config = Config {
            reserved_ports: Vec::new(),
            node: number(node),
            link: "tap".into(),
            local: address(node),
            mtu: Mtu::ETHERNET.inside_esp(false),
            queues: QUEUES.into(),
            exe: env::current_exe().unwrap(),
            dir: self.dir(node),
        };
        let vtep = self.inside(node, || Vtep::open(config)).unwrap();
        self.vteps.push(vtep);
        let mut script = format!(
            "ip link set tap address 02:00:00:00:00:0{node}; ip addr add 10.77.0.{node}/24 dev tap"
        );
        for peer in (1..=B).filter(|peer| *peer != node) {
            script +=
                &format!("; ip neigh add 10.77.0.{peer} lladdr 02:00:00:00:00:0{peer} dev tap");
            if node >= A && peer >= A {
                // A relayed path has a lower MTU because of the relay header. On a real node the
                // BPF programs report that MTU to the tasks. This test sets it on a route instead.
                script += &format!("; ip route add 10.77.0.{peer} dev tap mtu 1372");
            }
        }
        self.sh(node, &script);
    }

    fn netns(&self, node: u8) -> String {
        format!("{}-{node}", self.name)
    }

    fn dir(&self, node: u8) -> PathBuf {
        env::temp_dir().join(self.netns(node))
    }

    pub(crate) fn vtep(&self, node: u8) -> &Vtep {
        &self.vteps[usize::from(node) - 1]
    }

    /// Runs `work` on a separate thread in a node's namespace.
    pub(crate) fn inside<T: Send>(&self, node: u8, work: impl FnOnce() -> T + Send) -> T {
        let netns = fs::File::open(format!("/run/netns/{}", self.netns(node))).unwrap();
        let work = || {
            nix::sched::setns(netns, nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
            work()
        };
        thread::scope(|scope| scope.spawn(work).join().unwrap())
    }

    fn command(&self, node: u8, script: &str) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.netns(node), "sh", "-ec", script]);
        command
    }

    pub(crate) fn sh(&self, node: u8, script: &str) {
        let output = self.command(node, script).output().unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
    }

    /// Changes the NAT's public address to 198.51.100.`host`. The router keeps its existing
    /// mappings, but they stop working because packets to the old address are dropped.
    pub(crate) fn set_public_address(&self, host: u8) {
        let script = format!(
            "nft 'flush chain t out
            add rule t out iifname {{ n3, n4 }} snat to 198.51.100.{host} fully-random
            add rule t cut ip daddr 198.51.100.{} drop'",
            host - 1
        );
        self.sh(ROUTER, &script);
    }

    /// Whether a packet of `size` bytes is answered within a second.
    pub(crate) fn ping(&self, from: u8, to: u8, size: usize) -> bool {
        let script = format!("ping -c 1 -W 1 -M do -s {} 10.77.0.{to}", size - 28);
        self.command(from, &script).output().unwrap().status.success()
    }

    /// How many datagrams have reached a node in fragments.
    pub(crate) fn reassembled(&self, node: u8) -> u64 {
        let output = self.command(node, "nstat -asz IpReasmOKs").output().unwrap();
        let printed = String::from_utf8(output.stdout).unwrap();
        printed.split_whitespace().find_map(|word| word.parse().ok()).unwrap()
    }

    pub(crate) fn stats(&self, node: u8, peer: u8) -> PeerStats {
        self.vtep(node).stats().peers[&number(peer)]
    }

    /// The relay that node `from` uses to reach node `to`, if `to` answers through it.
    pub(crate) fn relay(&self, from: u8, to: u8) -> Option<u8> {
        self.stats(from, to).relay.map(|relay| relay.get() as u8)
    }

    pub(crate) fn dropped(&self, node: u8, reason: &str) -> u64 {
        self.vtep(node).stats().drops.iter().find(|(name, _)| *name == reason).unwrap().1
    }

    /// Leaves the packet process of `B` alone, as the end of its meshd does.
    pub(crate) fn end_daemon_of_b(&mut self) {
        self.vteps.truncate(usize::from(B) - 1);
    }

    /// Kills a node's packet process, and waits for its replacement.
    pub(crate) fn kill(&self, node: u8) {
        let restarts = self.vtep(node).restarts();
        Vtep::sweep(&self.dir(node)).unwrap();
        until("the process is replaced", || self.vtep(node).restarts() > restarts);
    }
}

impl Drop for Homes {
    fn drop(&mut self) {
        for vtep in &self.vteps {
            let _ = vtep.shutdown();
        }
        for node in ROUTER..=B {
            let _ = Vtep::sweep(&self.dir(node));
            let _ = Command::new("ip").args(["netns", "del", &self.netns(node)]).status();
            let _ = fs::remove_dir_all(self.dir(node));
        }
    }
}
