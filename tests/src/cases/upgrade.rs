//! A cluster of the last release is upgraded: node by node under load, and all at once. What it had
//! it still has, and what is new works as soon as every manager understands it. In a lab without a
//! cluster, of three managers and a worker.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, ensure};
use mesh_lab::DaemonSignal;
use serde_json::{Value, json};

use super::{
    doctor::{doctor, has},
    group,
    restart::{netns, resolver},
};
use crate::{
    asks::{Asks, Question},
    cluster::{Cluster, SOON, WHOAMI, eventually, field, list},
    load::{Load, RATE},
    released,
    runner::Skipped,
};

group!("upgrade": node_by_node_under_load, the_resolver_is_replaced_and_no_lookup_lost,
    attachments_work_beside_an_old_node, all_at_once);

/// The release to come from. Every one whose state can be opened has had this test.
const RELEASE: &str = "b079404";
/// What the first release does not know.
const NEW: &str = "--name new --constraint engine.labels.disk==ssd --network app";
/// Plain text to the first release.
const TEMPLATE: &str = "{{.Node.Hostname}}";

/// A cluster of the last release with something in it. Without that release it is no test.
fn begin(c: &Cluster) -> Result<PathBuf> {
    let old = released::meshd(RELEASE)?.ok_or_else(|| {
        Skipped(format!(
            "no meshd of release {RELEASE} here; `cargo xtask nightly upgrade` builds and tests it"
        ))
    })?;
    for node in c.lab.nodes() {
        let info = c.lab.call(&node.name, "GET", "/info", None)?;
        if field(&info["Swarm"], "LocalNodeState")? != "inactive" {
            c.meshctl(&node.name, "swarm leave --force")?.ok()?;
        }
        c.lab.replace_daemon(&node.name, &old, &[])?;
    }
    c.lab.form_cluster(&|_| {})?;
    c.meshctl("m1", "node update --label-add zone=a w1")?.ok()?;
    c.network("app --label tier=front")?;
    let web = "--name web --mode global --label a=b --network app --publish 8080:80";
    c.service(&format!("{web} --env TEXT={TEMPLATE}"), WHOAMI)?;
    Ok(old)
}

/// All that users and their tasks rely on.
fn known(c: &Cluster) -> Result<Value> {
    let all = |path: &str, what: fn(&Value) -> Value| -> Result<Vec<Value>> {
        let mut found: Vec<Value> = list(&c.api("GET", path)?).iter().map(what).collect();
        found.sort_by_key(Value::to_string);
        Ok(found)
    };
    let swarm = c.api("GET", "/swarm")?;
    Ok(json!({
        "cluster": [swarm["ID"], swarm["JoinTokens"], swarm["TLSInfo"]],
        "nodes": all("/nodes", |n| json!([n["ID"], n["Spec"], n["Status"]["Addr"]]))?,
        "networks": all("/networks", |n| json!([n["Id"], n["Name"], n["Labels"], n["IPAM"]]))?,
        "services": all("/services", |s| {
            json!([s["ID"], s["Spec"]["Name"], s["Spec"]["Labels"], s["Endpoint"]])
        })?,
        "tasks": all("/tasks", |t| {
            json!([t["ID"], t["NodeID"], t["NetworksAttachments"][0]["Addresses"], t["Status"]])
        })?,
    }))
}

/// Starts the meshd under test on a node, and waits until it has a say again.
fn upgrade(c: &Cluster, node: &str) -> Result<()> {
    let new = c.lab.meshctl().with_file_name("meshd");
    c.lab.replace_daemon(node, &new, &["--engine-labels", "disk=ssd"])?;
    let manages = node.starts_with('m');
    eventually(&format!("{node} to be back"), SOON, || {
        let path = if manages { "/nodes" } else { "/info" };
        c.lab.call(node, "GET", path, None).map(drop)
    })
}

/// What is new is there, on its own.
fn new_works(c: &Cluster) -> Result<()> {
    eventually("the cluster to know all that this version does", SOON, || {
        c.create(&NEW.split(' ').collect::<Vec<_>>(), &["sleep", "infinity"])
    })?;
    c.wait_running("new", 1)?;
    for node in list(&c.api("GET", "/nodes")?) {
        let labels = &node["Description"]["Engine"]["Labels"];
        ensure!(labels["disk"] == "ssd", "{node} has other labels");
    }
    let all = list(&c.api("GET", "/tasks")?).len();
    c.meshctl("m1", "service rm new")?.ok()?;
    eventually("its task to go", SOON, || {
        ensure!(list(&c.api("GET", "/tasks")?).len() < all, "it is still there");
        Ok(())
    })
}

fn node_by_node_under_load(c: &Cluster) -> Result<()> {
    begin(c)?;
    let before = known(c)?;
    let load = Load::start(c, 8080, RATE)?;
    for node in ["m2", "w1", "m3"] {
        upgrade(c, node)?;
    }
    let early = format!("service create --detach --runtime process {NEW} -- sleep infinity");
    c.meshctl("m2", &early)?.refused(&["`engine.labels`", "upgrade meshd on all managers"])?;
    eventually("the old node alone to go uncounted", SOON, || {
        let said = c.meshctl("m2", "service lb web")?.stderr;
        ensure!(
            said.trim() == "warning: the flows of m1 are not counted: meshd is too old there",
            "{said}"
        );
        Ok(())
    })?;
    eventually("the doctor to skip the old node and its calls", SOON, || {
        let skipped = [("node skipped  -> m1", "too old"), ("port skipped m1 -> ", "too old")];
        let (rows, _) = doctor(c, "m2", "")?;
        has(&rows, &skipped)?;
        has(&rows, &[("node ok  -> w1", ""), ("port ok", "m1:8080/tcp")])
    })?;
    c.meshctl("m1", "doctor")?.refused(&["too old for the doctor"])?;
    c.meshctl("m1", "trace w1 web")?.refused(&["too old to trace"])?;
    // Pings, which few nodes take part in: each that does loads programs beside the load.
    c.meshctl("m2", "trace m1 198.51.100.7")?.refused(&["node m1", "too old to trace"])?;
    eventually("an upgraded node to trace", SOON, || c.meshctl("m2", "trace w1 m1")?.ok())?;
    upgrade(c, "m1")?;
    new_works(c)?;
    let report = load.stop()?;
    println!("    {report}");
    report.none_failed()?;
    same(&before, &known(c)?)
}

fn the_resolver_is_replaced_and_no_lookup_lost(c: &Cluster) -> Result<()> {
    let old = begin(c)?;
    let runs = |program: &Path| -> Result<String> {
        let pid = resolver(c)?;
        let found = fs::read_link(format!("/proc/{pid}/exe"))?;
        ensure!(found == program.canonicalize()?, "it runs {}", found.display());
        Ok(pid)
    };
    // The count is zero while the daemon is not connected, and begins anew with each resolver.
    let answers = || {
        eventually("the resolver to answer", SOON, || {
            ensure!(c.counter("w1", "dns_queries")? > 0, "it has counted nothing");
            Ok(())
        })
    };
    let tasks = c.wait_running("web", 4)?;
    let task = tasks.iter().find(|task| task.node == "w1").context("no task on w1")?;
    let lookups = Asks::start(&netns(c, task)?, Question::Lookup("web".into()))?;
    runs(&old)?;
    upgrade(c, "w1")?;
    let new = c.lab.meshctl().with_file_name("meshd");
    let successor = eventually("a resolver of this build", SOON, || runs(&new))?;
    answers()?;
    upgrade(c, "w1")?;
    answers()?;
    println!("    {} lookups", lookups.stop()?);
    ensure!(resolver(c)? == successor, "a restart of the same build replaced the resolver");
    Ok(())
}

fn attachments_work_beside_an_old_node(c: &Cluster) -> Result<()> {
    begin(c)?;
    for node in ["m2", "m3", "m1"] {
        upgrade(c, node)?;
    }
    super::cni::beside_an_old_node(c)
}

fn all_at_once(c: &Cluster) -> Result<()> {
    let old = begin(c)?;
    let before = known(c)?;
    for node in c.lab.nodes() {
        c.lab.end_daemon(&node.name, DaemonSignal::Stop)?;
    }
    for node in c.lab.nodes() {
        let new = c.lab.meshctl().with_file_name("meshd");
        c.lab.replace_daemon(&node.name, &new, &["--engine-labels", "disk=ssd"])?;
    }
    new_works(c)?;
    same(&before, &known(c)?)?;
    old_behaviour_stays_and_is_named(c)?;
    there_is_no_way_back(c, &old)
}

/// An upgrade opens no port on another link, and fills in no template.
fn old_behaviour_stays_and_is_named(c: &Cluster) -> Result<()> {
    eventually("status to name both", SOON, || {
        let status = c.meshctl("m1", "status")?.stdout;
        let says = |who, what| status.lines().any(|line| line.contains(who) && line.contains(what));
        ensure!(says("w1", "`publish_on`") && says("web", "as it is written"), "{status}");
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

/// The last release would drop what it does not know, so it must not take part any more. Nothing is
/// lost by trying.
fn there_is_no_way_back(c: &Cluster, old: &Path) -> Result<()> {
    c.lab.replace_daemon("m3", old, &[])?;
    eventually("m3 to stay out", SOON, || {
        let swarm = c.lab.call("m3", "GET", "/info", None)?["Swarm"].clone();
        ensure!(swarm["LocalNodeState"] == "error", "{swarm}");
        Ok(())
    })?;
    upgrade(c, "m3")?;
    c.wait_node("m1", "m3", "Reachable")
}

fn same(before: &Value, after: &Value) -> Result<()> {
    ensure!(before == after, "before the upgrade: {before:#}\nafter it: {after:#}");
    Ok(())
}
