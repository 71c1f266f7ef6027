//! Tests that killing and restarting daemons and resolvers loses no packet, connection, DNS lookup
//! or task.

use std::{
    fs,
    io::{Read, Write},
    net::{SocketAddr, TcpStream, UdpSocket},
    path::PathBuf,
    sync::atomic::Ordering,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use mesh_lab::{DaemonSignal, Lab};

use super::group;
use crate::{
    background::Background,
    cluster::{Cluster, SOON, Task, WHOAMI, eventually, list},
    load::{Load, RATE, TIMEOUT},
    prober::Prober,
};

group!("restart": a_killed_daemon_loses_no_traffic, corrupt_records_lose_no_traffic,
    an_exit_without_a_daemon_is_reported, a_killed_resolver_fails_no_lookup;
    long: a_restarted_daemon_loses_no_traffic);

const NODE: &str = "w1";

/// The number of operations completed, and the duration of the slowest.
#[derive(Debug)]
struct Tally {
    done: usize,
    longest: Duration,
}

/// Queries the task's resolver for a service repeatedly, and stops at the first failure.
fn lookups(netns: PathBuf) -> Background<Tally> {
    Background::start(move |stop| {
        Lab::inside_netns(&netns, || {
            let socket = UdpSocket::bind("0.0.0.0:0")?;
            socket.connect("127.0.0.11:53")?;
            socket.set_read_timeout(Some(TIMEOUT))?;
            let mut tally = Tally { done: 0, longest: Duration::ZERO };
            while !stop.load(Ordering::Relaxed) {
                let id = u16::try_from(tally.done % 60_000)?.to_be_bytes();
                let begin = Instant::now();
                // Build a recursive DNS query for the A record of the service `each`.
                let mut query = id.to_vec();
                query.extend(
                    b"\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00\x04each\x00\x00\x01\x00\x01",
                );
                socket.send(&query).with_context(|| format!("lookup {}", tally.done))?;
                let mut answer = [0; 512];
                // If a resolver is killed just after answering, its successor may repeat the
                // answer. So skip answers with the previous query's id.
                let earlier = u16::try_from((tally.done + 59_999) % 60_000)?.to_be_bytes();
                let length = loop {
                    let length = socket.recv(&mut answer).with_context(|| {
                        format!("lookup {} after {:?}", tally.done, begin.elapsed())
                    })?;
                    if answer[..2] != earlier {
                        break length;
                    }
                };
                let good = length > 12 && answer[..2] == id && answer[3] & 15 == 0 && answer[7] > 0;
                ensure!(good, "lookup {} was answered with {:?}", tally.done, &answer[..length]);
                tally.done += 1;
                tally.longest = tally.longest.max(begin.elapsed());
                thread::sleep(Duration::from_millis(2));
            }
            Ok(tally)
        })
    })
}

/// Opens one connection from the client to the node's published echo port, and exchanges a message
/// a hundred times a second.
fn stream(c: &Cluster, to: SocketAddr) -> Background<Tally> {
    let lab = c.lab.clone();
    Background::start(move |stop| {
        lab.inside("client", || {
            let mut stream = TcpStream::connect_timeout(&to, TIMEOUT)?;
            stream.set_read_timeout(Some(TIMEOUT))?;
            stream.set_nodelay(true)?;
            let mut byte = [0];
            while byte != *b"\n" {
                stream.read_exact(&mut byte)?;
            }
            let mut tally = Tally { done: 0, longest: Duration::ZERO };
            while !stop.load(Ordering::Relaxed) {
                let begin = Instant::now();
                let sent = tally.done.to_be_bytes();
                let mut back = [0; 8];
                stream
                    .write_all(&sent)
                    .and_then(|()| stream.read_exact(&mut back))
                    .with_context(|| format!("echo {} after {:?}", tally.done, begin.elapsed()))?;
                ensure!(back == sent, "echo {} came back as {back:?}", tally.done);
                tally.done += 1;
                tally.longest = tally.longest.max(begin.elapsed());
                thread::sleep(Duration::from_millis(10));
            }
            Ok(tally)
        })
    })
}

/// Returns the task id, process id and process start time of every task.
fn processes(c: &Cluster) -> Result<Vec<(String, String, String)>> {
    let mut found = Vec::new();
    for task in c.tasks("each")? {
        let pid = fs::read_to_string(task_dir(c, &task).join("pid"))
            .with_context(|| format!("{} on {} has no process", task.name, task.node))?;
        let stat = fs::read_to_string(format!("/proc/{}/stat", pid.trim()))
            .with_context(|| format!("process {pid} of {} on {}", task.name, task.node))?;
        let began = stat.rsplit(") ").next().and_then(|rest| rest.split(' ').nth(19));
        found.push((task.id, pid, began.unwrap_or_default().to_owned()));
    }
    found.sort();
    Ok(found)
}

fn task_dir(c: &Cluster, task: &Task) -> PathBuf {
    c.lab.places().state_dir(&task.node).join("tasks").join(&task.id)
}

/// Returns a task's network namespace through its shim, which outlives every daemon.
pub(super) fn netns(c: &Cluster, task: &Task) -> Result<PathBuf> {
    let pid = fs::read_to_string(task_dir(c, task).join("shim.pid"))?;
    Ok(format!("/proc/{}/ns/net", pid.trim()).into())
}

/// Runs `fault` three times while all kinds of traffic pass through `NODE`. No traffic may be lost,
/// and no task restarted.
fn check_undisturbed(c: &Cluster, fault: impl Fn() -> Result<()>) -> Result<()> {
    c.network("app")?;
    c.service(
        "--name each --mode global --network app --publish 8080:80 --publish 8007:7",
        WHOAMI,
    )?;
    let tasks = c.wait_running("each", 5)?;
    let on =
        |node: &str| tasks.iter().find(|task| task.node == node).context("no task on that node");
    let (local, remote) = (on(NODE)?, on("w2")?);
    let address = c.lab.member(NODE)?.address;
    let before = processes(c)?;

    let netns = netns(c, local)?;
    let load = Load::through(c, &[address], 8080, RATE)?;
    let pings = Prober::ping(&netns, remote.addresses.get("app").context("no address")?)?;
    let lookups = lookups(netns);
    let stream = stream(c, SocketAddr::from((address, 8007)));
    for _ in 0..3 {
        fault()?;
    }
    let (pings, stream, lookups, load) = (pings.stop(), stream.stop(), lookups.stop(), load.stop());
    let (pings, stream) = (pings.context("pings")?, stream.context("the connection")?);
    let (lookups, load) = (lookups.context("lookups")?, load?);
    println!("    {load}; {pings} pings, {stream:?} on one connection, {lookups:?} lookups");
    load.none_failed()?;
    ensure!(stream.done > 0 && lookups.done > 0, "no traffic was sent");
    eventually("the node to be ready", SOON, || ready(c))?;
    ensure!(processes(c)? == before, "before: {before:?}, now: {:?}", processes(c)?);
    ensure!(c.wait_running("each", 5)?.len() == 5);
    Ok(())
}

fn ready(c: &Cluster) -> Result<()> {
    let nodes = c.api("GET", "/nodes")?;
    let this = |node: &&serde_json::Value| node["Description"]["Hostname"] == NODE;
    let node = list(&nodes).iter().find(this).context("it is gone")?;
    ensure!(node["Status"]["State"] == "ready", "{}", node["Status"]);
    Ok(())
}

fn a_killed_daemon_loses_no_traffic(c: &Cluster) -> Result<()> {
    check_undisturbed(c, || {
        c.lab.end_daemon(NODE, DaemonSignal::Kill)?;
        c.lab.start(NODE)?;
        eventually("the node to be ready", SOON, || ready(c))
    })
}

fn a_restarted_daemon_loses_no_traffic(c: &Cluster) -> Result<()> {
    check_undisturbed(c, || {
        c.lab.end_daemon(NODE, DaemonSignal::Stop)?;
        c.lab.start(NODE)?;
        eventually("the node to be ready", SOON, || ready(c))
    })
}

/// After the node's stored records are corrupted, the kernel and the resolver keep their state
/// until a manager sends the records again.
fn corrupt_records_lose_no_traffic(c: &Cluster) -> Result<()> {
    const CUT: &str = "add table inet cut; \
        add chain inet cut out { type filter hook output priority 0; }; \
        add rule inet cut out tcp dport 2377 drop";
    /// How long the restarted daemon is cut off from the managers. It reconciles the kernel's state
    /// several times in this period.
    const ISOLATION_TIME: Duration = Duration::from_secs(4);
    let injected = std::cell::Cell::new(false);
    check_undisturbed(c, || {
        if injected.replace(true) {
            return Ok(());
        }
        c.on(NODE, &["nft", CUT])?.ok()?;
        c.lab.end_daemon(NODE, DaemonSignal::Kill)?;
        fs::write(c.lab.places().state_dir(NODE).join("records.msgpack"), b"lost")?;
        c.lab.start(NODE)?;
        thread::sleep(ISOLATION_TIME);
        c.on(NODE, &["nft", "delete table inet cut"])?.ok()?;
        eventually("the node to be ready", SOON, || ready(c))
    })
}

/// A task exits while the daemon is down. The next daemon finds the exit status in the task's
/// directory.
fn an_exit_without_a_daemon_is_reported(c: &Cluster) -> Result<()> {
    let options =
        ["--name", "brief", "--restart-condition", "none", "--constraint", "node.hostname==w1"];
    let script = "trap 'exit 7' TERM; while :; do sleep 0.05; done";
    c.service_args(&options, &["sh", "-c", script])?;
    let task = c.wait_running("brief", 1)?.pop().context("no task")?;
    let dir = task_dir(c, &task);
    let pid = fs::read_to_string(dir.join("pid"))?;
    c.lab.end_daemon(NODE, DaemonSignal::Kill)?;
    let ended = c.on(NODE, &["kill", "-TERM", pid.trim()])?.ok().and_then(|_| {
        eventually("the task to end", SOON, || {
            ensure!(dir.join("exit.json").exists());
            Ok(())
        })
    });
    c.lab.start(NODE)?;
    ended?;
    eventually("its exit status", SOON, || {
        let seen = c.api("GET", &format!("/tasks/{}", task.id))?;
        let status = &seen["Status"];
        ensure!(status["State"] == "failed", "{status}");
        ensure!(status["ContainerStatus"]["ExitCode"] == 7, "{status}");
        Ok(())
    })?;
    let output = c.meshctl("m1", "service ps --no-trunc brief")?.ok()?;
    ensure!(output.contains("exit (7)"), "{output}");
    Ok(())
}

/// Returns the process id of the node's resolver, found by the control socket in its arguments.
pub(super) fn resolver(c: &Cluster) -> Result<String> {
    resolver_of(c, NODE)
}

pub(super) fn resolver_of(c: &Cluster, node: &str) -> Result<String> {
    let socket = c.lab.places().state_dir(node).join("dns/control.sock");
    let socket = socket.display().to_string();
    for entry in fs::read_dir("/proc")? {
        let entry = entry?;
        let arguments = fs::read(entry.path().join("cmdline")).unwrap_or_default();
        let mut words = arguments.split(|byte| *byte == 0);
        if words.nth(1) == Some(b"dns") && words.any(|word| word == socket.as_bytes()) {
            return Ok(entry.file_name().to_string_lossy().into_owned());
        }
    }
    bail!("no resolver serves {socket}")
}

/// Killing the resolver must fail no lookup, because queries wait in the socket's buffer until the
/// next resolver starts.
fn a_killed_resolver_fails_no_lookup(c: &Cluster) -> Result<()> {
    let killed = std::cell::Cell::new(0);
    check_undisturbed(c, || {
        for _ in 0..2 {
            let old = resolver(c)?;
            c.on(NODE, &["kill", "-KILL", &old])?.ok()?;
            killed.set(killed.get() + 1);
            eventually("another resolver", SOON, || {
                ensure!(resolver(c)? != old);
                Ok(())
            })?;
        }
        Ok(())
    })?;
    ensure!(killed.get() == 6);
    Ok(())
}
