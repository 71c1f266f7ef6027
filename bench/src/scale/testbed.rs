//! A lab that hollow nodes can join, and what the measurements ask of it.

use std::{
    fs,
    net::{IpAddr, SocketAddr},
    path::Path,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use mesh_lab::{Lab, LabName, Topology, UpOptions, http};
use serde_json::{Value, json};

use super::hollow::{self, Fleet};
use crate::containers::{Guard, MESH};

/// The nodes of [`Topology::FIVE`].
pub(super) const REAL_NODES: u16 = 5;
/// The worker whose traffic is counted.
pub(super) const WORKER: &str = "w1";
pub(super) const BASELINE: &str = "baseline";
const METERED: &str = "metered";
/// A manager takes 32 unauthenticated connections from one address.
const JOINS_AT_ONCE: u16 = 25;
/// The machine has time to spare while its CPUs are idle for this share of the time.
const SPARE: f64 = 0.15;
const SECOND: Duration = Duration::from_secs(1);

/// Which programs a lab runs, and how.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Setup<'a> {
    Mesh,
    /// Only [`WORKER`] has a metered link.
    Metered,
    /// The programs in this directory.
    Baseline(&'a Path),
}

impl Setup<'_> {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Mesh => MESH,
            Self::Metered => METERED,
            Self::Baseline(_) => BASELINE,
        }
    }
}

fn lab_name(setup: &str) -> Result<LabName> {
    format!("scale{setup}").parse()
}

pub(super) fn remove_labs() {
    for setup in [MESH, METERED, BASELINE] {
        drop(lab_name(setup).map(Guard));
    }
}

/// A running lab, which is removed when dropped.
pub(super) struct Testbed<'a> {
    pub(super) setup: Setup<'a>,
    pub(super) lab: Lab,
    pub(super) fleet: Fleet,
    pub(super) timeout: Duration,
    _guard: Guard,
}

impl<'a> Testbed<'a> {
    pub(super) fn up(setup: Setup<'a>, topology: Topology, timeout: Duration) -> Result<Self> {
        let meshctl = match setup {
            Setup::Baseline(dir) => dir.join("meshctl"),
            Setup::Mesh | Setup::Metered => std::env::current_exe()?.with_file_name("meshctl"),
        };
        let guard = Guard(lab_name(setup.name())?);
        let progress = |step: &str| eprintln!("{}: {step}", setup.name());
        let up = UpOptions {
            registry: false,
            topology,
            cluster: false,
            meshctl,
            meshd_args: Vec::new(),
        };

        let lab = Lab::up(&guard.0, up, &progress)?;
        if setup == Setup::Metered {
            lab.restart_daemon_with(WORKER, &["--metered"])?;
        }
        lab.form_cluster(&progress)?;

        let fleet = lab.inside("client", Fleet::start)?;
        let testbed = Self { setup, lab, fleet, timeout, _guard: guard };
        testbed.route_hollow_nodes()?;
        Ok(testbed)
    }

    /// The hollow nodes are behind the router, so they take no room in any neighbour table. All
    /// their connections come from the first one's address, which the managers then know.
    fn route_hollow_nodes(&self) -> Result<()> {
        let range = hollow::RANGE;
        self.sh("router", &format!("ip route add {range} via {}", self.address("client")?))?;

        let first = hollow::address(0);
        let script = format!(
            "ip addr add {first}/32 dev lo; ip route add local {range} dev lo
             ip route replace $(ip -4 route show default | cut -d' ' -f1-5) src {first}"
        );
        self.sh("client", &script)
    }

    fn sh(&self, member: &str, script: &str) -> Result<()> {
        let output = self.lab.exec(member, &["sh", "-ec", script]).output()?;
        ensure!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    }

    pub(super) fn address(&self, member: &str) -> Result<IpAddr> {
        let addresses = self.lab.addresses(&self.lab.member(member)?);
        addresses.first().copied().with_context(|| format!("{member} has no address"))
    }

    pub(super) fn list(&self, path: &str) -> Result<Vec<Value>> {
        Ok(serde_json::from_value(self.lab.call("m1", "GET", path, None)?)?)
    }

    pub(super) fn post(&self, path: &str, body: &Value) -> Result<Value> {
        self.lab.call("m1", "POST", path, Some(body))
    }

    /// Creates the encrypted network `app`, with room for a task on each node of any cluster.
    pub(super) fn create_app(&self) -> Result<()> {
        let ipam = json!({ "Config": [{ "Subnet": "10.99.0.0/19" }] });
        let spec = json!({ "Name": "app", "Driver": "overlay", "IPAM": ipam });
        self.post("/networks/create", &spec).map(drop)
    }

    pub(super) fn running_tasks(&self) -> Result<usize> {
        let services = self.list("/services?status=true")?;
        let running = |service: &Value| service["ServiceStatus"]["RunningTasks"].as_u64();
        Ok(services.iter().filter_map(running).sum::<u64>() as usize)
    }

    /// Sums all series of one of a node's metrics.
    pub(super) fn metric(&self, node: &str, name: &str) -> Result<usize> {
        let socket = self.lab.places().socket(node);
        let answer = http::send(&socket, "GET", "/metrics", b"", self.timeout)?;
        let text = String::from_utf8(answer.body)?;
        sum_of(&text, name).with_context(|| format!("{node} has no metric {name}"))
    }

    /// The daemons of the real nodes whose names begin with `prefix`.
    pub(super) fn daemons(&self, prefix: &str) -> Vec<i32> {
        let rows = self.lab.ps().into_iter().filter(|row| row.name.starts_with(prefix));
        rows.filter_map(|row| row.pid).collect()
    }

    /// Polls a count until it reaches `wanted`, and shows the progress.
    pub(super) fn wait(
        &self,
        what: &str,
        wanted: usize,
        every: Duration,
        mut count: impl FnMut() -> Result<usize>,
    ) -> Result<()> {
        let began = Instant::now();
        let mut shown = began;
        loop {
            let state = match count() {
                Ok(count) if count >= wanted => return Ok(()),
                Ok(count) => format!("{count} of {wanted}"),
                Err(error) => format!("{error:#}"),
            };
            ensure!(began.elapsed() < self.timeout, "{what} after {:?}: {state}", self.timeout);

            if shown.elapsed() > 5 * SECOND {
                shown = Instant::now();
                eprintln!("{}: {what} after {:.0?}: {state}", self.setup.name(), began.elapsed());
            }
            thread::sleep(every);
        }
    }

    pub(super) fn ready_nodes(&self) -> Result<usize> {
        Ok(self.list("/nodes")?.iter().filter(|node| node["Status"]["State"] == "ready").count())
    }

    /// Joins hollow nodes until the cluster has this many, and waits until all are ready.
    pub(super) fn grow(&self, nodes: u16) -> Result<()> {
        let swarm = self.lab.call("m1", "GET", "/swarm", None)?;
        let token = swarm["JoinTokens"]["Worker"].as_str().context("no join token")?;
        let manager = SocketAddr::new(self.address("m1")?, 2377);

        let began = Instant::now();
        let hollow = nodes - REAL_NODES;
        for first in (self.fleet.size()..hollow).step_by(JOINS_AT_ONCE.into()) {
            let end = hollow.min(first + JOINS_AT_ONCE);
            self.fleet.join(first..end, manager, token)?;
            self.wait("sessions", end.into(), SECOND / 20, || Ok(self.fleet.tally.sessions(None)))?;
            rest(SECOND / 5)?;
            eprintln!("{}: {end} hollow nodes after {:.0?}", self.setup.name(), began.elapsed());
        }
        self.wait("ready nodes", nodes.into(), SECOND / 2, || self.ready_nodes())
    }

    /// Waits until each real node has all others as members of gossip, and has keys with them.
    pub(super) fn wait_for_peers(&self, nodes: u16) -> Result<()> {
        let peers = usize::from(nodes) - 1;
        for node in self.lab.nodes() {
            let address = self.address(&node.name)?;
            self.wait(&format!("members known to {}", node.name), peers, SECOND, || {
                self.fleet.introduce(address)?;
                self.metric(&node.name, "mesh_gossip_members")
            })?;
        }

        for node in self.lab.nodes() {
            let paths = || self.metric(&node.name, "mesh_encrypted_up");
            self.wait(&format!("encrypted paths of {}", node.name), peers, SECOND, paths)?;
        }
        Ok(())
    }
}

fn sum_of(metrics: &str, name: &str) -> Option<usize> {
    let series = metrics.lines().filter(|line| line.split(['{', ' ']).next() == Some(name));
    let values = series.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
    values.reduce(|a, b| a + b).map(|sum| sum as usize)
}

/// A service whose tasks only sleep.
pub(super) fn spec(name: &str, replicas: usize, network: &str) -> Value {
    let labels = json!({ "mesh.runtime": "process" });
    let container = json!({ "Image": "host", "Args": ["sleep", "1d"], "Labels": labels });
    json!({
        "Name": name,
        "TaskTemplate": { "ContainerSpec": container, "Networks": [{ "Target": network }] },
        "Mode": { "Replicated": { "Replicas": replicas } },
    })
}

/// Waits for a `period` in which the machine has time to spare, but for at most ten of them.
pub(super) fn rest(period: Duration) -> Result<()> {
    let cores = thread::available_parallelism()?.get() as f64;
    for _ in 0..10 {
        let before = idle_seconds()?;
        thread::sleep(period);
        if idle_seconds()? - before > SPARE * cores * period.as_secs_f64() {
            return Ok(());
        }
    }

    eprintln!("this machine has no time to spare");
    Ok(())
}

/// How long all CPUs together have been idle.
fn idle_seconds() -> Result<f64> {
    let uptime = fs::read_to_string("/proc/uptime")?;
    Ok(uptime.split_whitespace().nth(1).context("no idle time in /proc/uptime")?.parse()?)
}

/// Measures the CPU time of some processes.
pub(super) struct CpuMeter {
    began: Instant,
    ticks: Vec<(i32, f64)>,
}

impl CpuMeter {
    pub(super) fn start(pids: Vec<i32>) -> Result<Self> {
        let ticks = pids.into_iter().map(|pid| Ok((pid, cpu_ticks(pid)?)));
        Ok(Self { began: Instant::now(), ticks: ticks.collect::<Result<_>>()? })
    }

    /// What each has used since the start, in percent of a core.
    pub(super) fn percent(&self) -> Result<Vec<f64>> {
        let seconds = self.began.elapsed().as_secs_f64();
        self.ticks.iter().map(|(pid, before)| Ok((cpu_ticks(*pid)? - before) / seconds)).collect()
    }
}

/// A process's CPU time in hundredths of a second, so that ticks per second are a percentage.
fn cpu_ticks(pid: i32) -> Result<f64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let (_, fields) = stat.rsplit_once(") ").context("no process's stat")?;
    Ok(fields.split(' ').skip(11).take(2).map(str::parse::<f64>).sum::<Result<_, _>>()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_metric_is_the_sum_of_its_own_series() {
        let text = "# HELP up 9\nup{peer=\"a\"} 1.0\nup{peer=\"b\"} 1.0\nup_max 4.0\n";
        let sums = ["up", "up_max", "down"].map(|name| sum_of(text, name));
        assert_eq!(sums, [Some(2), Some(4), None]);
    }
}
