//! A reader that pauses and a disk that stalls hold up nothing else.

pub(super) mod disk;
pub(super) mod readers;

use std::time::Duration;

use anyhow::{Result, ensure};
use mesh_lab::DaemonSignal;

use self::{
    disk::{Frozen, LoopDisk},
    readers::PausedReaders,
};
use super::{group, random_faults::health::has_no_warnings};
use crate::cluster::{Cluster, SOON, WHOAMI, eventually};

// The disks go last, because their nodes are left without a state directory on the host.
group!("stalls": only_a_paused_reader_waits, a_stalled_disk_is_named_and_avoided);

const NOTICE_TIMEOUT: Duration = Duration::from_secs(45);

fn only_a_paused_reader_waits(c: &Cluster) -> Result<()> {
    let script = "yes $(printf %04000d 0) | head -n 1200; exec sleep infinity";
    let options = ["--name", "chat", "--constraint", "node.hostname==w1"];
    c.service_args(&options, &["sh", "-c", script])?;
    let follower = if c.leader("m1")? == "m2" { "m3" } else { "m2" };

    let logs = PausedReaders::start(c, follower, "service logs --follow chat")?;
    let commands = PausedReaders::start(c, follower, "task exec chat.1 -- yes")?;

    for line in ["task exec chat.1 -- true", "node stats w1", "service logs --tail 1 chat"] {
        c.meshctl(follower, line)?.ok()?;
    }
    commands.terminate()?;
    logs.terminate()
}

fn a_stalled_disk_is_named_and_avoided(c: &Cluster) -> Result<()> {
    let mut disks = Vec::new();
    for node in ["w1", "m2", "m3"] {
        disks.push(LoopDisk::mount(c, node)?);
        wait_until_well(c)?;
    }
    c.web("--mode global -p mode=host,published=8080,target=80")?;

    stall(c, "w1", 8081)?;

    // The harness talks to m1, so another manager must lead.
    let other_leader = || {
        let leader = c.leader("m2")?;
        ensure!(leader != "m1", "m1 leads");
        Ok(leader)
    };
    c.lab.end_daemon("m1", DaemonSignal::Stop)?;
    eventually("another leader", SOON, other_leader)?;
    c.lab.start("m1")?;
    wait_until_well(c)?;

    stall(c, &other_leader()?, 8082)?;
    c.empty()
}

/// Creates a service with a new port while the disk of `node` is frozen.
fn stall(c: &Cluster, node: &str, port: u16) -> Result<()> {
    let address = c.lab.node(node)?.address;
    let dir = c.lab.places().state_dir(node);
    let name = format!("late-{node}");
    let frozen = Frozen::freeze(c, node)?;

    let options = format!("--name {name} --replicas 5 --network app -p {port}:80 --allow-from any");
    c.create(&Vec::from_iter(options.split(' ')), &Vec::from_iter(WHOAMI.split(' ')))?;

    let warning = format!("node {node}: a write in {}", dir.display());
    for via in ["m1", node] {
        eventually(&format!("{via} to name the disk of {node}"), NOTICE_TIMEOUT, || {
            let status = c.meshctl(via, "status")?.stdout;
            ensure!(status.contains(&warning), "{status}");
            Ok(())
        })?;
    }
    ensure!(c.leader("m1")? != node, "{node} still leads");
    ensure!(c.wait_running(&name, 5)?.iter().all(|task| task.node != node));

    // Its task serves on, and its data plane learns of the new port and its backends.
    c.fetch("client", &format!("http://{address}:8080/"))?;
    eventually("the new port", SOON, || c.fetch("client", &format!("http://{address}:{port}/")))?;

    drop(frozen);
    wait_until_well(c)?;
    c.service(&format!("--name back-{node} --constraint node.hostname=={node}"), WHOAMI)
}

fn wait_until_well(c: &Cluster) -> Result<()> {
    eventually("the cluster to recover", NOTICE_TIMEOUT, || has_no_warnings(c))
}
