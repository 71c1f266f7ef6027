//! Rebalancing: when a node becomes available again, tasks move to it until it has its fair share.

use std::time::Duration;

use anyhow::{Result, ensure};
use mesh_lab::DaemonSignal;

use crate::{
    cases::group,
    cluster::{Cluster, SOON, eventually},
    load::Load,
};

group!("rebalance": the_printed_moves_fail_no_request;
    long: the_label_outlasts_the_leader);

/// Starts `web` with eight tasks while `w1` is paused, and then activates `w1`. That leaves `w1`
/// without its fair share of two tasks.
fn skew(c: &Cluster, options: &str) -> Result<()> {
    c.meshctl("m1", "node update --availability pause w1")?.ok()?;
    let created = c.web(&format!("--replicas 8 --publish 8080:80 {options}"));
    c.meshctl("m1", "node update --availability active w1")?.ok()?;
    created
}

fn has_on_worker(c: &Cluster, count: usize) -> Result<()> {
    let nodes: Vec<_> = c.running("web")?.into_iter().map(|task| task.node).collect();
    let on_worker = nodes.iter().filter(|node| *node == "w1").count();
    ensure!((nodes.len(), on_worker) == (8, count), "the tasks run on {nodes:?}");
    Ok(())
}

fn the_printed_moves_fail_no_request(c: &Cluster) -> Result<()> {
    skew(c, "")?;
    let before = c.running("web")?;
    let planned = c.meshctl("m2", "service rebalance --dry-run --format json")?.ok()?;
    ensure!(planned.lines().count() == 2, "{planned}");
    has_on_worker(c, 0)?;

    let load = Load::start(c, 8080, 100)?;
    let moved = c.meshctl("m2", "service rebalance --format json web")?.ok()?;
    load.stop()?.none_failed()?;
    ensure!(moved == planned, "planned {planned}, moved {moved}");
    has_on_worker(c, 2)?;
    let after = c.running("web")?;
    for task in before {
        let stayed = after.iter().any(|it| it.id == task.id);
        ensure!(stayed != planned.contains(&task.id), "{task:?} does not follow {planned}");
    }
    ensure!(c.meshctl("m1", "service rebalance")?.ok()?.is_empty(), "tasks move a second time");

    c.service("--name agent --mode global", "sleep 1d")?;
    c.meshctl("m1", "service rebalance agent")?.refused(&["agent", "replicated"])
}

fn the_label_outlasts_the_leader(c: &Cluster) -> Result<()> {
    skew(c, "--label mesh.rebalance=auto --update-delay 5s")?;
    let timeout = SOON + Duration::from_secs(10);
    eventually("the first move", timeout, || has_on_worker(c, 1))?;
    let leader = c.leader("m1")?;
    c.lab.end_daemon(&leader, DaemonSignal::Kill)?;
    c.lab.start(&leader)?;
    eventually("the second move", timeout, || has_on_worker(c, 2))
}
