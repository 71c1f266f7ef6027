//! The OOM scores of a node's processes, and a shortage of memory that is confined to one node.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, ensure};

use super::{
    containers::{push, sh},
    encryption::packet_process,
    hooks::install_hook,
    restart::resolver_of,
};
use crate::{
    cluster::{Cluster, SOON, eventually},
    runner::Skipped,
};

const NODE: &str = "w1";
const PLACEMENT: &str = "--constraint node.hostname==w1 --network app";
/// What a node may allocate during a shortage. A score of -500 discounts half of the node's limit,
/// which must exceed the size of a daemon.
const HEADROOM_BYTES: u64 = 384 << 20;
/// Holds 8 MiB in each of 64 processes, and prints their exit statuses. It takes no more than that
/// even without a limit.
const HOG: &str = "exec 3>&1; i=0
    while [ $((i += 1)) -le 64 ]; do
        ($DD if=/dev/zero bs=8M count=1; echo $? >&3) 2>/dev/null | sleep 5 &
    done; wait";

pub(super) fn only_mesh_has_a_low_oom_score(c: &Cluster) -> Result<()> {
    push(c, "busybox")?;
    c.network("app")?;
    start_container(c, "first", "")?;

    let expected = expected_score(c)?;
    for pid in eventually("the helpers to run", SOON, || mesh_processes(c, "first"))? {
        ensure!(score(&pid)? == expected, "process {pid} has {}", score(&pid)?);
    }
    if expected == 0 {
        let log = fs::read_to_string(c.lab.places().log(NODE))?;
        ensure!(log.contains("cannot lower the OOM score"), "the daemon did not warn");
    }

    // Where scores cannot be lowered, a raised one shows just as well who inherits it.
    let inherited = if expected == 0 { 100 } else { expected };
    let file = format!("/proc/{}/oom_score_adj", daemon(c, NODE)?);
    let hooks = c.lab.places().hooks_dir(NODE);
    fs::write(&file, inherited.to_string())?;
    let outcome = check_children(c, &hooks, inherited);
    let _ = fs::remove_dir_all(&hooks);
    fs::write(&file, expected.to_string())?;
    outcome
}

fn check_children(c: &Cluster, hooks: &Path, inherited: i32) -> Result<()> {
    install_hook(&hooks.join("10-score"), "cat /proc/self/oom_score_adj >${0%/*}/.score")?;
    start_container(c, "plain", "--init")?;
    start_container(c, "own", "--oom-score-adj 321")?;

    // This task counts as running only once its health check has seen a score of 0.
    let mut options = vec!["--name", "program", "--health-interval", "1s"];
    options.extend(["--health-cmd", "grep -qx 0 /proc/self/oom_score_adj"]);
    options.extend(PLACEMENT.split(' '));
    c.service_args(&options, &["sleep", "1d"])?;

    for (service, expected) in [("plain", "0"), ("own", "321"), ("program", "0")] {
        // A health check may end between the listing and the reading.
        let script = "cat /proc/[0-9]*/oom_score_adj; cat /proc/self/oom_score_adj";
        let scores = sh(c, &format!("{service}.1"), script)?;
        ensure!(scores.lines().all(|line| line == expected), "{service} has {scores}");

        let of_shim = score(&shim(c, service)?)?;
        ensure!(of_shim == inherited, "the shim of {service} has {of_shim}");
    }

    let of_hook = fs::read_to_string(hooks.join(".score"))?;
    ensure!(of_hook.trim() == "0", "a hook has {of_hook}");
    Ok(())
}

pub(super) fn small_processes_are_killed_before_mesh(c: &Cluster) -> Result<()> {
    if fs::read_to_string("/proc/swaps")?.lines().count() > 1 {
        return Err(Skipped("swap would absorb the shortage of memory".to_owned()).into());
    }
    push(c, "busybox")?;
    c.network("app")?;
    // This is 0, unless mesh cannot lower its score. The container then keeps the same distance.
    let hog_score = (expected_score(c)? + 500).clamp(0, 1000);
    start_container(c, "hog", &format!("--oom-score-adj {hog_score}"))?;
    let before = eventually("the helpers to run", SOON, || mesh_processes(c, "hog"))?;

    let script = format!("DD='busybox dd'; {HOG}");
    let statuses = with_memory_limit(c, NODE, || sh(c, "hog.1", &script))?;
    ensure!(statuses.lines().any(|status| status == "137"), "nothing was killed: {statuses}");

    let after = mesh_processes(c, "hog")?;
    ensure!(after == before, "mesh's processes were {before:?}, and are {after:?}");
    Ok(())
}

/// Uses up a node's memory for a few seconds, with processes that are killed before any task.
pub(super) fn exhaust(c: &Cluster, node: &str) -> Result<()> {
    let mut script = format!("echo 1000 >/proc/self/oom_score_adj || exit; DD=dd; {HOG}");
    if let Some(cgroup) = v1_cgroup(c, node)? {
        script = format!("echo $$ >{}/system/cgroup.procs || exit; {script}", cgroup.display());
    }

    let before = daemon(c, node)?;
    with_memory_limit(c, node, || c.on(node, &["sh", "-c", &script])?.ok())?;
    ensure!(daemon(c, node)? == before, "the daemon of {node} was replaced");
    Ok(())
}

/// Runs `work` while the node's processes and tasks share one memory limit.
fn with_memory_limit<T>(c: &Cluster, node: &str, work: impl FnOnce() -> Result<T>) -> Result<T> {
    let places = c.lab.places();
    let (file, used, unlimited) = if let Some(cgroup) = v1_cgroup(c, node)? {
        // Only tasks join the v1 hierarchy by themselves.
        fs::create_dir_all(cgroup.join("system"))?;
        let mut leaves = vec![places.system_cgroup(node)];
        for task in fs::read_dir(places.cgroup_of(node))? {
            leaves.push(task?.path().join("shim"));
        }
        for leaf in leaves {
            let pids = fs::read_to_string(leaf.join("cgroup.procs")).unwrap_or_default();
            for pid in pids.lines() {
                // The process may have ended.
                let _ = fs::write(cgroup.join("system/cgroup.procs"), pid);
            }
        }
        let used = used_bytes(&cgroup, "memory.usage_in_bytes", "total_")?;
        (cgroup.join("memory.limit_in_bytes"), used, "-1")
    } else {
        let cgroup = places.cgroup_of(node);
        let used = used_bytes(&cgroup, "memory.current", "")?;
        (cgroup.join("memory.max"), used, "max")
    };

    fs::write(&file, (used + HEADROOM_BYTES).to_string())?;
    let outcome = work();
    fs::write(&file, unlimited)?;
    outcome
}

/// The node's memory cgroup, if that controller is on a v1 hierarchy.
fn v1_cgroup(c: &Cluster, node: &str) -> Result<Option<PathBuf>> {
    let root = Path::new("/sys/fs/cgroup/memory");
    if !root.join("memory.limit_in_bytes").exists() {
        return Ok(None);
    }
    let cgroup = c.lab.places().cgroup_of(node);
    let relative = cgroup.strip_prefix(mesh_lab::host::cgroup_root()?)?;
    Ok(Some(root.join(relative)))
}

/// A cgroup's memory without the caches that the kernel can reclaim.
fn used_bytes(cgroup: &Path, usage_file: &str, stat_prefix: &str) -> Result<u64> {
    let mut used: u64 = fs::read_to_string(cgroup.join(usage_file))?.trim().parse()?;
    for line in fs::read_to_string(cgroup.join("memory.stat"))?.lines() {
        let entry = line.strip_prefix(stat_prefix).and_then(|rest| rest.split_once(' '));
        if let Some(("active_file" | "inactive_file" | "slab_reclaimable", bytes)) = entry {
            used = used.saturating_sub(bytes.parse()?);
        }
    }
    Ok(used)
}

fn start_container(c: &Cluster, name: &str, options: &str) -> Result<()> {
    let create = format!("service create --detach --name {name} {PLACEMENT} {options}");
    c.docker("m1", &format!("{create} --stop-grace-period 1s busybox sleep 1d"))?.ok()?;
    c.wait_running(name, 1).map(drop)
}

/// The score that a daemon of this lab must have.
fn expected_score(c: &Cluster) -> Result<i32> {
    let script = "f=/proc/self/oom_score_adj; grep -qx 0 $f && echo -500 >$f; cat $f";
    Ok(c.on(NODE, &["sh", "-c", script])?.ok()?.parse()?)
}

fn score(pid: &str) -> Result<i32> {
    Ok(fs::read_to_string(format!("/proc/{pid}/oom_score_adj"))?.trim().parse()?)
}

fn mesh_processes(c: &Cluster, service: &str) -> Result<[String; 4]> {
    Ok([daemon(c, NODE)?, resolver_of(c, NODE)?, packet_process(c, NODE)?, shim(c, service)?])
}

fn daemon(c: &Cluster, node: &str) -> Result<String> {
    let row = c.lab.ps().into_iter().find(|row| row.name == node);
    let pid = row.and_then(|row| row.pid).with_context(|| format!("{node} has no daemon"))?;
    Ok(pid.to_string())
}

fn shim(c: &Cluster, service: &str) -> Result<String> {
    let tasks = c.wait_running(service, 1)?;
    let dir = c.lab.places().state_dir(NODE).join("tasks").join(&tasks[0].id);
    Ok(fs::read_to_string(dir.join("shim.pid"))?)
}
