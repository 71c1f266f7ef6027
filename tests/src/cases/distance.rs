//! Nodes that are 150 ms apart, with jitter and 1 % loss.

use std::{
    collections::BTreeMap,
    fs, thread,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use mesh_lab::{DaemonSignal, Impairment};

use super::group;
use crate::{
    cluster::{Cluster, SOON, WHOAMI, eventually, promptly},
    load::{Load, Request},
};

group!("distance": far_nodes_are_steady_and_a_crash_is_noticed);

const OBSERVATION_TIME: Duration = Duration::from_secs(60);
/// Long enough for all nodes to measure their round-trip times and to exchange keys.
const SETTLE_TIME: Duration = Duration::from_secs(5);
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(3);
const SILENT_CLEAR: &str = "peers whose data path is silent";
const SILENT_ENCRYPTED: &str = "peers that are silent inside the tunnel";
/// The log messages of a daemon that suspects a peer, or sees the leader change.
const SUSPICIONS: [&str; 5] =
    [SILENT_CLEAR, SILENT_ENCRYPTED, "gossip: membership", "node state", "leading"];

/// A bookmark in each daemon's log: its length in bytes when this value was created.
struct Logs<'a>(&'a Cluster, BTreeMap<String, usize>);

impl<'a> Logs<'a> {
    fn from_now(c: &'a Cluster) -> Result<Self> {
        let length = |name: String| Ok((name.clone(), fs::read(c.lab.places().log(&name))?.len()));
        let lengths = c.lab.nodes().into_iter().map(|node| length(node.name));
        Ok(Self(c, lengths.collect::<Result<_>>()?))
    }

    /// Returns the lines that `node` has logged since this `Logs` was created, filtered to those
    /// that contain one of `words`.
    fn lines(&self, node: &str, words: &[&str]) -> Result<Vec<String>> {
        let log = fs::read(self.0.lab.places().log(node))?;
        let new = String::from_utf8_lossy(log.get(self.1[node]..).unwrap_or_default());
        let lines = new.lines().filter(|line| words.iter().any(|word| line.contains(word)));
        Ok(lines.map(|line| format!("{node}: {line}")).collect())
    }

    fn suspicions(&self) -> Result<Vec<String>> {
        let lines = self.1.keys().map(|node| self.lines(node, &SUSPICIONS));
        Ok(lines.collect::<Result<Vec<_>>>()?.concat())
    }
}

fn far_nodes_are_steady_and_a_crash_is_noticed(c: &Cluster) -> Result<()> {
    // A packet crosses the links of two nodes, so each link gets half of the delay and the loss.
    let half = Impairment {
        delay: Some(Duration::from_millis(75)),
        jitter: Some(Duration::from_millis(15)),
        loss: Some("0.5%".parse()?),
        ..Impairment::default()
    };
    c.lab.nodes().iter().try_for_each(|node| c.lab.impair(&node.name, half))?;
    c.lab.form_cluster(&|step| println!("    {step}"))?;
    c.network("app")?;
    c.service("--name web --mode global --network app --publish 8080:80", WHOAMI)?;
    stays_steady(c)?;
    a_started_daemon_suspects_no_peer(c)?;
    a_crashed_node_is_withdrawn_in_time(c)?;
    a_dead_leader_is_replaced(c)
}

fn stays_steady(c: &Cluster) -> Result<()> {
    eventually("three voters, and a quiet moment", SOON * 2, || {
        let nodes = c.meshctl("m1", "node ls")?.ok()?;
        ensure!(nodes.matches("Reachable").count() == 2, "{nodes}");
        let logs = Logs::from_now(c)?;
        thread::sleep(SETTLE_TIME);
        let suspicions = logs.suspicions()?;
        ensure!(suspicions.is_empty(), "{}", suspicions.join("\n"));
        Ok(())
    })?;
    let (logs, begin) = (Logs::from_now(c)?, Instant::now());
    let task = c.running("web")?.into_iter().find(|task| task.node == "w1");
    while begin.elapsed() < OBSERVATION_TIME {
        // Each of these commands sends RPCs to other nodes.
        for manager in ["m1", "m2", "m3"] {
            c.meshctl(manager, "network stats")?.ok()?;
            c.meshctl(manager, "status")?.ok()?;
        }
        task.iter().try_for_each(|task| c.in_task(&task.id, &["true"])?.ok().map(drop))?;
        thread::sleep(SETTLE_TIME);
    }
    let suspicions = logs.suspicions()?;
    ensure!(suspicions.is_empty(), "{}", suspicions.join("\n"));
    Ok(())
}

/// A daemon that has just started has not measured the round-trip time to its distant peers yet. It
/// must still not suspect that any of them has failed.
fn a_started_daemon_suspects_no_peer(c: &Cluster) -> Result<()> {
    c.lab.end_daemon("w1", DaemonSignal::Kill)?;
    let logs = Logs::from_now(c)?;
    c.lab.start("w1")?;
    c.wait_node("m1", "w1", "Ready")?;
    thread::sleep(SETTLE_TIME);
    let suspicions = logs.lines("w1", &[SILENT_CLEAR, SILENT_ENCRYPTED, "suspect"])?;
    ensure!(suspicions.is_empty(), "{}", suspicions.join("\n"));
    Ok(())
}

fn a_crashed_node_is_withdrawn_in_time(c: &Cluster) -> Result<()> {
    let others: Vec<_> = c.lab.nodes().into_iter().filter(|node| node.name != "w2").collect();
    let addresses: Vec<_> = others.iter().map(|node| node.address).collect();
    let (load, logs) = (Load::through(c, &addresses, 8080, 20)?, Logs::from_now(c)?);
    thread::sleep(WITHDRAW_TIMEOUT);
    let crashed = load.elapsed();
    c.lab.crash("w2")?;
    promptly("all to withdraw w2", SOON, || {
        for node in &others {
            let lines = logs.lines(&node.name, &[SILENT_ENCRYPTED])?;
            ensure!(!lines.is_empty(), "{} has not", node.name);
        }
        Ok(())
    })?;
    let took = load.elapsed() - crashed;
    thread::sleep(SETTLE_TIME);
    let report = load.stop()?;
    println!("    withdrawn everywhere after {took:?}");
    ensure!(report.last_answer_of("w2").is_some(), "w2 answered nothing before: {report}");
    let lost_early = |request: &Request| request.start + request.latency < crashed;
    ensure!(!report.failed.iter().any(lost_early), "before the crash: {report}");
    ensure!(took < WITHDRAW_TIMEOUT, "withdrawn after {took:?}");
    ensure!(report.last_failure().is_none_or(|at| at < crashed + WITHDRAW_TIMEOUT), "{report}");
    Ok(())
}

fn a_dead_leader_is_replaced(c: &Cluster) -> Result<()> {
    let old = c.leader("m1")?;
    let (via, begin) = (if old == "m1" { "m2" } else { "m1" }, Instant::now());
    c.lab.end_daemon(&old, DaemonSignal::Kill)?;
    let replaced = eventually("another leader", SOON, || {
        ensure!(c.leader(via)? != old, "{old} still leads");
        Ok(())
    });
    println!("    another leader after {:?}", begin.elapsed());
    c.lab.start(&old)?;
    c.lab.start("w2")?;
    replaced?;
    c.wait_node(via, "w2", "Ready")
}
