//! A cluster of the first release is upgraded node by node under load, directly to this build. The
//! first release has no containers, so its tasks are processes.

use anyhow::{Context as _, Result, ensure};

use super::{
    cli::Cli,
    daemons::{self, WORKER},
    snapshot::{Fields, Snapshot},
    workload::RATE,
};
use crate::{
    cases::{
        cni,
        doctor::{check_rows, doctor},
        restart::netns,
    },
    cluster::{Cluster, SOON, WHOAMI, eventually, list},
    load::Load,
    prober::{Probe, Prober},
    released::Release,
};

/// A service with a constraint that the first release does not know.
const NEW: &str = "--name labelled --constraint engine.labels.disk==ssd --network app";
/// The first release treats this template as plain text.
const TEMPLATE: &str = "{{.Node.Hostname}}";

const FIELDS: &Fields = &[
    ("/swarm", &["/JoinTokens", "/TLSInfo"]),
    ("/nodes", &["/Spec", "/Status/Addr"]),
    ("/networks", &["/Name", "/Labels", "/IPAM"]),
    ("/services", &["/Spec/Name", "/Spec/Labels", "/Endpoint"]),
    ("/tasks", &["/NodeID", "/NetworksAttachments/0/Addresses", "/Status"]),
];

pub(super) fn from_the_first_release(c: &Cluster) -> Result<()> {
    daemons::form_cluster(c, Release::V0_1)?;
    let old = Cli::released(c, Release::V0_1)?;
    old.ok("m1", &format!("node update --label-add zone=a {WORKER}"))?;
    old.ok("m1", "network create --driver overlay --label tier=front app")?;
    let web = "--name web --mode global --label a=b --network app --publish 8080:80";
    let create = "service create --detach --runtime process";
    old.ok("m1", &format!("{create} {web} --env TEXT={TEMPLATE} -- {WHOAMI}"))?;
    let tasks = c.wait_running("web", 4)?;
    for node in c.lab.nodes() {
        let url = format!("http://{}:8080/", node.address);
        eventually("the port to answer", SOON, || c.fetch("client", &url))?;
    }
    let before = Snapshot::take(c, FIELDS, |_, _| true)?;
    let load = Load::start(c, 8080, RATE)?;

    daemons::upgrade(c, "m2", Release::V0_1)?;
    daemons::upgrade(c, "m3", Release::V0_1)?;
    c.meshctl("m2", &format!("{create} {NEW} -- sleep infinity"))?
        .refused(&["`engine.labels`", "upgrade meshd on all managers"])?;
    diagnostics_name_the_old_nodes(c)?;
    daemons::upgrade(c, "m1", Release::V0_1)?;
    cni::beside_an_old_node(c)?;
    let task = tasks.iter().find(|task| task.node == WORKER).context("no task on the worker")?;
    let lookups = Prober::start(&netns(c, task)?, Probe::Lookup("web".into()))?;
    daemons::upgrade_worker(c, Release::V0_1)?;
    println!("    {} lookups", lookups.stop()?);
    new_constraint_works(c)?;

    let report = load.stop()?;
    println!("    {report}");
    report.none_failed()?;
    before.is_preserved(c)?;
    old.ok("m1", "service ps web")?;
    old_behaviour_stays_and_is_named(c)?;
    daemons::downgrade_a_manager(c, Release::V0_1)
}

/// m1 and w1 still run the first release. `service lb`, `doctor` and `trace` must say that these
/// nodes are too old.
fn diagnostics_name_the_old_nodes(c: &Cluster) -> Result<()> {
    eventually("only the old nodes to go uncounted", SOON, || {
        let warning = c.meshctl("m2", "service lb web")?.stderr;
        let expected = |nodes| {
            format!("warning: the flows of {nodes} are not counted: meshd is too old there\n")
        };
        ensure!(["m1, w1", "w1, m1"].map(expected).contains(&warning), "{warning}");
        Ok(())
    })?;
    eventually("the doctor to skip the old node and its calls", SOON, || {
        let skipped = [("node skipped  -> m1", "too old"), ("port skipped m1 -> ", "too old")];
        let (rows, _) = doctor(c, "m2", "")?;
        check_rows(&rows, &skipped)?;
        check_rows(&rows, &[("node ok  -> m3", "")])?;
        // `doctor` makes each node call the next node's published port, in an order that differs
        // from cluster to cluster. So an upgraded node may have called either m1 or w1.
        check_rows(&rows, &[("port ok", "m1:8080/tcp")])
            .or_else(|_| check_rows(&rows, &[("port ok", "w1:8080/tcp")]))
    })?;
    c.meshctl("m1", "doctor")?.refused(&["too old for the doctor"])?;
    c.meshctl("m1", "trace m3 web")?.refused(&["too old to trace"])?;
    // Every node that takes part in a trace has to load the tracing BPF programs. To keep that to a
    // few nodes, trace only pings from one machine to another.
    c.meshctl("m2", "trace m1 198.51.100.7")?.refused(&["node m1", "too old to trace"])?;
    eventually("an upgraded node to trace", SOON, || c.meshctl("m2", "trace m3 m1")?.ok()).map(drop)
}

fn new_constraint_works(c: &Cluster) -> Result<()> {
    c.service(NEW, "sleep infinity")?;
    eventually("all nodes to report their labels", SOON, || {
        for node in list(&c.api("GET", "/nodes")?) {
            let labels = &node["Description"]["Engine"]["Labels"];
            ensure!(labels["disk"] == "ssd", "{node} has other labels");
        }
        Ok(())
    })
}

/// An upgrade must preserve two behaviours of the first release. Published ports stay closed on a
/// node's second interface, and a template in an existing service stays plain text. `status` must
/// report both.
fn old_behaviour_stays_and_is_named(c: &Cluster) -> Result<()> {
    eventually("status to name both", SOON, || {
        let status = c.meshctl("m1", "status")?.stdout;
        let has_line =
            |who, what| status.lines().any(|line| line.contains(who) && line.contains(what));
        ensure!(has_line("w1", "`publish_on`") && has_line("web", "as it is written"), "{status}");
        Ok(())
    })?;
    eventually("the first link", SOON, || c.fetch("client", "http://192.0.2.21:8080/"))?;
    ensure!(c.fetch("client", "http://203.0.113.21:8080/").is_err(), "the second link answers");
    let old = c.wait_running("web", 4)?.remove(0);
    c.meshctl("m1", &format!("node update --availability drain {}", old.node))?.ok()?;
    c.wait_running("web", 3)?;
    c.meshctl("m1", &format!("node update --availability active {}", old.node))?.ok()?;
    for task in c.wait_running("web", 4)?.iter().filter(|task| task.node == old.node) {
        let text = c.task_sh(&task.id, "echo $TEXT")?;
        ensure!(text == TEMPLATE, "a new task has {text}");
    }
    Ok(())
}
