//! Runs `swarm init`, `join` and `leave` with valid and invalid tokens, in a lab without a cluster.

use std::fs;

use anyhow::{Context, Result, ensure};
use mesh_lab::{Role, Shape};

use super::{
    encryption::{connected, path, send_marker, tasks_on_each_node},
    group,
};
use crate::cluster::{Cluster, SOON, eventually, field, row_of};

group!("join": nothing_works_before_init, invalid_tokens_are_refused,
    another_clusters_token_is_refused, join_and_leave, a_manager_joins_and_leaves,
    the_stock_client_joins, a_new_cluster_has_the_configured_pools, nodes_join_over_ipv6,
    custom_ports_and_cipher_are_used, a_cluster_on_loopback_has_one_node,
    an_address_must_lead_to_the_joiner, a_join_that_fails_late_leaves_nothing,
    a_node_behind_nat_inits_and_joins, a_node_at_home_is_outbound_only);

/// Creates a new cluster on `node`, after leaving any cluster that an earlier case left behind.
pub(super) fn init(c: &Cluster, node: &str) -> Result<()> {
    leave_all(c)?;
    let address = c.lab.member(node)?.address;
    c.meshctl(node, &format!("swarm init --advertise-addr {address}"))?.ok().map(drop)
}

pub(super) fn token(c: &Cluster, node: &str, role: &str) -> Result<String> {
    c.meshctl(node, &format!("swarm join-token -q {role}"))?.ok()
}

pub(super) fn join(c: &Cluster, node: &str, token: &str) -> Result<crate::cluster::CommandResult> {
    c.meshctl(node, &format!("swarm join --token {token} 192.0.2.11:2377"))
}

fn state(c: &Cluster, node: &str) -> Result<String> {
    field(&c.lab.call(node, "GET", "/info", None)?["Swarm"], "LocalNodeState")
}

fn leave(c: &Cluster, node: &str) -> Result<()> {
    if state(c, node)? != "inactive" {
        c.meshctl(node, "swarm leave --force")?.ok()?;
    }
    Ok(())
}

pub(super) fn leave_all(c: &Cluster) -> Result<()> {
    leave(c, "w1")?;
    leave(c, "m1")
}

fn nothing_works_before_init(c: &Cluster) -> Result<()> {
    ensure!(state(c, "m1")? == "inactive");
    c.meshctl("m1", "node ls")?.refused(&["swarm"])?;
    c.meshctl("m1", "swarm leave")?.refused(&["swarm"])
}

fn invalid_tokens_are_refused(c: &Cluster) -> Result<()> {
    init(c, "m1")?;
    c.meshctl("m1", "swarm init")?.refused(&["already"])?;
    let good = token(c, "m1", "worker")?;
    let (head, secret) = good.rsplit_once('-').context("a token without dashes")?;
    let flipped: String = secret.chars().rev().collect();
    for bad in ["nonsense", "SWMTKN-1-x-y", &good[..good.len() - 3], &format!("{head}-{flipped}")] {
        join(c, "w1", bad)?.refused(&["token"])?;
        ensure!(state(c, "w1")? == "inactive", "w1 is {} after {bad:?}", state(c, "w1")?);
    }
    leave(c, "m1")
}

/// A token identifies its cluster's CA. A node that joins with another cluster's token therefore
/// rejects the manager's certificate.
fn another_clusters_token_is_refused(c: &Cluster) -> Result<()> {
    init(c, "w1")?;
    let other = token(c, "w1", "worker")?;
    leave(c, "w1")?;
    init(c, "m1")?;
    join(c, "w1", &other)?.refused(&[])?;
    ensure!(state(c, "w1")? == "inactive");
    leave(c, "m1")
}

fn join_and_leave(c: &Cluster) -> Result<()> {
    init(c, "m1")?;
    let good = token(c, "m1", "worker")?;
    ensure!(good.starts_with("SWMTKN-1-"), "{good:?}");
    ensure!(good != token(c, "m1", "manager")?, "both roles have one token");
    join(c, "w1", &good)?.ok()?;
    let line_of_w1 = |word: &str| {
        eventually(&format!("w1 to be {word}"), SOON, || {
            let nodes = c.meshctl("m1", "node ls")?.ok()?;
            ensure!(row_of(&nodes, "w1").to_lowercase().contains(word), "{nodes}");
            Ok(())
        })
    };
    line_of_w1("ready")?;
    join(c, "w1", &good)?.refused(&["already"])?;
    c.meshctl("m1", "swarm leave")?.refused(&["--force"])?;
    c.meshctl("w1", "swarm leave")?.ok()?;
    ensure!(state(c, "w1")? == "inactive");
    line_of_w1("down")?;
    // `w1` has left the cluster, so `doctor` must not report it as unreachable.
    c.meshctl("m1", "doctor network")?.ok()?;
    leave(c, "m1")
}

/// A second manager joins and takes part in raft. When it leaves, it is also removed as a voter.
fn a_manager_joins_and_leaves(c: &Cluster) -> Result<()> {
    init(c, "m1")?;
    join(c, "w1", &token(c, "m1", "manager")?)?.ok()?;
    eventually("w1 to be a manager that can be reached", SOON, || {
        let nodes = c.meshctl("w1", "node ls")?.ok()?;
        ensure!(nodes.contains("Reachable") && nodes.contains("Leader"), "{nodes}");
        Ok(())
    })?;
    c.meshctl("w1", "network create --driver overlay made-there")?.ok()?;
    c.meshctl("m1", "network inspect made-there")?.ok()?;
    c.meshctl("w1", "swarm leave")?.refused(&["manager", "--force"])?;
    c.meshctl("w1", "swarm leave --force")?.ok()?;
    // m1 is the only voter again, so it has a quorum by itself.
    eventually("m1 to write alone", SOON, || c.meshctl("m1", "network rm made-there")?.ok())?;
    leave(c, "m1")
}

/// Runs the commands from Docker's guides with the stock CLI.
fn the_stock_client_joins(c: &Cluster) -> Result<()> {
    let docker = |node: &str, line: &str| c.docker(node, line);
    leave_all(c)?;
    let output = docker("m1", "swarm init --advertise-addr 192.0.2.11")?.ok()?;
    let command = output
        .lines()
        .find_map(|line| line.trim().strip_prefix("docker "))
        .with_context(|| format!("`swarm init` prints no command to join with: {output}"))?;
    ensure!(command.starts_with("swarm join --token SWMTKN-1-"), "{command}");
    ensure!(docker("w1", command)?.ok()?.contains("joined a swarm as a worker"));
    eventually("w1 to be ready", SOON, || {
        let nodes = docker("m1", "node ls")?.ok()?;
        ensure!(row_of(&nodes, "w1").contains("Ready"), "{nodes}");
        Ok(())
    })?;
    ensure!(docker("m1", "node inspect --pretty w1")?.ok()?.contains("w1"));
    docker("w1", "swarm leave")?.ok()?;
    docker("m1", "swarm leave")?.refused(&["--force"])?;
    docker("m1", "swarm leave --force")?.ok()?;
    ensure!(state(c, "m1")? == "inactive" && state(c, "w1")? == "inactive");
    Ok(())
}

/// If `swarm init` names no address pools, the pools from the daemon's configuration file apply.
/// This must hold with Docker's CLI too, which always sends its own default mask length.
fn a_new_cluster_has_the_configured_pools(c: &Cluster) -> Result<()> {
    leave_all(c)?;
    let file = c.lab.places().state.join("pools.toml");
    let pools = "default_addr_pool = '10.77.0.0/16'\ndefault_addr_pool_mask_length = 26\n\
                 gateway_range = '10.77.0.0/24'\n";
    fs::write(&file, pools)?;
    let meshd = c.lab.meshctl().with_file_name("meshd");
    // The lab starts every daemon with `--config /dev/null` as its first two arguments. Run `meshd`
    // through a wrapper script that passes this test's configuration file instead.
    let configured = c.lab.places().state.join("meshd-with-pools");
    let (real, file) = (meshd.display(), file.display());
    let script = format!("#!/bin/sh\nshift 2\nexec {real} --config {file} \"$@\"\n");
    fs::write(&configured, script)?;
    c.on("m1", &["chmod", "+x", &configured.display().to_string()])?.ok()?;
    c.lab.replace_daemon("m1", &configured, &[])?;
    let created = c.docker("m1", "swarm init --advertise-addr eth0").and_then(|init| {
        init.ok()?;
        c.lab.call("m1", "GET", "/networks/ingress", None)
    });
    leave_all(c)?;
    c.lab.replace_daemon("m1", &meshd, &[])?;
    let ingress = created?;
    // The pool's first four /26 subnets are reserved for the tasks' gateway interfaces (`gw0`), so
    // `ingress` gets the fifth.
    ensure!(ingress["IPAM"]["Config"][0]["Subnet"] == "10.77.1.0/26", "{ingress}");
    Ok(())
}

/// IPv6 addresses given to `swarm init` and `swarm join` override the IPv4 addresses in the
/// daemons' options. Mixing address families is refused.
fn nodes_join_over_ipv6(c: &Cluster) -> Result<()> {
    leave_all(c)?;
    let nodes = c.lab.nodes();
    for node in &nodes {
        let own = node.address.to_string();
        c.lab.restart_daemon_with(
            &node.name,
            &["--advertise-addr", &own, "--data-path-addr", &own],
        )?;
    }
    let address = |node: &str| -> Result<String> {
        let ip = c.lab.member(node)?.address6;
        Ok(format!("--advertise-addr {ip} --data-path-addr {ip}"))
    };
    let advertise = format!("swarm init --advertise-addr {}", c.lab.member("m1")?.address6);
    c.meshctl("m1", &advertise)?.refused(&["--data-path-addr", "IPv6"])?;
    let output = c.docker("m1", &format!("swarm init {}", address("m1")?))?.ok()?;
    let command = output
        .lines()
        .find_map(|line| line.trim().strip_prefix("docker swarm join "))
        .with_context(|| format!("`swarm init` prints no command to join with: {output}"))?;
    c.docker("w1", &format!("swarm join {command}"))?.refused(&["IPv6", "--advertise-addr"])?;
    ensure!(state(c, "w1")? == "inactive");
    c.docker("w1", &format!("swarm join {} {command}", address("w1")?))?.ok()?;
    eventually("w1 to be ready", SOON, || {
        let nodes = c.meshctl("m1", "node ls")?.ok()?;
        ensure!(row_of(&nodes, "w1").contains("Ready"), "{nodes}");
        Ok(())
    })?;
    leave_all(c)?;
    nodes.iter().try_for_each(|node| c.lab.restart_daemon_with(&node.name, &[]))
}

/// Creates a cluster with its own ports and cipher. This lab's daemons already receive encrypted
/// traffic on port 4600 instead of 4500, so `--data-path-port` must refuse 4600.
fn custom_ports_and_cipher_are_used(c: &Cluster) -> Result<()> {
    leave_all(c)?;
    let init = |port: u16| {
        let address = c.lab.member("m1")?.address;
        let cipher = "--data-path-cipher chacha20-poly1305";
        let ports = format!("--listen-addr {address}:2399 --data-path-port {port}");
        c.meshctl("m1", &format!("swarm init --advertise-addr {address} {ports} {cipher}"))
    };
    for taken in [4600, 4790] {
        init(taken)?.refused(&[&taken.to_string(), "--data-path-port"])?;
    }
    init(5789)?.ok()?;
    // The custom listen port, 2399, must also be used between managers.
    let output = c.meshctl("m1", "swarm join-token manager")?.ok()?;
    ensure!(output.contains(" 192.0.2.11:2399"), "{output}");
    let join_args = format!("--token {} 192.0.2.11:2399", token(c, "m1", "manager")?);
    c.docker("w1", &format!("swarm join --listen-addr 0.0.0.0:2399 {join_args}"))?.ok()?;
    let taken = "service create --name no --publish 2399:80 --runtime process -- true";
    eventually("w1 to know of the port", SOON, || {
        c.meshctl("w1", taken)?.refused(&["2399", "managers"])
    })?;
    let encrypted = tasks_on_each_node(c, "--encrypt")?;
    let (from, _, address) = connected(c, &encrypted, "m1", "w1")?;
    send_marker(c, &from, &address)?;
    let path = path(c, "m1", "w1")?;
    ensure!(path["Cipher"] == "chacha20-poly1305", "{path}");
    c.empty()?;
    let clear = tasks_on_each_node(c, "--encrypt=false")?;
    let (from, _, address) = connected(c, &clear, "m1", "w1")?;
    let seen = c.wire()?.allow_plaintext(&c.lab, || send_marker(c, &from, &address))?;
    ensure!(seen > 0, "no plaintext was captured");
    let sockets = c.on("w1", &["ss", "-Hltun"])?.ok()?;
    for port in [":4600 ", ":5789 ", ":2399 "] {
        ensure!(sockets.contains(port), "nothing listens on {port}: {sockets}");
    }
    c.empty()?;
    leave_all(c)
}

fn a_cluster_on_loopback_has_one_node(c: &Cluster) -> Result<()> {
    leave_all(c)?;
    let result = (|| {
        c.docker("m1", "swarm init --advertise-addr 127.0.0.1")?.ok()?;
        c.web("--publish 8080:80")?;
        c.shell()?;
        let serves = || {
            eventually("the service to answer", SOON, || {
                c.fetch_in_task("shell.1", "http://web/")?;
                c.fetch("m1", "http://127.0.0.1:8080/")?;
                c.fetch("client", "http://192.0.2.11:8080/").map(drop)
            })
        };
        serves()?;
        c.lab.restart_daemon_with("m1", &[])?;
        serves()?;
        let output = c.meshctl("m1", "swarm join-token worker")?.ok()?;
        ensure!(output.contains("No other node can join"), "{output}");
        let token = token(c, "m1", "worker")?;
        join(c, "w1", &token)?.refused(&["loopback", "--advertise-addr"])?;
        let as_printed = format!("swarm join --token {token} 127.0.0.1:2377");
        c.docker("w1", &as_printed)?.refused(&["loopback", "one node"])?;
        let backup = c.lab.places().state.join("loopback.bak").display().to_string();
        c.meshctl("m1", "user create returning --role viewer --output -")?.ok()?;
        c.meshctl("m1", &format!("swarm backup {backup}"))?.ok()?;
        leave(c, "m1")?;
        let restore = format!("swarm restore --advertise-addr 192.0.2.11 {backup}");
        let output = c.meshctl("m1", &restore)?.ok()?;
        ensure!(output.contains("returning"), "the restore does not list its user: {output}");
        join(c, "w1", &token)?.ok()?;
        eventually("the new node to serve", SOON, || {
            c.fetch("client", "http://192.0.2.21:8080/").map(drop)
        })
    })();
    leave_all(c)?;
    result
}

/// Returns the host names that `node ls` lists.
pub(super) fn names(c: &Cluster, manager: &str) -> Result<Vec<String>> {
    let listed = c.meshctl(manager, "node ls --format {{.Hostname}}")?.ok()?;
    Ok(listed.lines().map(str::to_owned).collect())
}

/// Runs `case` with a node `w2` that is attached to the underlay as `shape` says. No node is in a
/// cluster before or after the case.
pub(super) fn with_a_node(
    c: &Cluster,
    shape: &Shape,
    case: impl FnOnce() -> Result<()>,
) -> Result<()> {
    leave_all(c)?;
    c.lab.add_shaped_node(Role::Worker, shape, Vec::new())?;
    // Add the node's log to the error now, because removing the node deletes the log.
    let result = case().map_err(|error| {
        let log = fs::read_to_string(c.lab.places().log("w2")).unwrap_or_default();
        anyhow::anyhow!("{error:#}\nthe log of w2:\n{log}")
    });
    let removed = leave(c, "w2").and(leave_all(c)).and_then(|()| c.lab.remove_node("w2"));
    result.and(removed)
}

fn an_address_must_lead_to_the_joiner(c: &Cluster) -> Result<()> {
    leave_all(c)?;
    let mistyped = c.meshctl("m1", "swarm init --advertise-addr 192.0.2.99")?;
    mistyped.refused(&["not an address of this host", "--advertise-addr"])?;
    init(c, "m1")?;
    let token = token(c, "m1", "worker")?;
    for (flags, words) in [
        ("--advertise-addr 192.0.2.11", &["node m1 answers there", "--advertise-addr"]),
        ("--advertise-addr 198.51.100.7", &["connection refused", "sees this node at 192.0.2.21"]),
        ("--advertise-addr 192.0.2.21 --listen-addr 203.0.113.21", &["call this node", "7946"]),
        ("--listen-addr 192.0.2.99", &["not an address of this host", "--advertise-addr"]),
        ("--data-path-addr 192.0.2.99", &["not an address of this host", "--data-path-addr"]),
    ] {
        let line = format!("swarm join {flags} --token {token} 192.0.2.11:2377");
        c.meshctl("w1", &line)?.refused(words)?;
        ensure!(names(c, "m1")? == ["m1"] && state(c, "w1")? == "inactive", "after {flags}");
    }
    leave(c, "m1")
}

/// A join that fails after the manager has admitted the node must leave nothing behind.
///
/// The first join fails because another program holds the gossip port. The second fails because the
/// DNS resolver cannot create its directory. By then the packet process is running, and must be
/// stopped again.
fn a_join_that_fails_late_leaves_nothing(c: &Cluster) -> Result<()> {
    init(c, "m1")?;
    let script = "ip -brief link; nft list tables; ss -Hlntux | awk '{print $1, $5}' | sort";
    let machine = || c.on("w1", &["sh", "-c", script])?.ok();
    let dir = c.lab.places().state_dir("w1");
    let fails = |role: &str, word: &str| {
        let before = machine()?;
        join(c, "w1", &token(c, "m1", role)?)?.refused(&[word])?;
        ensure!(names(c, "m1")? == ["m1"], "the {role} has a row");
        ensure!(state(c, "w1")? == "inactive");
        let left = ["identity", "member.json", "raft"].map(|file| dir.join(file).exists());
        ensure!(left == [false; 3], "the {role} has kept files: {left:?}");
        eventually("the machine to be as before", SOON, || {
            let now = machine()?;
            ensure!(now == before, "it had\n{before}\nand has\n{now}");
            Ok(())
        })
    };
    let busy = c.lab.inside("w1", || Ok(std::net::UdpSocket::bind("0.0.0.0:7946")?))?;
    fails("manager", "7946")?;
    drop(busy);
    fs::write(dir.join("dns"), "")?;
    let failed = fails("worker", "/dns");
    fs::remove_file(dir.join("dns"))?;
    failed?;
    join(c, "w1", &token(c, "m1", "worker")?)?.ok()?;
    c.wait_node("m1", "w1", "Ready")?;
    leave_all(c)
}

fn a_node_behind_nat_inits_and_joins(c: &Cluster) -> Result<()> {
    with_a_node(c, &Shape::Nat(None), || {
        let created = c.meshctl("w2", "swarm init --advertise-addr 192.0.2.22")?;
        ensure!(created.stderr.contains("public address of 172.20.22.5"), "{created:?}");
        let output = created.ok()?;
        let command = output.lines().find_map(|line| line.trim().strip_prefix("meshctl "));
        c.meshctl("w1", command.context("no command to join with")?)?.ok()?;
        c.wait_node("w2", "w1", "Ready")?;
        leave(c, "w1")?;
        leave(c, "w2")?;

        init(c, "m1")?;
        let output = join(c, "w2", &token(c, "m1", "manager")?)?.ok()?;
        ensure!(output.contains("reach 172.20.22.5 at 192.0.2.22"), "{output}");
        c.wait_node("m1", "w2", "Reachable")?;
        c.lab.restart_daemon_with("w2", &[])?;
        c.wait_node("w2", "w2", "1:1")
    })
}

fn a_node_at_home_is_outbound_only(c: &Cluster) -> Result<()> {
    with_a_node(c, &Shape::Home(None), || {
        init(c, "m1")?;
        join(c, "w2", &token(c, "m1", "manager")?)?.refused(&["manager", "workers' token"])?;
        ensure!(names(c, "m1")? == ["m1"] && state(c, "w2")? == "inactive");
        let output = join(c, "w2", &token(c, "m1", "worker")?)?.ok()?;
        ensure!(output.contains("outbound-only") && output.contains("7946"), "{output}");
        c.wait_node("m1", "w2", "Ready")?;
        c.wait_node("m1", "w2", "outbound-only")?;
        let inspected = c.meshctl("m1", "node inspect --pretty w2")?.ok()?;
        ensure!(
            inspected.contains("192.0.2.22") && inspected.contains("192.168.1.5"),
            "{inspected}"
        );
        c.meshctl("m1", "node promote w2")?.refused(&["outbound-only"])
    })
}
