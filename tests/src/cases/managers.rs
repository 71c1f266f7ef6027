//! Managers are locked, lose their quorum and are restored from backups, while tasks keep running.

use std::{fs, process::Command};

use anyhow::{Context, Result, ensure};
use mesh_lab::DaemonSignal;

use super::{
    group,
    roles::{check_untouched, running, wait_role},
};
use crate::cluster::{Cluster, CommandResult, SOON, WHOAMI, eventually, list, run};

group!("managers": a_restarted_manager_takes_a_write_at_once, a_locked_manager_keeps_its_tasks,
    one_manager_forces_a_new_cluster_and_the_others_follow,
    a_backup_and_a_copied_directory_restore_elsewhere);

/// Creates the global service `all` with the extra flags `options`, waits until `count` tasks run,
/// and returns the running tasks.
fn tasks(c: &Cluster, options: &str, count: usize) -> Result<Vec<(String, String)>> {
    c.network("app")?;
    c.service(&format!("--name all --mode global --network app -p 8080:80 {options}"), WHOAMI)?;
    c.wait_running("all", count)?;
    running(c, "m1")
}

fn serves(c: &Cluster, node: &str) -> Result<()> {
    let url = format!("http://{}:8080/", c.lab.node(node)?.address);
    eventually(&format!("an answer through {node}"), SOON, || c.fetch("client", &url).map(drop))
}

/// Runs a command line of `docker` or `meshctl`, with the unlock key `key` on standard input.
fn with_key(c: &Cluster, node: &str, line: &str, key: &str) -> Result<CommandResult> {
    let (program, args) = line.split_once(' ').context("no command")?;
    let program = if program == "meshctl" { c.lab.meshctl().into() } else { program.into() };
    let mut command = c.host_command(program, node);
    command.args(args.split(' '));
    run(command, format!("{key}\n").as_bytes())
}

fn wait_encrypted(c: &Cluster, encrypted: bool) -> Result<()> {
    eventually("the managers' keys to follow autolock", SOON, || {
        for node in ["m1", "m2", "m3"] {
            let has = |file| c.lab.places().state_dir(node).join("identity").join(file).exists();
            ensure!(
                has("keys.sealed") == encrypted && has("key.pem") != encrypted,
                "not on {node}"
            );
        }
        Ok(())
    })
}

/// A script does this after a restart of the daemon. A former leader finds its quorum last.
fn a_restarted_manager_takes_a_write_at_once(c: &Cluster) -> Result<()> {
    for _ in 0..5 {
        let leader = c.leader("m1")?;
        c.lab.end_daemon(&leader, DaemonSignal::Kill)?;
        c.lab.start(&leader)?;
        c.docker(&leader, "node update --availability active w1")?.ok()?;
    }
    Ok(())
}

fn a_locked_manager_keeps_its_tasks(c: &Cluster) -> Result<()> {
    let before = tasks(c, "", 5)?;
    c.meshctl("m1", "swarm unlock-key --rotate")?.refused(&["autolock is not turned on"])?;
    let output = c.docker("m1", "swarm update --autolock=true")?.ok()?;
    let old = c.meshctl("m3", "swarm unlock-key -q")?.ok()?;
    ensure!(old.starts_with("SWMKEY-1-") && output.contains(&old), "{output}");
    wait_encrypted(c, true)?;
    let key = c.docker("m2", "swarm unlock-key --rotate -q")?.ok()?;
    c.lab.end_daemon("m2", DaemonSignal::Kill)?;
    c.lab.start("m2")?;

    c.docker("m2", "node ls")?.refused(&["needs to be unlocked"])?;
    c.docker("m2", "swarm leave")?.refused(&["locked"])?;
    serves(c, "m2")?;
    let own = c.docker("m2", "ps -q --filter name=all")?.ok()?;
    c.docker("m2", &format!("exec {own} curl -sSf -m 5 http://all/"))?.ok()?;
    for wrong in [old.as_str(), "nonsense"] {
        with_key(c, "m2", "meshctl swarm unlock", wrong)?.refused(&["invalid key"])?;
    }
    with_key(c, "m2", "docker swarm unlock", &key)?.ok()?;
    wait_role(c, "m1", "m2", true)?;
    c.meshctl("m2", "swarm update --autolock=false")?.ok()?;
    wait_encrypted(c, false)?;
    check_untouched(c, "m1", &before)
}

fn one_manager_forces_a_new_cluster_and_the_others_follow(c: &Cluster) -> Result<()> {
    const FORCE: &str = "swarm init --force-new-cluster";
    let before = tasks(c, "", 5)?;
    c.meshctl("w1", FORCE)?.refused(&["not a swarm manager"])?;
    c.meshctl("m1", &format!("{FORCE} --data-path-port 5000"))?
        .refused(&["keeps the cluster's"])?;
    c.docker("m1", &format!("{FORCE} --advertise-addr eth1"))?.refused(&["keeps its addresses"])?;
    let others = ["m2", "m3"];
    others.iter().try_for_each(|node| c.lab.end_daemon(node, DaemonSignal::Kill))?;
    c.docker("m1", &format!("{FORCE} --autolock"))?.refused(&["does not turn autolock on"])?;
    c.docker("m1", FORCE)?.ok()?;
    c.network("after")?;
    // Restart the other managers while m1 is down. They then cannot learn that m1 has forced a new
    // cluster, so they form a quorum of the old cluster.
    c.lab.end_daemon("m1", DaemonSignal::Kill)?;
    others.iter().try_for_each(|node| c.lab.start(node))?;
    eventually("the old quorum", SOON, || c.meshctl("m2", "node ls")?.ok())?;
    c.meshctl("m2", "network create --driver overlay astray")?.ok()?;
    c.meshctl("m2", FORCE)?.refused(&["no longer knows m2 as a manager"])?;
    c.lab.start("m1")?;
    others.iter().try_for_each(|node| wait_role(c, "m1", node, false))?;
    for node in others {
        eventually("a promotion", SOON, || c.meshctl("m1", &format!("node promote {node}"))?.ok())?;
        wait_role(c, "m1", node, true)?;
    }
    let networks = c.meshctl("m2", "network ls")?.ok()?;
    ensure!(networks.contains("after") && !networks.contains("astray"), "{networks}");
    serves(c, "m3")?;
    check_untouched(c, "m3", &before)
}

/// Waits until w1 itself reports `count` running tasks.
fn wait_on_worker(c: &Cluster, count: usize) -> Result<()> {
    eventually(&format!("{count} tasks on w1"), SOON, || {
        let all = c.lab.call("w1", "GET", "/containers/json", None)?;
        ensure!(list(&all).len() == count, "{all}");
        Ok(())
    })
}

/// Moves the manager to w2 by restoring a backup, and then back by copying its state directory.
fn a_backup_and_a_copied_directory_restore_elsewhere(c: &Cluster) -> Result<()> {
    const ON_WORKER: &str = "--constraint node.hostname==w1";
    let dir = |node| c.lab.places().state_dir(node);
    let late = format!("service create -d --name late {ON_WORKER} --runtime process -- sleep 999");
    let before = tasks(c, ON_WORKER, 1)?;
    c.meshctl("m1", "swarm update --autolock")?.ok()?;
    let key = c.docker("m1", "swarm unlock-key -q")?.ok()?;
    let file = dir("w1").join("backup").display().to_string();
    let availability = |node| -> Result<String> {
        c.meshctl(node, "node inspect --format {{.Spec.Availability}} self")?.ok()
    };
    c.meshctl("m1", "node update --availability pause m1")?.ok()?;
    c.meshctl("m1", &format!("swarm backup {file}"))?.ok()?;
    // Give the worker a task that the backup does not contain.
    c.meshctl("m1", &late)?.ok()?;
    wait_on_worker(c, 2)?;
    c.meshctl("w2", "swarm leave")?.ok()?;

    let restore = |suffix: &str, key: &str| {
        with_key(
            c,
            "w2",
            &format!("meshctl swarm restore --advertise-addr eth0 {file}{suffix}"),
            key,
        )
    };
    fs::write(
        format!("{file}.cut"),
        fs::read(&file)?.split_last().context("the backup is empty")?.1,
    )?;
    restore(".cut", &key)?.refused(&["truncated"])?;
    restore("", &format!("SWMKEY-1-{}", "A".repeat(43)))?.refused(&["encrypted"])?;
    restore("", &key)?.refused(&["the cluster is running"])?;
    for node in ["m1", "m2", "m3"] {
        c.lab.end_daemon(node, DaemonSignal::Kill)?;
    }
    restore(" --availability active", &key)?.ok()?;
    let restored = availability("w2")?;
    ensure!(restored == "active", "the restored manager's availability is {restored}");
    restore("", &key)?.refused(&["already part of a swarm"])?;
    wait_on_worker(c, 1)?;
    serves(c, "w2")?;
    check_untouched(c, "w2", &before)?;

    for node in ["m1", "w2"] {
        c.lab.crash(node)?;
    }
    fs::remove_dir_all(dir("m1"))?;
    let mut copy = Command::new("cp");
    copy.arg("-a").args([dir("w2"), dir("m1")]);
    run(copy, b"")?.ok()?;
    fs::remove_dir_all(dir("w2").join("identity"))?;
    for node in ["m1", "w2"] {
        c.lab.start(node)?;
    }
    let force = "swarm init --force-new-cluster --advertise-addr eth0";
    c.docker("m1", force)?.refused(&["needs to be unlocked"])?;
    with_key(c, "m1", "docker swarm unlock", &key)?.ok()?;
    c.docker("m1", force)?.ok()?;
    c.meshctl("m1", &late)?.ok()?;
    wait_on_worker(c, 2)?;
    serves(c, "m1")?;
    check_untouched(c, "m1", &before)
}
