//! Rotates the cluster's root certificate and gossip key while tasks keep running.

use anyhow::{Context, Result, ensure};
use mesh_lab::DaemonSignal;

use super::group;
use crate::cluster::{Cluster, SOON, WHOAMI, eventually, list};

group!("keys": the_root_certificate_is_rotated, a_rotation_outlives_its_leader,
    a_node_that_missed_a_rotation_is_rejected_and_logs_why, the_gossip_key_is_rotated);

/// The node that is down during a root certificate rotation, and so has to join again.
const ABSENT: &str = "w2";

/// Starts a task on every node, all on one network, and returns their ids.
fn tasks(c: &Cluster) -> Result<Vec<String>> {
    c.network("app")?;
    c.service("--name each --mode global --network app", WHOAMI)?;
    ids(c, 5)
}

fn ids(c: &Cluster, count: usize) -> Result<Vec<String>> {
    let mut ids: Vec<_> = c.wait_running("each", count)?.into_iter().map(|task| task.id).collect();
    ids.sort();
    Ok(ids)
}

/// Checks that no task was replaced, and that every task can reach every other.
fn check_untouched(c: &Cluster, before: &[String]) -> Result<()> {
    let tasks = c.wait_running("each", before.len())?;
    for from in &tasks {
        ensure!(before.contains(&from.id), "{} was replaced", from.name);
        for to in &tasks {
            let address = to.addresses.get("app").context("no address")?;
            c.in_task(&from.id, &["ping", "-c1", "-W2", address])?.ok()?;
        }
    }
    Ok(())
}

fn root(c: &Cluster, via: &str) -> Result<String> {
    c.meshctl(via, "swarm ca")?.ok()
}

fn token(c: &Cluster, via: &str) -> Result<String> {
    c.meshctl(via, "swarm join-token -q worker")?.ok()
}

/// Waits until `nodes` trust only the current root, according to both their files and `node ls`.
fn wait_all_trust(c: &Cluster, via: &str, nodes: &[&str]) -> Result<()> {
    let root = root(c, via)?;
    for node in nodes {
        let file = c.lab.places().state_dir(node).join("identity/ca.pem");
        eventually(&format!("{node} to trust the new root alone"), SOON, || {
            let held = std::fs::read_to_string(&file)?;
            ensure!(held.trim() == root.trim(), "it trusts {held}");
            Ok(())
        })?;
    }
    eventually("the managers to list the nodes as Ready", SOON, || {
        let listed = c.meshctl(via, "node ls --format {{.TLSStatus}}")?.ok()?;
        ensure!(listed.lines().filter(|word| *word == "Ready").count() == nodes.len(), "{listed}");
        Ok(())
    })
}

fn wait_rotated(c: &Cluster, via: &str) -> Result<()> {
    eventually("the old root to be dropped", SOON, || {
        let swarm = c.lab.call(via, "GET", "/swarm", None)?;
        ensure!(swarm["RootRotationInProgress"] == false, "the rotation is still in progress");
        Ok(())
    })
}

const ALL: [&str; 5] = ["m1", "m2", "m3", "w1", "w2"];

/// The stock CLI shows the rotation's progress, and returns when the rotation is complete.
fn the_root_certificate_is_rotated(c: &Cluster) -> Result<()> {
    let before = tasks(c)?;
    let (old_root, old_token) = (root(c, "m1")?, token(c, "m1")?);
    let output = c.docker("m1", "swarm ca --rotate")?.ok()?;
    let new_root = root(c, "m2")?;
    ensure!(new_root != old_root, "the root did not change");
    ensure!(output.contains(new_root.trim()), "{output}");
    wait_all_trust(c, "m1", &ALL)?;
    ensure!(token(c, "m1")? != old_token, "the join token did not change");
    for node in ALL {
        c.wait_node("m1", node, "Ready")?;
    }
    check_untouched(c, &before)?;
    // Rotate again with `meshctl`, this time to a root that the operator supplies.
    let file = |name| c.lab.places().state_dir("m3").join(name).display().to_string();
    let (cert, key) = (file("own.crt"), file("own.key"));
    let make = "openssl req -x509 -newkey rsa:2048 -nodes -days 800 -subj /C=NL/CN=Own";
    let make: Vec<_> = make.split(' ').chain(["-out", &cert, "-keyout", &key]).collect();
    c.on("m3", &make)?.ok()?;
    let rotate = format!("swarm ca --rotate --ca-cert {cert} --ca-key");
    c.docker("m3", &format!("{rotate} {}", file("identity/key.pem")))?.refused(&["not the key"])?;
    let output = c.meshctl("m3", &format!("{rotate} {key}"))?.ok()?;
    ensure!(output.contains("5 of 5 nodes") && output.contains("old one is dropped"), "{output}");
    ensure!(
        root(c, "m1")? == std::fs::read_to_string(cert)?.trim(),
        "the root is not the supplied certificate"
    );
    wait_all_trust(c, "m1", &ALL)?;
    check_untouched(c, &before)
}

/// The leader is killed during a root certificate rotation. The next leader must finish the
/// rotation.
fn a_rotation_outlives_its_leader(c: &Cluster) -> Result<()> {
    let before = tasks(c)?;
    let old_root = root(c, "m1")?;
    let leader = c.leader("m1")?;
    let other = ALL.into_iter().find(|node| *node != leader).context("no other manager")?;
    c.meshctl(&leader, "swarm ca --rotate --detach")?.ok()?;
    c.lab.end_daemon(&leader, DaemonSignal::Kill)?;
    // The rotation waits for every node, including the one that was just killed. So restart that
    // daemon, but only after another manager has become the leader.
    let led = eventually("another leader", SOON, || {
        let now = c.leader(other)?;
        ensure!(now != leader, "the leader is still {now}");
        Ok(())
    });
    c.lab.start(&leader)?;
    led?;
    wait_rotated(c, other)?;
    ensure!(root(c, other)? != old_root, "the root did not change");
    wait_all_trust(c, other, &ALL)?;
    check_untouched(c, &before)
}

/// A node is down while the root certificate is rotated. Its certificate is signed by the old root,
/// so it must be rejected when it returns.
fn a_node_that_missed_a_rotation_is_rejected_and_logs_why(c: &Cluster) -> Result<()> {
    let before = tasks(c)?;
    let old_token = token(c, "m1")?;
    c.lab.end_daemon(ABSENT, DaemonSignal::Kill)?;
    let result = shut_out(c, &before);
    // Rejoin the node for the next case, whether or not this case passed.
    c.lab.start(ABSENT)?;
    c.meshctl(ABSENT, "swarm leave --force")?.ok()?;
    let wrong = c.meshctl(ABSENT, &format!("swarm join --token {old_token} 192.0.2.11:2377"))?;
    let joined = token(c, "m1").and_then(|token| {
        c.meshctl(ABSENT, &format!("swarm join --token {token} 192.0.2.11:2377"))?.ok()
    });
    result?;
    wrong.refused(&["does not match the token"])?;
    joined?;
    c.wait_node("m1", ABSENT, "Ready")?;
    wait_all_trust(c, "m1", &ALL)
}

fn shut_out(c: &Cluster, before: &[String]) -> Result<()> {
    c.wait_disconnected("m1", ABSENT)?;
    c.meshctl("m1", "swarm ca --rotate --detach")?.ok()?;
    eventually("all others to have certificates of the new root", SOON, || {
        let swarm = c.lab.call("m1", "GET", "/swarm", None)?;
        let nodes = c.lab.call("m1", "GET", "/nodes", None)?;
        let key = |info: &serde_json::Value| info["CertIssuerPublicKey"].clone();
        let wanted = key(&swarm["TLSInfo"]);
        let have = list(&nodes).iter().filter(|n| key(&n["Description"]["TLSInfo"]) == wanted);
        ensure!(have.count() == 4, "{nodes}");
        ensure!(swarm["RootRotationInProgress"] == true, "the rotation does not wait for {ABSENT}");
        Ok(())
    })?;
    // The rotation waits for the missing node. An operator can end the wait by removing that node.
    c.meshctl("m1", &format!("node rm --force {ABSENT}"))?.ok()?;
    wait_rotated(c, "m1")?;
    wait_all_trust(c, "m1", &ALL[..4])?;
    let refused = |node: &str| c.counter(node, "rpc_handshakes_refused");
    let counted = refused("m1")? + refused("m2")? + refused("m3")?;
    let log = c.lab.places().log(ABSENT);
    let count_warnings = || -> Result<usize> {
        let text = std::fs::read_to_string(&log)?;
        Ok(text.matches("trust different root certificates").count())
    };
    let warnings_before = count_warnings()?;
    c.lab.start(ABSENT)?;
    eventually("the node to log the cause", SOON, || {
        ensure!(count_warnings()? > warnings_before, "its log does not mention the root");
        Ok(())
    })?;
    let now = refused("m1")? + refused("m2")? + refused("m3")?;
    ensure!(now > counted, "no handshake was counted as refused");
    // The other nodes' tasks are not affected.
    let others: Vec<_> = ids(c, 4)?;
    ensure!(others.iter().all(|id| before.contains(id)), "tasks on other nodes were replaced");
    check_untouched(c, &others)
}

fn the_gossip_key_is_rotated(c: &Cluster) -> Result<()> {
    let before = tasks(c)?;
    let file = |node: &str| -> Result<serde_json::Value> {
        let path = c.lab.places().state_dir(node).join("member.json");
        Ok(serde_json::from_str(&std::fs::read_to_string(path)?)?)
    };
    let old = file("w1")?["gossip_key"].clone();
    let output = c.meshctl("m2", "swarm rotate-gossip-key")?.ok()?;
    ensure!(output.contains("is in use; the one before is dropped"), "{output}");
    for node in ALL {
        eventually(&format!("{node} to hold the new key alone"), SOON, || {
            let held = file(node)?;
            ensure!(held["gossip_key"] != old && held["gossip_next"].is_null(), "not yet");
            let members = c.counter(node, "gossip_members")?;
            ensure!(members == 4, "it sees {members} members");
            Ok(())
        })?;
        c.wait_node("m1", node, "Ready")?;
    }
    check_untouched(c, &before)
}
