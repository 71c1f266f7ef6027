//! A cluster whose level is held is upgraded, goes back to the last release, and is upgraded again.

use std::{thread, time::Duration};

use anyhow::{Result, ensure};
use mesh_lab::{DaemonSignal, registry};
use serde_json::json;

use super::{
    cli::Cli,
    daemons::{self, MANAGERS, WORKER},
    ports::{self, Port},
    snapshot::Snapshot,
    workload::FIELDS,
};
use crate::{
    cases::containers::push,
    cluster::{Cluster, WHOAMI},
    released::Release,
};

const FROM: Release = Release::LAST;
/// Long enough for all managers to report their levels, so that the leader would raise the store's.
const TIME_TO_RISE: Duration = Duration::from_secs(3);

pub(super) fn a_held_level_keeps_the_way_back(c: &Cluster) -> Result<()> {
    daemons::form_cluster(c, FROM)?;
    let old = Cli::released(c, FROM)?;
    let new = Cli::current(c);
    old.ok("m1", "network create --driver overlay app")?;
    start_service(c, &old, "before", 8080)?;

    // The old managers store the hold, and clients that do not know it keep it.
    hold(&new, FROM.level)?;
    old.ok("m1", "swarm update --task-history-limit 4")?;
    c.docker("m1", "swarm update --task-history-limit 3")?.ok()?;

    upgrade_all(c)?;
    new.run("m1", "secret create word -", &[], "sesame")?.ok()?;
    start_service(c, &new, "during", 8081)?;
    registry::start(&c.lab)?;
    push(c, "busybox")?;
    let options = "--secret word --mount source=kept,target=/kept --stop-grace-period 1s";
    new.ok("m1", &format!("service create --detach --name box {options} busybox sleep 1d"))?;
    c.wait_running("box", 1)?;

    let dotted = "--name mq --hostname mq1.mq.test --network app --replicas 0 busybox";
    let printed = c.meshctl("m1", &format!("service create --detach {dotted}"))?.stderr;
    ensure!(printed.contains("cannot resolve the host name"), "it printed {printed:?}");

    // An update without labels releases nothing.
    let version = &c.api("GET", "/swarm")?["Version"]["Index"];
    c.lab.call("m1", "POST", &format!("/swarm/update?version={version}"), Some(&json!({})))?;

    thread::sleep(TIME_TO_RISE);
    let status = c.meshctl("m1", "status")?.stdout;
    ensure!(status.contains("--hold-level=false"), "it does not show the hold: {status}");
    hold(&new, FROM.level)?;
    let level = daemons::store_level(c)?;
    ensure!(level == FROM.level, "a backup has level {level}");

    let written = Snapshot::take(c, FIELDS, |_, _| true)?;
    for node in nodes() {
        daemons::install(c, node, FROM)?;
        daemons::wait_active(c, node)?;
    }
    start_service(c, &old, "after", 8082)?;
    ports::answer_as_under(c, FROM, &[8080, 8081, 8082].map(Port::Everywhere))?;
    written.is_preserved(c)?;
    let word = old.ok("m1", "task exec box.1 -- cat /run/secrets/word")?;
    ensure!(word == "sesame", "the container reads {word:?}");

    upgrade_all(c)?;
    written.is_preserved(c)?;
    new.ok("m1", "swarm update --hold-level=false")?;
    daemons::wait_own_level(c)?;

    let late = c.meshctl("m1", "swarm update --hold-level")?;
    ensure!(late.stderr.contains("too late"), "it printed {:?}", late.stdout);
    ensure!(late.ok().is_err(), "a hold that keeps no way back has succeeded");

    let status = c.meshctl("m1", "status")?.stdout;
    ensure!(!status.contains("--hold-level"), "the refused hold is set: {status}");
    Ok(())
}

fn nodes() -> impl Iterator<Item = &'static str> {
    MANAGERS.into_iter().chain([WORKER])
}

fn upgrade_all(c: &Cluster) -> Result<()> {
    nodes().try_for_each(|node| c.lab.end_daemon(node, DaemonSignal::Stop))?;
    nodes().try_for_each(|node| daemons::install_current(c, node, FROM))?;
    nodes().try_for_each(|node| daemons::wait_active(c, node))
}

/// Holds the level, which the command must report as `level`.
fn hold(cli: &Cli<'_>, level: u8) -> Result<()> {
    let printed = cli.ok("m1", "swarm update --hold-level")?;
    let expected = format!("held at level {level}: nodes can go back to 0.{level},");
    ensure!(printed.contains(&expected), "it printed {printed:?}");
    Ok(())
}

/// Starts a service with a task on each node.
fn start_service(c: &Cluster, cli: &Cli<'_>, name: &str, port: u16) -> Result<()> {
    let create = "service create --detach --runtime process --mode global --network app";
    cli.ok("m1", &format!("{create} --name {name} --publish {port}:80 -- {WHOAMI}"))?;
    c.wait_running(name, nodes().count()).map(drop)
}
