//! The test bed of `mesh-bench trust`: a lab cluster with service `web`, which is attached to
//! network `app` and published on port 8080.

use std::{
    collections::BTreeSet,
    fs,
    net::Ipv4Addr,
    path::PathBuf,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use mesh_harness::{
    cluster::{Cluster, WHOAMI, eventually, list},
    load::{Load, Outcome, RATE, Report, Request},
};
use mesh_lab::{DaemonSignal, Lab};
use rustix::process::{Pid, setpriority_process};

/// The service under load.
pub(crate) const SERVICE: &str = "web";
/// The service's number of tasks, one on each node of the lab.
pub(crate) const REPLICAS: usize = 5;
const PORT: u16 = 8080;
/// How long to wait for a roll-out or for a restarted node to be ready. It allows for a busy
/// machine and for draining the old tasks.
const TIMEOUT: Duration = Duration::from_secs(90);
/// Nodes watch a peer closely for 30 s after its last packet or failure.
const IDLE_AFTER: Duration = Duration::from_secs(35);

/// A cluster under test.
#[derive(Debug)]
pub(crate) struct Testbed {
    pub(crate) cluster: Cluster,
    is_idle: AtomicBool,
}

/// A running task of the service under load.
#[derive(Debug, Clone)]
pub(crate) struct Spot {
    pub(crate) id: String,
    /// Its network namespace.
    pub(crate) netns: PathBuf,
    pub(crate) address: Ipv4Addr,
}

impl Testbed {
    /// Wraps a running lab.
    pub(crate) fn of(lab: Lab) -> Self {
        Self { cluster: Cluster::new(lab, false), is_idle: AtomicBool::new(false) }
    }

    pub(crate) fn lab(&self) -> &Lab {
        &self.cluster.lab
    }

    /// Creates the network and the service.
    pub(crate) fn populate(&self) -> Result<()> {
        self.cluster.network("app")?;
        let options =
            format!("--name {SERVICE} --replicas {REPLICAS} --network app --publish {PORT}:80");
        self.cluster.service(&options, WHOAMI)
    }

    /// Prints a progress message.
    pub(crate) fn step(&self, what: &str) {
        eprintln!("{what}");
    }

    /// Like [`Self::settle_spread`], and then leaves the cluster alone until it is idle.
    pub(crate) fn fall_idle(&self) -> Result<()> {
        if self.is_idle.load(Ordering::Relaxed) {
            return Ok(());
        }

        self.settle_spread()?;
        self.step(&format!("sending nothing for {IDLE_AFTER:?}"));
        thread::sleep(IDLE_AFTER);
        self.is_idle.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Notes that the cluster is no longer idle.
    pub(crate) fn disturb(&self) {
        self.is_idle.store(false, Ordering::Relaxed);
    }

    /// Waits until the cluster has fully recovered from earlier events.
    pub(crate) fn settle(&self) -> Result<()> {
        self.disturb();
        self.step("waiting for a cluster at rest");
        eventually("all nodes to be ready and to follow one leader", TIMEOUT, || {
            let nodes = self.cluster.api("GET", "/nodes")?;
            for node in list(&nodes) {
                let ready = node["Status"]["State"] == "ready";
                let manager = &node["ManagerStatus"];
                let reachable = manager.is_null() || manager["Reachability"] == "reachable";
                ensure!(ready && reachable, "{} is not", node["Description"]["Hostname"]);
            }
            self.leader().map(drop)
        })?;
        self.wait_for_replicas(REPLICAS)?;
        eventually("every node to answer the client", TIMEOUT, || {
            for node in self.lab().nodes() {
                self.cluster.fetch("client", &format!("http://{}:{PORT}/", node.address))?;
            }
            Ok(())
        })
    }

    /// Like [`Self::settle`], but also ensures that every node has a task.
    ///
    /// If a node has none, all tasks are replaced, so that the scheduler spreads them again. That
    /// may take two roll-outs: just after a leader change, a node's last heartbeat may be over two
    /// seconds old, and the scheduler skips such a node.
    pub(crate) fn settle_spread(&self) -> Result<()> {
        self.settle()?;
        eventually("a task on every node", TIMEOUT, || {
            let tasks = self.cluster.running(SERVICE)?;
            let on: BTreeSet<_> = tasks.into_iter().map(|task| task.node).collect();
            if on.len() == REPLICAS {
                return Ok(());
            }
            self.step("spreading the tasks again");
            self.roll("--update-parallelism 0")?;
            anyhow::bail!("the tasks were on {on:?} alone")
        })
    }

    /// Waits until exactly `count` tasks run. A task that is still shutting down counts as running.
    pub(crate) fn wait_for_replicas(&self, count: usize) -> Result<()> {
        self.cluster.wait_replaced(SERVICE, count, &BTreeSet::new(), TIMEOUT)
    }

    /// Replaces all tasks, and waits until the old ones have ended.
    pub(crate) fn roll(&self, options: &str) -> Result<()> {
        let old: BTreeSet<_> =
            self.cluster.running(SERVICE)?.into_iter().map(|task| task.id).collect();
        let update = format!("service update --detach --force {options} {SERVICE}");
        self.cluster.meshctl("m1", &update)?.ok()?;
        self.cluster.wait_replaced(SERVICE, old.len(), &old, TIMEOUT)
    }

    /// Scales the service and waits until `count` tasks run.
    pub(crate) fn scale(&self, count: usize) -> Result<()> {
        self.cluster.meshctl("m1", &format!("service scale --detach {SERVICE}={count}"))?.ok()?;
        self.wait_for_replicas(count)
    }

    /// The name of the leader.
    pub(crate) fn leader(&self) -> Result<String> {
        self.cluster.leader("m1")
    }

    /// Returns the names of all nodes except `node`.
    pub(crate) fn all_but(&self, node: &str) -> Vec<String> {
        let names = self.lab().nodes().into_iter().map(|node| node.name);
        names.filter(|name| name != node).collect()
    }

    /// Returns the service's running task on `node`.
    pub(crate) fn spot(&self, node: &str) -> Result<Spot> {
        let tasks = self.cluster.running(SERVICE)?;
        let task = tasks.into_iter().find(|task| task.node == node);
        let task = task.with_context(|| format!("no task on {node}"))?;
        let detail = self.cluster.api("GET", &format!("/tasks/{}", task.id))?;
        let pid = detail["Status"]["ContainerStatus"]["PID"].as_u64();
        let pid = pid.with_context(|| format!("{} has no process", task.name))?;
        let address = task.addresses.get("app").and_then(|address| address.parse().ok());
        Ok(Spot {
            netns: format!("/proc/{pid}/ns/net").into(),
            address: address.with_context(|| format!("{} has no address", task.name))?,
            id: task.id,
        })
    }

    /// Starts sending requests to the published port on all nodes.
    pub(crate) fn load(&self) -> Result<Load> {
        self.load_past("")
    }

    /// Starts sending requests to the published port on all nodes except `node`.
    pub(crate) fn load_past(&self, node: &str) -> Result<Load> {
        let nodes = self.lab().nodes().into_iter().filter(|one| one.name != node);
        let addresses: Vec<_> = nodes.map(|node| node.address).collect();
        let load = Load::through(&self.cluster, &addresses, PORT, RATE)?;
        put_first("load")?;
        pause();
        Ok(load)
    }

    /// Returns the PID of a node's resolver.
    pub(crate) fn resolver(&self, node: &str) -> Result<i32> {
        let control = self.lab().places().state_dir(node).join("dns");
        let control = control.display().to_string();
        for entry in fs::read_dir("/proc").context("read /proc")?.filter_map(Result::ok) {
            let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else {
                continue;
            };
            let Ok(line) = fs::read(entry.path().join("cmdline")) else { continue };
            let words: Vec<_> = line.split(|byte| *byte == 0).collect();
            let ours = words.iter().any(|word| String::from_utf8_lossy(word).starts_with(&control));
            if ours && words.get(1) == Some(&b"dns".as_slice()) {
                return Ok(pid);
            }
        }
        Err(anyhow::anyhow!("no resolver runs on {node}"))
    }
}

/// Raises the scheduling priority of this process's threads that are named `name`. A load generator
/// that had to wait for a CPU would report its own delays as outages.
pub(crate) fn put_first(name: &str) -> Result<()> {
    for thread in fs::read_dir("/proc/self/task").context("list threads")?.filter_map(Result::ok) {
        let is = fs::read_to_string(thread.path().join("comm")).unwrap_or_default();
        if is.trim() == name {
            let id = thread.file_name().to_string_lossy().parse()?;
            setpriority_process(Pid::from_raw(id), -5).context("raise a thread's priority")?;
        }
    }
    Ok(())
}

/// Waits briefly, so that the load generator also sends requests before and after the event being
/// measured.
pub(crate) fn pause() {
    thread::sleep(Duration::from_millis(500));
}

/// Runs `work`, which takes a node down, and restarts the node whether or not `work` succeeds.
pub(crate) fn and_back<T>(lab: &Lab, node: &str, work: impl FnOnce() -> Result<T>) -> Result<T> {
    let done = work();
    lab.start(node)?;
    done
}

/// Kills a node's daemon and returns the time of the kill.
pub(crate) fn kill(lab: &Lab, node: &str) -> Result<Instant> {
    let begin = Instant::now();
    lab.end_daemon(node, DaemonSignal::Kill)?;
    Ok(begin)
}

/// How long the other nodes are given to stop sending requests to a failed node. This is shorter
/// than the delay before that node's tasks are rescheduled.
pub(crate) const NOTICED: Duration = Duration::from_secs(10);

/// Returns for how long after `at` requests were still sent to an unreachable backend, and prints
/// the last few of them.
///
/// Such a request either failed, or took about a second because its SYN was retransmitted. Requests
/// that begin after `at + within` are ignored, because their failures have other causes.
pub(crate) fn last_misrouted(report: &Report, at: Duration, within: Duration) -> Duration {
    const RETRY: Duration = Duration::from_millis(900);
    const PRINTED_MAX: usize = 5;
    let astray = |request: &&Request| {
        let lost = request.outcome != Outcome::Ok || request.latency > RETRY;
        lost && (at..at + within).contains(&request.start)
    };
    let astray: Vec<_> = report.requests.iter().filter(astray).collect();
    for request in astray.iter().rev().take(PRINTED_MAX).rev() {
        let after = request.start.as_secs_f64() - at.as_secs_f64();
        eprintln!("   astray {after:.3} s after: {request}");
    }
    astray.last().map(|request| request.start).unwrap_or_default().saturating_sub(at)
}
