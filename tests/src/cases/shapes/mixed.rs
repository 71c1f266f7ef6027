//! One cluster of a manager behind 1:1 NAT, a worker on a VPN, and two workers behind different
//! home routers.

use std::{collections::BTreeSet, fs, time::Duration};

use anyhow::{Result, ensure};

use super::{address_in, all_reach_all, is_direct, relay_of, serves, task_on, wait_healthy};
use crate::{
    cases::{
        availability::{ids, pause},
        bpf_path, group,
        trace::trace,
    },
    cluster::{Cluster, SOON, Task, eventually, row_of},
    load::Load,
};

group!("mixed": a_stack_is_updated_under_load, a_home_is_managed_like_any_node,
    a_home_gets_no_promotion_and_no_clear_network);

const STACK: &str = include_str!("stack.yml");
const WEB: &str = "shop_web";
const NETWORK: &str = "shop_app";
const NODES: [&str; 4] = ["m1", "w1", "w2", "w3"];
/// The nodes that the external client can connect to. The others are behind home routers.
const REACHABLE: [&str; 2] = ["m1", "w1"];
/// Requests per second. The rate is low because a request passes through the lab's user-space VPN
/// and up to two packet processes.
const RATE: u32 = 100;
const ROLLOUT_TIMEOUT: Duration = Duration::from_secs(60);

fn deploy(c: &Cluster, release: &str) -> Result<()> {
    let file = c.lab.places().state.join("stack.yml");
    fs::write(&file, STACK.replace("RELEASE", release))?;
    c.meshctl("m1", &format!("stack deploy --detach -c {} shop", file.display()))?.ok().map(drop)
}

fn running(c: &Cluster) -> Result<Vec<Task>> {
    deploy(c, "one")?;
    c.wait_running(WEB, NODES.len())
}

fn a_stack_is_updated_under_load(c: &Cluster) -> Result<()> {
    let tasks = running(c)?;
    all_reach_all(c, &tasks, NETWORK)?;
    let mut addresses = Vec::new();
    for node in REACHABLE {
        serves(c, node, 8080, &NODES)?;
        is_direct(c, node, "w2")?;
        let address = address_in(task_on(&tasks, node)?, NETWORK)?;
        bpf_path::is_taken(c, task_on(&tasks, "w2")?, node, address)?;
        addresses.push(c.lab.node(node)?.address);
    }
    let relay = relay_of(c, "w2", "w3")?;
    ensure!(relay.as_deref().is_some_and(|it| REACHABLE.contains(&it)), "relayed by {relay:?}");
    bpf_path::wait_path_state(c, "w2", "w3", "relayed")?;

    let (old, load) = (ids(c, WEB)?, Load::through(c, &addresses, 8080, RATE)?);
    pause();
    deploy(c, "two")?;
    c.wait_replaced(WEB, NODES.len(), &old, ROLLOUT_TIMEOUT)?;
    pause();
    let report = load.stop()?;
    println!("    {report}");
    report.none_failed()?;
    let answered: BTreeSet<_> =
        report.requests.iter().filter_map(|it| it.node.as_deref()).collect();
    ensure!(answered == BTreeSet::from(NODES), "only tasks on {answered:?} answered");
    wait_healthy(c)
}

/// Logs, exec, stats and traces must work for a node behind a home router. Such a node accepts no
/// inbound connections, so the manager must call it over a connection that the node opened.
fn a_home_is_managed_like_any_node(c: &Cluster) -> Result<()> {
    let tasks = running(c)?;
    let (one, other) = (&task_on(&tasks, "w2")?.id, &task_on(&tasks, "w3")?.id);
    eventually("the output of all tasks", SOON, || {
        let lines = c.meshctl("m1", &format!("service logs {WEB}"))?.ok()?;
        let has = |node: &&str| lines.contains(&format!("release one on {node}"));
        ensure!(NODES.iter().all(has), "{lines}");
        Ok(())
    })?;
    ensure!(c.task_sh(one, "echo $MESH_NODE")? == "w2");
    let stats = c.meshctl("m1", &format!("task stats --format {{{{.Node}}}} {other}"))?.ok()?;
    ensure!(stats == "w3", "{stats}");
    // The path from `w2` to `w1` has a low MTU, which is expected because `w1` is on a VPN. As a
    // worker, `w2` does not know about that VPN, but its `doctor` must still not report the low MTU
    // as a fault.
    eventually("the home's own doctor to find nothing", SOON, || c.meshctl("w2", "doctor")?.ok())?;
    eventually("a trace from home to home", SOON, || {
        let traced = trace(c, "m1", &format!("{one} {other}"))?;
        ensure!(traced["Result"] == "answered", "{traced:#}");
        Ok(())
    })
}

fn a_home_gets_no_promotion_and_no_clear_network(c: &Cluster) -> Result<()> {
    let nodes = c.meshctl("m1", "node ls")?.ok()?;
    ensure!(row_of(&nodes, "m1").contains("1:1"), "{nodes}");
    for node in NODES {
        let is_home = !REACHABLE.contains(&node);
        ensure!(row_of(&nodes, node).contains("outbound-only") == is_home, "{nodes}");
    }
    c.meshctl("m1", "node promote w2")?.refused(&["w2", "outbound-only"])?;
    c.network("--opt encrypted=false open")?;
    let options = ["--name", "kept", "--network", "open", "--constraint", "node.hostname==w2"];
    c.create(&options, &["sleep", "infinity"])?;
    eventually("the scheduler to say why", SOON, || {
        let tasks = c.meshctl("m1", "service ps --no-trunc kept")?.ok()?;
        ensure!(tasks.contains("outbound-only"), "{tasks}");
        Ok(())
    })
}
