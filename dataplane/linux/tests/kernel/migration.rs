//! Tests upgrades that change the version of a BPF map, pausing at each step. These tests simulate
//! the old maps.

use std::{
    collections::{BTreeMap, VecDeque},
    ffi::CString,
    fs, io,
    net::{Ipv4Addr, UdpSocket},
    os::{
        fd::{AsRawFd, FromRawFd, OwnedFd},
        unix::ffi::OsStrExt,
    },
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use aya::{EbpfLoader, programs::Program};
use mesh_ebpf_abi::{
    Counter, FLOW_MESH, FLOW_STATE_ALONE, FLOW_STATE_RESET, Flow, FlowKey, FlowValue, map,
    migration::{MIGRATING, OLD_FLOWS, OLD_FLOWS_NEW, TARGET},
};
use mesh_linux::{RawMap, floating::FlowTable, monotonic_ns};

use crate::{
    cluster::{Cluster, Mode, VIP, vtep},
    host::{block_on, eventually, ip, ping},
    net::{Connection, Server, exchange_udp, resets, snmp, udp},
    node::{Node, node},
    stack::OBJECT,
};

/// The number of idle entries in the old flow table. It is large enough that copying them takes
/// several migration steps.
const IDLE_FLOWS: u16 = 1500;
/// The IP protocol number of the filler entries in the old flow table. No packet of the test uses
/// it, so these entries stay idle.
const IDLE: u8 = 253;
const PROTOCOL_AT: usize = std::mem::offset_of!(FlowKey, protocol);
/// The BPF maps whose values have grown since version 2, each with its old value size in bytes.
const RELEASED: [(&str, usize); 4] =
    [(map::ENDPOINTS, 72), (map::PORTS, 40), (map::SERVICES, 32), (map::ADDRESSES, 16)];

/// A BPF loader that shrinks the large maps to one entry each.
pub(crate) fn small_loader() -> EbpfLoader<'static> {
    let mut loader = EbpfLoader::new();
    let of_records = [map::ADDRESSES, map::ENDPOINTS, map::LOADS, map::EXPIRED, map::MAGLEV];
    for name in of_records.into_iter().chain([map::FLOWS, map::FLOWS_NEW, map::AFFINITY]) {
        loader.map_max_entries(name, 1);
    }
    loader
}

fn pin(pins: &Path, version: u32, name: &str) -> PathBuf {
    pins.join(format!("v{version}/maps/{name}"))
}

fn entries(pin: &Path) -> BTreeMap<Vec<u8>, Vec<u8>> {
    RawMap::open(pin).unwrap().dump(100_000).unwrap().into_iter().collect()
}

/// Creates and pins a map with this type, key size, value size, capacity and flags.
#[allow(unsafe_code, reason = "aya creates only the maps of an object")]
pub(crate) fn pin_map(path: &Path, layout: [u32; 5]) {
    const MAP_CREATE: i32 = 0;
    const OBJ_PIN: i32 = 6;
    let bpf = |command: i32, attr: &[u32]| {
        // SAFETY: the attribute has the stated length, and its only pointer outlives the call.
        let done = unsafe { libc::syscall(libc::SYS_bpf, command, attr.as_ptr(), attr.len() * 4) };
        assert!(done >= 0, "{}", io::Error::last_os_error());
        done as i32
    };
    let map = bpf(MAP_CREATE, &layout);
    // SAFETY: the kernel has just opened this descriptor.
    let map = unsafe { OwnedFd::from_raw_fd(map) };
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    let path = CString::new(path.as_os_str().as_bytes()).unwrap();
    let address = path.as_ptr() as u64;
    bpf(OBJ_PIN, &[address as u32, (address >> 32) as u32, map.as_raw_fd() as u32]);
}

/// Makes a pinned hash map look as if an older release had created it. Moves its entries to a new
/// map that is pinned as version 2, and truncates each value to `len` bytes.
fn downgrade(net: &Node, name: &str, len: usize) {
    const HASH: u32 = 1;
    let (path, (key_len, _)) = (pin(&net.pins, 2, name), net.map(name).sizes());
    pin_map(&path, [HASH, key_len as u32, len as u32, 64, 0]);
    let earlier = RawMap::open(&path).unwrap();
    for (key, value) in net.dump(name) {
        earlier.put(&key, &value[..len]).unwrap();
    }
    fs::remove_file(pin(&net.pins, map::version(name), name)).unwrap();
}

/// Creates and pins flow tables in the layout of version 2, and fills the old `FLOWS` with
/// [`IDLE_FLOWS`] entries.
fn pin_old_tables(pins: &Path) {
    let mut loader = small_loader();
    for (old, name) in [(OLD_FLOWS, map::FLOWS), (OLD_FLOWS_NEW, map::FLOWS_NEW)] {
        loader.map_max_entries(old, 4096).map_pin_path(old, pin(pins, 2, name));
    }
    loader.load(OBJECT).unwrap();
    let table = RawMap::open(&pin(pins, 2, map::FLOWS)).unwrap();
    assert_eq!(table.sizes(), (44, 48));
    for number in 0..IDLE_FLOWS {
        add_idle_flow(&table, number, FLOW_STATE_ALONE);
    }
}

/// Returns the entry's key.
fn add_idle_flow(table: &RawMap, number: u16, state: u16) -> [u8; 44] {
    let mut key = [0; 44];
    key[..2].copy_from_slice(&number.to_ne_bytes());
    key[PROTOCOL_AT] = IDLE;
    key[PROTOCOL_AT + 1] = FLOW_MESH;

    let mut value = vec![0; table.sizes().1];
    value[..2].copy_from_slice(&number.to_ne_bytes());
    value[32..40].copy_from_slice(&monotonic_ns().to_ne_bytes());
    value[44..46].copy_from_slice(&state.to_ne_bytes());

    table.put(&key, &value).unwrap();
    key
}

fn idle_flows(pin: &Path) -> BTreeMap<Vec<u8>, Vec<u8>> {
    entries(pin).into_iter().filter(|(key, _)| key[PROTOCOL_AT] == IDLE).collect()
}

/// A client's namespace, and the address and port that it calls.
type Call = (String, Ipv4Addr, u16);

/// Background traffic that keeps opening connections, and closes each one after a few more have
/// opened.
struct Load {
    ended: Arc<AtomicUsize>,
    stop: Arc<AtomicBool>,
    thread: JoinHandle<()>,
}

impl Load {
    fn start(calls: Vec<Call>) -> Self {
        let (ended, stop) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicBool::new(false)));
        let (count, stopped) = (Arc::clone(&ended), Arc::clone(&stop));
        let thread = thread::spawn(move || {
            let mut open = VecDeque::new();
            for (netns, to, port) in calls.iter().cycle().take_while(|_| !stopped.load(SeqCst)) {
                open.push_back(Connection::open_from(netns, 0, *to, *port).unwrap());
                if open.len() > 6 {
                    open.pop_front().unwrap().exchange(100).unwrap();
                    count.fetch_add(1, SeqCst);
                }
                // Pace the connections, so that the clients do not run out of source ports.
                thread::sleep(Duration::from_millis(2));
            }
            open.into_iter().for_each(|connection| connection.exchange(100).unwrap());
        });
        Self { ended, stop, thread }
    }

    /// Waits until connections have been both opened and closed during the migration's current
    /// step.
    fn wait_for_progress(&self) {
        let enough = self.ended.load(SeqCst) + 12;
        eventually("more connections", || self.ended.load(SeqCst) >= enough);
    }

    fn stop(self) {
        self.stop.store(true, SeqCst);
        self.thread.join().unwrap();
    }
}

/// Flows that stay open for the whole test. Balancing is round-robin, so a flow whose entry was
/// lost would move to another backend.
#[derive(Default)]
struct OpenFlows {
    tcp: Vec<Connection>,
    udp: Vec<(UdpSocket, String)>,
}

impl OpenFlows {
    /// Checks that each UDP flow still reaches its backend, and opens more TCP and UDP flows. UDP
    /// is checked because it has no retransmissions that could hide a lost packet.
    fn check_and_add(&mut self, calls: &[Call]) {
        for (socket, server) in &self.udp {
            assert_eq!(exchange_udp(socket, 5).unwrap().server, *server);
        }
        for (netns, to, port) in calls.iter().chain(calls) {
            self.tcp.push(Connection::open(netns, *to, *port).unwrap());
            let socket = udp(netns, *to, *port);
            let server = exchange_udp(&socket, 5).unwrap().server;
            // The client's second datagram makes the flow an established one.
            exchange_udp(&socket, 5).unwrap();
            self.udp.push((socket, server));
        }
    }
}

/// Lets one CPU receive all packets. A veth queues a packet on its sender's CPU, so on a busy
/// machine a delayed ACK may arrive after its connection has closed. That causes a reset without
/// mesh too.
fn keep_packets_in_order(cluster: &Cluster) {
    let script = "echo 1 | tee /sys/class/net/*/queues/rx-*/rps_cpus";
    for name in ["n1", "n2", "router"] {
        ip(&format!("netns exec {} sh -c '{script}'", cluster.netns(name)));
    }
}

#[test]
fn flows_survive_a_migration_and_restarts_during_it() {
    let mut cluster = Cluster::new("migrate", &[Mode::default(); 2]);
    let backends = [("a", 1, 1), ("b", 1, 2), ("c", 2, 3)];
    for (name, on, id) in backends {
        cluster.add_task(name, on, id, true);
    }
    cluster.add_task("caller", 1, 4, false);
    cluster.label(&[("mesh.lb", "round-robin")]);
    cluster.settle();
    let _servers = backends.map(|(name, ..)| Server::start(name, &cluster.netns(name), 80));
    keep_packets_in_order(&cluster);
    let (caller, client) = (cluster.netns("caller"), cluster.netns("client"));
    let calls = vec![(caller.clone(), VIP, 80), (client, vtep(1), 8080), (caller, vtep(1), 8080)];
    let pins = Path::new("/sys/fs/bpf").join(cluster.netns("n1"));
    let [old, new] = [2, map::version(map::FLOWS)].map(|version| pin(&pins, version, map::FLOWS));
    pin_old_tables(&pins);
    let mut idle = idle_flows(&old);
    idle.values_mut().for_each(|value| value.resize(size_of::<Flow>(), 0));

    // A restart alone must not begin the migration. Until the first `Engine::round`, all flows must
    // stay in the old flow maps, where an earlier release's BPF programs look for them.
    cluster.restart(1);
    assert!(cluster.drive(1, |engine| block_on(engine.follow())).is_converged());
    let (load, mut flows) = (Load::start(calls.clone()), OpenFlows::default());
    let mut traffic = || {
        load.wait_for_progress();
        flows.check_and_add(&calls);
    };
    traffic();
    assert!(entries(&old).len() > idle.len());
    assert!(entries(&new).is_empty() && entries(&new.with_file_name(map::FLOWS_NEW)).is_empty());

    cluster.round(1);
    traffic();
    assert!(!entries(&new).is_empty() && idle_flows(&new).is_empty());

    cluster.round(1);
    traffic();
    assert!((1..idle.len()).contains(&idle_flows(&new).len()), "the copy is half done");
    assert_eq!(cluster.engine(1).collect_flows(u64::MAX), 0, "the collector waits");

    cluster.restart(1);
    for rounds in 0.. {
        traffic();
        if !cluster.engine(1).is_migrating() {
            break;
        }
        assert!(rounds < 20, "the migration does not end");
        assert_eq!(cluster.round(1).healed, 0);
    }
    assert_eq!(cluster.round(1).applied, [""; 0]);
    load.stop();
    flows.tcp.into_iter().for_each(|connection| connection.exchange(100).unwrap());

    // No namespace may have sent a TCP reset, which would mean that a segment did not find its flow
    // entry. The duplicate of a connection's last ACK gets one too, so a failure shows the number
    // of retransmissions.
    for name in ["a", "b", "c", "caller", "client"] {
        let netns = cluster.netns(name);
        let repeated = snmp(&netns, "Tcp", "RetransSegs");
        assert_eq!(resets(&netns), 0, "resets of {name}, which retransmitted {repeated} segments");
    }
    assert_eq!(idle_flows(&new), idle);
    for removed in [old.with_file_name(map::FLOWS_NEW), old, new.with_file_name(TARGET)] {
        assert!(!removed.exists(), "{} is left", removed.display());
    }
    // Copying the old table must not have recreated the entry of a closed connection.
    let is_tcp = |key: &Vec<u8>| i32::from(key[PROTOCOL_AT]) == libc::IPPROTO_TCP;
    eventually("all connections to be closed", || !entries(&new).keys().any(is_tcp));
    // Check that the normal BPF programs have replaced the variant that runs during the migration.
    // That variant does not preserve flows' start times. The last flows began after the migration,
    // so they must have one.
    let started = |value: &Vec<u8>| value[size_of::<FlowValue>()..][..8] != [0; 8];
    assert!(entries(&new).values().any(started));
}

#[test]
fn copies_of_ended_flows_evict_no_new_one() {
    Node::new("evict").inside(async |net| {
        fs::create_dir_all(net.pins.join("v2/maps")).unwrap();
        pin_old_tables(&net.pins);
        let old = RawMap::open(&pin(&net.pins, 2, map::FLOWS_NEW)).unwrap();
        for number in IDLE_FLOWS..IDLE_FLOWS + 4000 {
            add_idle_flow(&old, number, FLOW_STATE_RESET);
        }

        let mut engine = net.engine();
        engine.set_records(net.records());
        let new = net.map(map::FLOWS_NEW);
        let half_open = add_idle_flow(&new, u16::MAX, FLOW_STATE_ALONE);
        while engine.is_migrating() {
            assert!(engine.round().await.is_converged());
        }

        assert!(new.get(&half_open).unwrap().is_some());
    });
}

#[test]
fn a_changed_capacity_applies_at_a_restart() {
    let mut cluster = Cluster::new("resize", &[Mode::default(); 2]);
    let backends = [("a", 1, 1), ("b", 2, 2)];
    for (name, on, id) in backends {
        cluster.add_task(name, on, id, true);
    }
    cluster.add_task("caller", 1, 4, false);
    cluster.label(&[("mesh.lb", "round-robin")]);
    cluster.settle();
    let _servers = backends.map(|(name, ..)| Server::start(name, &cluster.netns(name), 80));
    let calls = [(cluster.netns("caller"), VIP, 80), (cluster.netns("client"), vtep(1), 8080)];
    let mut flows = OpenFlows::default();
    for capacity in [16_384, 2048] {
        flows.check_and_add(&calls);
        let pins = cluster.pin_dir(1);
        let handed_over = || {
            let table = FlowTable::open(&pins).unwrap();
            table.hand_over(&[vtep(1).into()].into(), node(1)).unwrap().len()
        };
        let before = handed_over();
        cluster.resize(1, capacity);
        assert_eq!(handed_over(), before, "a failover finds the flows that are not copied yet");

        let old = RawMap::open(&pins.join("v1/maps").join(map::FLOWS)).unwrap();
        let new = RawMap::open(&cluster.pin(1, map::FLOWS)).unwrap();
        let table = FlowTable::open(&pins).unwrap();
        let tracked = table.hand_over(&[vtep(1).into()].into(), node(1)).unwrap();
        let added = table.adopt_at_most(node(1), &tracked, usize::MAX).unwrap();
        assert_eq!(added, 0, "a copy hides a flow that is yet to migrate");
        drop(table);

        let entries = old.dump(usize::MAX).unwrap();
        for (key, value) in &entries {
            new.put(key, value).unwrap();
        }
        assert_eq!(handed_over(), before, "a flow in both tables is listed once");
        for (key, _) in &entries {
            new.delete(key).unwrap();
        }

        for rounds in 0.. {
            flows.check_and_add(&calls);
            if !cluster.engine(1).is_migrating() {
                break;
            }
            assert!(rounds < 20, "the migration does not end");
            cluster.round(1);
        }
        let table = aya::maps::MapInfo::from_pin(cluster.pin(1, map::FLOWS)).unwrap();
        assert_eq!(table.max_entries(), capacity + capacity.div_ceil(24));
    }
    assert!(!cluster.pin_dir(1).join("v1").exists());
    flows.tcp.into_iter().for_each(|connection| connection.exchange(100).unwrap());
}

#[test]
fn other_maps_are_carried_over_and_later_versions_are_removed() {
    Node::new("carry").inside(async |net| {
        let mut engine = net.engine();
        let (a, b) = (net.task("a"), net.task("b"));
        engine.set_records(net.records());
        engine.attach(&a, &[net.eth0(1)]).await.unwrap();
        engine.attach(&b, &[net.eth0(3)]).await.unwrap();
        let leases = engine.leases().to_vec();
        drop(engine);
        let before = RELEASED.map(|(name, len)| {
            let mut entries = net.dump(name);
            entries.values_mut().for_each(|value| value[len..].fill(0));
            entries
        });
        let turns = net.map(map::TURNS);
        let [first, second] = [7u32, 8].map(u32::to_ne_bytes);
        turns.put(&first, &[1; 8]).unwrap();
        for version in ["v1", "v99"] {
            fs::create_dir_all(net.pins.join(version).join("maps")).unwrap();
        }
        for (name, len) in RELEASED {
            downgrade(net, name, len);
        }
        for name in [map::TURNS, map::COUNTERS] {
            let version = map::version(name);
            fs::rename(pin(&net.pins, version, name), pin(&net.pins, version - 1, name)).unwrap();
        }

        let mut engine = net.engine();
        for ((name, _), before) in RELEASED.into_iter().zip(before) {
            assert_eq!(net.dump(name), before, "{name}, before any program is attached");
        }
        // Simulate a write to an old map by the previous daemon's BPF programs, which are still
        // attached. It must reach the new map too.
        turns.put(&second, &[2; 8]).unwrap();
        ping(&net.name("a"), "10.0.0.3");
        engine.restore(leases);
        engine.set_records(net.records());
        let report = engine.round().await;
        assert!(report.is_converged(), "{report:#?}");
        ping(&net.name("a"), "10.0.0.3");
        assert!(engine.counters().contains(&(Counter::ToLocal, 4)), "{:?}", engine.counters());
        let turns = [first, second].map(|key| net.map(map::TURNS).get(&key).unwrap().unwrap());
        assert_eq!(turns, [[1; 8], [2; 8]]);
        assert!(!net.pins.join("v1").exists() && !net.pins.join("v99").exists());
        assert!(engine.teardown().await.is_converged());
        net.assert_clean();
    });
}

/// The BPF programs have a variant that runs during a flow migration. A node whose verifier
/// rejected it could not be upgraded.
#[test]
fn the_verifier_accepts_the_migrating_programs_with_their_btf() {
    let mut ebpf = small_loader().override_global(MIGRATING, &1u64, true).load(OBJECT).unwrap();
    for (name, program) in ebpf.programs_mut() {
        let Program::SchedClassifier(program) = program else { continue };
        program.load().unwrap_or_else(|error| panic!("{name}: {error}"));
        let info = program.info().unwrap();
        // Check for BTF explicitly, because aya silently loads the program without it if the kernel
        // rejects it.
        assert!(info.btf_id().is_some(), "{name} has no BTF");
        println!("{name}: {:?} instructions verified", info.verified_instruction_count());
    }
}

#[test]
fn the_object_names_no_directory_of_its_builder() {
    let text = String::from_utf8_lossy(OBJECT);
    let files: Vec<_> = text.split('\0').filter(|name| name.ends_with(".rs")).collect();
    assert!(files.contains(&"./prog/src/main.rs"), "{files:?}");
    // Allow `/rustc/<commit hash>/`: these paths of the standard library are the same on every
    // build machine.
    let is_absolute = |name: &&&str| name.starts_with('/') && !name.starts_with("/rustc/");
    assert_eq!(files.iter().find(is_absolute), None);
}
