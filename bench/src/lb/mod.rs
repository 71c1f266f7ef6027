//! `mesh-bench lb`: compares the cost of balancing a new connection in mesh, nftables, iptables and
//! haproxy.

mod balancers;
mod change;

use std::{fs, thread, time::Duration};

use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::{Args, ValueEnum, value_parser};
use mesh_lab::{Family, SyntheticNode};
use serde_json::json;

use crate::{
    cluster::{Cluster, Setup, Via, published},
    failed::Failed,
    peers::{self, Path},
    policy::{self, Sampling},
    selection::{self, Selection},
    shell::{Netns, retry},
    subject::{BASELINE_SHARE, IPV6_SHARE, Subject},
    table::{Figure, Report, Row, Verdict},
    work::CONN_PORT,
};
use balancers::Balancers;

/// Options of the benchmark.
#[derive(Debug, Args)]
pub(crate) struct Lb {
    /// The number of rounds. Every other round runs the compared setups in reverse order.
    #[arg(long, default_value_t = 41, value_parser = value_parser!(u16).range(1..=1000))]
    rounds: u16,
    /// Seconds per sample. Many short samples cancel out drift in the machine's speed.
    #[arg(long, default_value_t = 0.5, value_parser = selection::seconds)]
    secs: f64,
    /// The number of services in the measurements that simulate a large cluster.
    #[arg(long, default_value_t = 10_000, value_parser = value_parser!(u16).range(3..=16_000))]
    services: u16,
    #[command(flatten)]
    selection: Selection<Part>,
}

/// The parts of the benchmark.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Part {
    /// New connections to a published port
    Published,
    /// The CPU time of a connection between tasks
    Cpu,
    /// The CPU time of a connection on a node that knows many backends
    Backends,
    /// How long a node with many backends takes to apply one change
    Change,
    /// New connections with no network policy, with one policy rule and with 10,000
    Policy,
}

/// The setups that are compared on connections to a published port, in the order of the table.
const PUBLISHED: [Subject; 9] = [
    Subject::Mesh,
    Subject::Process,
    Subject::Baseline,
    Subject::Clear,
    Subject::BaselineClear,
    Subject::Nftables,
    Subject::Iptables,
    Subject::Haproxy,
    Subject::Routed,
];
/// Each target names a mesh setup, the setup to compare it with, and the minimum ratio of their
/// connection rates.
const TARGETS: [(Subject, Subject, f64); 6] = [
    (Subject::Mesh, Subject::Nftables, 0.8),
    (Subject::Mesh, Subject::Baseline, BASELINE_SHARE),
    (Subject::Clear, Subject::Routed, 0.9),
    (Subject::Clear, Subject::Iptables, 1.0),
    (Subject::Clear, Subject::Haproxy, 1.15),
    (Subject::Clear, Subject::BaselineClear, BASELINE_SHARE),
];

/// The prefix of the names of this benchmark's labs. The lab with many services is named just
/// `benchl`.
const LAB: &str = "benchl";
/// Flags for `network create`. The subnet is large enough for the VIPs of all services, and
/// `DUAL_STACK` adds IPv6.
const NETWORK: &str = "--subnet 10.99.0.0/17";
const DUAL_STACK: &str = "--subnet 10.99.0.0/17 --ipv6";
/// The first of the ports on which `mesh-bench work serve` listens.
const SERVER: u16 = 7000;
/// The number of clients that create services in parallel, so that their writes share a disk sync.
const WRITERS: usize = 8;
/// How long a newly started setup may take to carry connections.
const TIMEOUT: Duration = Duration::from_secs(60);

const OWN: &str = "the task's address";
const VIP: &str = "VIP";
const OWN6: &str = "the task's address, IPv6";
const VIP6: &str = "VIP, IPv6";
const VIP_BEFORE: &str = "earlier release, VIP";
/// The name of a setup that uses a new server port in each round, so that no connection finds flow
/// table entries from an earlier round.
const FRESH: &str = "VIP, no port twice";
const CROWDED: &str = "VIP, many services";
/// The two setups that `--only backends` compares, each with its name in the table and the name of
/// its node.
const ALONE: (&str, &str) = ("one service", "benchl-alone");
const AMONG: (&str, &str) = ("many services with backends", "benchl-among");

/// The name of the result files of `--only backends,change`.
pub(crate) const BACKENDS_STEM: &str = "lb-backends";

/// A figure that `mesh-bench work conn` reports, and how to measure it.
struct Measure {
    figure: &'static str,
    scale: f64,
    /// CPUs of client and server.
    cpus: (usize, usize),
}

const RATE: Measure = Measure { figure: "per_s", scale: 1e-3, cpus: (0, 1) };
/// Measures the CPU time per connection, with client and server on one core. On two cores, the cost
/// of waking each other would vary by more than the difference between the setups.
const CPU: Measure = Measure { figure: "cpu_us", scale: 1.0, cpus: (0, 0) };

/// Removes whatever a run may have left.
pub(crate) fn clean() {
    Subject::remove_labs(LAB);
    Cluster::remove(LAB);
    for (_, node) in [ALONE, AMONG] {
        SyntheticNode::remove(node);
    }
    peers::remove(&balancers::HOSTS.map(|(name, _)| name));
    let _ = fs::remove_dir_all(change::directory(AMONG.1));
    let _ = fs::remove_dir_all(balancers::directory());
}

pub(crate) fn run(options: &Lb) -> Result<()> {
    let selection = &options.selection;
    if selection.has(&Part::Change) {
        // This process runs parts of the daemon, so it needs the daemon's allocator settings.
        meshd::memory::configure_allocator();
    }
    let mut rows = Vec::new();
    if selection.has(&Part::Published) {
        rows.extend(to_published_port(options)?);
    }
    // From here on, collect errors and return them only after the results are written. Returning
    // early would discard the measurements so far, which took minutes.
    let mut failed = Failed::default();
    if selection.has(&Part::Cpu) {
        for subject in selection.paths(&[Subject::Mesh, Subject::Clear]) {
            let row = between_tasks(subject, options);
            rows.extend(failed.check("CPU time of a connection", subject, row));
        }
    }
    let mut crowded = Vec::new();
    for subject in selection.paths(&[Subject::Clear]) {
        if selection.has(&Part::Backends) {
            crowded.extend(failed.check("many backends", subject, among_backends(options)));
        }
        if selection.has(&Part::Change) {
            let rows = change::rows(AMONG.1, options.services, options.rounds);
            crowded.extend(failed.check("one change", subject, rows).into_iter().flatten());
        }
    }
    let sampling = Sampling { rounds: options.rounds.into(), secs: options.secs };
    let mut filtered = Vec::new();
    if selection.has(&Part::Policy) {
        for subject in selection.paths(&[Subject::Mesh, Subject::Clear]) {
            let setup = subject.setup(None).context("only mesh has rules")?;
            let rows = sampling.balanced(&subject.lab(LAB), setup);
            filtered.extend(failed.check("network policy", subject, rows).into_iter().flatten());
        }
    }
    if rows.is_empty() && crowded.is_empty() && filtered.is_empty() {
        failed.result()?;
        bail!("{}", selection::NOTHING);
    }
    let details = &[
        format!("samples of {} s", options.secs),
        format!("*many services* are {}", options.services),
    ];
    for (stem, heading, parts, rows) in [
        ("lb", heading(options), &[Part::Published, Part::Cpu][..], rows),
        (BACKENDS_STEM, backends_heading(options), &[Part::Backends, Part::Change], crowded),
        (policy::LB_STEM, sampling.heading(), &[Part::Policy], filtered),
    ] {
        if !rows.is_empty() {
            let heading = &(heading + &failed.paragraphs());
            let details = if stem == policy::LB_STEM { &details[..1] } else { details };
            let report = Report { stem, heading, details, failures: "stalled / errors" };
            report.write(selection.out_of(parts, options.rounds), rows)?;
        }
    }
    failed.result()
}

fn setup(subject: Subject, options: &Lb) -> Option<Setup<'_>> {
    let network = if subject.name6().is_some() { DUAL_STACK } else { NETWORK };
    Some(Setup { network, ..subject.setup(options.selection.baseline())? })
}

/// Measures connections from an external client, through a balancing host, to a task on another
/// host.
fn to_published_port(options: &Lb) -> Result<Option<Row>> {
    let subjects = options.selection.paths(&PUBLISHED);
    if subjects.is_empty() {
        return Ok(None);
    }
    let balancers = Balancers::build()?;
    let (mut clusters, mut paths) = (Vec::new(), Vec::new());
    for &subject in &subjects {
        let name = subject.name();
        eprintln!("setting up {name} …");
        let path = if let Some(setup) = setup(subject, options) {
            let cluster = Cluster::up(&subject.lab(LAB), setup)?;
            let path = cluster.path(name, Via::PublishedPort)?;
            if let Some(name) = subject.name6() {
                let path = cluster.path_over(Family::Ipv6, name, Via::PublishedPort)?;
                paths.push((path, published(CONN_PORT)));
            }
            clusters.push(cluster);
            path
        } else {
            balancers.paths.iter().find(|path| path.name == name).context("no such peer")?.clone()
        };
        let port = if subject == Subject::Routed { CONN_PORT } else { published(CONN_PORT) };
        paths.push((path, port));
    }
    let figures = interleaved(&RATE, &paths, options)?;
    let verdicts = TARGETS
        .iter()
        .filter_map(|(path, of, least)| Verdict::of(&figures, path.name(), of.name(), *least));
    let by_family = |it: &Subject| Verdict::of(&figures, it.name6()?, it.name(), IPV6_SHARE);
    let verdicts = verdicts.chain(subjects.iter().filter_map(by_family)).collect();
    let measure = "new connections to a published port".into();
    Ok(Some(Row { measure, unit: "k/s".into(), figures, verdicts }))
}

/// Measures connections from a task to a task on another node.
fn between_tasks(subject: Subject, options: &Lb) -> Result<Row> {
    eprintln!("setting up {}, also with {} services …", subject.name(), options.services);
    let setup = setup(subject, options).context("only mesh has tasks")?;
    let (cluster, crowded) = (Cluster::up(&subject.lab(LAB), setup)?, Cluster::up(LAB, setup)?);
    let among_many = crowded.path(CROWDED, Via::Vip)?;
    crowd(&crowded, &among_many, options.services.into())?;
    // Connections to the server's own address need a separate client task. Once a task has called a
    // VIP, every packet that it receives costs an extra lookup, which would distort the comparison.
    let own =
        Path { client: cluster.add_task("second", "m1")?, ..cluster.path(OWN, Via::Address)? };
    let own6 =
        Path { client: own.client.clone(), ..cluster.path_over(Family::Ipv6, OWN6, Via::Address)? };
    let mut paths = vec![own, own6, cluster.path(VIP, Via::Vip)?];
    paths.push(cluster.path_over(Family::Ipv6, VIP6, Via::Vip)?);
    paths.extend([cluster.path(FRESH, Via::Vip)?, among_many]);
    let earlier = earlier(subject, options)?;
    paths.extend(earlier.as_ref().map(|it| it.path(VIP_BEFORE, Via::Vip)).transpose()?);
    let paths: Vec<_> = paths.into_iter().map(|path| (path, CONN_PORT)).collect();
    let figures = interleaved(&CPU, &paths, options)?;
    // These targets apply only to unencrypted networks.
    let targets = [(VIP, OWN, -1.1), (CROWDED, VIP, -1.05)].into_iter().filter(|_| setup.clear);
    let verdicts = targets.filter_map(|(path, of, most)| Verdict::of(&figures, path, of, most));
    let shares =
        [((OWN6, OWN), IPV6_SHARE), ((VIP6, VIP), IPV6_SHARE), ((VIP, VIP_BEFORE), BASELINE_SHARE)];
    let of_speed = |(paths, share)| Verdict::of_speed(&figures, paths, share, true);
    let verdicts = verdicts.chain(shares.into_iter().filter_map(of_speed));
    let kind = if setup.clear { "clear" } else { "encrypted" };
    let (measure, verdicts) = (format!("CPU time of a connection, {kind}"), verdicts.collect());
    Ok(Row { measure, unit: "µs".into(), figures, verdicts })
}

/// Measures how the number of backends affects connections through a VIP. Client and server are
/// tasks on the same node, so no tunnel overhead hides the cost of larger BPF maps.
fn among_backends(options: &Lb) -> Result<Row> {
    eprintln!("setting up a node with {} services and their backends …", options.services);
    let (alone, among) =
        (SyntheticNode::up(ALONE.1, 1)?, SyntheticNode::up(AMONG.1, options.services)?);
    let paths = [(ALONE.0, &alone), (AMONG.0, &among)].map(|(name, crowd)| {
        let (client, server) = (Netns(crowd.caller()), Netns(crowd.backend()));
        (Path { name, client, server, to: SyntheticNode::VIP.to_string() }, CONN_PORT)
    });
    let figures = interleaved(&CPU, &paths, options)?;
    let verdicts = Vec::from_iter(Verdict::of(&figures, AMONG.0, ALONE.0, -1.05));
    let measure = "CPU time of a connection through a VIP, on one node".into();
    Ok(Row { measure, unit: "µs".into(), figures, verdicts })
}

/// Starts a lab of the earlier release, encrypted or not to match `subject`. Returns `None` if that
/// release is not selected.
fn earlier(subject: Subject, options: &Lb) -> Result<Option<Cluster>> {
    let before = if subject == Subject::Clear { Subject::BaselineClear } else { Subject::Baseline };
    let setup = options.selection.paths(&[before]).pop().and_then(|it| setup(it, options));
    setup.map(|setup| Cluster::up(&before.lab(LAB), setup)).transpose()
}

/// Adds services until the cluster has `services`, and waits until the client's node has them all.
/// The new services have no tasks: no machine could run so many, and tasks do not change the cost
/// of a VIP lookup.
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
    let vip = cluster.vip(&format!("s{last}"), Family::Ipv4)?;
    // A VIP without backends refuses connections, but only once it is in the kernel. So a refusal
    // shows that the node has applied the last service.
    retry(TIMEOUT, || {
        let called = path.client.work(0, &format!("rr --to {vip} --secs 0.1"));
        let refused = called.is_err_and(|error| error.to_string().contains("refused"));
        ensure!(refused, "the last VIP is not in the kernel");
        Ok(())
    })
}

/// Measures connections over each pair of path and destination port, in interleaved rounds. Returns
/// one figure per pair.
fn interleaved(measure: &Measure, paths: &[(Path, u16)], options: &Lb) -> Result<Vec<Figure>> {
    let once = |(path, port): &(Path, u16), round: u16, secs: f64| {
        let shift = if path.name == FRESH { round + 1 } else { 0 };
        let serve = format!("--bind {} --port {}", path.wildcard(), SERVER + shift);
        let _server = path.server.serve(measure.cpus.1, &serve)?;
        let args = format!("conn --to {} --port {} --secs {secs}", path.to, port + shift);
        path.client.work(measure.cpus.0, &args).with_context(|| format!("over {}", path.name))
    };
    // Warm up, so that no round pays for neighbour resolution, key setup or haproxy's start.
    for path in paths {
        retry(TIMEOUT, || {
            let rate = once(path, options.rounds, 0.2)?["per_s"].as_f64();
            rate.filter(|rate| *rate > 0.0)
                .with_context(|| format!("no connection over {}", path.0.name))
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
         whole machine. The networks of the paths that have an IPv6 row are dual-stack. \
         *Many services* are {services} on one network, each with a VIP; all but two have no \
         tasks.\n"
    )
}

/// Returns the text above the table of `--only backends,change`.
fn backends_heading(Lb { rounds, services, .. }: &Lb) -> String {
    format!(
        "# Many services with backends\n\nMedians (least–greatest) of {rounds} rounds. A node is \
         given the records of {services} services. The called service has one backend on that \
         node, and each other has {}, spread over {} nodes that do not exist. One in {} of those \
         publishes a port. In each round a backend of such a service goes and comes back, and then \
         the whole service. A change is timed from the decoded delta until the daemon's driver \
         acknowledges it, while the resolver and the encrypted link's view follow it too.\n",
        SyntheticNode::BACKENDS,
        SyntheticNode::PEERS,
        SyntheticNode::PUBLISHED_EVERY
    )
}
