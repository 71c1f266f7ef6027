//! Tests how the engine loads, attaches and removes the BPF path, and what happens to its keys.

use std::{
    fs,
    net::{Ipv4Addr, SocketAddrV4},
    path::Path,
};

use mesh_dataplane::{EncryptedLink, EncryptedLinkKind};
use mesh_ebpf_abi::esp;
use mesh_linux::{BpfPath, Engine, EngineConfig, RawMap};
use mesh_net_types::net::Mtu;

use super::{Entry, Keys, PORT, pin};
use crate::{
    encrypted::{TAP, open_tap},
    host::{count, in_vm, ip, ping, sh},
    migration::pin_map,
    node::Node,
};

const PEER: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(192, 0, 2, 2), PORT);

/// Flags of `BPF_MAP_CREATE`.
const READ_ONLY_FOR_PROGRAMS: u32 = 1 << 7;
const MMAPABLE: u32 = 1 << 10;

/// Pins an array that has the layout of `ESP_PEERS`.
fn pin_peers(path: &Path, flags: u32) {
    const ARRAY: u32 = 2;
    pin_map(path, [ARRAY, 4, size_of::<esp::Peer>() as u32, esp::PEERS_CAPACITY, flags]);
}

fn tap_link() -> Option<EncryptedLink> {
    let ifindex = nix::net::if_::if_nametoindex(TAP).unwrap();
    let kind = EncryptedLinkKind::Tap { ifindex, name: TAP.to_owned() };
    Some(EncryptedLink { kind, mtu: Mtu::ETHERNET.inside_esp(false) })
}

fn start(net: &Node, encrypt_in_bpf: bool) -> Engine {
    let mut engine = Engine::open(EngineConfig { encrypt_in_bpf, ..net.config() }).unwrap();
    engine.set_records(net.records());
    engine.set_encrypted_link(tap_link());
    engine
}

/// Runs a reconciliation round. For each applied operation that mentions `what`, returns its first
/// word, such as "create".
async fn changes(engine: &mut Engine, what: &str) -> Vec<String> {
    let report = engine.round().await;
    assert!(report.is_converged(), "{:#?}", report.failures);
    let matching = report.applied.iter().filter(|op| op.contains(what));
    matching.map(|op| op.split(' ').next().unwrap().to_owned()).collect()
}

/// Lists the pins that belong to encryption in BPF, relative to the node's pin directory.
fn pins_of_the_path(net: &Node) -> Vec<String> {
    let found = sh(&format!("cd {} && ls -d v*/*/*", net.pins.display()));
    let ours = found.lines().filter(|path| path.contains("ESP_") || path.contains("to-tap"));
    ours.map(str::to_owned).collect()
}

fn has_filter() -> bool {
    count(&format!("tc filter show dev {TAP} egress"), "to_tap") > 0
}

#[test]
fn the_path_follows_the_setting_and_the_backend() {
    follow_the_setting("esp-load", false);
}

#[test]
fn the_path_follows_them_with_clsact() {
    // Skip this test in virtual machines, where it would be a duplicate. They are there to test
    // Linux 6.1, which has no tcx, so `the_path_follows_the_setting_and_the_backend` already uses
    // clsact.
    if !in_vm() {
        follow_the_setting("esp-cls", true);
    }
}

fn follow_the_setting(name: &str, clsact: bool) {
    let mut net = Node::new(name);
    net.clsact = clsact;
    net.inside(async |net| {
        let _tap = open_tap();
        // Put encryption keys into a `PEERS` map that is pinned under an earlier version's
        // directory. The engine must remove that map without migrating the keys.
        let earlier = net.pins.join("v2/maps").join(esp::PEERS);
        pin_peers(&earlier, MMAPABLE);
        RawMap::open(&earlier).unwrap().put(&[0; 4], &[7; size_of::<esp::Peer>()]).unwrap();
        let mut engine = start(net, true);
        assert_eq!((engine.bpf_path(), engine.esp_maps().is_some()), (BpfPath::On, true));
        assert_eq!(changes(&mut engine, "to_tap").await, ["create"]);
        assert!(Entry::open(&net.pins, esp::PEERS, 0).is_erased());
        // The maps that hold keys must be pinned under `v3`. Other releases look for them there, to
        // take them over or remove them.
        let pins = pins_of_the_path(net);
        assert!(pins.iter().all(|pin| pin.starts_with("v3/")), "{pins:?}");

        let keys = Keys::install(&net.pins, 1, 2, PEER);
        let written = (keys.peer.bytes(), keys.inbound.bytes());
        fs::remove_dir_all(net.pins.join("v3")).unwrap();
        if !engine.features().tcx {
            sh(&format!("tc filter del dev {TAP} egress"));
        }
        let healed = engine.healed();
        assert!(changes(&mut engine, "to_tap").await.contains(&"create".to_owned()));
        assert!(engine.healed() >= healed + 3);
        assert_eq!((pins_of_the_path(net), has_filter()), (pins, !engine.features().tcx));

        drop(engine);
        let mut engine = start(net, true);
        assert_eq!(changes(&mut engine, "to_tap").await, [""; 0], "the program is kept");
        assert_eq!(engine.round().await.applied, [""; 0]);
        // Remove the encrypted link from the configuration, but leave its TAP device. The keys must
        // stay in the BPF maps, because a remaining TAP means that the packet process may still be
        // running.
        engine.set_encrypted_link(None);
        assert_eq!(changes(&mut engine, "to_tap").await, ["delete"]);
        let peer = Entry::open(&net.pins, esp::PEERS, keys.peer.index);
        assert!((peer.bytes(), keys.inbound.bytes()) == written, "the keys have changed");
        engine.set_encrypted_link(tap_link());
        assert_eq!(changes(&mut engine, "to_tap").await, ["create"]);

        ip(&format!("link del {TAP}"));
        engine.set_encrypted_link(Some(EncryptedLink {
            kind: EncryptedLinkKind::Vxlan,
            mtu: Mtu::MIN,
        }));
        assert_eq!(changes(&mut engine, "keys").await, ["delete"]);
        assert!(keys.peer.is_erased() && keys.inbound.is_erased());
        assert_eq!(pins_of_the_path(net).len(), 2, "only the maps are pinned");

        let _tap = open_tap();
        engine.set_encrypted_link(tap_link());
        assert_eq!(changes(&mut engine, "to_tap").await, ["create"]);
        drop(engine);
        let mut engine = start(net, false);
        assert_eq!((engine.bpf_path(), engine.esp_maps().is_some()), (BpfPath::Off, false));
        assert_eq!(changes(&mut engine, "to_tap").await, ["delete"]);
        assert_eq!((pins_of_the_path(net), has_filter()), (Vec::new(), false));
        assert!(engine.teardown().await.is_converged());
        net.assert_clean();
    });
}

/// Makes `ESP_PEERS` read-only, so that the verifier rejects the BPF programs that encrypt. The
/// node must still work without them.
#[test]
fn a_refused_path_leaves_a_working_node() {
    Node::new("esp-refused").inside(async |net| {
        let _tap = open_tap();
        ip(&format!("link set {TAP} up"));
        pin_peers(&pin(&net.pins, esp::PEERS), MMAPABLE | READ_ONLY_FOR_PROGRAMS);
        let mut engine = start(net, true);
        let BpfPath::Refused(reason) = engine.bpf_path() else { panic!("the path is not refused") };
        assert!(reason.contains(": write into map forbidden"), "{reason}");
        assert!(reason.len() < 200 && !reason.contains('\n'), "{reason}");
        assert!(engine.esp_maps().is_none());
        assert_eq!(changes(&mut engine, "to_tap").await, [""; 0]);
        assert_eq!(pins_of_the_path(net), [""; 0]);
        let (a, b) = (net.task("a"), net.task("b"));
        engine.attach(&a, &[net.eth0(1)]).await.unwrap();
        engine.attach(&b, &[net.eth0(3)]).await.unwrap();
        ping(&net.name("a"), "10.0.0.3");

        // A restarted daemon must try again to load the BPF encryption programs. `teardown` must
        // then erase the keys from their maps, even if another process still has those maps open.
        let leases = engine.leases().to_vec();
        drop(engine);
        let mut engine = start(net, true);
        engine.restore(leases);
        assert_eq!(changes(&mut engine, "to_tap").await, ["create"]);
        let keys = Keys::install(&net.pins, 1, 2, PEER);
        assert!(engine.teardown().await.is_converged());
        assert!(keys.peer.is_erased() && keys.inbound.is_erased() && !has_filter());
        net.assert_clean();
    });
}
