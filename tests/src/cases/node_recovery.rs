//! Events in a node's life: a full disk, a firewall that drops tunnel traffic, a new address, and
//! leaving and rejoining.

use anyhow::{Context, Result, ensure};
use mesh_lab::DaemonSignal;
use serde_json::{Value, json};

use super::group;
use crate::cluster::{Cluster, SOON, WHOAMI, eventually, field, list};

group!("node_recovery":
    a_manager_recovers_from_a_full_disk, tasks_leave_a_node_that_most_peers_cannot_reach,
    tasks_leave_a_node_whose_clear_tunnel_is_blocked, a_worker_survives_an_address_change,
    a_worker_waits_for_its_port, a_worker_leaves_without_its_address,
    a_worker_leaves_with_damaged_settings, a_removed_worker_reports_its_removal);

/// Returns a node as `m1` shows it. If several nodes have had the name, returns the newest.
fn node(c: &Cluster, name: &str) -> Result<Value> {
    c.lab.call("m1", "GET", &format!("/nodes/{name}"), None)
}

fn wait_state(c: &Cluster, name: &str, state: &str, words: &[&str]) -> Result<()> {
    eventually(&format!("{name} to be {state}"), SOON * 2, || {
        let status = &node(c, name)?["Status"];
        let message = status["Message"].as_str().unwrap_or_default();
        ensure!(status["State"] == state, "{status}");
        ensure!(words.iter().all(|word| message.contains(word)), "{status}");
        Ok(())
    })
}

/// Adds an address to a node's uplink or deletes it. Deleting the address also removes the default
/// route, so adding restores the route.
fn address(c: &Cluster, name: &str, verb: &str, address: &str) -> Result<()> {
    let route = if verb == "add" { "ip route replace default via 192.0.2.1" } else { "true" };
    let script = format!("ip addr {verb} {address}/24 dev eth0; {route}");
    c.on(name, &["sh", "-ec", &script])?.ok().map(drop)
}

/// Moves a manager's store to a small tmpfs, and fills that with an unrelated file. The manager
/// must report the full disk, and recover once the file is deleted.
fn a_manager_recovers_from_a_full_disk(c: &Cluster) -> Result<()> {
    const NODE: &str = "m3";
    let raft = c.lab.places().state_dir(NODE).join("raft").display().to_string();
    let on = |script: &str| c.on(NODE, &["sh", "-ec", script])?.ok();
    c.lab.end_daemon(NODE, DaemonSignal::Stop)?;
    on(&format!(
        "cp -a {raft} {raft}.kept; mount -t tmpfs -o size=16m,mode=700 small {raft}; \
         cp -a {raft}.kept/. {raft}"
    ))?;
    c.lab.start(NODE)?;
    let result = fill_and_free(c, NODE, &raft, &on);
    c.lab.end_daemon(NODE, DaemonSignal::Stop)?;
    on(&format!(
        "rm -rf {raft}.kept {raft}/filler; cp -a {raft} {raft}.kept; umount {raft}; rm -rf {raft}; \
         mv {raft}.kept {raft}"
    ))?;
    c.lab.start(NODE)?;
    result?;
    wait_voter(c, NODE)
}

/// Waits until a manager is a reachable voter. It may also have become the leader.
fn wait_voter(c: &Cluster, node: &str) -> Result<()> {
    eventually(&format!("{node} to vote"), SOON, || {
        let nodes = c.meshctl("m1", "node ls")?.ok()?;
        let row = nodes.lines().find(|row| row.contains(&format!(" {node} "))).unwrap_or_default();
        ensure!(row.contains("Reachable") || row.contains("Leader"), "{nodes}");
        Ok(())
    })
}

fn fill_and_free(
    c: &Cluster,
    node: &str,
    raft: &str,
    on: &dyn Fn(&str) -> Result<String>,
) -> Result<()> {
    wait_voter(c, node)?;
    on(&format!("cat /dev/zero > {raft}/filler 2> /dev/null || true"))?;
    // Write large entries, so that the raft log soon needs a new file and runs into the full disk.
    let padding = "x".repeat(200_000);
    for number in 0..10 {
        let (name, labels) = (format!("large{number}"), json!({ "words": padding }));
        let network = json!({ "Name": name, "Driver": "overlay", "Labels": labels });
        // Ignore errors: if the manager with the full disk is the leader, writes fail until another
        // manager takes over.
        let _ = c.lab.call("m1", "POST", "/networks/create", Some(&network));
    }
    eventually("the manager to report its full disk", SOON, || {
        c.meshctl(node, "network ls")?.refused(&[raft, "No space left"])
    })?;
    on(&format!("rm {raft}/filler"))?;
    eventually("the manager to recover", SOON * 2, || c.meshctl(node, "network ls")?.ok())?;
    wait_voter(c, node)
}

/// The node's own firewall drops both tunnel ports, while its daemon stays reachable. The BPF
/// programs take unencrypted tunnel packets before the firewall sees them, so only the encrypted
/// port (4500) stops answering.
fn tasks_leave_a_node_that_most_peers_cannot_reach(c: &Cluster) -> Result<()> {
    let chains = "chain in { type filter hook input priority 0; udp dport { 4500, 4789 } drop; }";
    check_tasks_move(c, ["w1", "inet", chains], "", "UDP port 4500 of")
}

/// Only the unencrypted tunnel's port is blocked. Encrypted packets still pass, but no task uses an
/// encrypted network, so the node's task must move anyway.
fn tasks_leave_a_node_whose_clear_tunnel_is_blocked(c: &Cluster) -> Result<()> {
    c.meshctl("m1", "network create --driver overlay --opt encrypted=false clear")?.ok()?;
    let chains = "chain both { type filter hook forward priority 1; \
                  iifname w1 udp dport 4789 drop; oifname w1 udp dport 4789 drop; }";
    check_tasks_move(c, ["router", "bridge", chains], "--network clear", "UDP port 4789")
}

/// Installs the nft `chains` on `machine`, in a table of `family`, to drop `w1`'s tunnel packets.
/// The task on `w1` must then move to `w2`.
fn check_tasks_move(
    c: &Cluster,
    [machine, family, chains]: [&str; 3],
    options: &str,
    text: &str,
) -> Result<()> {
    c.meshctl("m1", "node update --availability drain w2")?.ok()?;
    let options = format!("--name web --constraint node.role==worker {options}");
    let activate = || c.meshctl("m1", "node update --availability active w2")?.ok();
    if let Err(error) = c.service(&options, "sleep infinity") {
        return activate().and(Err(error));
    }
    c.meshctl("m1", "swarm update --reschedule-after 8s")?.ok()?;
    c.on(machine, &["nft", &format!("table {family} cut {{ {chains}; }}")])?.ok()?;
    let result = (|| {
        wait_state(c, "w1", "disconnected", &["most nodes get no answer", text, "since"])?;
        wait_state(c, "w1", "down", &["its tasks are replaced"])?;
        eventually("status to say that no node takes its task", SOON, || {
            let text = c.meshctl("m1", "status")?.stdout;
            ensure!(text.contains("task of node w1 is not replaced: no suitable node"), "{text}");
            Ok(())
        })?;
        activate()?;
        eventually("its task to be elsewhere", SOON, || {
            let running = c.running("web")?;
            ensure!(running.len() == 1 && running[0].node == "w2", "{running:?}");
            Ok(())
        })
    })();
    activate()?;
    c.on(machine, &["nft", &format!("delete table {family} cut")])?.ok()?;
    c.meshctl("m1", "swarm update --reschedule-after 15s")?.ok()?;
    result?;
    c.wait_node("m1", "w1", "Ready")
}

/// The node's address changes, as it may with DHCP. The daemon restarts by itself.
fn a_worker_survives_an_address_change(c: &Cluster) -> Result<()> {
    const NODE: &str = "w2";
    const OTHER: &str = "192.0.2.99";
    let old = c.lab.node(NODE)?.address.to_string();
    c.service(&format!("--name before --constraint node.hostname=={NODE}"), "sleep infinity")?;
    let change_address = |from: &str, to: &str| -> Result<()> {
        address(c, NODE, "del", from)?;
        address(c, NODE, "add", to)?;
        eventually(&format!("{NODE} to be at {to}"), SOON * 2, || {
            let status = &node(c, NODE)?["Status"];
            ensure!(status["State"] == "ready" && status["Addr"] == to, "{status}");
            Ok(())
        })
    };
    let moved = change_address(&old, OTHER).and_then(|()| {
        c.service(&format!("--name there --constraint node.hostname=={NODE}"), "sleep infinity")
    });
    let back = change_address(OTHER, &old);
    moved?;
    back?;
    // Each of the two address changes restarted the daemon. It must still be able to stop and
    // replace a task that it started before them.
    let before = c.wait_running("before", 1)?.into_iter().map(|task| task.id).collect();
    c.meshctl("m1", "service update --detach --force before")?.ok()?;
    c.wait_replaced("before", 1, &before, SOON)
}

/// Another program holds the gossip port when the daemon starts. The daemon must report the
/// conflict, and run tasks once the port is free.
fn a_worker_waits_for_its_port(c: &Cluster) -> Result<()> {
    const NODE: &str = "w2";
    c.lab.end_daemon(NODE, DaemonSignal::Stop)?;
    let busy = c.lab.inside(NODE, || Ok(std::net::UdpSocket::bind("0.0.0.0:7946")?));
    c.lab.start(NODE)?;
    let busy = busy?;
    let swarm = &c.lab.call(NODE, "GET", "/info", None)?["Swarm"];
    ensure!(field(swarm, "Error")?.contains("7946"), "{swarm}");
    drop(busy);
    c.service(&format!("--name there --constraint node.hostname=={NODE}"), "sleep infinity")
}

/// The node's address is missing when the daemon starts, as when a VPN is down. The node must still
/// be able to leave the cluster.
fn a_worker_leaves_without_its_address(c: &Cluster) -> Result<()> {
    let own = c.lab.node("w1")?.address.to_string();
    check_leave_despite(c, &|| address(c, "w1", "del", &own), &|| address(c, "w1", "add", &own))
}

fn a_worker_leaves_with_damaged_settings(c: &Cluster) -> Result<()> {
    let settings = c.lab.places().state_dir("w1").join("member.json");
    check_leave_despite(c, &|| Ok(std::fs::write(&settings, "{")?), &|| Ok(()))
}

/// `fault` prevents `w1` from resuming its membership at startup. The node must still be able to
/// leave, and leave nothing behind.
fn check_leave_despite(
    c: &Cluster,
    fault: &dyn Fn() -> Result<()>,
    repair: &dyn Fn() -> Result<()>,
) -> Result<()> {
    const NODE: &str = "w1";
    let placed = format!("--name there --constraint node.hostname=={NODE} --publish 8080:80");
    c.service(&placed, WHOAMI)?;
    let token = c.meshctl("m1", "swarm join-token -q worker")?.ok()?;
    let old = field(&node(c, NODE)?, "ID")?;
    c.lab.end_daemon(NODE, DaemonSignal::Stop)?;
    fault()?;
    let left = c.lab.start(NODE).and_then(|()| {
        c.meshctl(NODE, "swarm leave --force")?.ok()?;
        let swarm = &c.lab.call(NODE, "GET", "/info", None)?["Swarm"];
        ensure!(swarm["LocalNodeState"] == "inactive", "{swarm}");
        let places = c.lab.places();
        for path in [places.state_dir(NODE).join("tasks"), places.pins_of(NODE)] {
            ensure!(!path.exists(), "{} is left", path.display());
        }
        let links = c.on(NODE, &["ip", "-o", "link"])?.ok()?;
        ensure!(!links.contains(" mv") && !links.contains("mesh-"), "{links}");
        let tables = c.on(NODE, &["nft", "list", "tables"])?.ok()?;
        ensure!(!tables.contains("mesh"), "{tables}");
        Ok(())
    });
    repair()?;
    left?;
    c.meshctl("m1", &format!("node rm --force {old}"))?.ok()?;
    c.meshctl(NODE, &format!("swarm join --token {token} 192.0.2.11:2377"))?.ok()?;
    c.wait_node("m1", NODE, "Ready")
}

/// A worker starts while its address is missing. It must report that, and resume once the address
/// is back. It is then removed from the cluster, and must report that too.
fn a_removed_worker_reports_its_removal(c: &Cluster) -> Result<()> {
    const NODE: &str = "w1";
    let state = || -> Result<Value> { Ok(c.lab.call(NODE, "GET", "/info", None)?["Swarm"].take()) };
    let old = c.lab.node(NODE)?.address.to_string();
    c.lab.end_daemon(NODE, DaemonSignal::Stop)?;
    address(c, NODE, "del", &old)?;
    let waits = c.lab.start(NODE).and_then(|()| {
        let swarm = state()?;
        ensure!(swarm["LocalNodeState"] == "error", "{swarm}");
        ensure!(field(&swarm, "Error")?.contains(&old), "{swarm}");
        Ok(())
    });
    address(c, NODE, "add", &old)?;
    waits?;
    eventually("the node to resume its membership", SOON, || {
        let swarm = state()?;
        ensure!(swarm["LocalNodeState"] == "active", "{swarm}");
        Ok(())
    })?;
    c.wait_node("m1", NODE, "Ready")?;

    let before = field(&node(c, NODE)?, "ID")?;
    c.meshctl("m1", &format!("node rm --force {NODE}"))?.ok()?;
    eventually("the node to report its removal", SOON, || {
        let swarm = state()?;
        ensure!(field(&swarm, "Error")?.contains("was removed from the cluster"), "{swarm}");
        Ok(())
    })?;
    let text = c.meshctl(NODE, "status")?.stdout;
    ensure!(text.contains("was removed") && !text.contains("--force"), "{text}");
    let token = c.meshctl("m1", "swarm join-token -q worker")?.ok()?;
    let join = format!("swarm join --token {token} 192.0.2.11:2377");
    c.meshctl(NODE, "swarm leave")?.ok()?;
    c.meshctl(NODE, &join)?.ok()?;
    c.wait_node("m1", NODE, "Ready")?;
    // A node that has left stays in the list, but does not block a new node of the same name.
    c.meshctl(NODE, "swarm leave")?.ok()?;
    c.wait_node("m1", NODE, "Down")?;
    c.meshctl(NODE, &join)?.ok()?;
    wait_state(c, NODE, "ready", &[])?;
    let nodes = c.lab.call("m1", "GET", "/nodes", None)?;
    let old = list(&nodes)
        .iter()
        .find(|node| node["Description"]["Hostname"] == NODE && node["Status"]["State"] == "down");
    let old = field(old.context("the old node is not listed")?, "ID")?;
    ensure!(old != before);
    c.meshctl("m1", &format!("node rm {old}"))?.ok().map(drop)
}
