//! A cluster with both load balancers: in a lab of IPVS nodes, m1 switches to eBPF and stays on
//! eBPF for the later cases.

use anyhow::{Result, ensure};

use super::{
    balance::{self, ALL, check_all_alive, dialer, follows_changes, under_load, web},
    group,
    ipvs::ipvsadm,
};
use crate::cluster::{Cluster, SOON, eventually};

group!("mixed_balancers": a_change_of_balancer_fails_no_request, flows_are_shown,
    a_roll_out_fails_no_request, draining_fails_no_request, a_lost_node_fails_no_new_request);

/// Switches m1 to eBPF, unless an earlier case has done so, and checks every node's balancer.
fn mixed(c: &Cluster) -> Result<&Cluster> {
    if ipvsadm(c, "m1")?.is_some() {
        c.lab.restart_daemon_with("m1", &["--balancer=ebpf"])?;
    }
    for node in ALL {
        c.wait_node("m1", node, "Ready")?;
        eventually(&format!("{node} to have its balancer"), SOON, || {
            let table = ipvsadm(c, node)?;
            ensure!(table.is_none() == (*node == "m1"), "its IPVS command is {table:?}");
            Ok(())
        })?;
    }
    Ok(c)
}

fn a_change_of_balancer_fails_no_request(c: &Cluster) -> Result<()> {
    ensure!(ipvsadm(c, "m1")?.is_some(), "m1 does not balance by IPVS");
    web(c, "--lb round-robin")?;
    let held = dialer(c, "m1")?.connect_many(6)?;
    let (report, ()) = under_load(c, ALL, |_| follows_changes(mixed(c)?, "m1"))?;
    check_all_alive(&held)?;
    report.none_failed()
}

fn flows_are_shown(c: &Cluster) -> Result<()> {
    balance::flows_are_shown(mixed(c)?)
}

fn a_roll_out_fails_no_request(c: &Cluster) -> Result<()> {
    balance::a_roll_out_fails_no_request(mixed(c)?)
}

fn draining_fails_no_request(c: &Cluster) -> Result<()> {
    balance::draining_fails_no_request(mixed(c)?)
}

fn a_lost_node_fails_no_new_request(c: &Cluster) -> Result<()> {
    balance::a_lost_node_fails_no_new_request(mixed(c)?)
}
