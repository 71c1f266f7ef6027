//! A cluster whose level is held is upgraded under load, goes back to the last release, and is
//! upgraded again. It was formed under 0.4, so its nodes and its log are older than that release.

use std::{thread, time::Duration};

use anyhow::{Context as _, Result, ensure};
use mesh_lab::registry;
use serde_json::json;

use super::{
    cli::Cli,
    daemons::{self, MANAGERS, OWN_LEVEL, WORKER},
    ports::{self, Port},
    snapshot::Snapshot,
    workload::{FIELDS, RATE},
};
use crate::{
    cases::containers::push,
    cluster::{Cluster, WHOAMI},
    load::Load,
    released::Release,
};

const LAST: Release = Release::LAST;
/// Long enough for all nodes to report their levels, so that the leader would raise the store's.
const TIME_TO_RISE: Duration = Duration::from_secs(5);

pub(super) fn a_held_level_keeps_the_way_back(c: &Cluster) -> Result<()> {
    let old = Cli::released(c, LAST)?;
    let new = Cli::current(c);

    daemons::form_cluster(c, Release::V0_4)?;
    let first = Cli::released(c, Release::V0_4)?;
    first.ok("m1", "network create --driver overlay app")?;
    start_service(c, &first, "before", 8080)?;
    install_last_release(c)?;
    daemons::wait_level(c, LAST.level)?;

    // The managers of the last release store the hold, and other updates keep it.
    hold(&new)?;
    old.ok("m1", "swarm update --task-history-limit 4")?;
    c.docker("m1", "swarm update --task-history-limit 3")?.ok()?;

    ports::answer(c, &[Port::Everywhere(8080)])?;
    let load = Load::start(c, 8080, RATE)?;

    nodes().try_for_each(|node| daemons::upgrade(c, node))?;
    write_objects(c, &new)?;
    the_hold_is_kept(c, &new)?;

    let written = Snapshot::take(c, FIELDS, |_, _| true)?;
    install_last_release(c)?;
    start_service(c, &old, "after", 8082)?;
    ports::answer(c, &[8080, 8081, 8082].map(Port::Everywhere))?;
    written.is_preserved(c)?;
    let word = old.ok("m1", "task exec box.1 -- cat /run/secrets/word")?;
    ensure!(word == "sesame", "the container reads {word:?}");

    MANAGERS.into_iter().try_for_each(|node| daemons::upgrade(c, node))?;
    written.is_preserved(c)?;
    new.ok("m1", "swarm update --hold-level=false")?;
    the_level_stays(c).context("beside a worker of the last release")?;

    daemons::upgrade(c, WORKER)?;
    daemons::wait_level(c, OWN_LEVEL)?;
    a_late_hold_is_refused(c)?;

    let report = load.stop()?;
    println!("    {report}");
    report.none_failed()
}

fn nodes() -> impl Iterator<Item = &'static str> {
    MANAGERS.into_iter().chain([WORKER])
}

/// Installs the last release on one node after the other.
fn install_last_release(c: &Cluster) -> Result<()> {
    for node in nodes() {
        daemons::install(c, node, LAST)?;
        daemons::wait_active(c, node)?;
    }
    Ok(())
}

/// Holds the level, which the command must report as that of the last release.
fn hold(cli: &Cli<'_>) -> Result<()> {
    let Release { level, number, .. } = LAST;
    let printed = cli.ok("m1", "swarm update --hold-level")?;

    let expected = format!("held at level {level}: nodes can go back to {number}");
    ensure!(printed.contains(&expected), "it printed {printed:?}");
    Ok(())
}

/// Makes this build write what the last release must read: services, a secret and a container.
fn write_objects(c: &Cluster, cli: &Cli<'_>) -> Result<()> {
    start_service(c, cli, "during", 8081)?;

    cli.run("m1", "secret create word -", &[], "sesame")?.ok()?;
    registry::start(&c.lab)?;
    push(c, "busybox")?;

    let options = "--secret word --mount source=kept,target=/kept --stop-grace-period 1s";
    cli.ok("m1", &format!("service create --detach --name box {options} busybox sleep 1d"))?;
    c.wait_running("box", 1).map(drop)
}

/// All nodes run this build, so only the hold keeps the level down.
fn the_hold_is_kept(c: &Cluster, cli: &Cli<'_>) -> Result<()> {
    // An update without labels releases nothing.
    let version = &c.api("GET", "/swarm")?["Version"]["Index"];
    c.lab.call("m1", "POST", &format!("/swarm/update?version={version}"), Some(&json!({})))?;
    the_level_stays(c).context("while it is held")?;

    let status = c.meshctl("m1", "status")?.stdout;
    ensure!(status.contains("--hold-level=false"), "it does not show the hold: {status}");
    hold(cli)
}

fn the_level_stays(c: &Cluster) -> Result<()> {
    nodes().try_for_each(|node| c.wait_node("m1", node, "Ready"))?;
    thread::sleep(TIME_TO_RISE);

    let level = daemons::store_level(c)?;
    ensure!(level == LAST.level, "the level has risen to {level}");
    Ok(())
}

fn a_late_hold_is_refused(c: &Cluster) -> Result<()> {
    c.meshctl("m1", "swarm update --hold-level")?.refused(&["too late"])?;

    let status = c.meshctl("m1", "status")?.stdout;
    ensure!(!status.contains("--hold-level"), "the refused hold is set: {status}");
    Ok(())
}

/// Starts a service with a task on each node.
fn start_service(c: &Cluster, cli: &Cli<'_>, name: &str, port: u16) -> Result<()> {
    let create = "service create --detach --runtime process --mode global --network app";
    cli.ok("m1", &format!("{create} --name {name} --publish {port}:80 -- {WHOAMI}"))?;
    c.wait_running(name, nodes().count()).map(drop)
}
