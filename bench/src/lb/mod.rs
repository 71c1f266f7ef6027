//! `mesh-bench lb`: compares the cost of balancing a new connection in mesh, nftables, iptables and
//! haproxy.

mod balancers;

use std::{
    fs,
    path::PathBuf,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, ensure};
use clap::{Args, value_parser};
use serde_json::json;

use crate::{
    cluster::{Cluster, PUBLISHED, Setup},
    peers::{self, Path},
    table::{self, Figure, Row, Verdict},
};
use balancers::{Balancers, HAPROXY, IPTABLES, NFTABLES};

/// Options of the benchmark.
#[derive(Debug, Args)]
pub(crate) struct Lb {
    /// Rounds; every other one runs the paths in reverse order.
    #[arg(long, default_value_t = 41, value_parser = value_parser!(u16).range(1..=1000))]
    rounds: u16,
    /// Seconds per measurement. Many short measurements cancel out drift in the machine's speed.
    #[arg(long, default_value_t = 0.5)]
    secs: f64,
    /// The number of services in the clusters that measure many services.
    #[arg(long, default_value_t = 10_000, value_parser = value_parser!(u16).range(3..=16_000))]
    services: u16,
    /// Where the table and the JSON go.
    #[arg(long, default_value = "bench/results")]
    out: PathBuf,
}

/// For each kind of network, the names of the lab with one server and the lab with many services.
const LABS: [(Setup, &str, &str); 2] =
    [(Setup::Clear, "benchlb", "benchlbn"), (Setup::Aes, "benchlbe", "benchlben")];
/// A subnet that is large enough for all VIPs.
const NETWORK: &str = "--subnet 10.99.0.0/17";
/// The base port of the workload's server, and its port for the connection workload.
const SERVER: u16 = 7000;
const PORT: u16 = SERVER + 2;
/// The number of clients that create services in parallel, so that their writes share a disk sync.
const WRITERS: usize = 8;
/// The timeout for a new path to start working.
const PATIENCE: Duration = Duration::from_secs(60);

const MESH: &str = "mesh";
const ENCRYPTED: &str = "mesh, encrypted";
const OWN: &str = "the task's address";
const VIP: &str = "VIP";
/// This path uses a new port in each round, so no flow finds table entries from an earlier one.
const FRESH: &str = "VIP, no port twice";
const CROWDED: &str = "VIP, many services";

/// A figure of the workload `conn`.
struct Measure {
    figure: &'static str,
    scale: f64,
    /// CPUs of client and server.
    cpus: (usize, usize),
}

const RATE: Measure = Measure { figure: "per_s", scale: 1e-3, cpus: (0, 1) };
/// Client and server share one core here. The time that two cores spend waking each other varies by
/// more than the difference that is being measured.
const CPU: Measure = Measure { figure: "cpu_us", scale: 1.0, cpus: (0, 0) };

/// Removes whatever a run may have left.
pub(crate) fn clean() {
    for (_, one, crowded) in LABS {
        [one, crowded].into_iter().for_each(Cluster::remove);
    }
    peers::remove(&balancers::HOSTS.map(|(name, _)| name));
    let _ = fs::remove_dir_all(balancers::directory());
}

pub(crate) fn run(options: &Lb) -> Result<()> {
    eprintln!("building two labs and their peers …");
    let [clear, encrypted] = LABS.map(|(setup, name, _)| up(name, setup));
    let (clear, encrypted) = (clear?, encrypted?);
    let mut rows = vec![published(&clear, &encrypted, options)?];
    rows.push(between_tasks("clear", &clear, LABS[0], options)?);
    drop(clear);
    rows.push(between_tasks("encrypted", &encrypted, LABS[1], options)?);
    table::write(&options.out, "lb", &heading(options), "stalled / errors", &rows)
}

fn up(name: &'static str, setup: Setup) -> Result<Cluster> {
    Cluster::named(name, (1500, false, setup), NETWORK)
}

/// Measures connections from outside, through one host, to a task on another host.
fn published(clear: &Cluster, encrypted: &Cluster, options: &Lb) -> Result<Row> {
    let balancers = Balancers::build()?;
    let (routed, others) = balancers.paths.split_first().context("no peers")?;
    let mut paths = vec![(routed.clone(), PORT)];
    paths.extend(others.iter().map(|path| (path.clone(), PUBLISHED)));
    for (name, cluster) in [(MESH, clear), (ENCRYPTED, encrypted)] {
        let [_, _, path] = cluster.paths()?;
        paths.push((Path { name, ..path }, PUBLISHED));
    }
    let figures = interleaved(&RATE, &paths, options)?;
    // The ratio to iptables is shown for information. Its only target is to be no worse.
    let targets = [(NFTABLES, 1.2), (IPTABLES, 1.0), (HAPROXY, 1.15)].into_iter();
    let verdicts = targets.filter_map(|(peer, target)| Verdict::of(&figures, MESH, peer, target));
    let (measure, verdicts) = ("new connections to a published port".into(), verdicts.collect());
    Ok(Row { measure, unit: "k/s".into(), figures, verdicts })
}

/// Measures connections from a task to a task on another node.
fn between_tasks(
    kind: &str,
    cluster: &Cluster,
    (setup, _, lab): (Setup, &str, &'static str),
    options: &Lb,
) -> Result<Row> {
    eprintln!("building a lab with {} services …", options.services);
    let crowded = up(lab, setup)?;
    let ([own, vip, _], [_, among_many, _]) = (cluster.paths()?, crowded.paths()?);
    crowd(&crowded, &among_many, options.services.into())?;
    // The baseline needs its own client: a task that has called a VIP pays for a lookup on every
    // packet that it receives.
    let own = Path { client: cluster.second_client()?, ..own };
    let paths = [(OWN, own), (VIP, vip.clone()), (FRESH, vip), (CROWDED, among_many)];
    let paths = paths.map(|(name, path)| (Path { name, ..path }, PORT));
    let figures = interleaved(&CPU, &paths, options)?;
    // The targets apply only to clear networks.
    let targets = [(VIP, OWN, -1.1), (CROWDED, VIP, -1.05)].into_iter();
    let targets = targets.filter(|_| setup == Setup::Clear);
    let verdicts = targets.filter_map(|(path, of, most)| Verdict::of(&figures, path, of, most));
    let (measure, verdicts) = (format!("CPU time of a connection, {kind}"), verdicts.collect());
    Ok(Row { measure, unit: "µs".into(), figures, verdicts })
}

/// Adds services until the cluster has `services`, and waits until the client's node has them all.
/// They have no tasks, since no machine could run so many, and a lookup costs the same without.
fn crowd(cluster: &Cluster, path: &Path, services: usize) -> Result<()> {
    let create = |number: usize| {
        let labels = json!({ "mesh.runtime": "process" });
        let container = json!({ "Image": "host", "Args": ["true"], "Labels": labels });
        let spec = json!({
            "Name": format!("s{number}"),
            "TaskTemplate": { "ContainerSpec": container, "Networks": [{ "Target": "app" }] },
            "Mode": { "Replicated": { "Replicas": 0 } },
        });
        cluster.post("/services/create", &spec)
    };
    // The client's and the server's services already exist, and count as the first two.
    let (numbers, last) = (3..services, services);
    thread::scope(|scope| {
        let share = |writer| numbers.clone().skip(writer).step_by(WRITERS).try_for_each(create);
        let writers: Vec<_> = (0..WRITERS).map(|at| scope.spawn(move || share(at))).collect();
        writers
            .into_iter()
            .try_for_each(|it| it.join().map_err(|_| anyhow!("a writer panicked"))?)
    })?;
    create(last)?;
    let service = cluster.get(&format!("/services/s{last}"))?;
    let vip = service["Endpoint"]["VirtualIPs"][0]["Addr"].as_str();
    let (vip, _) = vip.and_then(|vip| vip.split_once('/')).context("a service without a VIP")?;
    // A VIP without backends refuses connections only once it is programmed into the kernel.
    until("the last VIP to be in the kernel", || {
        let called = path.client.work(0, &format!("rr --to {vip} --secs 0.1"));
        Ok(called.is_err_and(|error| error.to_string().contains("refused")))
    })
}

fn until(what: &str, mut holds: impl FnMut() -> Result<bool>) -> Result<()> {
    let begin = Instant::now();
    while !holds()? {
        ensure!(begin.elapsed() < PATIENCE, "waited {PATIENCE:?} for {what}");
        thread::sleep(Duration::from_millis(100));
    }
    Ok(())
}

/// Measures each path at its port in interleaved rounds, and returns one figure per path.
fn interleaved(measure: &Measure, paths: &[(Path, u16)], options: &Lb) -> Result<Vec<Figure>> {
    let once = |(path, port): &(Path, u16), round: u16, secs: f64| {
        let shift = if path.name == FRESH { round + 1 } else { 0 };
        let serve = format!("--bind 0.0.0.0 --port {}", SERVER + shift);
        let _server = path.server.serve(measure.cpus.1, &serve)?;
        let args = format!("conn --to {} --port {} --secs {secs}", path.to, port + shift);
        path.client.work(measure.cpus.0, &args).with_context(|| format!("over {}", path.name))
    };
    // Warm up, so that no round pays for neighbour resolution, key setup or haproxy's start.
    for path in paths {
        until(&format!("connections over {}", path.0.name), || {
            Ok(once(path, options.rounds, 0.2)?["per_s"].as_f64().is_some_and(|rate| rate > 0.0))
        })?;
    }
    let mut all = vec![(Vec::new(), 0, 0); paths.len()];
    for round in 0..options.rounds {
        eprintln!("{} · round {}/{}", measure.figure, round + 1, options.rounds);
        let mut order: Vec<_> = paths.iter().zip(&mut all).collect();
        if round % 2 == 1 {
            order.reverse();
        }
        for (path, (rounds, stalled, errors)) in order {
            let out = once(path, round, options.secs)?;
            let figure = out[measure.figure].as_f64();
            let figure = figure.with_context(|| format!("no connection over {}", path.0.name))?;
            rounds.push(figure * measure.scale);
            *stalled += out["stalled"].as_u64().unwrap_or(0);
            *errors += out["errors"].as_u64().unwrap_or(0);
        }
    }
    let figure = |((path, _), (rounds, stalled, errors)): (&(Path, u16), _)| {
        Figure::new(path.name, rounds, stalled, errors)
    };
    Ok(paths.iter().zip(all).map(figure).collect())
}

/// Returns the text above the table.
fn heading(Lb { rounds, secs, services, .. }: &Lb) -> String {
    format!(
        "# Balancing, side by side\n\nMedians (least–greatest) of {rounds} interleaved rounds of \
         {secs} s in one run, order reversed every other round. A connection is a handshake, a \
         byte each way and a reset; 64 are under way at a time. The client has one address, so \
         its ports come again within seconds, but for *no port twice*. The one backend is on \
         another host than the balancer. The peers reach it by plain routing and hide the \
         client's address; mesh uses its tunnel and keeps the address. CPU time is that of the \
         whole machine. *Many services* are {services} on one network, each with a VIP; all but \
         two have no tasks.\n"
    )
}
