//! Rotates network keys while a node is unreachable, or while the leader dies. Connected nodes lose
//! no packets, and the unreachable node recovers by itself.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use mesh_lab::DaemonSignal;

use super::{
    group,
    restart::netns,
    sealed::{connected, epoch, epoch_by, epoch_in, on_each, path, paths_by},
};
use crate::{
    asks::Asks,
    cluster::{Cluster, SOON, Task, eventually},
};

group!("rotation": who_was_cut_off_comes_back_by_itself, whose_daemon_was_away_loses_nothing,
    a_leader_ends_half_way);

/// The node that misses the rotation.
const AWAY: &str = "w2";
/// Two nodes that stay connected.
const HERE: [&str; 2] = ["m2", "w1"];
/// The time allowed, on a busy machine, from the node's return until packets pass again.
const BACK: Duration = Duration::from_secs(10);

fn rotate(c: &Cluster, ask: &str) -> Result<()> {
    c.meshctl(ask, "network rotate-keys -d app")?.ok().map(drop)
}

/// Waits until the keys between two nodes have an epoch above `than`, in both directions.
fn replaced(c: &Cluster, ask: &str, pair: [&str; 2], than: u64) -> Result<()> {
    let [one, other] = pair;
    eventually(&format!("new keys of {one} and {other}"), SOON, || {
        let told = paths_by(c, ask)?;
        for (from, to) in [(one, other), (other, one)] {
            let now = epoch_in(&told, from, to)?;
            ensure!(now > than, "{from} still sends {to} by the keys of epoch {now}");
        }
        Ok(())
    })
}

fn pings(c: &Cluster, from: &Task, address: &str) -> Result<Asks> {
    Asks::ping(&netns(c, from)?, address)
}

/// Encryption must fail closed. The plan's packet capture checks throughout that no task traffic is
/// sent unencrypted.
fn who_was_cut_off_comes_back_by_itself(c: &Cluster) -> Result<()> {
    let tasks = on_each(c, "")?;
    let [one, other] = HERE;
    let (from, _, near) = connected(c, &tasks, one, other)?;
    let (_, _, far) = connected(c, &tasks, one, AWAY)?;
    let going = pings(c, &from, &near)?;
    let old = epoch(c, one, AWAY)?;
    let nodes = c.lab.nodes().into_iter().map(|node| node.name);
    let (cut, rest): (Vec<_>, Vec<_>) = nodes.partition(|name| name == AWAY);
    c.lab.partition(&[cut, rest], false)?;
    let tried = without(c, &from, &far);
    c.lab.heal()?;
    let healed = Instant::now();
    tried?;
    eventually(&format!("{AWAY} to be back"), SOON, || {
        c.in_task(&from.id, &["ping", "-c1", "-W1", &far])?.ok()?;
        let now = epoch(c, one, AWAY)?;
        ensure!(now > old, "by the keys of epoch {now}");
        Ok(())
    })?;
    let took = healed.elapsed();
    println!("    {AWAY} is back after {took:.1?}; {} pings of others", going.stop()?);
    ensure!(took < BACK, "{AWAY} is back after {took:?}");
    Ok(())
}

/// Rotates the keys twice while [`AWAY`], whose task has the address `far`, is partitioned.
fn without(c: &Cluster, from: &Task, far: &str) -> Result<()> {
    eventually(&format!("{AWAY} to be missed"), SOON, || {
        let path = path(c, HERE[0], AWAY)?;
        ensure!(path["State"] == "silent", "{path}");
        Ok(())
    })?;
    for _ in 0..2 {
        let before = epoch(c, HERE[0], HERE[1])?;
        rotate(c, "m1")?;
        replaced(c, "m1", HERE, before)?;
    }
    let ran = c.in_task(&from.id, &["ping", "-c3", "-i0.1", "-W1", far])?;
    ensure!(ran.status != 0, "a node that is cut off answers");
    Ok(())
}

/// Packets keep passing with the old keys while the daemon is down, and with new keys after it
/// returns.
fn whose_daemon_was_away_loses_nothing(c: &Cluster) -> Result<()> {
    let tasks = on_each(c, "")?;
    let [one, other] = HERE;
    let (from, _, near) = connected(c, &tasks, one, other)?;
    let (_, _, far) = connected(c, &tasks, one, AWAY)?;
    let going = [pings(c, &from, &near)?, pings(c, &from, &far)?];
    let old = epoch(c, one, AWAY)?;
    c.lab.end_daemon(AWAY, DaemonSignal::Kill)?;
    let before = epoch(c, one, other)?;
    let tried = rotate(c, "m1").and_then(|()| replaced(c, "m1", HERE, before));
    c.lab.start(AWAY)?;
    let begin = Instant::now();
    tried?;
    replaced(c, "m1", [one, AWAY], old)?;
    let took = begin.elapsed();
    println!("    new keys {took:.1?} after {AWAY} is back");
    for pings in going {
        pings.stop()?;
    }
    Ok(())
}

/// The rotation request is in the store, so the next leader has it. The nodes agree on the new keys
/// among themselves.
fn a_leader_ends_half_way(c: &Cluster) -> Result<()> {
    let tasks = on_each(c, "")?;
    let leader = c.leader("m1")?;
    let others: Vec<_> =
        c.lab.nodes().into_iter().map(|node| node.name).filter(|name| *name != leader).collect();
    let ask = others.iter().find(|name| name.starts_with('m')).context("no other manager")?;
    let [one, other] = ["w1", "w2"];
    let (from, _, near) = connected(c, &tasks, one, other)?;
    let (_, _, at_leader) = connected(c, &tasks, one, &leader)?;
    let going = [pings(c, &from, &near)?, pings(c, &from, &at_leader)?];
    let old = [epoch_by(c, ask, one, other)?, epoch_by(c, ask, one, &leader)?];
    rotate(c, &leader)?;
    c.lab.end_daemon(&leader, DaemonSignal::Kill)?;
    let led = eventually("another leader", SOON, || {
        let now = c.leader(ask)?;
        ensure!(now != leader, "it is still {now}");
        Ok(())
    });
    let tried = led.and_then(|()| replaced(c, ask, [one, other], old[0]));
    c.lab.start(&leader)?;
    tried?;
    for pair in others.iter().flat_map(|a| others.iter().map(move |b| [a.as_str(), b.as_str()])) {
        if pair[0] < pair[1] {
            replaced(c, ask, pair, 1)?;
        }
    }
    replaced(c, ask, [one, &leader], old[1])?;
    for pings in going {
        pings.stop()?;
    }
    c.wait_node(ask, &leader, "Ready")
}
