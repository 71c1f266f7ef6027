//! Outbound rules with DNS names, whose addresses come from the lab's DNS server.

use std::slice;

use anyhow::{Result, ensure};
use mesh_lab::{
    DaemonSignal,
    topology::{CLIENT, CLIENT6},
};

use super::steps::{IDLE, are_denied, become_denied, update};
use crate::{
    cases::ipv6::{from_task, start},
    cluster::{Cluster, SOON, eventually},
    dialer::Dialer,
};

const NODE: &str = "w2";

/// Resolves `name` from the dialer's network namespace, and checks that the answer is the dialer's
/// destination address. Uses `nsenter`, so it also works while the daemon is down.
fn resolve(c: &Cluster, dialer: &Dialer, name: &str) -> Result<()> {
    let kind = if dialer.to.is_ipv4() { "A" } else { "AAAA" };
    let enter = format!("--net={}", dialer.from.display());
    let dig = ["nsenter", &enter, "dig", "+short", "+tries=1", "@127.0.0.11", name, kind];
    let answer = c.on(NODE, &dig)?.ok()?;
    ensure!(answer == dialer.to.ip().to_string(), "{name} is {answer:?}");
    Ok(())
}

pub(super) fn a_name_is_allowed_without_the_daemon(c: &Cluster) -> Result<()> {
    c.network_via("meshctl", "--ipv6 app")?;
    let options = "--network app --allow-to v4only.example.test:7,v6only.example.test:7";
    let task = start(c, ("fetcher", NODE), options, IDLE)?;
    let echo4 = from_task(c, &task, CLIENT.into(), 7)?;
    let echo6 = from_task(c, &task, CLIENT6.into(), 7)?;
    let http = from_task(c, &task, CLIENT.into(), 80)?;

    resolve(c, &echo4, "v4only.example.test")?;
    let held = echo4.connect()?;
    // A name that no rule mentions still resolves, but the lookup must not allow connections to its
    // address.
    resolve(c, &echo6, "www.example.test")?;

    c.lab.end_daemon(NODE, DaemonSignal::Kill)?;
    are_denied(&[echo6.clone(), http.clone()])?;
    resolve(c, &echo6, "v6only.example.test")?;
    echo6.connect()?.echo()?;
    held.echo()?;

    c.lab.start(NODE)?;
    resolve(c, &echo4, "www.example.test")?;
    eventually("the daemon to adopt its task", SOON, || c.in_task(&task.id, &["true"])?.ok())?;
    are_denied(slice::from_ref(&http))?;
    echo4.connect()?.echo()?;
    echo6.connect()?.echo()?;
    held.echo()?;

    update(c, "fetcher", "--label-add mesh.allow-to=*.example.test:80")?;
    become_denied(&[echo4, echo6])?;
    held.gets_reset()?;
    c.fetch_in_task(&task.id, "http://www.example.test/").map(drop)
}
