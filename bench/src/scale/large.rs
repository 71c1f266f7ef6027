//! Measures the control plane of a cluster of real managers and [hollow](super::hollow) workers.

use std::{
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use mesh_lab::Topology;
use serde_json::{Value, json};

use super::{
    Part, Scale, Table,
    sheet::{Measure, Sheet},
    testbed::{CpuMeter, REAL_NODES, Setup, Testbed, rest, spec},
};
use crate::shell::{resident_mib, retry};

pub(super) const TABLE: Table = Table {
    stem: "scale-nodes",
    heading: "# Many nodes\n\nThree managers and two workers in namespaces of this machine, and \
        hollow workers in one process: they have certificates and sessions, and exchange keys, \
        probes and gossip with the real nodes, but start nothing. For each node there is a service \
        of 30 tasks, and 25 clients create them. Five services share an encrypted network, and one \
        in a hundred publishes a port. The managers are drained. One change: a new network, until \
        every hollow node has its record. Elections: raft's new terms from the first join to the \
        last change. The leader's death: its machine falls silent.\n",
    parts: &[Part::Deploy, Part::Idle, Part::Failover],
    measure,
};

const REPLICAS: usize = 30;
const SERVICES_PER_NETWORK: u16 = 5;
const PUBLISHED_EVERY: u16 = 100;
/// So many services are created at once.
const CLIENTS: u16 = 25;
const CHANGES: usize = 7;
const REST: Duration = Duration::from_secs(2);
/// A leader moves the tasks of a node that it takes for dead within this time.
const RESCHEDULING: Duration = Duration::from_secs(25);
const CORE: &str = "% of a core";

fn measure(options: &Scale, sheet: &mut Sheet) {
    // Most figures are taken at the hollow nodes.
    for &nodes in options.nodes.iter().filter(|nodes| **nodes > REAL_NODES) {
        for setup in options.builds() {
            let path = match setup {
                Setup::Mesh => format!("{nodes} nodes"),
                _ => format!("{nodes} nodes, {}", setup.name()),
            };

            let testbed = Testbed::up(setup, Topology::FIVE, options.timeout);
            let Some(testbed) = sheet.check(&path, testbed) else { continue };
            let measured = Run { testbed: &testbed, nodes, path: &path, sheet }.all(options);
            sheet.check(&path, measured);
        }
    }
}

/// The measurements of one cluster.
struct Run<'a> {
    testbed: &'a Testbed<'a>,
    nodes: u16,
    path: &'a str,
    sheet: &'a mut Sheet,
}

impl Run<'_> {
    fn all(&mut self, options: &Scale) -> Result<()> {
        self.drain_managers()?;

        // The elections matter most when the work has failed.
        let first_term = self.term()?;
        let worked = self.join().and_then(|()| self.deploy()).and_then(|()| self.change());
        let last_term = self.term();
        if let Ok(term) = &last_term {
            self.add(("elections", "terms", Some(0.0)), (term - first_term) as f64);
        }
        self.count_broken_sessions();
        worked.and(last_term)?;

        if options.has(Part::Idle) {
            self.idle(options)?;
        }
        if options.has(Part::Failover) {
            self.lose_leader()?;
        }
        Ok(())
    }

    fn add(&mut self, measure: Measure<'_>, value: f64) {
        self.sheet.add(measure, self.testbed.setup, self.path, vec![value]);
    }

    fn count_broken_sessions(&mut self) {
        let broken = self.testbed.fleet.tally.broken_sessions();
        for (why, count) in &broken {
            eprintln!("{count} sessions broke: {why}");
        }

        let count: usize = broken.values().sum();
        self.add(("sessions that broke", "sessions", Some(0.0)), count as f64);
    }

    fn hollow(&self) -> usize {
        usize::from(self.nodes - REAL_NODES)
    }

    /// The highest term of any manager.
    fn term(&self) -> Result<usize> {
        let mut highest = 0;
        for manager in ["m1", "m2", "m3"] {
            highest = self.testbed.metric(manager, "mesh_raft_term")?.max(highest);
        }
        Ok(highest)
    }

    /// A node's own report may change its version meanwhile, so this tries again.
    fn drain_managers(&self) -> Result<()> {
        retry(self.testbed.timeout, || {
            let nodes = self.testbed.list("/nodes")?;
            for mut node in nodes.into_iter().filter(|node| node["Spec"]["Role"] == "manager") {
                node["Spec"]["Availability"] = json!("drain");
                let id = node["ID"].as_str().context("a node has no id")?;
                let path = format!("/nodes/{id}/update?version={}", node["Version"]["Index"]);
                self.testbed.post(&path, &node["Spec"])?;
            }
            Ok(())
        })
    }

    fn join(&mut self) -> Result<()> {
        let began = Instant::now();
        self.testbed.grow(self.nodes)?;
        self.add(("all nodes have joined, 25 at a time", "s", None), began.elapsed().as_secs_f64());

        self.testbed.wait_for_peers(self.nodes)
    }

    fn deploy(&mut self) -> Result<()> {
        let testbed = self.testbed;
        for number in 0..self.nodes.div_ceil(SERVICES_PER_NETWORK) {
            create(testbed, "networks", &network(&format!("n{number}")))?;
        }
        rest(REST)?;

        let fleet = CpuMeter::start(vec![std::process::id().cast_signed()])?;
        let managers = CpuMeter::start(testbed.daemons("m"))?;
        let began = Instant::now();
        create_services(testbed, self.nodes)?;

        let tasks = usize::from(self.nodes) * REPLICAS;
        testbed.wait("running tasks", tasks, Duration::from_secs(1), || testbed.running_tasks())?;
        let running = began.elapsed();
        let last = testbed.fleet.tally.last_assigned().context("no hollow node got a task")?;

        self.add(("all tasks are assigned", "s", Some(90.0)), (last - began).as_secs_f64());
        self.add(("all tasks run", "s", None), running.as_secs_f64());
        self.add(("meanwhile: all managers", CORE, None), managers.percent()?.iter().sum());
        self.add(("meanwhile: all hollow nodes", CORE, None), fleet.percent()?.iter().sum());
        Ok(())
    }

    /// Measures the time until a new network is known to every hollow node.
    fn change(&mut self) -> Result<()> {
        let testbed = self.testbed;
        rest(REST)?;

        let mut times = Vec::new();
        for round in 0..CHANGES {
            thread::sleep(Duration::from_millis(1300));
            let began = Instant::now();
            let created = testbed.post("/networks/create", &network(&format!("change{round}")))?;
            let id = created["Id"].as_str().unwrap_or("").parse()?;
            let count = || Ok(testbed.fleet.tally.nodes_with(id));
            testbed.wait(
                "nodes with the change",
                self.hollow(),
                Duration::from_millis(5),
                count,
            )?;
            times.push(began.elapsed().as_secs_f64());
        }

        let measure = ("one change is at every node", "s", Some(1.0));
        self.sheet.add(measure, testbed.setup, self.path, times);
        Ok(())
    }

    fn idle(&mut self, options: &Scale) -> Result<()> {
        eprintln!("idle for {:?}", options.settle + options.secs);
        thread::sleep(options.settle);
        let workers = CpuMeter::start(self.testbed.daemons("w"))?;
        let managers = CpuMeter::start(self.testbed.daemons("m"))?;
        thread::sleep(options.secs);

        for (name, meter) in
            [("idle: a worker's daemon", workers), ("idle: the busiest manager", managers)]
        {
            self.add((name, CORE, None), meter.percent()?.into_iter().fold(0.0, f64::max));
        }

        for (measure, prefix) in [
            (("idle: a worker's memory", "MiB", None), "w"),
            (("idle: the largest manager's memory", "MiB", Some(1024.0)), "m"),
        ] {
            let mut largest = 0.0;
            for pid in self.testbed.daemons(prefix) {
                largest = resident_mib(pid)?.context("no VmRSS")?.max(largest);
            }
            self.add(measure, largest);
        }
        Ok(())
    }

    /// Crashes the leader's machine. Measures the time until every hollow node has a session with a
    /// manager that has a leader, and counts the tasks that they were assigned since.
    fn lose_leader(&mut self) -> Result<()> {
        let testbed = self.testbed;
        let tally = &testbed.fleet.tally;
        let nodes = testbed.list("/nodes")?;
        let leader = nodes.iter().find(|node| node["ManagerStatus"]["Leader"] == true);
        let leader = leader.and_then(|node| node["Description"]["Hostname"].as_str());
        let leader = leader.context("the cluster has no leader")?;
        let address = testbed.address(leader)?;
        let assigned = tally.assigned();

        let began = Instant::now();
        testbed.lab.crash(leader)?;
        let count = || Ok(tally.sessions(Some(address)));
        testbed.wait("sessions", self.hollow(), Duration::from_millis(20), count)?;
        let measure = ("all have a session after the leader's death", "s", Some(10.0));
        self.add(measure, began.elapsed().as_secs_f64());

        thread::sleep(RESCHEDULING);
        let moved = tally.assigned() - assigned;
        self.add(("tasks moved for that", "tasks", Some(0.0)), moved as f64);
        Ok(())
    }
}

fn network(name: &str) -> Value {
    json!({ "Name": name, "Driver": "overlay" })
}

fn create_services(testbed: &Testbed<'_>, count: u16) -> Result<()> {
    let create_one = |number: u16| {
        let network = format!("n{}", number / SERVICES_PER_NETWORK);
        let mut spec = spec(&format!("s{number}"), REPLICAS, &network);
        if number.is_multiple_of(PUBLISHED_EVERY) {
            spec["EndpointSpec"] = json!({ "Ports": [{ "TargetPort": 80 }] });
            eprintln!("service {number} of {count}; {} tasks", testbed.fleet.tally.assigned());
        }
        create(testbed, "services", &spec)
    };

    thread::scope(|scope| {
        let client = |first| {
            scope.spawn(move || (first..count).step_by(CLIENTS.into()).try_for_each(create_one))
        };
        let clients = Vec::from_iter((0..CLIENTS).map(client));
        clients
            .into_iter()
            .try_for_each(|client| client.join().ok().context("a client has panicked")?)
    })
}

/// Creates an object, also across an election, after which a failed write may have been committed.
fn create(testbed: &Testbed<'_>, kind: &str, spec: &Value) -> Result<()> {
    let name = spec["Name"].as_str().context("a spec has no name")?;
    retry(testbed.timeout, || {
        let Err(error) = testbed.post(&format!("/{kind}/create"), spec) else { return Ok(()) };
        eprintln!("{name}: {error:#}");
        let found = testbed.lab.call("m1", "GET", &format!("/{kind}/{name}"), None);
        found.map(drop).or(Err(error))
    })
}
