//! Compares the BPF programs' verdicts with the network policy model, on every path and for random
//! rule sets.

use mesh_ebpf_abi::map;
use mesh_linux::{Balancer, Engine};
use mesh_net_types::policy::Mode;

use super::{
    ISOLATED, Labels, OPEN, SERVICES, Site, all, changes,
    paths::{each_kind, every_path},
    record,
};
use crate::{
    cluster::{self, Encryption},
    host::{block_on, in_vm},
    random::{Random, seed},
    xfrm::can_encrypt,
};

/// Network policy rules that allow some test connections and deny others, on each kind of path from
/// client to server.
pub(super) const MIXED: [Labels; 3] = [
    (
        "web",
        "api:80, db:80-81/udp, db:81, web:81, own-node:80/udp, 198.51.100.0/24:80, \
         [2001:db8::/32]:81/udp",
        "web, db:80, own-node:81, outside:80/udp",
    ),
    ("api", "outside:81", "web:80-81, 198.51.100.7:80, [2001:db8:c::7]:81"),
    ("db", "web", "web:81/udp, web:81"),
];

const NAMED_PEERS: &[&str] =
    &["web", "web", "api", "db", "stack=back", "label=unused", "any", "outside", "own-node"];
/// Nested address ranges for the generated rules. Some contain tasks' addresses, but a range rule
/// must not match a task.
const RANGES: &[&str] = &[
    "0.0.0.0/0",
    "10.0.0.0/8",
    "192.0.2.0/24",
    "192.0.2.11",
    "192.0.2.12/31",
    "198.51.100.0/24",
    "198.51.100.7",
    "198.51.100.8/29",
    "::/0",
    "fd00::/8",
    "fd00:1::1",
    "fd00:1::2/127",
    "2001:db8::/32",
    "2001:db8:c::7",
];
const PORT_RANGES: &[&str] =
    &["80", "81", "80-81", "1-80", "81-8080", "82-65535", "1-65535", "8081", "90"];

fn rule(random: &mut Random) -> String {
    let peers = random.pick(&[NAMED_PEERS, RANGES]);
    let peer = random.pick(peers);
    let protocol = random.pick(&["", "/tcp", "/udp", "/udp", "/sctp"]);
    match (random.below(4), random.pick(PORT_RANGES)) {
        (0, _) => peer.to_owned(),
        (_, ports) if peer.contains(':') => format!("[{peer}]:{ports}{protocol}"),
        (_, ports) => format!("{peer}:{ports}{protocol}"),
    }
}

fn label(random: &mut Random) -> String {
    match random.below(12) {
        0..3 => OPEN.to_owned(),
        3 => "none".to_owned(),
        count => (2..count).map(|_| rule(random)).collect::<Vec<_>>().join(", "),
    }
}

/// Tries a connection on every path, and compares the result with the policy model. It does so
/// first with the rules [`MIXED`], and then with `sets` random rule sets.
fn compare(site: &mut Site, sets: u64) {
    let (mut random, paths) = (Random::new(seed()), every_path());
    site.enforce(&MIXED);
    site.check(&paths);
    for nth in 0..sets {
        let records = SERVICES.map(|(service, _)| {
            let (from, to) = (label(&mut random), label(&mut random));
            let mode = if random.below(8) == 0 { Mode::Audit } else { Mode::Enforce };
            println!("set {nth}, {service}: {mode:?}, from {from:?}, to {to:?}");
            record((service, &from, &to), mode)
        });
        site.stage(records.into_iter().filter(|it| it.inbound.is_some() || it.outbound.is_some()));
        // Reconcile incrementally with `Engine::follow`, as the daemon does when records change.
        for node in [1, 2] {
            let report = site.cluster.drive(node, |engine| block_on(engine.follow()));
            assert!(report.is_converged() && report.policy_failures.is_empty(), "{report:#?}");
        }
        site.route_via(1 + nth % 2);
        // Empty the flow table so that it does not fill up. It is small in tests, and nothing else
        // removes ended flows here.
        site.empty(map::FLOWS);
        site.check(&paths);
    }
}

#[test]
fn generated_rules_match_the_model() {
    let (mut site, paths) = (Site::new("policy-table"), every_path());
    // First check policies whose results are obvious, in case the model itself is wrong.
    assert_eq!(site.check(&paths), 4 * paths.len());
    site.enforce(&ISOLATED);
    assert_eq!(site.check(&paths), 0);
    site.enforce(&all("any", "any"));
    assert_eq!(site.check(&paths), 4 * paths.len());
    compare(&mut site, if in_vm() { 2 } else { 24 });
}

fn compare_briefly(mut site: Site) {
    compare(&mut site, if in_vm() { 0 } else { 2 });
    site.enforce(&[]);
    changes::a_first_label_resets_only_forbidden_connections(&mut site);
}

#[test]
fn by_the_device_and_clsact_over_ipv6() {
    let mode = cluster::Mode { encryption: Encryption::NoneV6, ..Default::default() };
    let modes = [cluster::Mode { via_device: true, clsact: true, ..mode }, mode];
    compare_briefly(Site::with_modes("policy-device", modes));
}

#[test]
fn encrypted_by_a_process() {
    compare_briefly(Site::over("policy-tap", Encryption::Tap));
}

#[test]
fn encrypted_by_the_kernel() {
    let encryption = if can_encrypt() { Encryption::Kernel } else { Encryption::Device };
    compare_briefly(Site::over("policy-xfrm", encryption));
}

/// A short policy test for the slow virtual machine that runs the oldest kernel. Node 1 uses IPVS
/// if the kernel has it.
#[test]
fn each_kind_of_path_once() {
    let mut site = Site::new("policy-once");
    site.cluster.engine(1).set_balancer(Balancer::Ipvs);
    site.cluster.round(1);
    assert!(!in_vm() || site.cluster.on(1, Engine::balancer) == Balancer::Ipvs);
    changes::a_first_label_resets_only_forbidden_connections(&mut site);
    site.enforce(&MIXED);
    site.check(&each_kind());
}
