//! Clusters whose nodes are all connected in the same way and accept inbound connections: behind
//! routers, on a VPN, or behind a cloud's 1:1 NAT.

use anyhow::{Result, ensure};
use mesh_lab::Shape;

use super::{address_in, all_reach_all, is_direct, reaches, serves, task_on, wait_healthy};
use crate::{
    cases::{bpf_path, encryption::tasks_on_each_node, group},
    cluster::{Cluster, SOON, WHOAMI, eventually},
};

group!("uniform": an_encrypted_network_works, a_clear_network_works, published_ports_answer,
    a_crashed_manager_returns);

fn an_encrypted_network_works(c: &Cluster) -> Result<()> {
    let tasks = tasks_on_each_node(c, "")?;
    all_reach_all(c, &tasks, "app")?;
    is_direct(c, "m1", "w1")?;
    for to in tasks.iter().filter(|task| task.node != "m1") {
        bpf_path::is_taken(c, task_on(&tasks, "m1")?, &to.node, address_in(to, "app")?)?;
    }
    wait_healthy(c)?;
    if !matches!(c.lab.shape("m1")?, Shape::Nat(Some(_))) {
        return Ok(());
    }
    // `m1` and `w1` share a private subnet, so they must reach each other at their private
    // addresses. Their public addresses would work too, through their NAT gateway. So connectivity
    // proves nothing, and the test checks a packet capture.
    let (from, to) = (task_on(&tasks, "m1")?, task_on(&tasks, "w1")?);
    let private = c.lab.local_address("w1")?.octets();
    eventually("ESP to go to the private address", SOON, || {
        let frames =
            crate::cases::ipv6_underlay::capture_frames(c, "m1", || reaches(c, to, from, "app"))?;
        let is_esp = |frame: &&Vec<u8>| frame.get(36..38) == Some(&4500_u16.to_be_bytes()[..]);
        let mut esp = frames.iter().filter(is_esp);
        ensure!(esp.any(|frame| frame[30..34] == private), "none of {} frames", frames.len());
        Ok(())
    })
}

fn a_clear_network_works(c: &Cluster) -> Result<()> {
    all_reach_all(c, &tasks_on_each_node(c, "--opt encrypted=false")?, "app")?;
    wait_healthy(c)
}

fn published_ports_answer(c: &Cluster) -> Result<()> {
    let ports = "--publish 8080:80 --publish mode=host,published=8081,target=80";
    c.service(&format!("--name web --mode global {ports}"), WHOAMI)?;
    let nodes = c.lab.nodes();
    let names: Vec<_> = nodes.iter().map(|node| node.name.as_str()).collect();
    for node in &names {
        serves(c, node, 8080, &names)?;
        serves(c, node, 8081, &[node])?;
    }
    // The task on `m1` must reach the published port at every node's public address, including its
    // own node's.
    let tasks = c.wait_running("web", nodes.len())?;
    for node in &nodes {
        let url = format!("http://{}:8080/", node.address);
        let curl = ["curl", "-sSf", "-m", "3", &url];
        eventually(&url, SOON, || c.in_task(&task_on(&tasks, "m1")?.id, &curl)?.ok())?;
    }
    Ok(())
}

/// After a crash, the manager must work out its addresses and its uplink interface from its stored
/// state alone.
fn a_crashed_manager_returns(c: &Cluster) -> Result<()> {
    let before = tasks_on_each_node(c, "")?;
    c.lab.crash("m1")?;
    c.lab.start("m1")?;
    let old = &task_on(&before, "m1")?.id;
    let tasks = eventually("a new task on m1", SOON * 2, || {
        let tasks = c.running("each")?;
        ensure!(tasks.len() == before.len() && tasks.iter().all(|task| task.id != *old));
        Ok(tasks)
    })?;
    all_reach_all(c, &tasks, "app")
}
