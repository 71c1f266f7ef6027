//! Clusters whose nodes are not on one flat LAN: behind routers, 1:1 NAT, a VPN or home routers.
//! How a node is connected is called its shape.

pub mod homes;
pub mod mixed;
pub mod underlay;
pub mod uniform;

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use mesh_lab::topology::CLIENT;
use serde_json::Value;

use super::{doctor::doctor, encryption::path};
use crate::cluster::{Cluster, SOON, Task, eventually, field, host_of, list};

/// Phrases from the warnings that `status` gives for a cluster with fewer than three managers.
/// These warnings are expected here.
const FEW_MANAGERS: [&str; 2] = ["no margin", "use an odd number"];

fn task_on<'a>(tasks: &'a [Task], node: &str) -> Result<&'a Task> {
    tasks.iter().find(|task| task.node == node).with_context(|| format!("no task on {node}"))
}

fn address_in<'a>(task: &'a Task, network: &str) -> Result<&'a String> {
    task.addresses.get(network).with_context(|| format!("{} is not on {network}", task.name))
}

/// Waits until one task can download a response of many full-size packets from another task.
fn reaches(c: &Cluster, from: &Task, to: &Task, network: &str) -> Result<()> {
    let url = format!("http://{}/?size=200KB", address_in(to, network)?);
    let curl = ["curl", "-sSf", "-m", "3", "-o", "/dev/null", "-w", "%{size_download}", &url];
    eventually(&format!("{} to reach {} on {network}", from.node, to.node), SOON, || {
        let size: u64 = c.in_task(&from.id, &curl)?.ok()?.parse()?;
        ensure!(size >= 200_000, "received {size} bytes");
        Ok(())
    })
}

/// Checks [`reaches`] for every pair of tasks, in both directions.
fn all_reach_all(c: &Cluster, tasks: &[Task], network: &str) -> Result<()> {
    for from in tasks {
        let mut others = tasks.iter().filter(|to| to.id != from.id);
        others.try_for_each(|to| reaches(c, from, to, network))?;
    }
    Ok(())
}

/// Waits until the external client's requests to `port` on the node `through` have been answered by
/// a task on each of `nodes`. Every task must see the client's own address.
fn serves(c: &Cluster, through: &str, port: u16, nodes: &[&str]) -> Result<()> {
    let url = format!("http://{}:{port}/", c.lab.node(through)?.address);
    let mut clients = BTreeMap::new();
    eventually(&format!("answers of {nodes:?} at {url}"), SOON, || {
        let answer = c.fetch("client", &url)?;
        clients.insert(field(&answer, "node")?, field(&answer, "client")?);
        ensure!(nodes.iter().all(|node| clients.contains_key(*node)), "only {clients:?}");
        Ok(())
    })?;
    for (node, client) in &clients {
        ensure!(host_of(client)? == CLIENT.to_string(), "the task on {node} sees {client}");
    }
    Ok(())
}

/// Waits until `network stats` shows the path between two nodes as up. Returns the node that relays
/// their packets, or `None` if the path is direct.
fn relay_of(c: &Cluster, from: &str, to: &str) -> Result<Option<String>> {
    eventually(&format!("the path from {from} to {to} to be up"), SOON, || {
        let path = path(c, from, to)?;
        ensure!(path["State"] == "up", "{path}");
        (path["Route"] != "direct").then(|| field(&path, "Relay")).transpose()
    })
}

/// Waits until `network stats` shows that neither of two nodes uses a relay to reach the other.
fn is_direct(c: &Cluster, a: &str, b: &str) -> Result<()> {
    eventually(&format!("{a} and {b} to talk directly"), SOON, || {
        let relays = [relay_of(c, a, b)?, relay_of(c, b, a)?];
        ensure!(relays == [None, None], "their relays are {relays:?}");
        Ok(())
    })
}

/// Waits until neither `status` nor `doctor` finds anything wrong.
fn wait_healthy(c: &Cluster) -> Result<()> {
    eventually("`status` to have no warning", SOON, || {
        let status: Value = serde_json::from_str(&c.meshctl("m1", "status --format json")?.ok()?)?;
        let mut warnings = list(&status["Warnings"]).iter().filter_map(Value::as_str);
        let is_expected = |warning: &str| FEW_MANAGERS.iter().any(|words| warning.contains(words));
        ensure!(warnings.all(is_expected), "{:#}", status["Warnings"]);
        Ok(())
    })?;
    eventually("`doctor` to find nothing", SOON, || {
        let (rows, status) = doctor(c, "m1", "")?;
        let is_wrong = |row: &String| matches!(row.split(' ').nth(1), Some("failed" | "warning"));
        ensure!(status == 0 && !rows.iter().any(is_wrong), "{}", rows.join("\n"));
        Ok(())
    })
}
