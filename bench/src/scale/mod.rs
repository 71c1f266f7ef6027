//! `mesh-bench scale`: measures the cost of many tasks, of many services, and of many nodes.

mod hollow;
mod large;

use std::{
    fs,
    path::PathBuf,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use clap::Args;
use mesh_lab::{Lab, LabName, Topology, UpOptions, down};
use serde_json::{Value, json};

use crate::{
    containers::{Guard, MESH, TIMEOUT},
    table::{self, Figure, Row, Verdict},
};

const HEADING: &str = "# Scale\n\nOne manager and two workers in namespaces of this machine. Tasks \
    are `sleep` as a program of the host, on one encrypted network; each start is measured once. \
    Idle: CPU time of each node's daemon over 30 s. Services: the 50 calls of `POST \
    /services/create` up to that number, each with a VIP and no replicas.\n";
/// How long the CPU use of idle daemons is sampled. Even a daemon's slowest timer fires within this
/// time.
const IDLE: Duration = Duration::from_secs(30);

/// Options of the benchmark.
#[derive(Debug, Args)]
pub(crate) struct Scale {
    /// Measure clusters of these sizes instead, such as `100,300,1000`. All but five nodes are
    /// hollow.
    #[arg(long, value_delimiter = ',', value_name = "SIZES")]
    #[arg(value_parser = clap::value_parser!(u16).range(i64::from(large::REAL_NODES) + 2..=4096))]
    nodes: Vec<u16>,
    /// The directory for the result files (Markdown and JSON).
    #[arg(long, default_value = "bench/results")]
    out: PathBuf,
}

pub(crate) fn run(options: &Scale) -> Result<()> {
    let (stem, heading, rows) = if options.nodes.is_empty() {
        let topology = Topology { managers: 1, ..Topology::FIVE };
        let mut rows = in_a_lab(topology, tasks)?;
        rows.push(in_a_lab(topology, services)?);
        ("scale", HEADING, rows)
    } else {
        ("scale-nodes", large::HEADING, large::rows(&options.nodes)?)
    };
    let report = table::Report { stem, heading, details: &[], failures: "stalled / errors" };
    report.write(Some(&options.out), rows)
}

fn in_a_lab<T>(topology: Topology, measure: impl FnOnce(&Lab) -> Result<T>) -> Result<T> {
    let name: LabName = "benchscale".parse()?;
    down(&name)?;
    let _guard = Guard(name.clone());
    let up = UpOptions {
        registry: false,
        topology,
        cluster: true,
        meshctl: std::env::current_exe()?.with_file_name("meshctl"),
        meshd_args: Vec::new(),
    };
    measure(&Lab::up(&name, up, &|step| eprintln!("{step}"))?)
}

fn tasks(lab: &Lab) -> Result<Vec<Row>> {
    network(lab)?;
    let row = |measure: &str, unit: &str, ceiling, rounds: Vec<f64>| {
        eprintln!("{measure}: {rounds:.1?} {unit}");
        let figures = vec![Figure::new(MESH, rounds, 0, 0)];
        let verdicts = Verdict::below(&figures, MESH, ceiling, unit).into_iter().collect();
        Row { measure: measure.to_owned(), unit: unit.to_owned(), figures, verdicts }
    };
    Ok(vec![
        row("from 0 to 200 tasks", "s", 10.0, vec![start(lab, "first", 200)?]),
        row("from 200 to 600 tasks", "s", 40.0, vec![start(lab, "more", 400)?]),
        row("an idle node with 200 tasks", "% of a core", 1.5, idle(lab)?),
    ])
}

fn services(lab: &Lab) -> Result<Row> {
    network(lab)?;
    let mut times = Vec::new();
    for number in 0..2000 {
        let spec = spec(&format!("s{number}"), 0, "app");
        let begin = Instant::now();
        lab.call("m1", "POST", "/services/create", Some(&spec))?;
        times.push(begin.elapsed().as_secs_f64() * 1000.0);
    }
    let figure = |name, last: usize| Figure::new(name, times[last - 50..last].to_vec(), 0, 0);
    let figures = vec![figure("the 200th", 200), figure("the 2,000th", 2000)];
    let verdicts = Verdict::of(&figures, "the 2,000th", "the 200th", -2.0).into_iter().collect();
    Ok(Row { measure: "creating a service".to_owned(), unit: "ms".to_owned(), figures, verdicts })
}

fn network(lab: &Lab) -> Result<Value> {
    let ipam = json!({ "Config": [{ "Subnet": "10.99.0.0/20" }] });
    let spec = json!({ "Name": "app", "Driver": "overlay", "IPAM": ipam });
    lab.call("m1", "POST", "/networks/create", Some(&spec))
}

fn spec(name: &str, replicas: u64, network: &str) -> Value {
    let labels = json!({ "mesh.runtime": "process" });
    let container = json!({ "Image": "host", "Args": ["sleep", "1d"], "Labels": labels });
    json!({
        "Name": name,
        "TaskTemplate": { "ContainerSpec": container, "Networks": [{ "Target": network }] },
        "Mode": { "Replicated": { "Replicas": replicas } },
    })
}

/// Creates a service and returns the seconds until all its tasks run.
fn start(lab: &Lab, name: &str, replicas: u64) -> Result<f64> {
    let spec = spec(name, replicas, "app");
    let begin = Instant::now();
    lab.call("m1", "POST", "/services/create", Some(&spec))?;
    loop {
        let all = lab.call("m1", "GET", "/services?status=true", None)?;
        let own = all.as_array().into_iter().flatten().find(|one| one["Spec"]["Name"] == name);
        if own.is_some_and(|own| own["ServiceStatus"]["RunningTasks"] == replicas) {
            return Ok(begin.elapsed().as_secs_f64());
        }
        ensure!(begin.elapsed() < TIMEOUT, "{name} does not run after {TIMEOUT:?}");
        thread::sleep(Duration::from_millis(100));
    }
}

/// A process's CPU time in hundredths of a second, so that ticks per second are a percentage.
fn cpu_ticks(pid: i32) -> Result<f64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let (_, fields) = stat.rsplit_once(") ").context("no process's stat")?;
    Ok(fields.split(' ').skip(11).take(2).map(str::parse::<f64>).sum::<Result<_, _>>()?)
}

/// Returns each idle daemon's CPU use in percent of a core.
fn idle(lab: &Lab) -> Result<Vec<f64>> {
    let nodes = || lab.ps().into_iter().filter(|row| lab.node(&row.name).is_ok());
    let all = || nodes().filter_map(|row| row.pid).map(cpu_ticks).collect::<Result<Vec<_>>>();
    // Wait for the daemons to finish the work that is left over from starting the tasks.
    thread::sleep(Duration::from_secs(5));
    let before = all()?;
    thread::sleep(IDLE);
    Ok(all()?.iter().zip(before).map(|(now, then)| (now - then) / IDLE.as_secs_f64()).collect())
}
