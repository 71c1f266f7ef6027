//! Nodes are promoted and demoted while their tasks keep running.

use std::{fs, path::PathBuf, process::Command, time::Duration};

use anyhow::{Context, Result, ensure};
use mesh_lab::DaemonSignal;

use super::group;
use crate::cluster::{Cluster, SOON, eventually, list, promptly, run};

group!("roles": a_worker_becomes_a_manager_and_back, the_leader_demotes_itself,
    changes_that_would_lose_quorum_are_refused, roles_outlast_a_restart, certificates_follow_roles,
    a_manager_whose_log_went_back_joins_again);

/// Starts a task on every node. These tasks must survive the case.
fn tasks(c: &Cluster) -> Result<Vec<(String, String)>> {
    c.service("--name all --mode global", "sleep infinity")?;
    c.wait_running("all", 5)?;
    running(c, "m1")
}

/// Returns the id and the node of each running task, as the manager `via` reports them.
pub(super) fn running(c: &Cluster, via: &str) -> Result<Vec<(String, String)>> {
    let filters = "%7B%22service%22:%5B%22all%22%5D,%22desired-state%22:%5B%22running%22%5D%7D";
    let tasks = c.lab.call(via, "GET", &format!("/tasks?filters={filters}"), None)?;
    let active = list(&tasks).iter().filter(|task| task["Status"]["State"] == "running");
    let text = |value: &serde_json::Value| value.as_str().unwrap_or_default().to_owned();
    let mut tasks: Vec<_> = active.map(|task| (text(&task["ID"]), text(&task["NodeID"]))).collect();
    tasks.sort();
    Ok(tasks)
}

/// Checks that the same tasks still run.
pub(super) fn check_untouched(c: &Cluster, via: &str, before: &[(String, String)]) -> Result<()> {
    let now = running(c, via)?;
    ensure!(now == before, "the tasks changed: {before:?} {now:?}");
    Ok(())
}

/// Waits until a node is a reachable manager, or a worker if `manager` is false, according to both
/// the node itself and `via`.
pub(super) fn wait_role(c: &Cluster, via: &str, node: &str, manager: bool) -> Result<()> {
    eventually(
        &format!("{node} to be a {}", if manager { "manager" } else { "worker" }),
        SOON,
        || {
            let nodes = c.lab.call(via, "GET", "/nodes", None)?;
            let seen = list(&nodes).iter().find(|seen| seen["Description"]["Hostname"] == node);
            let status = &seen.context("it is not listed")?["ManagerStatus"];
            ensure!(status.is_null() != manager, "{via} says {status}");
            ensure!(!manager || status["Reachability"] == "reachable", "{via} says {status}");
            let own = c.lab.call(node, "GET", "/info", None)?;
            ensure!(own["Swarm"]["ControlAvailable"] == manager, "{node} says {}", own["Swarm"]);
            if manager {
                c.meshctl(node, "node ls")?.ok()?;
            }
            Ok(())
        },
    )
}

/// Afterwards the manager must be part of a quorum, so the case ends without the third manager.
fn a_manager_whose_log_went_back_joins_again(c: &Cluster) -> Result<()> {
    let (before, leader) = (tasks(c)?, c.leader("m1")?);
    let followers = Vec::from_iter(["m1", "m2", "m3"].into_iter().filter(|it| *it != leader));
    let (restored, third) = (followers[0], followers[1]);
    copy_log(c, restored)?;
    wait_role(c, &leader, restored, true)?;
    c.network("later")?;
    let has_caught_up = || c.meshctl(restored, "network inspect later")?.ok();
    eventually("the follower to store the write", SOON, has_caught_up)?;
    revert_log(c, restored)?;
    eventually("the follower to catch up", SOON * 2, has_caught_up)?;
    wait_role(c, &leader, restored, true)?;
    c.lab.end_daemon(third, DaemonSignal::Kill)?;
    let written = c.meshctl(restored, "network rm later");
    c.lab.start(third)?;
    written?.ok()?;
    wait_role(c, &leader, third, true)?;
    check_untouched(c, restored, &before)
}

fn a_worker_becomes_a_manager_and_back(c: &Cluster) -> Result<()> {
    let before = tasks(c)?;
    let output = c.docker("m1", "node promote w1")?.ok()?;
    ensure!(output == "Node w1 promoted to a manager in the swarm.", "{output}");
    wait_role(c, "m2", "w1", true)?;
    let again = c.meshctl("w1", "node promote w1")?.ok()?;
    ensure!(again == "Node w1 is already a manager.", "{again}");
    c.meshctl("w1", "network create --driver overlay made-on-w1")?.ok()?;
    c.docker("m3", "network inspect made-on-w1")?.ok()?;
    let output = c.meshctl("m2", "node demote w1")?.ok()?;
    ensure!(output == "Manager w1 demoted in the swarm.", "{output}");
    wait_role(c, "m1", "w1", false)?;
    c.meshctl("w1", "node ls")?.refused(&["not a swarm manager"])?;
    let again = c.docker("m1", "node demote w1")?.ok()?;
    ensure!(again.ends_with("is already a worker."), "{again}");
    // A demoted manager must not keep the cluster's store.
    let store = c.lab.places().state_dir("w1").join("raft");
    ensure!(!store.exists(), "{} is still there", store.display());
    check_untouched(c, "m1", &before)?;
    // The node still runs new tasks as a worker.
    c.service("--name here --replicas 1 --constraint node.hostname==w1", "sleep infinity")?;
    ensure!(c.wait_running("here", 1)?[0].node == "w1");
    Ok(())
}

fn the_leader_demotes_itself(c: &Cluster) -> Result<()> {
    let before = tasks(c)?;
    let leader = c.leader("m1")?;
    let other = if leader == "m1" { "m2" } else { "m1" };
    c.docker(&leader, &format!("node demote {leader}"))?.ok()?;
    // The demoted leader hands leadership to another manager, so a write must succeed without
    // waiting for an election timeout.
    let begin = std::time::Instant::now();
    promptly("a write", SOON, || {
        c.meshctl(other, "network create --driver overlay next")?.ok().map(drop)
    })?;
    let took = begin.elapsed();
    ensure!(took < Duration::from_secs(5), "no write for {took:?}");
    wait_role(c, other, &leader, false)?;
    ensure!(c.leader(other)? != leader);
    check_untouched(c, other, &before)?;
    c.meshctl(other, &format!("node promote {leader}"))?.ok()?;
    wait_role(c, other, &leader, true)?;
    c.meshctl(&leader, "network inspect next")?.ok()?;
    check_untouched(c, &leader, &before)
}

fn changes_that_would_lose_quorum_are_refused(c: &Cluster) -> Result<()> {
    let leader = c.leader("m1")?;
    let mut others = ["m1", "m2", "m3"].into_iter().filter(|name| *name != leader);
    let (up, down) =
        (others.next().context("no other manager")?, others.next().context("no third")?);
    c.lab.end_daemon(down, DaemonSignal::Kill)?;
    let refused = (|| {
        // One of the three managers is dead, so removing or demoting a live one would lose the
        // quorum. The request must be refused at once, even before missed heartbeats reveal the
        // death.
        let words = [up, "loss of quorum", &format!("Unreachable managers: {down}.")];
        for manager in [up, leader.as_str()] {
            c.meshctl(manager, &format!("node rm --force {up}"))?.refused(&words)?;
        }
        c.meshctl(up, &format!("node update --role worker {up}"))?.refused(&words)?;
        c.docker(&leader, &format!("node demote {up}"))?.refused(&words)?;
        // Demoting the dead manager is allowed, because the quorum does not depend on it.
        c.meshctl(up, &format!("node demote {down}"))?.ok()
    })();
    c.lab.start(down)?;
    refused?;
    wait_role(c, &leader, down, false)?;
    // Only two managers are left, so removing either would lose the quorum. The error must suggest
    // demoting it first.
    for node in [leader.as_str(), up] {
        let removed = c.meshctl(&leader, &format!("node rm --force {node}"))?;
        removed.refused(&[node, "loss of quorum", "`node demote`"])?;
    }
    c.meshctl(&leader, &format!("node demote {up}"))?.ok()?;
    wait_role(c, &leader, up, false)?;
    for (client, output) in [
        ("docker", c.docker(&leader, &format!("node demote {leader}"))?),
        ("meshctl", c.meshctl(&leader, &format!("node update --role worker {leader}"))?),
    ] {
        output.refused(&["last manager of the swarm"]).context(client)?;
    }
    for node in [up, down] {
        // Retry, because there is briefly no quorum just after a second voter was added.
        eventually("a promotion", SOON, || {
            c.docker(&leader, &format!("node update --role manager {node}"))?.ok()
        })?;
        wait_role(c, &leader, node, true)?;
    }
    Ok(())
}

fn roles_outlast_a_restart(c: &Cluster) -> Result<()> {
    let before = tasks(c)?;
    c.meshctl("m1", "node promote w2")?.ok()?;
    wait_role(c, "m1", "w2", true)?;
    c.lab.end_daemon("w2", DaemonSignal::Kill)?;
    c.lab.start("w2")?;
    wait_role(c, "m1", "w2", true)?;
    // A node demoted while its daemon is down learns of the demotion when it restarts.
    c.lab.end_daemon("w2", DaemonSignal::Kill)?;
    let demoted = c.meshctl("m1", "node demote w2")?.ok();
    c.lab.start("w2")?;
    demoted?;
    wait_role(c, "m1", "w2", false)?;
    c.lab.end_daemon("w2", DaemonSignal::Kill)?;
    c.lab.start("w2")?;
    wait_role(c, "m1", "w2", false)?;
    c.wait_node("m1", "w2", "Ready")?;
    check_untouched(c, "m1", &before)
}

/// A node's certificate names its role. After a promotion or demotion, the node must store and
/// present a certificate with the new role.
fn certificates_follow_roles(c: &Cluster) -> Result<()> {
    let unit = |node: &str| -> Result<String> {
        let file = c.lab.places().state_dir(node).join("identity/cert.pem");
        let file = file.display().to_string();
        c.on(node, &["openssl", "x509", "-noout", "-subject", "-in", &file])?.ok()
    };
    ensure!(unit("w1")?.contains("swarm-worker"), "{}", unit("w1")?);
    c.meshctl("m1", "node promote w1")?.ok()?;
    wait_role(c, "m1", "w1", true)?;
    ensure!(unit("w1")?.contains("swarm-manager"), "{}", unit("w1")?);
    c.meshctl("m1", "node demote w1")?.ok()?;
    wait_role(c, "m1", "w1", false)?;
    ensure!(unit("w1")?.contains("swarm-worker"), "{}", unit("w1")?);
    // The demoted node has closed the managers' port.
    let port = c.on("m1", &["bash", "-c", "exec 3<>/dev/tcp/192.0.2.21/2377"])?;
    ensure!(port.status != 0, "w1 still listens on 2377");
    Ok(())
}

pub(super) fn while_killed(
    c: &Cluster,
    node: &str,
    work: impl FnOnce() -> Result<()>,
) -> Result<()> {
    c.lab.end_daemon(node, DaemonSignal::Kill)?;
    work().and(c.lab.start(node))
}

fn log_and_copy(c: &Cluster, node: &str) -> [PathBuf; 2] {
    ["raft", "raft-copy"].map(|name| c.lab.places().state_dir(node).join(name))
}

/// Copies a manager's log, as a snapshot of its machine would.
pub(super) fn copy_log(c: &Cluster, node: &str) -> Result<()> {
    let mut copy = Command::new("cp");
    copy.arg("-aT").args(log_and_copy(c, node));
    while_killed(c, node, || run(copy, b"")?.ok().map(drop))
}

/// Puts back the log that [`copy_log`] has copied.
pub(super) fn revert_log(c: &Cluster, node: &str) -> Result<()> {
    let [log, copy] = log_and_copy(c, node);
    while_killed(c, node, || Ok(fs::remove_dir_all(&log).and_then(|()| fs::rename(copy, &log))?))
}
