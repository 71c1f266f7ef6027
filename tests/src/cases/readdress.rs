//! Tests nodes whose address changes after they have joined. For example, a node behind NAT gets a
//! new address, or a node takes another node's address. Each case creates its own cluster.

use std::process::Command;

use anyhow::{Result, ensure};
use mesh_lab::{DaemonSignal, Shape};

use super::{
    doctor::doctor,
    group,
    join::{init, join, names, token, with_a_node},
};
use crate::cluster::{Cluster, SOON, WHOAMI, eventually, run};

group!("readdress": two_nodes_with_one_address, a_clone_of_a_node,
    a_manager_behind_nat_recovers_and_moves,
    a_cloud_changes_a_workers_addresses, a_home_gets_another_address,
    a_mistyped_public_address_fails_the_first_join);

/// Replaces the address of a node's `eth0`. That removes the interface's routes, so the default
/// route is added again.
fn readdress(c: &Cluster, node: &str, (from, to): (&str, &str), gateway: &str) -> Result<()> {
    let script = format!(
        "ip address del {from}/24 dev eth0 && ip address add {to}/24 dev eth0 && \
         ip route replace default via {gateway}"
    );
    c.on(node, &["sh", "-c", &script])?.ok().map(drop)
}

/// Waits until a manager shows a node as ready, with these public and private addresses.
fn wait_at(c: &Cluster, (via, node): (&str, &str), addresses: [&str; 2]) -> Result<()> {
    eventually(&format!("{node} to be at {addresses:?}"), SOON * 2, || {
        let inspected = c.lab.call(via, "GET", &format!("/nodes/{node}"), None)?;
        let now = [&inspected["Status"]["Addr"], &inspected["NAT"]["PrivateAddr"]];
        ensure!(inspected["Status"]["State"] == "ready", "{}", inspected["Status"]);
        ensure!(*now[0] == addresses[0] && *now[1] == addresses[1], "it is at {now:?}");
        Ok(())
    })
}

/// Waits until a request to the published port on the node `entry` is answered by a task on `node`.
fn serves(c: &Cluster, entry: &str, node: &str) -> Result<()> {
    let url = format!("http://{}:8080/", c.lab.node(entry)?.address);
    eventually(&format!("{node} to serve through {entry}"), SOON, || {
        let answer = c.fetch("client", &url)?;
        ensure!(answer["node"] == node, "{answer}");
        Ok(())
    })
}

fn publish_on(c: &Cluster, manager: &str, node: &str) -> Result<()> {
    let options = format!("--name web --publish 8080:80 --constraint node.hostname=={node}");
    let line = format!("service create --detach --runtime process {options} -- {WHOAMI}");
    c.meshctl(manager, &line)?.ok().map(drop)
}

/// Checks that `status` and `doctor` both mention `cause`. Neither may blame a firewall or advise
/// removing the node.
fn is_named(c: &Cluster, cause: &str) -> Result<()> {
    for text in [c.meshctl("m1", "status")?.stdout, doctor(c, "m1", "")?.0.join("\n")] {
        ensure!(text.contains(cause), "{text}");
        ensure!(!text.contains("firewall") && !text.contains("rm -f"), "{text}");
    }
    Ok(())
}

fn two_nodes_with_one_address(c: &Cluster) -> Result<()> {
    with_a_node(c, &Shape::Flat, || {
        init(c, "m1")?;
        for node in ["w1", "w2"] {
            join(c, node, &token(c, "m1", "worker")?)?.ok()?;
            c.wait_node("m1", node, "Ready")?;
        }
        readdress(c, "w2", ("192.0.2.22", "192.0.2.21"), "192.0.2.1")?;
        eventually("the conflict to be named", SOON * 2, || {
            is_named(c, "the same address 192.0.2.21")
        })?;
        readdress(c, "w2", ("192.0.2.21", "192.0.2.22"), "192.0.2.1")?;
        // `m1` may still have the MAC of `w2` in its ARP entry for the address of `w1`.
        c.on("m1", &["ip", "neigh", "flush", "dev", "eth0"])?.ok()?;
        eventually("the warnings to end", SOON * 2, || {
            let warnings = c.api("GET", "/mesh/warnings")?;
            ensure!(warnings == serde_json::json!([]), "{warnings}");
            Ok(())
        })
    })
}

/// A second machine starts with a copy of a node's identity and the same address. `status` and
/// `doctor` must report the clone.
fn a_clone_of_a_node(c: &Cluster) -> Result<()> {
    with_a_node(c, &Shape::Flat, || {
        init(c, "m1")?;
        join(c, "w1", &token(c, "m1", "worker")?)?.ok()?;
        c.wait_node("m1", "w1", "Ready")?;
        c.lab.end_daemon("w2", DaemonSignal::Stop)?;
        let [from, to] = ["w1", "w2"].map(|node| c.lab.places().state_dir(node));
        let mut copy = Command::new("cp");
        copy.arg("-a").args(["identity", "member.json"].map(|name| from.join(name))).arg(to);
        run(copy, b"")?.ok()?;
        readdress(c, "w2", ("192.0.2.22", "192.0.2.21"), "192.0.2.1")?;
        c.lab.start("w2")?;
        // The clone takes over the original's session with the manager, and reports its own host
        // name. Wait until the manager lists that name, `w2`.
        c.wait_node("m1", "w2", "Ready")?;
        eventually("the clone to be named", SOON * 2, || {
            // The manager now sends packets for the shared address to the clone's MAC. That changes
            // only with the original's next ARP request, so flush the original's ARP cache to cause
            // one.
            c.on("w1", &["ip", "neigh", "flush", "dev", "eth0"])?.ok()?;
            is_named(c, "two machines run as node")
        })?;
        readdress(c, "w2", ("192.0.2.21", "192.0.2.22"), "192.0.2.1")?;
        c.on("m1", &["ip", "neigh", "flush", "dev", "eth0"])?.ok().map(drop)
    })
}

fn a_manager_behind_nat_recovers_and_moves(c: &Cluster) -> Result<()> {
    with_a_node(c, &Shape::Nat(None), || {
        let wait_private = |private| wait_at(c, ("w2", "w2"), ["192.0.2.22", private]);
        let both = "--advertise-addr 192.0.2.22 --listen-addr 172.20.22.5:2377";
        c.docker("w2", &format!("swarm init {both} --data-path-addr 192.0.2.22"))?.ok()?;
        let token = token(c, "w2", "worker")?;
        c.meshctl("w1", &format!("swarm join --token {token} 192.0.2.22"))?.ok()?;
        publish_on(c, "w2", "w1")?;
        serves(c, "w2", "w1")?;
        c.meshctl("w2", "swarm init --force-new-cluster")?.ok()?;
        wait_private("172.20.22.5")?;
        let backup = c.lab.places().state.join("nat.bak").display().to_string();
        c.meshctl("w2", &format!("swarm backup {backup}"))?.ok()?;
        c.meshctl("w2", "swarm leave --force")?.ok()?;
        c.meshctl("w2", &format!("swarm restore {backup}"))?.ok()?;
        wait_private("172.20.22.5")?;
        serves(c, "w2", "w1")?;
        readdress(c, "w2", ("172.20.22.5", "172.20.22.6"), "172.20.22.1")?;
        map(c, "192.0.2.22", "172.20.22.6")?;
        wait_private("172.20.22.6")?;
        serves(c, "w2", "w1")
    })
}

/// Replaces the 1:1 NAT in front of `w2` with a single mapping from `public` to `private`. The
/// rules are stateless, so the change also applies to existing flows at once.
fn map(c: &Cluster, public: &str, private: &str) -> Result<()> {
    let rules = format!(
        "delete table ip gateway
        table ip gateway {{
            chain inward {{
                type filter hook prerouting priority raw
                ip daddr {public} ip daddr set {private} notrack
            }}
            chain outward {{
                type filter hook postrouting priority filter
                ip saddr {private} ip saddr set {public}
            }}
        }}
        "
    );
    let script = format!("ip address replace {public}/32 dev wan && nft -f -");
    let mut command = Command::new("ip");
    command.args(["netns", "exec", &c.lab.name().netns("site22"), "sh", "-c", &script]);
    run(command, rules.as_bytes())?.ok().map(drop)
}

/// Simulates stopping and starting a cloud machine that has no fixed public address.
fn a_cloud_changes_a_workers_addresses(c: &Cluster) -> Result<()> {
    with_a_node(c, &Shape::Nat(None), || {
        init(c, "m1")?;
        join(c, "w2", &token(c, "m1", "worker")?)?.ok()?;
        publish_on(c, "m1", "w2")?;
        serves(c, "m1", "w2")?;
        readdress(c, "w2", ("172.20.22.5", "172.20.22.6"), "172.20.22.1")?;
        map(c, "192.0.2.122", "172.20.22.6")?;
        wait_at(c, ("m1", "w2"), ["192.0.2.122", "172.20.22.6"])?;
        serves(c, "m1", "w2")
    })
}

fn a_home_gets_another_address(c: &Cluster) -> Result<()> {
    with_a_node(c, &Shape::Home(None), || {
        init(c, "m1")?;
        join(c, "w2", &token(c, "m1", "worker")?)?.ok()?;
        publish_on(c, "m1", "w2")?;
        let public = c.lab.change_public_address("w2")?.to_string();
        wait_at(c, ("m1", "w2"), [&public, "192.168.1.5"])?;
        readdress(c, "w2", ("192.168.1.5", "192.168.1.6"), "192.168.1.1")?;
        wait_at(c, ("m1", "w2"), [&public, "192.168.1.6"])?;
        serves(c, "m1", "w2")
    })
}

/// `swarm init` cannot verify the public address of a manager behind NAT, so it accepts a mistyped
/// one. A node that then joins through the correct address must fail, with an error that names the
/// mistyped address.
fn a_mistyped_public_address_fails_the_first_join(c: &Cluster) -> Result<()> {
    with_a_node(c, &Shape::Nat(None), || {
        c.meshctl("w2", "swarm init --advertise-addr 192.0.2.99")?.ok()?;
        let line = format!("swarm join --token {} 192.0.2.22", token(c, "w2", "worker")?);
        c.meshctl("w1", &line)?.refused(&["192.0.2.99:2377", "--advertise-addr"])?;
        ensure!(names(c, "w2")? == ["w2"], "a row is left");
        Ok(())
    })
}
