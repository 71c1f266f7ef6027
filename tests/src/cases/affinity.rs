//! Client affinity, and the preference for backends near the caller. The services use round robin,
//! which never picks a backend twice in a row, so a repeat shows the feature at work. These cases
//! need a lab with the nodes `m1`, `w1` and `w2`.

use std::{collections::BTreeSet, net::Ipv4Addr, thread, time::Duration};

use anyhow::{Context, Result, ensure};

use super::{
    availability::{ids, pause},
    balance::{ECHO, dialer, sources},
    group,
    ipv6::from_task,
};
use crate::{
    cluster::{Cluster, SOON, WHOAMI, eventually},
    dialer::Dialer,
    runner::in_vm,
};

group!("affinity": a_client_keeps_its_backend, near_backends_come_first);

/// Changes the service's labels with Docker's CLI, or with `meshctl` in a virtual machine, which
/// lacks Docker's CLI.
fn relabel(c: &Cluster, flag: &str, label: &str) -> Result<()> {
    let program = if in_vm() { "meshctl" } else { "docker" };
    c.client(program, "m1", &["service", "update", "--detach", flag, label, "web"])?.ok().map(drop)
}

/// Opens six connections and returns the names of the tasks that answered.
fn tasks_at(dialer: &Dialer) -> Result<BTreeSet<String>> {
    Ok(dialer.answers(6)?.into_iter().collect())
}

fn a_client_keeps_its_backend(c: &Cluster) -> Result<()> {
    c.network_via("meshctl", "--ipv6 app")?;
    let options = format!("--replicas 3 -p {ECHO}:7 --lb round-robin --lb-affinity client-ip");
    c.service(&format!("--name web --network app {options}"), WHOAMI)?;
    let (tasks, before) = (c.wait_running("web", 3)?, ids(c, "web")?);
    let published = c.lab.addresses(&c.lab.node("w1")?);
    let mut dialers: Vec<_> =
        published.into_iter().map(|address| Dialer::outside(c, address, ECHO)).collect();
    for vip in c.vips("web", "app")? {
        dialers.push(from_task(c, &tasks[0], vip, 7)?);
    }
    let backends = || dialers.iter().map(tasks_at).collect::<Result<Vec<_>>>();
    let first = eventually("answers", SOON, backends)?;
    ensure!(first.iter().all(|tasks| tasks.len() == 1), "{dialers:?} lead to {first:?}");

    c.scale("web", 5)?;
    new_clients_reach_new_tasks(c)?;
    ensure!(backends()? == first, "after scaling, {:?} answer in place of {first:?}", backends()?);

    c.meshctl("m1", "service update --detach --lb-affinity-timeout 1s web")?.ok()?;
    eventually("an idle client to be forgotten", SOON, || {
        thread::sleep(Duration::from_millis(1200));
        let task = dialers[0].connect()?.close()?;
        ensure!(!first[0].contains(&task), "the client still reaches {task}");
        Ok(())
    })?;
    relabel(c, "--label-rm", "mesh.lb-affinity")?;
    for dialer in &dialers {
        eventually(&format!("all tasks to answer {dialer}"), SOON, || {
            let tasks = tasks_at(dialer)?;
            ensure!(tasks.len() == 5, "only {tasks:?} answer");
            Ok(())
        })?;
    }
    ensure!(ids(c, "web")?.is_superset(&before), "tasks were replaced");
    Ok(())
}

/// Waits until `w1` sends a connection to one of the newly added tasks, `web.4` or `web.5`. Each
/// attempt uses new source addresses, which have no affinity yet.
fn new_clients_reach_new_tasks(c: &Cluster) -> Result<()> {
    let dialer = dialer(c, "w1")?;
    let reached = sources(c)?.chunks(4).find_map(|sources| {
        let connect = |source: Ipv4Addr| {
            dialer.connect_from((source, 0).into()).ok().map(|connection| connection.task)
        };
        let new = sources.iter().copied().filter_map(connect).find(|task| task.as_str() > "web.3");
        if new.is_none() {
            pause();
        }
        new
    });
    reached.map(drop).context("no new client reaches a new task")
}

fn near_backends_come_first(c: &Cluster) -> Result<()> {
    let options = format!("-p {ECHO}:7 --lb round-robin --lb-prefer node");
    c.service(
        &format!("--name web --mode global --constraint node.role==worker {options}"),
        WHOAMI,
    )?;
    c.wait_running("web", 2)?;
    let before = ids(c, "web")?;
    let wait_backends = |node: &str, expected: &[&str]| {
        let dialer = dialer(c, node)?;
        eventually(&format!("{node} to choose the tasks on {expected:?}"), SOON, || {
            let nodes: BTreeSet<_> =
                dialer.connect_many(4)?.into_iter().map(|connection| connection.node).collect();
            ensure!(nodes.iter().map(String::as_str).eq(expected.iter().copied()), "{nodes:?}");
            Ok(())
        })
    };
    // m1 has no local task, so it prefers no backend.
    wait_backends("m1", &["w1", "w2"])?;
    wait_backends("w1", &["w1"])?;
    wait_backends("w2", &["w2"])?;

    let label = |node: &str, change: &str| {
        c.meshctl("m1", &format!("node update {change} {node}"))?.ok().map(drop)
    };
    for (node, zone) in [("m1", "a"), ("w1", "a"), ("w2", "b")] {
        label(node, &format!("--label-add zone={zone}"))?;
    }
    relabel(c, "--label-add", "mesh.lb-prefer=label:zone")?;
    wait_backends("m1", &["w1"])?;
    label("m1", "--label-add zone=b")?;
    wait_backends("m1", &["w2"])?;
    ensure!(ids(c, "web")? == before, "tasks were replaced");
    c.meshctl("m1", "service update --detach --constraint-add node.hostname!=w2 web")?.ok()?;
    wait_backends("m1", &["w1"])?;
    ["m1", "w1", "w2"].into_iter().try_for_each(|node| label(node, "--label-rm zone"))
}
