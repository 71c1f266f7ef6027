//! `mesh-bench containers --only standalone`: measures `docker run`, `docker compose up` and the
//! traffic between two containers, on one node outside any cluster.
//!
//! mesh and Docker both have their default settings, and get the same commands from the same CLI. A
//! third figure in each row is a baseline that involves neither daemon.

use std::{
    fs,
    path::PathBuf,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use mesh_lab::http;
use serde_json::{Map, json};

use super::{
    DOCKER, MESH, Options, Part,
    engine::{self, Engines, PEER},
    image, interleave, lab,
    pair::{ADDRESSES, Pair},
};
use crate::{
    peers::Path,
    shell::{Netns, sh},
    table::{self, Figure, Row, Verdict},
};

/// The name of the result files.
pub(crate) const STEM: &str = "containers-standalone";
const NO_ENGINE: &str = "no engine";
const NAMES: [&str; 3] = [MESH, DOCKER, NO_ENGINE];

const PROJECT: &str = "bench";
const FILE: &str = "target/bench-compose.json";
const SERVICES: usize = 5;
/// How often `docker run` is timed in each round. The round's result is the median.
const RUNS: usize = 5;
/// The pause before each timed command, so that the command runs as on an idle machine. Without it,
/// the kernel would still be freeing the previous container. Joining a cgroup would also be
/// unrealistically fast, since the kernel is quicker right after another process has moved.
const PAUSE: Duration = Duration::from_millis(200);
/// The duration of each traffic measurement, in seconds.
const SECS: f64 = 1.0;

pub(super) fn run(options: &Options) -> Result<()> {
    let plugin =
        cli("compose version --short").context("no Compose plugin: run `cargo xtask bench`")?;
    write_project()?;
    let (lab, _guard) = lab(Part::Standalone)?;
    let docker = Engines::alone()?;
    let clients = [lab.places().socket("m1"), docker.socket(0)].map(|socket| Client { socket });
    image::load_small(&clients[0].socket)?;
    let rows = commands(options, &clients)?.into_iter().chain(traffic(options, &clients)?);
    let heading = &format!(
        "# Standalone containers, side by side\n\nMedians (least–greatest) of {} interleaved \
         rounds in one run. One node each, outside any cluster, image present. *No engine* is \
         `docker --version`, `docker compose config`, and a bare veth pair.\n",
        options.rounds,
    );
    let details = &[
        format!("samples of {SECS} s"),
        format!("Docker {}", engine::version()?),
        format!("Compose {}", plugin.trim()),
    ];
    let report = table::Report { stem: STEM, heading, details, failures: "stalled / errors" };
    report.write(Some(&options.out), rows.collect())
}

fn write_project() -> Result<()> {
    let service = json!({
        "image": "busybox",
        "command": "busybox httpd -f -p 80 -h /etc",
        // As PID 1, httpd ignores SIGTERM. Without SIGKILL, each `compose down` would wait for the
        // stop grace period.
        "stop_signal": "SIGKILL",
    });
    let services: Map<_, _> = (0..SERVICES).map(|n| (format!("s{n}"), service.clone())).collect();
    let project = json!({ "name": PROJECT, "services": services });
    fs::write(FILE, project.to_string()).with_context(|| format!("writing {FILE}"))
}

/// Runs the Docker CLI with the Compose plugin that is unpacked in [`PEER`], and without the user's
/// settings.
fn cli(line: &str) -> Result<String> {
    sh(&format!("docker --config {PEER}/usr/libexec/docker {line}"))
}

fn compose(rest: &str) -> String {
    format!("compose --file {FILE} {rest}")
}

/// Measures one row of the result table.
///
/// `sample` takes one measurement of mesh, Docker or the baseline, given its index in [`NAMES`].
/// `target` is the goal for mesh's result divided by Docker's: a minimum if positive, and a maximum
/// if negative (see [`Verdict::of`]).
fn row(
    options: &Options,
    [measure, unit]: [&str; 2],
    target: f64,
    sample: impl Fn(usize) -> Result<f64>,
) -> Result<Row> {
    eprintln!("{measure} ({unit})");
    let rounds = interleave(options, NAMES, |at, _| sample(at)).context(measure.to_owned())?;
    let figure = |(name, rounds)| Figure::new(name, rounds, 0, 0);
    let figures: Vec<_> = NAMES.into_iter().zip(rounds).map(figure).collect();
    let verdicts = Verdict::of(&figures, MESH, DOCKER, target).into_iter().collect();
    Ok(Row { measure: measure.to_owned(), unit: unit.to_owned(), figures, verdicts })
}

fn commands(options: &Options, clients: &[Client; 2]) -> Result<[Row; 2]> {
    // Docker syncs the whole file system when a container ends. Sync first, so that Docker's time
    // does not include flushing the files of a recent `cargo build`.
    sh("sync")?;
    let run = |at: usize| match clients.get(at) {
        Some(client) => client.median_time("run --rm busybox true"),
        None => clients[0].median_time("--version"),
    };
    let up = |at: usize| match clients.get(at) {
        Some(client) => client.time_up(),
        None => clients[0].time(&compose("config --quiet")),
    };
    Ok([
        row(options, ["`docker run --rm busybox true`", "ms"], -0.3, run)?,
        row(options, ["`docker compose up -d` of five services", "ms"], -0.4, up)?,
    ])
}

fn traffic(options: &Options, [mesh, docker]: &[Client; 2]) -> Result<[Row; 2]> {
    let veth = Pair::new("bench-bare")?;
    let (client, server, to) = (veth.netns(0), veth.netns(1), ADDRESSES[1].to_owned());
    let paths =
        [mesh.path(MESH)?, docker.path(DOCKER)?, Path { name: NO_ENGINE, client, server, to }];
    let sample = |path: &Path, work: &str, figure: &str| -> Result<f64> {
        let _server = path.server.serve(1, &format!("--bind {}", path.wildcard()))?;
        let out = path.client.work(0, &format!("{work} --to {} --secs {SECS}", path.to))?;
        out[figure].as_f64().with_context(|| format!("`{work}` gave no {figure}: {out}"))
    };
    let packets = |at: usize| Ok(sample(&paths[at], "udp", "received_pps")? / 1000.0);
    let stream = |at: usize| sample(&paths[at], "bulk", "gbit_s");
    Ok([
        row(options, ["UDP, 64 bytes", "kpps received"], 1.3, packets)?,
        row(options, ["TCP x1", "Gbit/s"], 1.0, stream)?,
    ])
}

/// The stock Docker CLI, pointed at the socket of either mesh or Docker.
struct Client {
    socket: PathBuf,
}

impl Client {
    fn docker(&self, line: &str) -> Result<String> {
        cli(&format!("--host unix://{} {line}", self.socket.display()))
    }

    /// Returns the milliseconds from the start of the CLI to its exit.
    fn time(&self, line: &str) -> Result<f64> {
        thread::sleep(PAUSE);
        let begin = Instant::now();
        self.docker(line)?;
        Ok(begin.elapsed().as_secs_f64() * 1000.0)
    }

    fn median_time(&self, line: &str) -> Result<f64> {
        let mut times = (0..RUNS).map(|_| self.time(line)).collect::<Result<Vec<_>>>()?;
        times.sort_by(f64::total_cmp);
        Ok(times[RUNS / 2])
    }

    /// Times `docker compose up`, including the creation of the network, and then removes the
    /// Compose project.
    fn time_up(&self) -> Result<f64> {
        let took = self.time(&compose("up --detach"))?;
        let running = self.docker("ps --quiet --filter status=running")?.lines().count();
        ensure!(running == SERVICES, "only {running} of {SERVICES} containers run");
        self.docker(&compose("down"))?;
        Ok(took)
    }

    /// Starts two containers of the Compose project, and returns them as a client and a server.
    fn path(&self, name: &'static str) -> Result<Path> {
        self.docker(&compose("up --detach s0 s1"))?;
        let ((client, _), (server, to)) = (self.container("s0")?, self.container("s1")?);
        Ok(Path { name, client, server, to })
    }

    /// Returns the network namespace and the address of a service's container.
    fn container(&self, service: &str) -> Result<(Netns, String)> {
        let route = format!("/containers/{PROJECT}-{service}-1/json");
        let inspected = http::call(&self.socket, "GET", &route, None)?;
        let network = &inspected["NetworkSettings"]["Networks"][format!("{PROJECT}_default")];
        let found = inspected["State"]["Pid"].as_u64().zip(network["IPAddress"].as_str());
        let (pid, address) = found.with_context(|| format!("{route} has no pid or address"))?;
        Ok((Netns(format!("/proc/{pid}/ns/net").into()), address.to_owned()))
    }
}
