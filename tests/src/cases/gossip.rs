//! Tests that every node learns the cluster's members, even if gossip datagrams are lost.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use mesh_lab::{Lab, Role};
use serde_json::Value;

use super::group;
use crate::cluster::{Cluster, SOON, eventually, list, promptly};

group!("gossip": a_new_node_learns_all_members_at_once;
    long: membership_recovers_after_gossip_was_blocked);

/// Long enough for two of gossip's periodic anti-entropy exchanges, which are 30 s apart.
const TWO_ROUNDS: Duration = Duration::from_secs(60);

/// Returns the value of a node's counter.
fn counter(lab: &Lab, node: &str, name: &str) -> Result<u64> {
    let stats = lab.call(node, "GET", "/mesh/node/stats", None)?;
    let is_named = |counter: &&Value| counter["Name"] == name;
    let counter = list(&stats["Counters"]).iter().find(is_named);
    counter.and_then(|c| c["Value"].as_u64()).with_context(|| format!("{node} has no {name}"))
}

/// Waits until each of `nodes` sees `count` other members, and returns how long that took.
fn wait_members(lab: &Lab, timeout: Duration, nodes: &[String], count: u64) -> Result<Duration> {
    let begin = Instant::now();
    promptly(&format!("{count} members seen by each of {nodes:?}"), timeout, || {
        for node in nodes {
            let seen = counter(lab, node, "gossip_members")?;
            ensure!(seen == count, "{node} sees {seen}");
        }
        Ok(())
    })?;
    Ok(begin.elapsed())
}

/// Returns the number of anti-entropy exchanges that a node has started or answered.
fn exchanges(lab: &Lab, node: &str) -> Result<u64> {
    Ok(counter(lab, node, "anti_entropy_calls")? + counter(lab, node, "anti_entropy_answers")?)
}

fn names(lab: &Lab) -> Vec<String> {
    lab.nodes().into_iter().map(|node| node.name).collect()
}

/// The waits end before gossip's next periodic exchange, which would hide a missing first one.
fn a_new_node_learns_all_members_at_once(c: &Cluster) -> Result<()> {
    wait_members(&c.lab, SOON, &names(&c.lab), 4)?;
    // Use a fresh `Lab` handle, as each `meshctl lab` command does.
    let lab = Lab::open(c.lab.name())?;
    let joined = lab.add_node(Role::Worker, Vec::new())?.name;
    let result = (|| {
        let lab = Lab::open(c.lab.name())?;
        let took = wait_members(&lab, SOON, &names(&lab), 5)?;
        println!("    membership converged {took:?} after {joined} joined");
        eventually("an anti-entropy exchange with the new node", SOON, || {
            ensure!(exchanges(&lab, &joined)? > 0, "no exchange was counted");
            Ok(())
        })
    })();
    Lab::open(c.lab.name())?.remove_node(&joined)?;
    result?;
    wait_members(&c.lab, SOON, &names(&c.lab), 4).map(drop)
}

/// One node drops all gossip datagrams, but no other traffic, for longer than the suspicion
/// timeout. Once the datagrams pass again, every node must see all members again.
fn membership_recovers_after_gossip_was_blocked(c: &Cluster) -> Result<()> {
    const BLOCK: &str = "nft 'add table inet blocked; \
        add chain inet blocked in { type filter hook input priority 0; }; \
        add chain inet blocked out { type filter hook output priority 0; }; \
        add rule inet blocked in udp dport 7946 drop; \
        add rule inet blocked out udp dport 7946 drop'";
    let lab = &c.lab;
    let all = names(lab);
    wait_members(lab, SOON, &all, 4)?;
    let before = exchanges(lab, "w1")?;
    c.on("w1", &["sh", "-c", BLOCK])?.ok()?;
    let apart = (|| {
        let (alone, others): (Vec<_>, Vec<_>) = all.iter().cloned().partition(|node| node == "w1");
        wait_members(lab, SOON, &others, 3)?;
        wait_members(lab, SOON, &alone, 0)
    })();
    c.on("w1", &["nft", "delete", "table", "inet", "blocked"])?.ok()?;
    apart?;
    let took = wait_members(lab, TWO_ROUNDS, &all, 4)?;
    eventually("an anti-entropy exchange with w1", TWO_ROUNDS, || {
        let now = exchanges(lab, "w1")?;
        ensure!(now > before, "{now} times, {before} before");
        Ok(())
    })?;
    let failed = counter(lab, "w1", "anti_entropy_failures")?;
    println!("    recovered {took:?} after the block, {failed} exchanges failed");
    Ok(())
}
