//! Releases that are too old to run beside this build. Their clusters start under it if all nodes
//! are upgraded, and a node that is left behind loses no task. The lab has a manager and a worker.

use std::{collections::BTreeSet, thread, time::Duration};

use anyhow::{Result, ensure};

use super::{
    cli::Cli,
    daemons::{self, OWN_LEVEL, WORKER},
    group,
    snapshot::{Fields, Snapshot},
    workload::task_ids,
};
use crate::{
    cluster::{Cluster, SOON, WHOAMI, eventually},
    released::{self, Release},
};

group!("upgrade": a_stopped_cluster_of_0_1_starts_whole, a_worker_of_0_4_keeps_its_tasks,
    a_node_of_0_4_cannot_join);

const CREATE: &str = "service create --detach --runtime process --name web --publish 8080:80";
/// The port of `web` on the worker's uplink, and on its second link.
const UPLINK_URL: &str = "http://192.0.2.21:8080/";
const SECOND_LINK_URL: &str = "http://203.0.113.21:8080/";

/// In a service that 0.1 has created, this template is plain text.
const TEMPLATE: &str = "{{.Node.Hostname}}";
const RESCHEDULE_AFTER: Duration = Duration::from_secs(5);
const TOO_OLD: &str = "is too old";

/// The fields that 0.1 shows.
const FIELDS: &Fields = &[
    ("/swarm", &["/JoinTokens", "/TLSInfo"]),
    ("/nodes", &["/Spec", "/Status/Addr"]),
    ("/networks", &["/Name", "/Labels", "/IPAM"]),
    ("/services", &["/Spec/Name", "/Spec/Labels", "/Endpoint"]),
    ("/tasks", &["/NodeID", "/NetworksAttachments/0/Addresses", "/Status"]),
];

fn a_stopped_cluster_of_0_1_starts_whole(c: &Cluster) -> Result<()> {
    daemons::form_cluster(c, Release::V0_1)?;
    let old = Cli::released(c, Release::V0_1)?;
    old.ok("m1", &format!("node update --label-add zone=a {WORKER}"))?;
    old.ok("m1", "network create --driver overlay --label tier=front app")?;

    let options = format!("--mode global --label a=b --network app --env TEXT={TEMPLATE}");
    old.ok("m1", &format!("{CREATE} {options} -- {WHOAMI}"))?;
    c.wait_running("web", 2)?;
    wait_answer(c)?;
    let before = Snapshot::take(c, FIELDS, |_, _| true)?;

    daemons::upgrade_while_stopped(c)?;
    daemons::wait_level(c, OWN_LEVEL)?;
    before.is_preserved(c)?;

    c.meshctl("m1", &format!("node update --availability drain {WORKER}"))?.ok()?;
    c.wait_running("web", 1)?;
    c.meshctl("m1", &format!("node update --availability active {WORKER}"))?.ok()?;
    for task in c.wait_running("web", 2)? {
        let text = c.task_sh(&task.id, "echo $TEXT")?;
        ensure!(text == TEMPLATE, "the task on {} has {text}", task.node);
    }

    wait_answer(c)?;
    ensure!(c.fetch("client", SECOND_LINK_URL).is_err(), "the upgrade has opened the second link");
    Ok(())
}

/// The package would refuse this upgrade of the manager, but the programs can be copied by hand.
fn a_worker_of_0_4_keeps_its_tasks(c: &Cluster) -> Result<()> {
    daemons::form_cluster(c, Release::V0_4)?;
    let old = Cli::released(c, Release::V0_4)?;
    old.ok("m1", &format!("swarm update --reschedule-after {}s", RESCHEDULE_AFTER.as_secs()))?;

    // The task starts on the worker, and no constraint keeps it there.
    old.ok("m1", "node update --availability pause m1")?;
    old.ok("m1", &format!("{CREATE} -- {WHOAMI}"))?;
    let task = c.wait_running("web", 1)?.remove(0).id;
    old.ok("m1", "node update --availability active m1")?;

    daemons::upgrade(c, "m1")?;
    daemons::wait_level(c, Release::LAST.level)?;
    wait_named_as_too_old(c, true)?;
    wait_answer(c)?;

    // Nothing must happen, so there is no condition to wait for.
    thread::sleep(RESCHEDULE_AFTER * 3);
    is_the_only_task(c, &task)?;

    daemons::upgrade(c, WORKER)?;
    c.wait_node("m1", WORKER, "Ready")?;
    daemons::wait_level(c, OWN_LEVEL)?;
    wait_named_as_too_old(c, false)?;
    wait_answer(c)?;
    is_the_only_task(c, &task)?;

    c.service(&format!("--name new --constraint node.hostname=={WORKER}"), WHOAMI)?;
    c.wait_running("new", 1).map(drop)
}

fn a_node_of_0_4_cannot_join(c: &Cluster) -> Result<()> {
    released::program(Release::V0_4, "meshd")?;
    for node in ["m1", WORKER] {
        daemons::wipe(c, node)?;
        daemons::boot_empty(c, node)?;
    }
    daemons::install_current(c, "m1")?;
    daemons::install(c, WORKER, Release::V0_4)?;

    let manager = c.lab.member("m1")?.address;
    c.meshctl("m1", &format!("swarm init --advertise-addr {manager}"))?.ok()?;

    let old = Cli::released(c, Release::V0_4)?;
    for role in ["worker", "manager"] {
        let token = c.meshctl("m1", &format!("swarm join-token -q {role}"))?.ok()?;
        let join = format!("swarm join --token {token} {manager}:2377");
        old.run(WORKER, &join, &[], "")?.refused(&[TOO_OLD])?;
    }

    let names = c.node_names()?;
    ensure!(names.len() == 1, "the cluster lists {names:?}");
    Ok(())
}

fn wait_answer(c: &Cluster) -> Result<()> {
    eventually("the worker's port to answer", SOON, || c.fetch("client", UPLINK_URL)).map(drop)
}

/// Waits until `status` names the worker as too old, or until it no longer does.
fn wait_named_as_too_old(c: &Cluster, expected: bool) -> Result<()> {
    eventually("the warning to follow the worker's release", SOON, || {
        let status = c.meshctl("m1", "status")?.stdout;
        let is_named = status.lines().any(|line| line.contains(WORKER) && line.contains(TOO_OLD));
        ensure!(is_named == expected, "{status}");
        Ok(())
    })
}

/// Checks that this task of `web` runs, and that the service has never had another.
fn is_the_only_task(c: &Cluster, task: &str) -> Result<()> {
    let all = task_ids(c, "web")?;
    ensure!(all == BTreeSet::from([task.to_owned()]), "the task was replaced: {all:?}");

    c.wait_running("web", 1).map(drop)
}
