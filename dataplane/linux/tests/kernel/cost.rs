//! Counts the instructions that the whole machine executes on each path of a packet, and holds them
//! to their budgets. A feature that costs every packet one per cent is lost in the noise of a
//! benchmark, but not in this count.
//!
//! The test needs a virtual machine whose clock advances by one nanosecond with each instruction.
//! No daemon runs there. Each count is divided by that of plain routing in the same boot, so that a
//! new point release of the kernel changes the figures little.

mod load;
mod plain;

use std::{fmt::Write as _, net::SocketAddrV4, sync::Arc};

use mesh_ebpf_abi::Counter;
use mesh_net_types::policy;

use self::{
    load::{Costs, Ends, PORT},
    plain::Plain,
};
use crate::{
    bpf_path::Keys,
    cluster::{Cluster, Encryption, Mode, VIP, vtep},
    dual::policy::{OPEN, record},
};

/// The instructions of a small packet, a request and a new connection, as multiples of plain
/// routing's. A commit that raises a budget must say what users get for it.
const BUDGETS: [(&str, [f64; 3]); 14] = [
    ("clear, task", [1.052, 1.012, 1.005]),
    ("clear, VIP", [1.102, 1.040, 1.086]),
    ("clear, published port", [1.183, 1.079, 1.143]),
    ("clear with rules, task", [1.157, 1.057, 1.067]),
    ("clear with rules, VIP", [1.162, 1.079, 1.133]),
    ("clear with rules, published port", [1.206, 1.095, 1.156]),
    ("encrypted, task", [2.946, 2.948, 2.272]),
    ("encrypted, VIP", [2.952, 2.959, 2.327]),
    ("encrypted, published port", [2.663, 2.672, 2.204]),
    ("encrypted with rules, task", [3.007, 2.977, 2.310]),
    ("encrypted with rules, VIP", [3.015, 3.009, 2.371]),
    ("encrypted with rules, published port", [2.689, 2.693, 2.218]),
    ("clear with outcomes, VIP", [1.102, 1.042, 1.094]),
    ("clear with outcomes, published port", [1.184, 1.089, 1.150]),
];
/// A path fails if it costs more than this multiple of its budget.
const ABOVE_MAX: f64 = 1.02;
/// A path also fails below this multiple, because its budget would then hide a later loss.
const BELOW_MAX: f64 = 0.96;

#[test]
#[ignore = "needs a clock that counts instructions: `cargo xtask test --only oldest-kernel`"]
fn each_path_keeps_its_budget() {
    let measured = measure();
    let (mut table, mut wrong) = (String::new(), Vec::new());
    for ((name, ratios), (budgeted, budgets)) in measured.iter().zip(BUDGETS) {
        assert_eq!(name, budgeted);
        writeln!(table, "    ({name:?}, {ratios:.3?}),").unwrap();
        for ((load, ratio), budget) in load::NAMES.iter().zip(ratios).zip(budgets) {
            if !(BELOW_MAX..=ABOVE_MAX).contains(&(ratio / budget)) {
                wrong.push(format!("{name}, {load}: {:+.1} %", (ratio / budget - 1.0) * 100.0));
            }
        }
    }
    println!("measured:\n{table}");
    assert!(
        wrong.is_empty(),
        "these differ from `BUDGETS` in {}. Lower the budget of a gain, and remove or justify a \
         loss:\n{}",
        file!(),
        wrong.join("\n")
    );
}

/// Returns the ratios of each path. The client `a` is on node 1 and the backend `b` on node 2. One
/// cluster serves for all, because the verifier takes far longer than the measurements.
fn measure() -> Vec<(String, Costs)> {
    let modes = [Mode { encryption: Encryption::Tap, ..Mode::default() }; 2];
    let mut cluster = Cluster::new("cost", &modes);
    cluster.add_task("a", 1, 1, false);
    cluster.add_task("b", 2, 2, true);
    cluster.settle();
    Keys::exchange(&cluster);
    let plain = Plain::beside(&cluster);
    let ends = |client, to, port| Ends {
        client: cluster.netns(client),
        server: cluster.netns("b"),
        to: SocketAddrV4::new(to, port),
    };
    let (inside, outside) = (plain.between_tasks().costs(), plain.outside().costs());
    println!("plain routing: {inside:.0?} instructions, and {outside:.0?} from the outside");
    let paths = [
        ("task", ends("a", cluster.task("b").address, PORT), inside),
        ("VIP", ends("a", VIP, PORT), inside),
        ("published port", ends("client", vtep(1), 8080), outside),
    ];
    let rules = [("web", "api:80, api:80/udp, 198.51.100.0/24", OPEN), ("api", OPEN, "web")];
    let mut measured = Vec::new();
    for (name, encrypted, labels) in [
        ("clear", false, &[][..]),
        ("clear with rules", false, &rules),
        ("encrypted", true, &[]),
        ("encrypted with rules", true, &rules),
    ] {
        let records = cluster.records_mut();
        records.networks.values_mut().for_each(|network| network.encrypted = encrypted);
        let policies = labels.iter().map(|labels| record(*labels, policy::Mode::Enforce));
        records.policies = policies.map(|it| (it.workload, Arc::new(it))).collect();
        cluster.settle();
        for (path, ends, plain) in &paths {
            let before = cluster.counted(1, Counter::BpfEncrypted);
            let costs = ends.costs();
            assert_eq!(cluster.counted(1, Counter::BpfEncrypted) > before, encrypted, "{path}");
            let ratios = std::array::from_fn(|load| costs[load] / plain[load]);
            measured.push((format!("{name}, {path}"), ratios));
        }
    }
    let records = cluster.records_mut();
    records.networks.values_mut().for_each(|network| network.encrypted = false);
    records.policies.clear();
    cluster.label(&[(mesh_net_types::balance::EJECT_LABEL, "true")]);
    cluster.settle();
    for (path, ends, plain) in &paths[1..] {
        let costs = ends.costs();
        let ratios = std::array::from_fn(|load| costs[load] / plain[load]);
        measured.push((format!("clear with outcomes, {path}"), ratios));
    }
    cluster.engine(1).poll_outcomes().unwrap();
    assert_eq!(cluster.engine(1).ejector().backends().len(), 2, "outcomes were not counted");
    // The thread that stands in for the packet process has no cipher, so it must carry nothing.
    assert_eq!(cluster.encrypted_wire().frames(), 0, "frames left the BPF path");
    measured
}
