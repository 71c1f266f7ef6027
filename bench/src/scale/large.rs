//! `mesh-bench scale --nodes N`: measures a cluster of real managers and [hollow](super::hollow)
//! workers.

use std::{
    fs,
    net::{IpAddr, SocketAddr},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use mesh_lab::{Lab, Topology};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use serde_json::{Value, json};

use super::{
    IDLE, cpu_ticks,
    hollow::{self, Fleet},
    in_a_lab, spec,
};
use crate::{
    shell::resident_mib,
    table::{Figure, Row, Verdict},
};

pub(super) const HEADING: &str = "# Many nodes\n\nThree managers and two workers in namespaces of \
    this machine, and hollow workers in one process: they have certificates, sessions and gossip, \
    agree on keys with the real nodes and answer their probes, but start nothing. For each node \
    there is a service of 30 tasks, and 25 clients create them. Five services share an encrypted \
    network, and one in a hundred publishes a port. The managers are drained. One change: a new \
    network, until every hollow node has its record. The leader's death: its machine falls \
    silent.\n";

const REAL: Topology = Topology::FIVE;
pub(super) const REAL_NODES: u16 = 5;
const REPLICAS: u64 = 30;
const SERVICES_PER_NETWORK: u16 = 5;
const PUBLISHED_EVERY: u16 = 100;
/// So many services are created at once.
const CLIENTS: u16 = 25;
/// A manager takes 32 unauthenticated connections from one address.
const JOINS_AT_ONCE: u16 = 25;
/// The next nodes join once the machine's load is below this share, and a measurement starts once
/// it is below the second.
const JOIN_LOAD: f64 = 0.95;
const REST_LOAD: f64 = 0.85;
const CHANGES: usize = 15;
const TIMEOUT: Duration = Duration::from_secs(600);
/// A leader moves the tasks of a node that it takes for dead within this time.
const RESCHEDULING: Duration = Duration::from_secs(25);

/// Each measure's name, its unit, and its target if it has one.
const MEASURES: [(&str, &str, Option<f64>); 11] = [
    ("all nodes have joined, 25 at a time", "s", None),
    ("all tasks run", "s", Some(60.0)),
    ("one change is at every node", "s", Some(1.0)),
    ("idle: a worker's gossip", "kB/s", Some(1.0)),
    ("idle: all of a worker's traffic", "kB/s", None),
    ("idle: a worker's daemon", "% of a core", None),
    ("idle: the busiest manager", "% of a core", None),
    ("idle: a worker's memory", "MiB", None),
    ("idle: the largest manager's memory", "MiB", Some(1024.0)),
    ("all have a session after the leader's death", "s", Some(10.0)),
    ("tasks moved for that", "tasks", Some(0.0)),
];

/// Measures a cluster of each size, until one is more than this machine can hold.
pub(super) fn rows(sizes: &[u16]) -> Result<Vec<Row>> {
    let (_, most) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, most, most)?;
    let mut rows = MEASURES.map(|(measure, unit, _)| Row {
        measure: measure.to_owned(),
        unit: unit.to_owned(),
        figures: Vec::new(),
        verdicts: Vec::new(),
    });
    for &nodes in sizes {
        let path = format!("{nodes} nodes");
        let samples = match in_a_lab(REAL, |lab| measure(lab, nodes)) {
            Err(error) if !rows[0].figures.is_empty() => {
                eprintln!("{path} are left out of the table: {error:#}");
                break;
            }
            samples => samples?,
        };
        for ((row, (_, unit, target)), rounds) in rows.iter_mut().zip(MEASURES).zip(samples) {
            row.figures.push(Figure::new(&path, rounds, 0, 0));
            row.verdicts =
                Vec::from_iter(target.and_then(|it| Verdict::below(&row.figures, &path, it, unit)));
        }
    }
    Ok(rows.into())
}

/// Returns the samples of each of [`MEASURES`].
fn measure(lab: &Lab, nodes: u16) -> Result<Vec<Vec<f64>>> {
    let cluster = Cluster { lab, nodes, fleet: lab.inside("client", Fleet::start)? };
    let mut samples = Vec::new();
    let mut add = |rounds: Vec<f64>| {
        let (measure, unit, _) = MEASURES[samples.len()];
        eprintln!("{nodes} nodes, {measure}: {rounds:.2?} {unit}");
        samples.push(rounds);
    };
    add(vec![cluster.join()?]);
    add(vec![cluster.deploy()?]);
    cluster.rest()?;
    add((0..CHANGES).map(|round| cluster.change(round)).collect::<Result<_>>()?);
    cluster.idle()?.into_iter().for_each(|figure| add(vec![figure]));
    cluster.lose_leader()?.into_iter().for_each(|figure| add(vec![figure]));
    Ok(samples)
}

struct Cluster<'a> {
    lab: &'a Lab,
    nodes: u16,
    fleet: Fleet,
}

/// Polls a count until it reaches `wanted`, and shows the progress.
fn wait(
    what: &str,
    wanted: usize,
    every: Duration,
    count: impl Fn() -> Result<usize>,
) -> Result<()> {
    let (began, mut shown) = (Instant::now(), Instant::now());
    loop {
        let count = count();
        if count.as_ref().is_ok_and(|count| *count >= wanted) {
            return Ok(());
        }
        let state =
            count.map_or_else(|error| format!("{error:#}"), |it| format!("{it} of {wanted}"));
        ensure!(began.elapsed() < TIMEOUT, "{what} after {TIMEOUT:?}: {state}");
        if shown.elapsed() > Duration::from_secs(10) {
            shown = Instant::now();
            eprintln!("{what}: {state}");
        }
        thread::sleep(every);
    }
}

impl Cluster<'_> {
    fn hollow(&self) -> usize {
        usize::from(self.nodes - REAL_NODES)
    }

    fn list(&self, path: &str) -> Result<Vec<Value>> {
        Ok(serde_json::from_value(self.lab.call("m1", "GET", path, None)?)?)
    }

    fn sh(&self, member: &str, script: &str) -> Result<String> {
        let output = self.lab.exec(member, &["sh", "-ec", script]).output()?;
        ensure!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?)
    }

    fn address(&self, member: &str) -> Result<IpAddr> {
        let addresses = self.lab.addresses(&self.lab.member(member)?);
        addresses.first().copied().with_context(|| format!("{member} has no address"))
    }

    fn wait_for_nodes(&self) -> Result<()> {
        wait("ready nodes", self.nodes.into(), Duration::from_millis(500), || {
            Ok(self.list("/nodes")?.iter().filter(|it| it["Status"]["State"] == "ready").count())
        })
    }

    /// Joins the hollow nodes, and returns the seconds until all are ready.
    fn join(&self) -> Result<f64> {
        // All their connections come from the first one's address, which the managers then know.
        let (range, first, client) = (hollow::RANGE, hollow::address(0), self.address("client")?);
        self.sh("router", &format!("ip route add {range} via {client}"))?;
        self.sh(
            "client",
            &format!(
                "ip addr add {first}/32 dev lo; ip route add local {range} dev lo
             ip route replace $(ip -4 route show default | cut -d' ' -f1-5) src {first}"
            ),
        )?;
        for mut node in
            self.list("/nodes")?.into_iter().filter(|it| it["Spec"]["Role"] == "manager")
        {
            node["Spec"]["Availability"] = json!("drain");
            let (id, version) = (node["ID"].as_str().unwrap_or(""), &node["Version"]["Index"]);
            let path = format!("/nodes/{id}/update?version={version}");
            self.lab.call("m1", "POST", &path, Some(&node["Spec"]))?;
        }
        let swarm = self.lab.call("m1", "GET", "/swarm", None)?;
        let token = swarm["JoinTokens"]["Worker"].as_str().context("no join token")?.to_owned();
        let (manager, began) = (SocketAddr::new(self.address("m1")?, 2377), Instant::now());
        let count = self.nodes - REAL_NODES;
        for first in (0..count).step_by(JOINS_AT_ONCE.into()) {
            let end = count.min(first + JOINS_AT_ONCE);
            self.fleet.join(first..end, manager, &token)?;
            let sessions = || Ok(self.fleet.tally.sessions(None));
            wait("sessions", end.into(), Duration::from_millis(100), sessions)?;
            self.wait_for_load(JOIN_LOAD, Duration::from_millis(500))?;
            eprintln!("{end} hollow nodes have joined");
        }
        self.wait_for_nodes()?;
        let elapsed = began.elapsed();
        self.fleet.gossip()?;
        self.rest()?;
        Ok(elapsed.as_secs_f64())
    }

    /// Waits until the work that follows the last step is done.
    fn rest(&self) -> Result<()> {
        self.wait_for_load(REST_LOAD, Duration::from_secs(3))?;
        self.wait_for_nodes()
    }

    /// Waits until the CPUs have been busy for less than this share of `period`.
    fn wait_for_load(&self, share: f64, period: Duration) -> Result<()> {
        let cores = thread::available_parallelism()?.get() as f64;
        wait("time to spare on this machine", 1, Duration::ZERO, || {
            let (before, began) = (idle_seconds()?, Instant::now());
            thread::sleep(period);
            let idle = (idle_seconds()? - before) / cores / began.elapsed().as_secs_f64();
            Ok(usize::from(1.0 - idle < share))
        })
    }

    /// The processes of the real nodes whose names begin with `prefix`.
    fn daemons(&self, prefix: &str) -> impl Iterator<Item = i32> {
        let is_node = move |name: &str| name.starts_with(prefix) && self.lab.node(name).is_ok();
        self.lab.ps().into_iter().filter(move |row| is_node(&row.name)).filter_map(|row| row.pid)
    }

    fn network(&self, name: &str) -> Result<Value> {
        let spec = json!({ "Name": name, "Driver": "overlay" });
        self.lab.call("m1", "POST", "/networks/create", Some(&spec))
    }

    /// Creates the services, and returns the seconds until all their tasks run.
    fn deploy(&self) -> Result<f64> {
        for number in 0..self.nodes.div_ceil(SERVICES_PER_NETWORK) {
            self.network(&format!("n{number}"))?;
        }
        self.rest()?;
        let began = Instant::now();
        let create = |number: u16| {
            let network = format!("n{}", number / SERVICES_PER_NETWORK);
            let mut spec = spec(&format!("s{number}"), REPLICAS, &network);
            if number.is_multiple_of(PUBLISHED_EVERY) {
                spec["EndpointSpec"] = json!({ "Ports": [{ "TargetPort": 80 }] });
            }
            self.lab.call("m1", "POST", "/services/create", Some(&spec)).map(drop)
        };
        thread::scope(|scope| {
            let client = |first| {
                scope
                    .spawn(move || (first..self.nodes).step_by(CLIENTS.into()).try_for_each(create))
            };
            let clients = Vec::from_iter((0..CLIENTS).map(client));
            clients
                .into_iter()
                .try_for_each(|it| it.join().ok().context("a client has panicked")?)
        })?;
        let tasks = usize::from(self.nodes) * REPLICAS as usize;
        wait("running tasks", tasks, Duration::from_secs(1), || {
            let running = |it: &Value| it["ServiceStatus"]["RunningTasks"].as_u64().unwrap_or(0);
            Ok(self.list("/services?status=true")?.iter().map(running).sum::<u64>() as usize)
        })?;
        Ok(began.elapsed().as_secs_f64())
    }

    /// Returns the seconds until a new network is known to every hollow node.
    fn change(&self, round: usize) -> Result<f64> {
        thread::sleep(Duration::from_millis(1300));
        let began = Instant::now();
        let created = self.network(&format!("change{round}"))?;
        let id = created["Id"].as_str().unwrap_or("").parse()?;
        let count = || Ok(self.fleet.tally.nodes_with(id));
        wait("nodes with the change", self.hollow(), Duration::from_millis(2), count)?;
        Ok(began.elapsed().as_secs_f64())
    }

    /// Returns the idle figures of [`MEASURES`]. Traffic is what the worker sends.
    fn idle(&self) -> Result<[f64; 6]> {
        self.rest()?;
        let ticks = |prefix| self.daemons(prefix).map(cpu_ticks).collect::<Result<Vec<_>>>();
        let before = [ticks("w")?, ticks("m")?];
        let rules =
            "meta l4proto { tcp, udp } th sport 7946 counter; tcp dport 7946 counter; counter";
        let chain = "type filter hook postrouting priority 0; oifname eth0 jump sent;";
        let table =
            format!("table inet idle {{ chain sent {{ {rules}; }}; chain out {{ {chain} }}; }}");
        self.sh("w1", &format!("nft '{table}'"))?;
        thread::sleep(IDLE);
        let counters =
            self.sh("w1", "nft list table inet idle | grep -o 'bytes [0-9]*' | cut -c7-")?;
        let bytes = counters.lines().map(str::parse::<f64>).collect::<Result<Vec<_>, _>>()?;
        let [served, called, all] = bytes[..] else { anyhow::bail!("no counters: {counters}") };
        let busiest = |now: Vec<f64>, before: &[f64]| {
            now.iter().zip(before).map(|(now, then)| now - then).fold(0.0, f64::max)
        };
        let seconds = IDLE.as_secs_f64();
        let memory = |prefix| {
            let mut each = self.daemons(prefix).map(|pid| resident_mib(pid)?.context("no VmRSS"));
            each.try_fold(0.0, |a, b| b.map(|b| b.max(a)))
        };
        Ok([
            (served + called) / seconds / 1000.0,
            all / seconds / 1000.0,
            busiest(ticks("w")?, &before[0]) / seconds,
            busiest(ticks("m")?, &before[1]) / seconds,
            memory("w")?,
            memory("m")?,
        ])
    }

    /// Crashes the leader's machine. Returns the seconds until every hollow node has a session with
    /// a manager that has a leader, and the number of tasks that they were assigned since.
    fn lose_leader(&self) -> Result<[f64; 2]> {
        let nodes = self.list("/nodes")?;
        let leader = nodes.iter().find(|node| node["ManagerStatus"]["Leader"] == true);
        let leader = leader.and_then(|it| it["Description"]["Hostname"].as_str());
        let leader = leader.context("the cluster has no leader")?;
        let (address, assigned) = (self.address(leader)?, self.fleet.tally.assigned());
        let began = Instant::now();
        self.lab.crash(leader)?;
        let count = || Ok(self.fleet.tally.sessions(Some(address)));
        wait("sessions", self.hollow(), Duration::from_millis(20), count)?;
        let elapsed = began.elapsed();
        thread::sleep(RESCHEDULING);
        Ok([elapsed.as_secs_f64(), (self.fleet.tally.assigned() - assigned) as f64])
    }
}

/// How long all CPUs together have been idle.
fn idle_seconds() -> Result<f64> {
    let uptime = fs::read_to_string("/proc/uptime")?;
    Ok(uptime.split_whitespace().nth(1).context("no idle time in /proc/uptime")?.parse()?)
}
