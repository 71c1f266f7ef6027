//! A reader that pauses and a disk that stalls hold up nothing else.

pub(super) mod disk;
mod output;
pub(super) mod readers;
mod rules;

use std::{path::PathBuf, time::Duration};

use anyhow::{Result, ensure};
use mesh_lab::DaemonSignal;

use self::{
    disk::{Frozen, LoopDisk},
    output::non_blocking_output_does_not_wait_for_the_disk,
    readers::PausedReaders,
    rules::{a_crash_during_a_stall_loses_no_records, a_crash_on_a_full_disk_loses_no_records},
};
use super::{group, random_faults::health::has_no_warnings};
use crate::cluster::{Cluster, SOON, WHOAMI, eventually, run};

// The last case leaves its nodes without a state directory on the host.
group!("stalls":
    only_a_paused_reader_waits,
    a_global_update_waits_for_a_silent_daemon,
    non_blocking_output_does_not_wait_for_the_disk,
    a_crash_during_a_stall_loses_no_records,
    a_crash_on_a_full_disk_loses_no_records,
    a_stalled_disk_is_named_and_avoided,
);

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

fn a_global_update_waits_for_a_silent_daemon(c: &Cluster) -> Result<()> {
    c.service("--name each --mode global --update-monitor 1s --update-parallelism 0", WHOAMI)?;
    c.lab.end_daemon("w1", DaemonSignal::Kill)?;
    c.wait_disconnected("m1", "w1")?;

    let update = |program: PathBuf| {
        let mut command = c.host_command("timeout".into(), "m1");
        command.arg("12").arg(program).args(["service", "update", "--force", "each"]);

        let result = run(command, b"")?;
        let shown = result.stdout.clone();
        ensure!(result.ok().is_err() && shown.contains("not replaced until"), "{shown}");
        Ok(())
    };
    let checked = update(c.lab.meshctl().into()).and_then(|()| update("docker".into()));
    c.lab.start("w1")?;
    checked?;

    eventually("the update to complete", NOTICE_TIMEOUT, || {
        let service = c.api("GET", "/services/each")?;
        ensure!(service["UpdateStatus"]["State"] == "completed", "{service}");
        Ok(())
    })?;

    // Nor is an update done while nodes only wait for their turn.
    let mut command = c.host_command("timeout".into(), "m1");
    command.args(["12", "docker", "service", "update", "--force", "--update-parallelism=1"]);
    command.args(["--update-delay=1h", "each"]);
    let result = run(command, b"")?;
    let shown = result.stdout.clone();
    ensure!(result.ok().is_err() && shown.contains("1 out of 5 tasks"), "{shown}");
    Ok(())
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

    if node.starts_with('m') {
        c.meshctl(node, "service ls")?.refused(&["has hung for", "use another manager"])?;
    }
    let logs = c.meshctl("m1", "service logs --tail 1 web")?;
    ensure!(logs.stderr.contains(&format!("node {node} is stalled")), "{}", logs.stderr);

    ensure!(c.wait_running(&name, 5)?.iter().all(|task| task.node != node));

    // Its task serves on, and its data plane learns of the new port and its backends.
    c.fetch("client", &format!("http://{address}:8080/"))?;
    eventually("the new port", SOON, || c.fetch("client", &format!("http://{address}:{port}/")))?;

    drop(frozen);
    wait_until_well(c)?;

    // The scheduler must choose the node again of its own accord.
    let name = format!("back-{node}");
    let count = c.lab.nodes().len();
    c.service(&format!("--name {name} --replicas {count}"), WHOAMI)?;
    ensure!(c.wait_running(&name, count)?.iter().any(|task| task.node == node), "{node} got none");
    Ok(())
}

/// Runs `check` while the state of `node` is on a disk that can be frozen.
fn on_loop_disk(c: &Cluster, node: &str, check: impl FnOnce() -> Result<()>) -> Result<()> {
    let disk = LoopDisk::mount(c, node)?;
    let checked = wait_until_well(c).and_then(|()| check());

    c.empty()?;
    disk.move_back(c, node)?;
    checked?;
    wait_until_well(c)
}

fn wait_until_well(c: &Cluster) -> Result<()> {
    eventually("the cluster to recover", NOTICE_TIMEOUT, || has_no_warnings(c))
}
