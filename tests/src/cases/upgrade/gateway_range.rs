//! A worker that runs release 0.2 joins a cluster that this build has created. That release does
//! not know the cluster's setting for the address range of tasks' gateway interfaces (`gw0`). So
//! the worker must keep using its built-in range, even after it is upgraded.

use anyhow::{Result, ensure};

use super::daemons::{self, WORKER};
use crate::{
    cluster::{Cluster, SOON, WHOAMI, eventually, list},
    released::{self, Release},
};

/// Tailscale's firewall rule, which drops packets from 100.64.0.0/10 unless they arrive on its own
/// interface.
const TAILSCALE: &str = "table ip vpn { chain ts-input { type filter hook input priority 0; \
                         ip saddr 100.64.0.0/10 iifname != \"tailscale0\" drop; }; }";

pub(super) fn an_old_worker_keeps_its_gateway_range(c: &Cluster) -> Result<()> {
    released::program(Release::V0_2, "meshd")?;
    let nodes = c.lab.nodes();
    nodes.iter().try_for_each(|node| daemons::wipe(c, &node.name))?;
    nodes.iter().try_for_each(|node| c.lab.start(&node.name))?;
    daemons::install_current(c, "m1", Release::V0_2)?;
    daemons::install(c, WORKER, Release::V0_2)?;
    let on_both = |rules: &str| {
        ["m1", WORKER].iter().try_for_each(|node| c.on(node, &["nft", rules])?.ok().map(drop))
    };
    on_both(TAILSCALE)?;
    let result = join_and_upgrade(c);
    result.and(on_both("delete table ip vpn"))
}

fn join_and_upgrade(c: &Cluster) -> Result<()> {
    let manager = c.lab.member("m1")?.address;
    let outside = c.lab.member("client")?.address;
    let init = format!("swarm init --advertise-addr {manager}");
    c.meshctl("m1", &format!("{init} --gateway-range 192.0.0.0/16"))?.refused(&["covers"])?;
    c.meshctl("m1", &init)?.ok()?;
    let info = c.meshctl("m1", "info")?.ok()?;
    ensure!(info.contains("Gateway Range: 10.59.0.0/16"), "{info}");
    let token = c.meshctl("m1", "swarm join-token -q worker")?.ok()?;
    c.meshctl(WORKER, &format!("swarm join --token {token} {manager}:2377"))?.ok()?;

    let start = |name: &str, node: &str| {
        c.service(&format!("--name {name} --constraint node.hostname=={node}"), WHOAMI)?;
        c.wait_running(name, 1).map(drop)
    };
    // Checks a task's default gateway, and that its outbound traffic is masqueraded. Without
    // masquerading, the DNS server outside the cluster could not reply to the task.
    let check_outbound = |task: &str, gateway: &str| -> Result<()> {
        let script = format!("timeout 10 bash -c ': </dev/tcp/{outside}/53' && ip route");
        let routes = c.task_sh(task, &script)?;
        ensure!(routes.contains(&format!("default via {gateway} ")), "{task}: {routes}");
        Ok(())
    };
    start("new", "m1")?;
    start("old", WORKER)?;
    check_outbound("new.1", "10.59.0.1")?;
    check_outbound("old.1", "100.127.0.1")?;

    daemons::upgrade(c, WORKER, Release::V0_2)?;
    start("upgraded", WORKER)?;
    check_outbound("old.1", "100.127.0.1")?;
    check_outbound("upgraded.1", "100.127.0.1")?;
    let node = c.api("GET", &format!("/nodes/{WORKER}"))?;
    ensure!(node["Description"]["GatewayRange"] == "100.127.0.0/16", "{node}");
    eventually("status to name the rule", SOON, || {
        let status = c.meshctl("m1", "status")?.stdout;
        let expected = format!("node {WORKER}: tasks do not reach this host: Tailscale's rule");
        ensure!(status.contains(&expected), "{status}");
        Ok(())
    })?;
    let advice = c.api("GET", "/info")?["Advice"].clone();
    ensure!(list(&advice).is_empty(), "unexpected advice for the new range: {advice}");
    Ok(())
}
