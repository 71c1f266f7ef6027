//! Tests packets between nodes: the overlay, VIPs, the routing mesh, and what must be dropped. The
//! same scenarios run in every encapsulation mode, and between nodes with different modes.

mod forgeries;
mod leaving;
mod services;
mod tunnels;

use std::{collections::BTreeSet, time::Instant};

use crate::{
    cluster::{Cluster, Encryption, Mode},
    host::in_vm,
    net::{Answer, Server},
    uplink::Uplink,
    xfrm::can_encrypt,
};

const DIRECT: Mode = Mode { via_device: false, clsact: false, encryption: Encryption::None };
const DEVICE: Mode = Mode { via_device: true, clsact: false, encryption: Encryption::None };
const CLSACT: Mode = Mode { via_device: false, clsact: true, encryption: Encryption::None };

const ENCRYPTED: Mode = Mode { encryption: Encryption::Tap, ..DIRECT };
const ENCRYPTED_CLSACT: Mode = Mode { encryption: Encryption::Tap, ..CLSACT };

/// A transfer size that is large enough to make TCP use GSO packets.
fn bulk() -> usize {
    if in_vm() { 1_000_000 } else { 8_000_000 }
}

#[test]
fn direct() {
    run_in_new_cluster("direct", [DIRECT; 3]);
}

#[test]
fn via_device() {
    run_in_new_cluster("device", [DEVICE; 3]);
}

/// All modes share one wire format, so their nodes interoperate.
#[test]
fn mixed() {
    run_in_new_cluster("mixed", [DIRECT, DEVICE, CLSACT]);
}

/// Nodes with different encapsulation modes also interoperate over an IPv6 underlay.
#[test]
fn over_ipv6() {
    let modes =
        [DIRECT, DEVICE, CLSACT].map(|mode| Mode { encryption: Encryption::NoneV6, ..mode });
    run_in_new_cluster("v6", modes);
}

/// Encrypted networks over a TAP.
#[test]
fn encrypted() {
    run_in_new_cluster("encrypted", [ENCRYPTED, ENCRYPTED, ENCRYPTED_CLSACT]);
}

/// Encrypted networks over a VXLAN device. The BPF programs select each packet's destination node
/// by setting its tunnel key.
#[test]
fn encrypted_device() {
    let device = Mode { encryption: Encryption::Device, ..DIRECT };
    run_in_new_cluster(
        "esp-dev",
        [device, device, Mode { encryption: Encryption::Device, ..CLSACT }],
    );
}

/// Encrypted networks with real XFRM, if the kernel supports it.
#[test]
fn encrypted_kernel() {
    if can_encrypt() {
        let kernel = Mode { encryption: Encryption::Kernel, ..DIRECT };
        run_in_new_cluster(
            "esp-ker",
            [kernel, kernel, Mode { encryption: Encryption::Kernel, ..CLSACT }],
        );
    }
}

/// Encrypted networks over a VXLAN device on an IPv6 underlay. The inner packets are still IPv4.
#[test]
fn encrypted_device_v6() {
    let device = Mode { encryption: Encryption::DeviceV6, ..DIRECT };
    run_in_new_cluster(
        "esp-v6",
        [device, device, Mode { encryption: Encryption::DeviceV6, ..CLSACT }],
    );
}

/// Every uplink is a VPN interface, without Ethernet headers and with the minimum MTU of IPv6.
#[test]
fn over_tun() {
    run_over("tun", [DIRECT, DEVICE, CLSACT], [Uplink::Tun(1280); 3]);
}

#[test]
fn ipv6_over_tun() {
    run_over(
        "tun-v6",
        [Mode { encryption: Encryption::NoneV6, ..DIRECT }; 3],
        [Uplink::Tun(1280); 3],
    );
}

/// Encrypted networks over VPN uplinks. This uses real XFRM if the kernel supports it, and
/// simulated encryption otherwise.
#[test]
fn encrypted_over_tun() {
    let encryption = if can_encrypt() { Encryption::Kernel } else { Encryption::Tap };
    run_over("tun-esp", [Mode { encryption, ..DIRECT }; 3], [Uplink::Tun(1280); 3]);
}

/// One node's uplink is a VPN. Its peers are on Ethernet, where the BPF programs write the tunnel
/// headers themselves.
#[test]
fn one_node_on_tun() {
    run_over("tun-one", [DIRECT; 3], [Uplink::Tun(1500), Uplink::Ethernet, Uplink::Ethernet]);
}

fn run_over(name: &str, modes: [Mode; 3], uplinks: [Uplink; 3]) {
    run_scenarios(&mut Cluster::over(name, &modes, &uplinks), modes[0].encryption.is_enabled());
}

fn run_in_new_cluster(name: &str, modes: [Mode; 3]) {
    run_over(name, modes, [Uplink::Ethernet; 3]);
}

/// Runs the scenarios with four tasks. `a` on node 1 and `b` on node 2 are the backends of `web`.
/// `c` on node 1 and `d` on node 3 are not backends, so node 3 has none.
pub(crate) fn run_scenarios(cluster: &mut Cluster, encrypted: bool) {
    let started = Instant::now();
    for (task, on, id, backend) in
        [("a", 1, 1, true), ("b", 2, 2, true), ("c", 1, 3, false), ("d", 3, 4, false)]
    {
        cluster.add_task(task, on, id, backend);
    }
    cluster.settle();
    let servers = ["a", "b"].map(|task| Server::start(task, &cluster.netns(task), 80));
    println!("set up: {:?}", started.elapsed());
    for (name, scenario) in SCENARIOS {
        if encrypted && CLEAR_ONLY.contains(name) {
            continue;
        }
        let started = Instant::now();
        scenario(cluster);
        println!("{name}: {:?}", started.elapsed());
    }
    drop(servers);
}

type Scenario = fn(&mut Cluster);

const SCENARIOS: &[(&str, Scenario)] = &[
    ("overlay", tunnels::overlay),
    ("segments stay whole", tunnels::segments),
    ("VIP", services::vip),
    ("hairpin", services::hairpin),
    ("mesh through every node", services::mesh),
    ("one port, many nodes", services::one_port),
    ("published ports from inside", services::mesh_from_inside),
    ("published ports from the nodes", services::mesh_from_nodes),
    ("errors come back", services::errors),
    ("path MTU", tunnels::path_mtu),
    ("strangers", forgeries::strangers),
    ("probes", tunnels::probes),
    ("spoofing", forgeries::spoofing),
    ("tags", forgeries::tags),
    ("withdrawn", leaving::withdrawn),
    ("patched", leaving::patched),
    ("draining", leaving::draining),
    ("lost", leaving::lost),
    ("unplugged", leaving::unplugged),
];

/// The scenarios that apply only to unencrypted networks.
const CLEAR_ONLY: &[&str] = &["strangers"];

/// Sends requests until both backends have answered, and checks every answer.
fn until_both_answer(what: &str, ask: impl Fn() -> Answer, check: impl Fn(&Answer)) {
    let mut seen = BTreeSet::new();
    // The chance that 40 flows miss one of two backends is about 1 in 10^12.
    for _ in 0..40 {
        let answer = ask();
        check(&answer);
        seen.insert(answer.server);
        if seen.len() == 2 {
            return;
        }
    }
    panic!("{what}: only {seen:?} answered");
}
