//! Where a task with a volume starts, and which copies a prune keeps.

use std::{collections::BTreeSet, fs, os::unix::net::UnixListener, path::PathBuf};

use anyhow::{Result, ensure};
use mesh_lab::DaemonSignal;
use serde_json::Value;

use super::{
    ON_A_WORKER, TMPFS, needs_no_choice,
    operator::{PRUNE_ALL, admin, offers_choice, scale_to_zero, undecided},
    other_worker, start_on_a_worker,
};
use crate::{
    cases::{containers::push, join::join, shutdown::shut_down},
    cluster::{Cluster, SOON, eventually, field, list},
};

pub(super) fn a_task_returns_after_scale_0_and_removal(c: &Cluster) -> Result<()> {
    let keeper = start_on_a_worker(c, "returning", "")?;
    keeper.crowd_home()?;

    scale_to_zero(c, "returning")?;
    prune_keeps(c, &keeper.home, "returning")?;
    c.scale("returning", 1)?;
    keeper.runs_on(&keeper.home, 2)?;

    admin(c, "service rm returning")?;
    eventually("the name to be free", SOON, || keeper.create(ON_A_WORKER))?;
    keeper.runs_on(&keeper.home, 3)?;
    needs_no_choice(c, "returning")
}

/// Spreading alone would pick the same worker both times.
pub(super) fn a_volume_that_a_container_has_filled_is_found(c: &Cluster) -> Result<()> {
    push(c, "busybox")?;

    for node in ["w2", "w1"] {
        let mount = format!("--mount source=filled-{node},target=/data busybox");
        c.docker(node, &format!("run --rm --network none {mount} touch /data/rows"))?.ok()?;

        admin(
            c,
            &format!("service create -d --init --name {node} {ON_A_WORKER} {mount} sleep 1d"),
        )?;
        c.wait_running(node, 1)?;
        c.in_task(&format!("{node}.1"), &["ls", "/data/rows"])?.ok()?;
        scale_to_zero(c, node)?;
    }
    Ok(())
}

pub(super) fn two_copies_are_kept_until_one_is_chosen(c: &Cluster) -> Result<()> {
    let keeper = start_on_a_worker(c, "forked", "--label mesh.volumes=any")?;
    let old = keeper.home.as_str();
    let new = other_worker(old);
    keeper.sh("touch /data/original")?;

    let drain = c.meshctl("m1", &format!("node update --availability drain {old}"))?;
    ensure!(drain.status == 0 && drain.stderr.contains("forked"), "no warning: {drain:?}");
    keeper.runs_on(new, 1)?;
    admin(c, &format!("node update --availability active {old}"))?;
    for line in ["status", "doctor service forked"] {
        eventually("both copies", SOON, || offers_choice(c, line, "forked", &[old, new]))?;
    }

    scale_to_zero(c, "forked")?;
    prune_keeps(c, old, "forked")?;
    prune_keeps(c, new, "forked")?;
    c.scale("forked", 1)?;
    keeper.runs_on(new, 2)?;

    admin(c, &format!("volume use --detach forked {old}"))?;
    keeper.runs_on(old, 2)?;
    keeper.sh("test -e /data/original")?;
    needs_no_choice(c, "forked")?;

    // The choice has deleted nothing, but now a prune may.
    scale_to_zero(c, "forked")?;
    let pruned = prune_once_unused(c, new, "forked")?;
    ensure!(list(&pruned["VolumesDeleted"]).iter().any(|name| name == "forked"), "{pruned}");
    prune_keeps(c, old, "forked")
}

/// The node stays off until the managers have given it up, as in most real reboots.
pub(super) fn a_task_waits_for_its_rebooting_node(c: &Cluster) -> Result<()> {
    let keeper = start_on_a_worker(c, "rebooting", "")?;
    let home = keeper.home.as_str();

    shut_down(c, home)?;
    c.lab.crash(home)?;
    let given_up = eventually("the node to be lost", 2 * SOON, || {
        let node = c.api("GET", &format!("/nodes/{home}"))?;
        ensure!(node["Status"]["State"] == "down", "{}", node["Status"]);
        ensure!(node["Status"]["Message"].to_string().contains("(lost"), "{}", node["Status"]);
        Ok(())
    });
    c.lab.start(home)?;
    given_up?;

    keeper.runs_on(home, 2)?;
    needs_no_choice(c, "rebooting")
}

/// Only the node can see what these mounts are. A task with data would wait for a paused node.
pub(super) fn a_socket_and_a_tmpfs_volume_hold_no_task(c: &Cluster) -> Result<()> {
    push(c, "busybox")?;
    let socket = c.lab.places().state.join("control").display().to_string();
    let _listener = UnixListener::bind(&socket)?;
    for node in ["w1", "w2"] {
        c.docker(node, &format!("volume create {TMPFS} scratch"))?.ok()?;
    }

    let mounts =
        format!("--mount type=bind,src={socket},dst=/control --mount src=scratch,dst=/data");
    let create = format!("service create --detach --init --name free {ON_A_WORKER} {mounts}");
    admin(c, &format!("{create} busybox sleep 1d"))?;
    let first = c.wait_running("free", 1)?.remove(0);

    admin(c, &format!("node update --availability pause {}", first.node))?;
    admin(c, "service update --detach --force free")?;
    c.wait_replaced("free", 1, &BTreeSet::from([first.id]), SOON)?;
    let second = c.wait_running("free", 1)?.remove(0);
    ensure!(second.node != first.node, "it stays on {}", first.node);
    admin(c, &format!("node update --availability active {}", first.node))?;

    needs_no_choice(c, "scratch")?;
    needs_no_choice(c, &socket)
}

pub(super) fn a_prune_keeps_a_volume_with_options(c: &Cluster) -> Result<()> {
    c.docker("w1", &format!("volume create {TMPFS} --label pruned mounted"))?.ok()?;
    c.docker("w1", "volume create --label pruned plain")?.ok()?;

    c.meshctl("w1", "volume prune --all --force")?.ok()?;

    let left = c.docker("w1", "volume ls --quiet --filter label=pruned")?.ok()?;
    ensure!(left == "mounted", "{left:?} is left");
    Ok(())
}

pub(super) fn a_prune_keeps_what_was_written_after_a_move(c: &Cluster) -> Result<()> {
    for (volume, is_written) in [("untouched", false), ("touched", true)] {
        let keeper = start_on_a_worker(c, volume, "")?;
        let home = keeper.home.as_str();
        admin(c, &format!("volume move {volume} {}", other_worker(home)))?;

        let old_copy = c.lab.call(home, "GET", &format!("/volumes/{volume}"), None)?;
        let directory = PathBuf::from(field(&old_copy, "Mountpoint")?);
        if is_written {
            fs::write(directory.join("upload"), "from a cron job")?;
        }

        // The ended task holds the old copy for as long as the service lists it.
        admin(c, &format!("service rm {volume}"))?;
        let pruned = prune_once_unused(c, home, volume)?;
        ensure!(directory.exists() == is_written, "the prune of {volume}: {pruned}");
    }
    Ok(())
}

fn prune_keeps(c: &Cluster, node: &str, volume: &str) -> Result<()> {
    let pruned = prune_once_unused(c, node, volume)?;
    ensure!(pruned["VolumesKept"][volume].is_string(), "the prune on {node}: {pruned}");

    c.lab.call(node, "GET", &format!("/volumes/{volume}"), None).map(drop)
}

/// Waits until no task protects a volume, and then prunes its node.
fn prune_once_unused(c: &Cluster, node: &str, volume: &str) -> Result<Value> {
    eventually(&format!("{volume} to be unused on {node}"), SOON, || {
        let unused = c.meshctl(node, "volume ls --quiet --filter dangling=true")?.ok()?;
        ensure!(unused.lines().any(|name| name == volume), "only {unused:?} are");
        Ok(())
    })?;

    c.lab.call(node, "POST", PRUNE_ALL, None)
}

pub(super) fn a_silent_node_is_searched_when_it_returns(c: &Cluster) -> Result<()> {
    push(c, "busybox")?;
    c.docker("w2", "run --rm --network none --volume hidden:/data busybox touch /data/rows")?
        .ok()?;
    admin(c, "node update --availability pause w2")?;
    c.lab.end_daemon("w2", DaemonSignal::Stop)?;

    let status = start_on_a_worker(c, "hidden", "").and_then(|_| c.meshctl("m1", "status"));
    c.lab.start("w2")?;
    c.wait_node("m1", "w2", "Ready")?;
    admin(c, "node update --availability active w2")?;
    let status = status?.stdout;
    ensure!(status.contains("w2 did not say whether it has files in volume hidden"), "{status}");

    eventually("both copies", SOON, || {
        let nodes = undecided(c, "hidden")?;
        ensure!(nodes.len() == 2, "{nodes:?}");
        Ok(())
    })?;
    admin(c, "volume use hidden w2")?;
    c.in_task("hidden.1", &["ls", "/data/rows"])?.ok().map(drop)
}

pub(super) fn a_home_that_joins_again_is_found(c: &Cluster) -> Result<()> {
    let keeper = start_on_a_worker(c, "rejoined", "")?;
    let home = keeper.home.as_str();
    scale_to_zero(c, "rejoined")?;

    let token = c.meshctl("m1", "swarm join-token -q worker")?.ok()?;
    c.meshctl(home, "swarm leave")?.ok()?;
    admin(c, &format!("node rm --force {home}"))?;
    join(c, home, &token)?.ok()?;
    eventually("the home to be found", SOON, || {
        let all = c.api("GET", "/mesh/volumes?recorded=true")?;
        ensure!(list(&all["Copies"]).iter().any(|copy| copy["Name"] == "rejoined"), "{all}");
        Ok(())
    })?;

    keeper.crowd_home()?;
    c.scale("rejoined", 1)?;
    keeper.runs_on(home, 2)?;
    needs_no_choice(c, "rejoined")
}
