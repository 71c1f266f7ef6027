//! Standalone containers while the daemon is killed, the machine crashes or the disk is full.

use std::{collections::BTreeSet, fs};

use anyhow::{Context, Result, ensure};
use mesh_lab::DaemonSignal;

use super::{NODE, Node, all, cases};
use crate::{
    cases::daemon_crash::{artifacts, kill_daemon_after},
    cluster::{SOON, eventually},
};

cases!("faults": containers_outlive_the_daemon, a_reboot_follows_the_restart_policies,
    removal_leaves_nothing, the_daemon_may_die_at_any_step, a_full_disk_is_refused_and_recovers,
    a_damaged_store_loses_no_files, a_removal_waits_for_a_copy, new_name_servers_are_used,
    restarts_may_overlap, a_full_disk_forgets_no_stop_and_no_exit,
    a_damaged_network_is_never_deleted);

const STATES: &str = "docker ps -a --format '{{.Names}}:{{.State}}' | sort";
/// A script that creates, starts, restarts and removes a container with a network, a published port
/// and a volume.
const LIFECYCLE: &str = "docker network create own; \
    docker create --name box --network own -p 8080:80 -v /data $SERVER; \
    touch file; docker cp file box:/data; docker start box; docker restart box; \
    docker rm -fv box; docker network rm own";
/// How many times the daemon is killed. The kills are spread evenly over the [`LIFECYCLE`] script.
const KILLS: u64 = 8;

fn containers_outlive_the_daemon(n: &Node<'_>) -> Result<()> {
    n.serve("box", "-p 8080:80")?;
    n.answers("client", &n.port(8080)?, "box")?;
    n.ok("docker create --name new $SERVER; docker run -d --name still $SERVER")?;
    n.ok("docker pause still; docker run -d --name ends $SERVER")?;
    let (pid, ends) = (n.inspect("box", "State.Pid")?, n.inspect("ends", "State.Pid")?);
    ensure!(ends.parse::<u32>()? > 1, "a running container has the pid {ends}");
    n.c.lab.end_daemon(NODE, DaemonSignal::Kill)?;
    n.ok(&format!("kill -KILL {ends}"))?;
    let without_daemon = n.answers("client", &n.port(8080)?, "box");
    n.c.lab.start(NODE)?;
    all([
        without_daemon,
        n.soon_prints(STATES, "box:running ends:exited new:created still:paused"),
        n.prints("docker inspect -f '{{.State.Pid}}' box", &pid),
        n.prints("docker wait ends; docker start new", "137 new"),
        n.reaches("new", &n.address("box", "bridge")?, "box"),
    ])
}

fn a_reboot_follows_the_restart_policies(n: &Node<'_>) -> Result<()> {
    n.ok("docker network create own")?;
    n.serve("always", "--restart always --network own -p 8080:80")?;
    n.serve("unless", "--restart unless-stopped --network own")?;
    n.serve("stopped", "--restart unless-stopped")?;
    n.serve("never", "")?;
    n.serve("removed", "--rm")?;
    n.ok("docker stop stopped; docker exec always touch /kept")?;
    n.c.lab.crash(NODE)?;
    n.c.lab.start(NODE)?;
    all([
        n.soon_prints(STATES, "always:running never:exited stopped:exited unless:running"),
        n.prints("docker exec always ls /kept", "/kept"),
        n.reaches("unless", "always", "always"),
        n.answers("client", &n.port(8080)?, "always"),
    ])
}

/// The node's files, cgroups, links, addresses, routes and mounts.
fn resources(n: &Node<'_>) -> Result<BTreeSet<String>> {
    let state = n.c.lab.places().state_dir(NODE);
    let script = format!("ip -br -4 addr; ip route; grep {} /proc/mounts; true", state.display());
    let mut resources = artifacts(n.c)?;
    resources.extend(n.c.on(NODE, &["sh", "-c", &script])?.ok()?.lines().map(str::to_owned));
    Ok(resources)
}

/// Starts one container, which keeps the data plane running, and returns the node's `resources` for
/// later comparison.
fn baseline(n: &Node<'_>) -> Result<BTreeSet<String>> {
    n.serve("witness", "-p 8081:80 -v /data")?;
    n.answers("client", &n.port(8081)?, "witness")?;
    resources(n)
}

fn returns_to(n: &Node<'_>, baseline: &BTreeSet<String>) -> Result<()> {
    eventually("nothing to be left", SOON, || {
        let left = &resources(n)? - baseline;
        ensure!(left.is_empty(), "{left:#?}");
        Ok(())
    })?;
    n.answers("client", &n.port(8081)?, "witness")
}

fn removal_leaves_nothing(n: &Node<'_>) -> Result<()> {
    let baseline = baseline(n)?;
    n.ok(LIFECYCLE)?;
    n.ok("seq 8 | xargs -P 8 -n 1 docker run --rm -v /data -p 80 busybox true")?;
    returns_to(n, &baseline)
}

fn the_daemon_may_die_at_any_step(n: &Node<'_>) -> Result<()> {
    let baseline = baseline(n)?;
    let steps = kill_daemon_after(n.c, u64::MAX, || n.ok(LIFECYCLE).map(drop))?;
    let round = |step| {
        // Ignore the script's exit status: it fails at whichever command is running when the daemon
        // is killed.
        kill_daemon_after(n.c, step, || n.sh(LIFECYCLE).map(drop))?;
        // If the container still exists, either it must work, or the new daemon must finish a
        // removal that was interrupted.
        let usable = "if docker container inspect box; then \
                      docker start box; docker exec box true; docker rm -fv box; fi";
        eventually("the container to work or be removed", SOON, || n.ok(usable))?;
        n.ok("docker network prune -f")?;
        returns_to(n, &baseline)
    };
    for step in (0..KILLS).map(|kill| 1 + steps * kill / KILLS) {
        round(step).with_context(|| format!("killed at step {step} of {steps}"))?;
    }
    n.ok(LIFECYCLE).map(drop)
}

/// Gives the node a small, empty disk. Returns a function that fills it.
fn small_disk<'a>(n: &'a Node<'_>) -> Result<impl Fn() -> Result<()> + 'a> {
    let (lab, state) = (&n.c.lab, n.c.lab.places().state_dir(NODE));
    let on_node = move |script| n.c.on(NODE, &["sh", "-c", script, &state.to_string_lossy()]);
    n.reinstall()?;
    lab.end_daemon(NODE, DaemonSignal::Stop)?;
    // The tmpfs exists only in the node's mount namespace, so the host does not see it.
    on_node(r#"mount -t tmpfs -o size=96m,mode=700 small "$0""#)?.ok()?;
    lab.start(NODE)?;
    Ok(move || on_node(r#"head -c 96M /dev/zero >>"$0/filler""#)?.refused(&["no space"]).map(drop))
}

/// The label makes each version of a record longer than a page, so that none fits into the rest of
/// the file's last page.
fn a_full_disk_forgets_no_stop_and_no_exit(n: &Node<'_>) -> Result<()> {
    let (lab, fill) = (&n.c.lab, small_disk(n)?);
    let label = "--label long=$(head -c 5000 /dev/zero | tr '\\0' x)";
    n.ok(&format!("docker run -d --name stopped --restart unless-stopped {label} $SERVER"))?;
    let script = "trap \"exit 0\" USR1; touch /dev/shm/ready; while :; do sleep 0.05; done";
    n.ok(&format!("docker run -d --name done --restart on-failure busybox sh -c '{script}'"))?;
    eventually("the trap to be set", SOON, || n.ok("docker exec done test -e /dev/shm/ready"))?;
    let pid = n.inspect("done", "State.Pid")?;
    fill()?;
    n.ok("docker kill stopped; docker wait stopped")?;
    fill()?;
    lab.end_daemon(NODE, DaemonSignal::Kill)?;
    n.c.on(NODE, &["kill", "-USR1", &pid])?.ok()?;
    eventually("the container to end", SOON, || {
        n.c.on(NODE, &["test", "!", "-e", &format!("/proc/{pid}")])?.ok()
    })?;
    let filler = lab.places().state_dir(NODE).join("filler");
    n.c.on(NODE, &["rm", &filler.to_string_lossy()])?.ok()?;
    lab.start(NODE)?;
    n.soon_prints(STATES, "done:exited stopped:exited")?;
    n.prints(
        "docker inspect -f '{{.State.ExitCode}} {{.RestartCount}}' done stopped",
        "0 0 137 0",
    )?;
    n.reinstall()
}

fn a_full_disk_is_refused_and_recovers(n: &Node<'_>) -> Result<()> {
    let (lab, fill) = (&n.c.lab, small_disk(n)?);
    n.serve("box", "")?;
    n.ok("docker run --name large busybox sh -c 'head -c 4000000 /dev/zero >/large'")?;
    fill()?;
    all([
        n.refuses("docker run --name new busybox true", &["space"]),
        n.refuses("seq 99999 >file; docker cp file box:/", &["space"]),
        n.prints(STATES, "box:running large:exited"),
        // Removing a container must work on a full disk, because that is how a user makes room.
        n.prints("docker rm large; docker run --name new busybox echo room", "large room"),
    ])?;
    lab.end_daemon(NODE, DaemonSignal::Kill)?;
    lab.start(NODE)?;
    n.soon_prints(STATES, "box:running new:exited")?;
    n.reinstall()
}

fn a_damaged_store_loses_no_files(n: &Node<'_>) -> Result<()> {
    let (lab, records) = (&n.c.lab, n.c.lab.places().state_dir(NODE).join("standalone"));
    n.serve("box", "-p 8080:80")?;
    let id = n.ok("docker exec box touch /kept; docker ps -q")?;
    lab.end_daemon(NODE, DaemonSignal::Kill)?;
    fs::remove_dir_all(&records)?;
    fs::write(&records, "no directory")?;
    lab.start(NODE)?;
    n.refuses("docker run busybox true", &["cannot run containers"])?;
    n.answers("client", &n.port(8080)?, "box")?;
    lab.crash(NODE)?;
    fs::remove_file(&records)?;
    lab.start(NODE)?;
    n.refuses(&format!("docker start {id}"), &["damaged record"])?;
    n.prints(&format!("docker cp {id}:/kept - | tar t"), "kept")
}

fn a_damaged_network_is_never_deleted(n: &Node<'_>) -> Result<()> {
    let (lab, dir) = (&n.c.lab, n.c.lab.places().state_dir(NODE).join("networks"));
    let restart_after = |change: &str, files: &str| {
        lab.end_daemon(NODE, DaemonSignal::Kill)?;
        n.ok(&format!("{change} {}/{files}", dir.display()))?;
        lab.start(NODE)
    };
    n.ok("docker network create own")?;
    n.serve("one", "--network own")?;
    restart_after("truncate -s -1", "*.json")?;
    n.serve("two", "--network own")?;
    n.reaches("two", "one", "one")?;
    restart_after("truncate -s -1", "*")?;
    n.refuses("docker network create other", &[".json is damaged"])?;
    restart_after("printf } | tee -a", "*.json")?;
    n.reaches("two", "one", "one")
}

fn a_removal_waits_for_a_copy(n: &Node<'_>) -> Result<()> {
    let fill = "mkdir /d; for n in 1 2 3 4 5 6 7 8; do head -c 2000000 /dev/zero >/d/$n; done";
    n.ok(&format!("docker run --name box busybox sh -c '{fill}'"))?;
    let remove = "docker rm box >&2 & while [ $(docker ps -qf status=exited) ]; do :; done";
    let copy = format!("docker cp box:/d - | (head -c 512; {remove}; cat; wait) >copy.tar");
    n.prints(&format!("{copy}; tar tf copy.tar | wc -l; docker ps -aq"), "9")
}

fn new_name_servers_are_used(n: &Node<'_>) -> Result<()> {
    let path = n.c.lab.places().machine_file(NODE, "resolv.conf");
    let usual = fs::read(&path)?;
    n.c.lab.end_daemon(NODE, DaemonSignal::Stop)?;
    fs::write(&path, "")?;
    n.c.lab.start(NODE)?;
    let offline = n.serve("early", "");
    fs::write(&path, usual)?;
    offline?;
    n.ok("docker run --rm busybox busybox nslookup www.example.test").map(drop)
}

fn restarts_may_overlap(n: &Node<'_>) -> Result<()> {
    n.serve("box", "")?;
    n.ok("seq 12 | xargs -P 4 -I{} docker restart box")?;
    n.prints(STATES, "box:running")
}
