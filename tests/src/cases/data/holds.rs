//! A task never runs on other data than it had, unless somebody has said so.

use std::{thread, time::Duration};

use anyhow::{Result, ensure};

use super::{
    ON_A_WORKER, needs_no_choice, operator::admin, other_worker, query, start_database,
    start_on_a_worker, survives,
};
use crate::{
    cases::{containers::push, join::join, shutdown::shut_down},
    cluster::{Cluster, SOON, eventually, list},
};

pub(super) fn rows_survive_a_crash_a_drain_and_a_reboot(c: &Cluster) -> Result<()> {
    start_database(c, "held")?;
    let home = c.wait_running("db", 1)?.remove(0).node;
    query(c, "checkpoint")?;

    survives(c, || while_off(c, &home, || waits(c, "db", &format!("{home}, which is down"))))?;

    let drained = drain_and_reboot(c, &home);
    admin(c, &format!("node update --availability active {home}"))?;
    drained?;

    survives(c, || admin(c, &format!("volume move --detach held {}", other_worker(&home))))?;
    needs_no_choice(c, "held")
}

fn drain_and_reboot(c: &Cluster, home: &str) -> Result<()> {
    let task = c.wait_running("db", 1)?.remove(0);
    let drain = c.meshctl("m1", &format!("node update --availability drain {home}"))?;
    ensure!(drain.status == 1, "{drain:?}");
    drain.refused(&["db (volume held)", "--move-volumes"])?;

    everyone_says(c, "db", &format!("on the drained node {home}"))?;
    ensure!(c.wait_running("db", 1)?[0].id == task.id, "the drain has replaced the task");

    survives(c, || {
        shut_down(c, home)?;
        while_off(c, home, || waits(c, "db", home))
    })
}

pub(super) fn a_blank_volume_holds_no_task(c: &Cluster) -> Result<()> {
    push(c, "busybox")?;
    let mounts = "--mount source=vacant,target=/data --mount source=stock,target=/bin";
    let create = format!("service create --detach --init --name blank {ON_A_WORKER} {mounts}");
    admin(c, &format!("{create} busybox sleep 1d"))?;
    let first = c.wait_running("blank", 1)?.remove(0).node;
    let second = other_worker(&first);

    are_blank(c, &first, &["stock", "vacant"])?;
    while_off(c, &first, || {
        eventually("the task to fail over", 3 * SOON, || {
            let tasks = c.running("blank")?;
            ensure!(tasks.iter().any(|task| task.node == second), "{tasks:?}");
            Ok(())
        })
    })?;
    are_blank(c, second, &["stock", "vacant"])?;

    c.wait_running("blank", 1)?;
    c.in_task("blank.1", &["touch", "/bin/own"])?.ok()?;
    are_blank(c, second, &["vacant"])?;
    let drain = c.meshctl("m1", &format!("node update --availability drain {second}"))?;
    admin(c, &format!("node update --availability active {second}"))?;
    drain.refused(&["blank (volume stock)"])?;

    needs_no_choice(c, "stock")?;
    needs_no_choice(c, "vacant")
}

/// The files arrive after the start, so only the reader's own node can tell of them.
pub(super) fn a_reader_waits_for_the_files_of_its_site(c: &Cluster) -> Result<()> {
    push(c, "busybox")?;
    let create = format!("service create --detach --init --name reader {ON_A_WORKER}");
    admin(c, &format!("{create} --mount source=pages,target=/site,readonly busybox sleep 1d"))?;
    let home = c.wait_running("reader", 1)?.remove(0).node;

    let upload = "run --rm --network none --volume pages:/site busybox touch /site/index";
    c.docker(&home, upload)?.ok()?;
    // The node looks at the volume twice a second.
    thread::sleep(Duration::from_secs(2));

    admin(c, &format!("node update --availability pause {home}"))?;
    let waited = admin(c, "service update --detach --force reader")
        .and_then(|()| waits(c, "reader", &format!("{home}, which is paused")));
    admin(c, &format!("node update --availability active {home}"))?;
    waited?;

    c.wait_running("reader", 1)?;
    c.in_task("reader.1", &["ls", "/site/index"])?.ok().map(drop)
}

pub(super) fn constraints_that_exclude_the_data_are_refused(c: &Cluster) -> Result<()> {
    let keeper = start_on_a_worker(c, "excluded", "")?;
    let target = other_worker(&keeper.home);
    let update = format!("service update -d --constraint-add node.hostname=={target} excluded");

    c.docker("m1", &update)?.refused(&[&format!("meshctl volume move excluded {target}")])?;
    admin(c, &format!("volume move excluded {target}"))?;
    c.docker("m1", &update)?.ok()?;
    keeper.runs_on(target, 3)
}

pub(super) fn a_task_waits_for_a_removed_node_until_its_data_is_given_up(
    c: &Cluster,
) -> Result<()> {
    let keeper = start_on_a_worker(c, "orphaned", "")?;
    let home = keeper.home.as_str();
    let token = c.meshctl("m1", "swarm join-token -q worker")?.ok()?;
    c.meshctl("m1", &format!("volume use --empty orphaned {home}"))?.refused(&["has files"])?;

    c.meshctl(home, "swarm leave")?.ok()?;
    admin(c, &format!("node rm --force {home}"))?;
    let given_up = waits(c, "orphaned", &format!("{home}, which was removed"))
        .and_then(|()| admin(c, &format!("volume use --empty --from {home} orphaned")))
        .and_then(|()| keeper.runs_on(other_worker(home), 1));
    join(c, home, &token)?.ok()?;
    c.wait_node("m1", home, "Ready")?;
    given_up
}

/// Cuts a node's power, and starts it again after `check`.
fn while_off(c: &Cluster, node: &str, check: impl FnOnce() -> Result<()>) -> Result<()> {
    c.lab.crash(node)?;
    let checked = check();

    c.lab.start(node)?;
    c.wait_node("m1", node, "Ready")?;
    checked
}

/// Waits until a service is said to wait for a node, and checks that it runs nowhere else.
fn waits(c: &Cluster, service: &str, node: &str) -> Result<()> {
    everyone_says(c, service, &format!("waits for its data on node {node}"))?;

    let tasks = c.tasks(service)?;
    let has_started = tasks.iter().any(|task| task.desired == "running" && task.state == "running");
    ensure!(!has_started, "{tasks:?}");
    Ok(())
}

fn everyone_says(c: &Cluster, service: &str, text: &str) -> Result<()> {
    eventually(&format!("the words `{text}`"), 3 * SOON, || {
        let outputs = [
            c.docker("m1", &format!("service ps --no-trunc {service}"))?,
            c.meshctl("m1", "status")?,
            c.meshctl("m1", &format!("service why {service}"))?,
        ];
        for output in outputs {
            ensure!(output.stdout.contains(text) || output.stderr.contains(text), "{output:?}");
        }
        Ok(())
    })
}

/// Waits until exactly these of the volumes of the service `blank` are recorded as blank on a node.
fn are_blank(c: &Cluster, node: &str, volumes: &[&str]) -> Result<()> {
    eventually(&format!("{volumes:?} to be blank on {node}"), SOON, || {
        let all = c.api("GET", &format!("/mesh/volumes?recorded=true&node={node}"))?;
        let own = list(&all["Copies"]).iter().filter(|copy| copy["Services"][0] == "blank");
        let blank = own.filter(|copy| copy["Blank"] == true).map(|copy| copy["Name"].as_str());

        ensure!(blank.flatten().eq(volumes.iter().copied()), "{all}");
        Ok(())
    })
}
