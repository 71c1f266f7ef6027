//! Workers spread their sessions over the managers, and keep them with few heartbeats.

use std::fs;

use anyhow::{Context, Result, ensure};
use mesh_lab::DaemonSignal;

use super::group;
use crate::cluster::{Cluster, SOON, eventually};

group!("sessions": a_metered_worker_returns_to_its_manager_and_stays_ready);

/// The manager of the last session that w1 has logged.
fn manager_of_worker(c: &Cluster) -> Result<String> {
    let log = fs::read_to_string(c.lab.places().log("w1"))?;
    let (_, last) = log.rsplit_once(" session address=192.0.2.1").context("no session")?;
    Ok(format!("m{}", last.chars().next().context("a truncated log line")?))
}

/// How many lines of these nodes' logs have all the `words`.
fn count_lines(c: &Cluster, nodes: &[&str], words: &[&str]) -> Result<usize> {
    let mut count = 0;
    for node in nodes {
        let log = fs::read_to_string(c.lab.places().log(node))?;
        count += log.lines().filter(|line| words.iter().all(|word| line.contains(word))).count();
    }
    Ok(count)
}

fn a_metered_worker_returns_to_its_manager_and_stays_ready(c: &Cluster) -> Result<()> {
    super::availability::wait_three_voters(c)?;
    c.meshctl("m1", "node update --label-add mesh.metered=true w1")?.ok()?;
    let returned = restart_first_manager(c);
    c.meshctl("m1", "node update --label-rm mesh.metered w1")?.ok()?;
    returned
}

fn restart_first_manager(c: &Cluster) -> Result<()> {
    // A daemon begins with its first choice.
    let sessions = || count_lines(c, &["w1"], &[" session address="]);
    c.lab.end_daemon("w1", DaemonSignal::Kill)?;
    let before = sessions()?;
    c.lab.start("w1")?;
    eventually("a new session", SOON, || {
        ensure!(sessions()? > before, "there is none");
        Ok(())
    })?;
    let first = manager_of_worker(c)?;

    c.lab.end_daemon(&first, DaemonSignal::Kill)?;
    let left = eventually("w1 to turn to another manager", SOON, || {
        ensure!(manager_of_worker(c)? != first, "it is with {first}");
        Ok(())
    });
    c.lab.start(&first)?;
    left?;
    c.wait_node(&first, "w1", "Ready")?;

    let (id, _) = c.node_names()?.into_iter().find(|(_, name)| name == "w1").context("no w1")?;
    let changes = || count_lines(c, &["m1", "m2", "m3"], &["node state", &id]);
    let before = changes()?;
    eventually("w1 to return", SOON * 4, || {
        ensure!(manager_of_worker(c)? == first, "it is not with {first}");
        Ok(())
    })?;
    ensure!(changes()? == before, "w1 did not stay Ready");
    Ok(())
}
