//! A test bed: two network namespaces, a link between them, and a packet process in each.

use std::{
    env, fs,
    net::SocketAddr,
    os::fd::AsRawFd,
    path::PathBuf,
    process::{Child, Command, Stdio},
    sync::atomic::{AtomicU32, Ordering},
    thread,
};

use mesh_esp::{
    Endpoint, KeyMaterial, Peer, Queue, RxSa, SaId, Slot, Suite, Tables, TxSa, tables::KeyMetadata,
};
use mesh_net_types::{EndpointId, Epoch, NodeNumber, Spi, Vni, net::Mtu};
use mesh_vtep::{Config, Vtep};

const QUEUES: usize = 2;

/// An address family.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Family {
    V4,
    V6,
}

pub(crate) struct Node {
    pub(crate) netns: String,
    pub(crate) vtep: Vtep,
    local: SocketAddr,
    dir: PathBuf,
}

pub(crate) struct Testbed {
    pub(crate) nodes: Vec<Node>,
    /// The family of the inner packets of [`Testbed::ping`] and [`Testbed::iperf`].
    inner: Family,
}

pub(crate) fn run(program: &str, args: &[&str]) -> String {
    let output = Command::new(program).args(args).output().unwrap();
    let printed = String::from_utf8_lossy(&output.stdout).into_owned();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{program} {}: {printed}{error}", args.join(" "));
    printed
}

/// Returns the IP address of a node's endpoint.
fn inner(family: Family, node: usize) -> String {
    match family {
        Family::V4 => format!("10.77.0.{}", node + 1),
        Family::V6 => format!("fd77::{}", node + 1),
    }
}

/// Runs `work` on a separate thread in a network namespace.
pub(crate) fn inside<T: Send>(netns: &str, work: impl FnOnce() -> T + Send) -> T {
    let netns = fs::File::open(format!("/run/netns/{netns}")).unwrap();
    let work = || {
        nix::sched::setns(netns, nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
        work()
    };
    thread::scope(|scope| scope.spawn(work).join().unwrap())
}

fn endpoint(node: usize) -> EndpointId {
    EndpointId::new(node as u64 + 0x101).unwrap()
}

pub(crate) fn number(node: usize) -> NodeNumber {
    NodeNumber::new(node as u64 + 1).unwrap()
}

impl Testbed {
    pub(crate) fn new(family: Family) -> Self {
        Self::with_queues(family, QUEUES)
    }

    pub(crate) fn with_queues(family: Family, queues: usize) -> Self {
        static BEDS: AtomicU32 = AtomicU32::new(0);
        let testbed = BEDS.fetch_add(1, Ordering::Relaxed);
        let name = |node: usize| format!("mvt-{}-{testbed}-{node}", std::process::id());
        for node in 0..2 {
            run("ip", &["netns", "add", &name(node)]);
            run("ip", &["-n", &name(node), "link", "set", "lo", "up"]);
            // Disable `txrehash`. It changes a flow's hash on each retransmission, which could move
            // the flow to another TAP queue.
            let disable_rehash = "echo 0 > /proc/sys/net/core/txrehash";
            run("ip", &["netns", "exec", &name(node), "sh", "-c", disable_rehash]);
        }
        let (a, b) = (name(0), name(1));
        run("ip", &["-n", &a, "link", "add", "up0", "type", "veth", "peer", "up0", "netns", &b]);
        let nodes = [0, 1].map(|node| {
            let netns = name(node);
            let (address, prefix) = match family {
                Family::V4 => (format!("192.0.2.{}", node + 1), "24"),
                Family::V6 => (format!("2001:db8::{}", node + 1), "64"),
            };
            let with_prefix = format!("{address}/{prefix}");
            let nodad = if family == Family::V6 { &["nodad"][..] } else { &[] };
            let add = ["-n", &netns, "addr", "add", &with_prefix, "dev", "up0"];
            run("ip", &[&add[..], nodad].concat());
            run("ip", &["-n", &netns, "link", "set", "up0", "up"]);
            let local = SocketAddr::new(address.parse().unwrap(), 4500);
            let dir = env::temp_dir().join(&netns);
            let vtep =
                Self::open(node, &netns, (local, queues), dir.clone(), env::current_exe().unwrap());
            Node { netns, vtep, local, dir }
        });
        let testbed = Self { nodes: nodes.into(), inner: Family::V4 };
        testbed.address(0);
        testbed.address(1);
        testbed
    }

    /// Gives a node's TAP its MAC and IP address, and a neighbour entry for the other node.
    pub(crate) fn address(&self, node: usize) {
        let (netns, tap) = (&self.nodes[node].netns, "mesh-vtep");
        let mac = |node: usize| format!("02:00:00:00:01:{:02x}", node + 1);
        run("ip", &["-n", netns, "link", "set", tap, "address", &mac(node)]);
        let own = inner(self.inner, node);
        match self.inner {
            Family::V4 => self.sh(node, &format!("ip addr add {own}/24 dev {tap}")),
            Family::V6 => self.sh(node, &format!("ip addr add {own}/64 dev {tap} nodad")),
        };
        let peer = (inner(self.inner, 1 - node), mac(1 - node));
        run("ip", &["-n", netns, "neigh", "add", &peer.0, "lladdr", &peer.1, "dev", tap]);
    }

    /// Switches the endpoints to IPv6. This enables IPv6 on the TAP, so the kernel also sends
    /// multicast there, which is dropped as `esp_no_peer`. On a real node the TAP has no IPv6, and
    /// only the BPF programs send to it.
    pub(crate) fn use_inner_ipv6(&mut self) {
        self.inner = Family::V6;
        for node in 0..2 {
            let setting = "/proc/sys/net/ipv6/conf/mesh-vtep/disable_ipv6";
            assert_eq!(self.sh(node, &format!("cat {setting}; echo 0 > {setting}")), "1\n");
            self.address(node);
        }
    }

    /// Runs a script in a node's namespace, and returns its output.
    pub(crate) fn sh(&self, node: usize, script: &str) -> String {
        run("ip", &["netns", "exec", &self.nodes[node].netns, "sh", "-ec", script])
    }

    /// Simulates a restart of meshd by dropping the node's `Vtep` handle and opening a new one.
    /// `exe` is the binary of the packet process.
    pub(crate) fn reopen(&mut self, node: usize, exe: PathBuf) {
        let Node { netns, vtep, local, dir } = self.nodes.remove(node);
        drop(vtep);
        let vtep = Self::open(node, &netns, (local, QUEUES), dir.clone(), exe);
        self.nodes.insert(node, Node { netns, vtep, local, dir });
    }

    fn open(
        node: usize,
        netns: &str,
        (local, queues): (SocketAddr, usize),
        dir: PathBuf,
        exe: PathBuf,
    ) -> Vtep {
        let config = Config {
            reserved_ports: Vec::new(),
            node: number(node),
            link: "mesh-vtep".into(),
            local,
            mtu: Mtu::ETHERNET.inside_esp(local.is_ipv6()),
            queues,
            exe,
            dir,
        };
        inside(netns, || Vtep::open(config)).unwrap()
    }

    /// Installs a new generation of keys on both nodes, first for receiving and then for sending.
    /// The nodes still accept packets with the previous generation's keys.
    pub(crate) fn install(&self, generation: u64, suite: Suite) {
        let key = |from: usize, queue: usize, generation: u64| KeyMaterial {
            key: [(from as u64 * 128 + queue as u64 * 8 + generation) as u8; 32],
            salt: [generation as u8; 4],
        };
        let id = |from: usize, queue: usize, generation: u64| {
            SaId(1 + from as u64 + 2 * queue as u64 + 64 * generation)
        };
        let slot = |queue: usize, generation: u64| {
            Slot(u16::try_from(queue as u64 + 16 * (generation % 8)).unwrap())
        };
        let spi = |queue: usize, generation: u64| -> Spi {
            let random = u16::try_from(generation).unwrap() + 1;
            slot(queue, generation).spi(Queue(queue as u8), random).unwrap()
        };
        let queues = self.nodes[0].vtep.queues();
        let epoch = |generation| Epoch::new(generation).unwrap();
        let tables = |node: usize, sends: u64, receives: &[u64]| Tables {
            node: number(node),
            ingress: None,
            peers: vec![Peer {
                node: number(1 - node),
                address: self.nodes[1 - node].local,
                tx: (0..queues)
                    .map(|queue| TxSa {
                        spi: spi(queue, sends),
                        id: id(node, queue, sends),
                        epoch: epoch(sends),
                        suite,
                        keys: key(node, queue, sends),
                        slot: slot(queue, sends),
                    })
                    .collect(),
                rx: receives
                    .iter()
                    .flat_map(|&generation| (0..queues).map(move |queue| (generation, queue)))
                    .map(|(generation, queue)| RxSa {
                        spi: spi(queue, generation),
                        id: id(1 - node, queue, generation),
                        epoch: epoch(generation),
                        suite,
                        keys: key(1 - node, queue, generation),
                    })
                    .collect(),
                bpf_tx: None,
                bpf_rx: Vec::new(),
                made: KeyMetadata::default(),
            }],
            endpoints: [0, 1]
                .map(|node| Endpoint {
                    id: endpoint(node),
                    vni: Vni::new(4097).unwrap(),
                    node: number(node),
                })
                .to_vec(),
            routes: mesh_esp::Routes::default(),
        };
        let before = generation.saturating_sub(1).max(1);
        let receives = [before, generation];
        let receives = if before == generation { &receives[..1] } else { &receives[..] };
        for (node, sends) in [(0, before), (1, before), (0, generation), (1, generation)] {
            self.nodes[node].vtep.install(&tables(node, sends, receives)).unwrap();
        }
    }

    /// Swaps a node's two outbound SAs, so that packets sent on queue 0 arrive on the peer's queue
    /// 1, and vice versa.
    pub(crate) fn cross_queues(&self, node: usize) {
        let vtep = &self.nodes[node].vtep;
        let mut tables = vtep.tables().unwrap();
        tables.peers[0].tx.reverse();
        vtep.install(&tables).unwrap();
    }

    /// Removes the BPF program that steers packets to the TAP's queues. The kernel then picks the
    /// queues itself.
    #[allow(unsafe_code, reason = "ioctls")]
    pub(crate) fn remove_steering(&self, node: usize) {
        const TUNSETSTEERINGEBPF: libc::c_ulong = 0x8004_54e0;
        let flags = libc::IFF_TAP | libc::IFF_NO_PI | libc::IFF_VNET_HDR | libc::IFF_MULTI_QUEUE;
        inside(&self.nodes[node].netns, || {
            let queue = fs::File::options().read(true).write(true).open("/dev/net/tun").unwrap();
            // SAFETY: all zeros are a valid `ifreq`.
            let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
            for (to, from) in request.ifr_name.iter_mut().zip(*b"mesh-vtep") {
                *to = from as libc::c_char;
            }
            request.ifr_ifru.ifru_flags = flags as libc::c_short;
            let (fd, no_program) = (queue.as_raw_fd(), -1);
            // SAFETY: each argument has the type that its ioctl expects, and outlives the call.
            unsafe {
                assert_eq!(libc::ioctl(fd, libc::TUNSETIFF, &raw const request), 0);
                assert_eq!(libc::ioctl(fd, TUNSETSTEERINGEBPF, &raw const no_program), 0);
            }
        });
    }

    fn inside(&self, node: usize, program: &str) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.nodes[node].netns, program]);
        command
    }

    /// Asserts that `count` echoes are answered. Each has a `ping` of its own, because after its
    /// first reply that program ignores `-W` and waits only two round trips for the last one.
    pub(crate) fn ping(&self, from: usize, count: usize, args: &[&str]) {
        let mut ping = self.inside(from, "ping");
        ping.args(["-c", "1"]).args(args).arg(inner(self.inner, 1 - from));

        for _ in 0..count {
            let output = ping.output().unwrap();
            let printed = String::from_utf8_lossy(&output.stdout);
            let stats = [0, 1].map(|node| self.nodes[node].vtep.stats());
            assert!(printed.contains(" 0% packet loss"), "{printed}\n{stats:#?}");
        }
    }

    pub(crate) fn ping_in_background(&self, from: usize, args: &[&str]) -> Pings {
        let mut ping = self.inside(from, "ping");
        ping.arg("-q").args(args).arg(inner(self.inner, 1 - from)).stdout(Stdio::piped());
        Pings(ping.spawn().unwrap())
    }

    /// Asserts that neither node dropped a packet.
    pub(crate) fn assert_no_drops(&self) {
        let drops = self.nodes.iter().flat_map(|node| node.vtep.stats().drops);
        let is_multicast = |reason: &str| self.inner == Family::V6 && reason == "esp_no_peer";
        let drops = drops.filter(|(reason, count)| *count > 0 && !is_multicast(reason));
        let drops: Vec<_> = drops.collect();
        assert!(drops.is_empty(), "{drops:?}");
    }

    /// Measures the throughput from node 0 to node 1, in bits per second.
    pub(crate) fn iperf(&self, args: &[&str]) -> f64 {
        let mut server = self.inside(1, "iperf3");
        let server = server.args(["-s", "-1", "--forceflush"]).stdout(Stdio::piped());
        let mut server = server.spawn().unwrap();
        // The server's second line of output says that it is listening.
        let mut lines =
            std::io::BufRead::lines(std::io::BufReader::new(server.stdout.take().unwrap()));
        let _ = lines.nth(1);
        let output = self
            .inside(0, "iperf3")
            .args(["-c", &inner(self.inner, 1), "-f", "k"])
            .args(args)
            .output()
            .unwrap();
        lines.for_each(drop);
        server.wait().unwrap();
        let printed = String::from_utf8_lossy(&output.stdout).into_owned();
        let rate = printed.lines().rfind(|line| line.contains("receiver"));
        let rate = rate.and_then(|line| {
            let mut words = line.split_whitespace().skip_while(|word| !word.ends_with("Bytes"));
            words.nth(1).and_then(|kbits| kbits.parse::<f64>().ok())
        });
        rate.unwrap_or_else(|| panic!("iperf3: {printed}")) * 1e3
    }

    /// Advances every SA's sequence counter and replay window, as if the SA had already carried
    /// `taken` packets.
    pub(crate) fn continue_after(&self, taken: u64) {
        for Node { vtep, .. } in &self.nodes {
            for peer in vtep.tables().unwrap().peers {
                peer.tx.iter().for_each(|sa| vtep.state().set_taken(sa.slot, taken));
                peer.rx.iter().for_each(|sa| vtep.state().set_received(Slot::of(sa.spi), taken));
            }
        }
    }

    /// Turns off transmit checksum offload on a node's uplink.
    pub(crate) fn disable_checksum_offload(&self, node: usize) {
        let netns = &self.nodes[node].netns;
        run("ip", &["netns", "exec", netns, "ethtool", "-K", "up0", "tx", "off"]);
    }

    /// Makes the link behave like a wire: packets cross it one by one, and GRO merges them again.
    pub(crate) fn use_wire(&self) {
        for node in 0..2 {
            self.sh(node, "ethtool -K up0 tx off gro on");
        }
    }

    /// Removes the directory with a node's control socket, so that its packet process keeps running
    /// but can no longer be reached.
    pub(crate) fn remove_dir(&self, node: usize) {
        fs::remove_dir_all(&self.nodes[node].dir).unwrap();
    }

    /// Sends a signal to a node's packet process.
    pub(crate) fn signal(&self, node: usize, signal: &str) {
        run("kill", &[signal, &self.pid(node)]);
    }

    /// Returns the pid of a node's packet process. Panics unless there is exactly one.
    pub(crate) fn pid(&self, node: usize) -> String {
        let dir = self.nodes[node].dir.display().to_string();
        let pids = run("pgrep", &["-f", &format!("vtep --dir {dir}$")]);
        let [pid] = pids.split_whitespace().collect::<Vec<_>>()[..] else { panic!("{pids}") };
        pid.to_owned()
    }
}

/// A `ping` that runs in the background.
pub(crate) struct Pings(Child);

impl Pings {
    /// Waits for `ping` to exit, and returns how many requests got no reply.
    pub(crate) fn lost(self) -> u64 {
        let output = self.0.wait_with_output().unwrap();
        let printed = String::from_utf8_lossy(&output.stdout).into_owned();
        let line = printed.lines().find(|line| line.contains("packets transmitted")).unwrap();
        let numbers: Vec<u64> =
            line.split(|c: char| !c.is_ascii_digit()).filter_map(|n| n.parse().ok()).collect();
        numbers[0] - numbers[1]
    }
}

impl Drop for Testbed {
    fn drop(&mut self) {
        for node in &self.nodes {
            let _ = node.vtep.shutdown();
            let _ = Command::new("ip").args(["netns", "del", &node.netns]).status();
            let _ = fs::remove_dir_all(&node.dir);
        }
    }
}
