//! Which workloads the rules apply to, as services, tasks and attachments come and go.

use std::{
    collections::BTreeSet,
    io::ErrorKind,
    net::{SocketAddr, UdpSocket},
};

use anyhow::{Context, Result, ensure};
use mesh_lab::{Lab, topology::CLIENT};
use serde_json::{Value, json};

use super::steps::{IDLE, are_denied, become_allowed, become_denied, to_vips, update};
use crate::{
    cases::{
        cni::{Container, address, check_success},
        ipv6::{answered, from_task, start},
        restart::netns,
    },
    cluster::{Cluster, SOON, WHOAMI, eventually, list},
    dialer::Dialer,
};

/// Policy rules must also match services that are created after the rules.
pub(super) fn rules_follow_services(c: &Cluster) -> Result<()> {
    c.network("app")?;
    let rules = "--allow-from stack=crew:7,label=role=backup:7";
    start(c, ("vault", "w1"), &format!("--network app {rules}"), WHOAMI)?;
    let in_stack = "--network app --label com.docker.stack.namespace=crew";
    let member = start(c, ("crew_one", "m1"), in_stack, IDLE)?;
    let copier = start(c, ("copier", "w1"), "--network app --label role=backup", IDLE)?;
    let by_label = to_vips(c, &copier, "vault", 7)?;
    become_allowed(&to_vips(c, &member, "vault", 7)?)?;
    become_allowed(&by_label)?;

    let held = by_label.iter().map(answered).collect::<Result<Vec<_>>>()?;
    update(c, "copier", "--label-add role=retired")?;
    become_denied(&[by_label, to_vips(c, &member, "vault", 80)?].concat())?;
    held.iter().try_for_each(|connection| connection.gets_reset())?;

    // Scaling up must add no entries to `POLICY_RULES`. Check for a subset rather than equality,
    // because the node may still be deleting rule sets that the earlier updates replaced.
    let before = rule_entries(c, "w1")?;
    c.scale("vault", 2)?;
    for task in c.scale("crew_one", 3)? {
        become_allowed(&to_vips(c, &task, "vault", 7)?)?;
    }
    let after = rule_entries(c, "w1")?;
    ensure!(
        after.is_subset(&before),
        "scaling added {:?}",
        Vec::from_iter(after.difference(&before))
    );
    Ok(())
}

/// Returns the keys of all entries in a node's `POLICY_RULES` map.
fn rule_entries(c: &Cluster, node: &str) -> Result<BTreeSet<String>> {
    let pins = c.lab.places().pins_of(node);
    let dump = format!("bpftool -j map dump pinned {}/v*/maps/POLICY_RULES", pins.display());
    let entries: Value = serde_json::from_str(&c.on(node, &["sh", "-c", &dump])?.ok()?)?;
    ensure!(!list(&entries).is_empty(), "{node} has no rules: {entries}");
    Ok(list(&entries).iter().map(|entry| entry["key"].to_string()).collect())
}

/// The rules must apply from a task's first packet. Each new task immediately sends two forbidden
/// datagrams, which must not arrive. Then it opens an allowed connection, and sends an allowed
/// datagram to signal that it got a reply.
pub(super) fn a_first_packet_is_filtered(c: &Cluster) -> Result<()> {
    c.network("app")?;
    let sink = start(c, ("sink", "w1"), "--network app", IDLE)?;
    let address = sink.addresses_on("app")?[0];
    let inside = Lab::inside_netns(&netns(c, &sink)?, || Ok(UdpSocket::bind((address, 0))?))?;
    let bind_outside = || c.lab.inside("client", || Ok(UdpSocket::bind((CLIENT, 0))?));
    let (outside, reports) = (bind_outside()?, bind_outside()?);
    let file = |socket: &UdpSocket| {
        socket.local_addr().map(|to| format!("/dev/udp/{}/{}", to.ip(), to.port()))
    };
    let script = format!(
        "echo >{} && echo >{} && read </dev/tcp/{CLIENT}/7 && echo >{}; exec {IDLE}",
        file(&inside)?,
        file(&outside)?,
        file(&reports)?
    );
    let rules = format!("{CLIENT}:7, {}/udp", reports.local_addr()?);
    let options = ["--name", "eager", "--mode", "global", "--network", "app", "--allow-to", &rules];
    c.service_args(&options, &["bash", "-c", &script])?;
    reports.set_read_timeout(Some(SOON))?;
    for _ in c.lab.nodes() {
        reports.recv(&mut [0]).context("a new task's allowed connection got no reply")?;
    }
    let denied = c.meshctl("m1", "flows --denied --format {{.Port}} eager")?.ok()?;
    for forbidden in [inside, outside] {
        forbidden.set_nonblocking(true)?;
        let received = forbidden.recv_from(&mut [0]).map_err(|error| error.kind());
        ensure!(received == Err(ErrorKind::WouldBlock), "{forbidden:?} received {received:?}");
        let port = format!("{}/udp", forbidden.local_addr()?.port());
        ensure!(denied.contains(&port), "{port} is not among the denied: {denied}");
    }
    Ok(())
}

/// On a network labelled `mesh.policy=deny`, services and containers without rules of their own
/// must have their connections denied. They talk to the service `hub`, whose rules allow
/// everything, so only the label can cause a denial.
pub(super) fn a_network_closes_its_members(c: &Cluster) -> Result<()> {
    c.network("--attachable --label mesh.policy=deny app")?;
    let hub = start(c, ("hub", "w1"), "--network app --allow-from any --allow-to any", WHOAMI)?;
    let spoke = start(c, ("spoke", "m1"), "--network app", WHOAMI)?;
    let (lone, backend) = (Container::new(c, "w2", "lone")?, Container::new(c, "w1", "backend")?);
    let lone_address = address(&lone.add(&Value::Null, &[])?)?.parse()?;
    backend.add(&json!({"service": "spoke"}), &[])?;
    let vip = c.vips("hub", "app")?[0];
    let to_hub =
        |from: &Container<'_>| Dialer { from: from.netns().into(), to: SocketAddr::new(vip, 7) };
    let lone_dialers = [to_hub(&lone), from_task(c, &hub, lone_address, 80)?];
    let spoke_dialers = [
        to_hub(&backend),
        from_task(c, &spoke, vip, 7)?,
        from_task(c, &spoke, CLIENT.into(), 7)?,
        from_task(c, &hub, spoke.addresses_on("app")?[0], 7)?,
    ];
    become_denied(&[&lone_dialers[..], &spoke_dialers].concat())?;

    update(c, "spoke", "--allow-from hub:7 --allow-to hub:7,outside:7")?;
    become_allowed(&spoke_dialers)?;
    eventually(
        "the closed container to resolve names, and its denials to be listed",
        SOON,
        || {
            ensure!(lone.resolve("hub")? == vip.to_string(), "hub does not resolve");
            are_denied(&lone_dialers)?;
            let labels = c.meshctl("m1", "flows --denied --format {{.ForbiddenBy}} hub")?.ok()?;
            let expected = ["lone's mesh.allow-from", "lone's mesh.allow-to"];
            ensure!(expected.iter().all(|label| labels.contains(label)), "{labels}");
            Ok(())
        },
    )?;
    [lone, backend].iter().try_for_each(|it| check_success(it.call("DEL", &Value::Null, &[])?))
}
