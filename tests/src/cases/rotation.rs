//! Rotates network keys while a node is unreachable, or while the leader dies. Connected nodes lose
//! no packets, and the unreachable node recovers by itself.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use mesh_lab::DaemonSignal;

use super::{
    encryption::{connected, epoch, epoch_in, epoch_via, path, paths_via, tasks_on_each_node},
    group,
    restart::netns,
};
use crate::{
    cluster::{Cluster, SOON, Task, eventually, promptly},
    prober::Prober,
};

group!("rotation": a_partitioned_node_recovers_by_itself, a_node_without_its_daemon_loses_no_packet,
    a_rotation_survives_the_leaders_death);

/// The node that misses the rotation.
const ABSENT: &str = "w2";
/// Two nodes that stay connected.
const CONNECTED: [&str; 2] = ["m2", "w1"];
/// The time allowed, on a busy machine, from the node's return until packets pass again.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(10);

fn rotate(c: &Cluster, via: &str) -> Result<()> {
    c.meshctl(via, "network rotate-keys -d app")?.ok().map(drop)
}

/// Waits until the keys between two nodes have an epoch above `old_epoch`, in both directions.
fn wait_rekeyed(c: &Cluster, via: &str, pair: [&str; 2], old_epoch: u64) -> Result<()> {
    let [one, other] = pair;
    eventually(&format!("new keys of {one} and {other}"), SOON, || {
        let reports = paths_via(c, via)?;
        for (from, to) in [(one, other), (other, one)] {
            let now = epoch_in(&reports, from, to)?;
            ensure!(now > old_epoch, "{from} still sends to {to} with the keys of epoch {now}");
        }
        Ok(())
    })
}

fn pings(c: &Cluster, from: &Task, address: &str) -> Result<Prober> {
    Prober::ping(&netns(c, from)?, address)
}

/// A node is partitioned during key rotations, and must get new keys when it returns. It must never
/// fall back to plaintext, which the lab's underlay capture would detect.
fn a_partitioned_node_recovers_by_itself(c: &Cluster) -> Result<()> {
    let tasks = tasks_on_each_node(c, "")?;
    let [one, other] = CONNECTED;
    let (from, _, near) = connected(c, &tasks, one, other)?;
    let (_, _, far) = connected(c, &tasks, one, ABSENT)?;
    let probes = pings(c, &from, &near)?;
    let old = epoch(c, one, ABSENT)?;
    let nodes = c.lab.nodes().into_iter().map(|node| node.name);
    let (cut, rest): (Vec<_>, Vec<_>) = nodes.partition(|name| name == ABSENT);
    c.lab.partition(&[cut, rest], false)?;
    let result = rotate_during_partition(c, &from, &far);
    c.lab.heal()?;
    let healed = Instant::now();
    result?;
    promptly(&format!("{ABSENT} to be back"), SOON, || {
        c.in_task(&from.id, &["ping", "-c1", "-W1", &far])?.ok()?;
        let now = epoch(c, one, ABSENT)?;
        ensure!(now > old, "the key epoch is still {now}");
        Ok(())
    })?;
    let took = healed.elapsed();
    println!("    {ABSENT} is back after {took:.1?}; {} pings of others", probes.stop()?);
    ensure!(took < RECOVERY_TIMEOUT, "{ABSENT} is back after {took:?}");
    Ok(())
}

/// Rotates the keys twice while [`ABSENT`] is partitioned. `far` is the address of that node's
/// task.
fn rotate_during_partition(c: &Cluster, from: &Task, far: &str) -> Result<()> {
    eventually(&format!("the path to {ABSENT} to be silent"), SOON, || {
        let path = path(c, CONNECTED[0], ABSENT)?;
        ensure!(path["State"] == "silent", "{path}");
        Ok(())
    })?;
    for _ in 0..2 {
        let before = epoch(c, CONNECTED[0], CONNECTED[1])?;
        rotate(c, "m1")?;
        wait_rekeyed(c, "m1", CONNECTED, before)?;
    }
    let result = c.in_task(&from.id, &["ping", "-c3", "-i0.1", "-W1", far])?;
    ensure!(result.status != 0, "a node that is cut off answers");
    Ok(())
}

/// The keys are rotated while one node's daemon is down. That node's packets must keep passing:
/// with the old keys while the daemon is down, and with new keys after it returns.
fn a_node_without_its_daemon_loses_no_packet(c: &Cluster) -> Result<()> {
    let tasks = tasks_on_each_node(c, "")?;
    let [one, other] = CONNECTED;
    let (from, _, near) = connected(c, &tasks, one, other)?;
    let (_, _, far) = connected(c, &tasks, one, ABSENT)?;
    let probes = [pings(c, &from, &near)?, pings(c, &from, &far)?];
    let old = epoch(c, one, ABSENT)?;
    c.lab.end_daemon(ABSENT, DaemonSignal::Kill)?;
    let before = epoch(c, one, other)?;
    let result = rotate(c, "m1").and_then(|()| wait_rekeyed(c, "m1", CONNECTED, before));
    c.lab.start(ABSENT)?;
    let begin = Instant::now();
    result?;
    wait_rekeyed(c, "m1", [one, ABSENT], old)?;
    let took = begin.elapsed();
    println!("    new keys {took:.1?} after {ABSENT} is back");
    for pings in probes {
        pings.stop()?;
    }
    Ok(())
}

/// A key rotation must finish although the leader dies. The request is in the store, so the next
/// leader has it, and the nodes negotiate the new keys among themselves.
fn a_rotation_survives_the_leaders_death(c: &Cluster) -> Result<()> {
    let tasks = tasks_on_each_node(c, "")?;
    let leader = c.leader("m1")?;
    let others: Vec<_> =
        c.lab.nodes().into_iter().map(|node| node.name).filter(|name| *name != leader).collect();
    let via = others.iter().find(|name| name.starts_with('m')).context("no other manager")?;
    let [one, other] = ["w1", "w2"];
    let (from, _, near) = connected(c, &tasks, one, other)?;
    let (_, _, at_leader) = connected(c, &tasks, one, &leader)?;
    let probes = [pings(c, &from, &near)?, pings(c, &from, &at_leader)?];
    let old = [epoch_via(c, via, one, other)?, epoch_via(c, via, one, &leader)?];
    rotate(c, &leader)?;
    c.lab.end_daemon(&leader, DaemonSignal::Kill)?;
    let led = eventually("another leader", SOON, || {
        let now = c.leader(via)?;
        ensure!(now != leader, "the leader is still {now}");
        Ok(())
    });
    let result = led.and_then(|()| wait_rekeyed(c, via, [one, other], old[0]));
    c.lab.start(&leader)?;
    result?;
    for pair in others.iter().flat_map(|a| others.iter().map(move |b| [a.as_str(), b.as_str()])) {
        if pair[0] < pair[1] {
            wait_rekeyed(c, via, pair, 1)?;
        }
    }
    wait_rekeyed(c, via, [one, &leader], old[1])?;
    for pings in probes {
        pings.stop()?;
    }
    c.wait_node(via, &leader, "Ready")
}
