//! Tests that `meshctl trace` leaves no tracing state on the nodes when the client or a daemon
//! dies, and that it names the nodes that it could not observe.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use mesh_lab::DaemonSignal;

use super::{
    group,
    trace::{Watch, check_trace, services, trace},
};
use crate::cluster::{Cluster, SOON, eventually};

group!("trace_cleanup": a_trace_ends_with_its_client_or_daemon);

/// Lists the eBPF programs on the links of a node's tasks, with their ids.
fn programs(c: &Cluster, node: &str) -> Result<String> {
    let script = "for link in $(ip -o link | grep -o 'mv[0-9a-f]\\{10\\}'); do \
                  tc filter show dev $link ingress; done";
    let programs = c.on(node, &["sh", "-c", script])?.ok()?;
    ensure!(programs.contains(" id "), "{node} has no programs: {programs}");
    Ok(programs)
}

fn ids(listed: &str) -> BTreeSet<&str> {
    listed.split(" id ").skip(1).filter_map(|rest| rest.split_whitespace().next()).collect()
}

fn a_trace_ends_with_its_client_or_daemon(c: &Cluster) -> Result<()> {
    services(c)?;
    let usual = programs(c, "w1")?;
    let is_over = |why: &str| {
        eventually(why, SOON, || {
            ensure!(programs(c, "w1")? == usual, "w1 still has the traced programs");
            Ok(())
        })
    };
    let watch = Watch::start(c, "m1", "--watch front.1 web:7")?;
    ensure!(programs(c, "w1")? != usual, "w1 traces with its usual programs");
    c.meshctl("m2", "trace w1 web")?.refused(&["w1 is tracing from front.1", "one trace at"])?;
    c.fetch_in_task("front.1", "http://web/")?;
    drop(watch);
    is_over("the trace to end with meshctl")?;
    // Also check a trace through an unencrypted tunnel, which the eBPF programs decapsulate
    // themselves. The labs that run the cases in `trace.rs` do not cover that path.
    let next = eventually("m1 to be free", SOON, || trace(c, "m1", "front.1 web:80"))?;
    check_trace(&next, "answered", "m1 w1 < w1 m1", &["leaves in VXLAN", "from the tunnel"])?;

    let _watch = Watch::start(c, "m2", "any w1:8080")?;
    c.lab.end_daemon("m2", DaemonSignal::Kill)?;
    let over = is_over("the trace to end with its manager").and_then(|()| {
        // m2's daemon is dead, but its eBPF programs keep forwarding. So a probe through m2 must be
        // answered, and the trace must say that it could not observe m2.
        let blind = trace(c, "m1", "front.1 m2:8080")?;
        check_trace(
            &blind,
            "answered",
            "m1 < m1",
            &["the steps on m2 were not traced", "\"Node\":\"m2\""],
        )?;
        c.meshctl("m1", "trace m2 web")?.refused(&["node m2 cannot trace"])
    });
    c.lab.start("m2")?;
    c.wait_node("m1", "m2", "Ready")?;
    over?;
    the_next_daemon_replaces_the_traced_programs(c, &usual)
}

fn the_next_daemon_replaces_the_traced_programs(c: &Cluster, usual: &str) -> Result<()> {
    let (_watch, traced) = eventually("w1 to trace", SOON, || {
        let watch = Watch::start(c, "m1", "--watch front.1 web:7")?;
        let traced = programs(c, "w1")?;
        ensure!(traced != usual, "w1 traces with its usual programs");
        Ok((watch, traced))
    })?;
    let tables = || c.on("w1", &["nft", "list", "tables"])?.ok();
    ensure!(tables()?.contains("mesh-trace"), "w1 does not watch its firewall");
    c.lab.end_daemon("w1", DaemonSignal::Kill)?;
    eventually("the trace's table to go with the daemon", SOON, || {
        ensure!(!tables()?.contains("mesh-trace"), "it is still there");
        Ok(())
    })?;
    c.lab.start("w1")?;
    // The new daemon may load the normal eBPF programs with new ids, so their old ids prove
    // nothing. Check instead that the ids of the tracing programs are gone.
    eventually("the next meshd to replace the traced programs", SOON, || {
        let now = programs(c, "w1")?;
        ensure!(ids(&now).is_disjoint(&ids(&traced)), "w1 still has some: {now}");
        c.fetch_in_task("front.1", "http://web/").map(drop)
    })?;
    c.wait_node("m1", "w1", "Ready")
}
