//! Outbound traffic: the tasks' default-route interface `gw0`, masquerading, and internal networks,
//! which have no gateway.

use anyhow::{Context, Result, ensure};

use super::group;
use crate::cluster::{Cluster, SOON, WHOAMI, eventually, field, host_of};

group!("gateway": tasks_reach_the_world, outside_hosts_see_the_nodes_address,
    large_downloads_arrive_intact, internal_tasks_cannot_reach_the_outside;
    tunnel: replies_without_a_network, clients_in_the_tasks_subnets);

fn tasks_reach_the_world(c: &Cluster) -> Result<()> {
    c.network("app")?;
    c.service("--name each --mode global --network app", "sleep infinity")?;
    for task in c.wait_running("each", 5)? {
        eventually(&format!("{} to reach the world", task.name), SOON, || {
            c.in_task(&task.id, &["ping", "-c1", "-W1", "198.51.100.7"])?.ok()?;
            c.fetch_in_task(&task.id, "http://www.example.test/")
        })?;
        let routes = c.task_sh(&task.id, "ip route show default")?;
        ensure!(routes.contains("dev gw0") && routes.lines().count() == 1, "{routes:?}");
    }
    Ok(())
}

fn outside_hosts_see_the_nodes_address(c: &Cluster) -> Result<()> {
    c.network("app")?;
    c.service("--name each --mode global --network app", "sleep infinity")?;
    for task in c.wait_running("each", 5)? {
        let answer =
            eventually("an answer", SOON, || c.fetch_in_task(&task.id, "http://198.51.100.7/"))?;
        let seen = field(&answer, "client")?;
        let node = c.lab.node(&task.node)?;
        ensure!(host_of(&seen)? == node.address.to_string(), "{} is seen as {seen}", node.name);
        let udp = c.task_sh(
            &task.id,
            "exec 3<>/dev/udp/198.51.100.7/7; echo hi >&3; \
             timeout 2 dd bs=4096 count=1 status=none <&3",
        )?;
        ensure!(udp.contains(&format!("\"client\":\"{}:", node.address)), "by UDP: {udp}");
    }
    Ok(())
}

/// TCP segments that the node's uplink has coalesced must arrive intact on the task's gateway
/// interface, `gw0`.
fn large_downloads_arrive_intact(c: &Cluster) -> Result<()> {
    c.network("app")?;
    c.shell()?;
    let script = "exec 3<>/dev/tcp/198.51.100.7/7; read -r -u3 who; \
        (head -c 5000000 /dev/zero >&3) & head -c 5000000 <&3 | wc -c";
    let length = eventually("5 MB to come back", SOON, || {
        c.in_task("shell.1", &["timeout", "15", "bash", "-c", script])?.ok()
    })?;
    ensure!(length == "5000000", "{length} bytes came back");
    Ok(())
}

fn internal_tasks_cannot_reach_the_outside(c: &Cluster) -> Result<()> {
    c.network("--internal app")?;
    c.shell()?;
    ensure!(
        c.task_sh("shell.1", "ip route show default")?.is_empty(),
        "the task has a default route"
    );
    for target in ["198.51.100.7", "192.0.2.11", "192.0.2.1"] {
        let result = c.in_task("shell.1", &["ping", "-c1", "-W1", target])?;
        ensure!(result.status != 0, "an internal task reaches {target}");
    }
    let links = c.task_sh("shell.1", "ip -br link")?;
    ensure!(!links.contains("gw0"), "{links}");
    Ok(())
}

/// A service publishes a port but has no overlay network. Requests and replies use the task's
/// gateway interface, which is then named `eth0` instead of `gw0`.
fn replies_without_a_network(c: &Cluster) -> Result<()> {
    c.service("--name lone --replicas 1 --publish 8080:80", WHOAMI)?;
    let answer = eventually("an answer", SOON, || c.fetch("client", "http://192.0.2.13:8080/"))?;
    let seen = field(&answer, "client")?;
    ensure!(host_of(&seen).context("no port")? == "198.51.100.7", "the source address is {seen}");
    let link = c.task_sh("lone.1", "ip -o link show gw0")?;
    ensure!(link.contains(": eth0@"), "{link}");
    Ok(())
}

/// The external client uses a source address from the task's overlay subnet, and then one from the
/// subnet of `ingress`. The task's replies must still reach the client.
fn clients_in_the_tasks_subnets(c: &Cluster) -> Result<()> {
    c.network("--subnet 10.79.0.0/24 app")?;
    let ports = "--publish 8080:80 --publish mode=host,published=8081,target=80";
    let options = format!("--name web --network app --constraint node.hostname==w1 {ports}");
    c.service(&options, WHOAMI)?;
    let (task_node, other) = (c.lab.node("w1")?.address, c.lab.node("m2")?.address);
    // Addresses on `ingress` are leased in rotation, so the task may happen to have 10.0.0.200. The
    // client then uses the next address.
    let is_taken = c.task_sh("web.1", "ip -o -4 address")?.contains(" 10.0.0.200/");
    for client in ["10.79.0.200", if is_taken { "10.0.0.201" } else { "10.0.0.200" }] {
        let address = |verb: &str| {
            c.on("client", &["ip", "address", verb, client, "dev", "lo"])?.ok()?;
            c.on("router", &["ip", "route", verb, client, "via", "198.51.100.7"])?.ok()
        };
        let fetch = |url: String| {
            let curl = ["curl", "-sS", "--max-time", "2", "--interface", client, &url];
            let what = format!("{url} to answer {client}");
            let answer = eventually(&what, SOON, || c.on("client", &curl)?.ok())?;
            ensure!(answer.contains(&format!("\"client\":\"{client}:")), "{answer}");
            Ok(())
        };
        address("add")?;
        let places = [(task_node, 8080), (other, 8080), (task_node, 8081)];
        let result =
            places.iter().try_for_each(|(node, port)| fetch(format!("http://{node}:{port}")));
        address("delete")?;
        result?;
    }
    Ok(())
}
