//! `mesh-bench encrypted`: compares the encrypted overlay with other user-space tunnels. The clear
//! overlay and plain veths serve as upper bounds.

use std::{any::Any, collections::BTreeMap, fs, thread, time::Duration};

use anyhow::{Context, Result, ensure};
use clap::Args;
use serde_json::Value;

use crate::{
    cluster::{Cluster, Setup},
    peers::Path,
    table::{self, Figure, Row, Verdict},
    tunnels::{self, KINDS, Kind, Tunnel, UNDERLAYS},
    vtep::{self, Pair},
};

/// Options of the benchmark.
#[derive(Debug, Args)]
pub(crate) struct Encrypted {
    /// Rounds; every other one runs the paths in reverse order.
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Seconds per measurement.
    #[arg(long, default_value_t = 2.0)]
    secs: f64,
    /// Only workloads whose name contains this.
    #[arg(long)]
    only: Option<String>,
    /// Only paths whose name contains this.
    #[arg(long)]
    path: Option<String>,
    /// Measure only the tunnels and start no labs, for profiling or when meshd is not built.
    #[arg(long)]
    no_labs: bool,
    /// Where the table and the JSON go.
    #[arg(long, default_value = "bench/results")]
    out: std::path::PathBuf,
}

/// A workload to run, and the figures of its output that the table shows.
struct Workload {
    name: &'static str,
    mtu: u32,
    args: &'static str,
    figures: &'static [Shown],
}

/// One figure of a workload's output, which becomes a row of the table.
struct Shown {
    measure: &'static str,
    unit: &'static str,
    figure: &'static str,
    scale: f64,
    /// Whether less is better.
    less: bool,
    /// Each target names one of our paths, the path to compare it with (`None` for the best
    /// competitor), and the ratio to reach.
    targets: &'static [(&'static str, Option<&'static str>, f64)],
}

const AES: &str = "mesh, AES-256-GCM";
const CHACHA: &str = "mesh, ChaCha20-Poly1305";
const ALONE: &str = "mesh, AES-256-GCM, TAP to TAP";
const ALONE_CHACHA: &str = "mesh, ChaCha20-Poly1305, TAP to TAP";
const RELAYED: &str = "mesh, AES-256-GCM, TAP to TAP through a relay";
const CLEAR: &str = "mesh, clear";

const fn rate(
    measure: &'static str,
    targets: &'static [(&'static str, Option<&'static str>, f64)],
) -> Shown {
    Shown { measure, unit: "Gbit/s", figure: "gbit_s", scale: 1.0, less: false, targets }
}

const fn time(measure: &'static str, figure: &'static str) -> Shown {
    let targets = &[(AES, None, -1.0)];
    Shown { measure, unit: "µs", figure, scale: 1.0, less: true, targets }
}

const WORKLOADS: &[Workload] = &[
    Workload {
        name: "tcp1",
        mtu: 1500,
        args: "bulk",
        figures: &[
            rate(
                "TCP x1",
                &[
                    (AES, None, 2.5),
                    (CHACHA, None, 2.0),
                    (AES, Some(CLEAR), 0.4),
                    (RELAYED, Some(ALONE), 0.5),
                ],
            ),
            Shown {
                measure: "CPU, both ends, TCP x1",
                unit: "s/GB",
                figure: "cpu_s_per_gb",
                scale: 1.0,
                less: true,
                targets: &[(AES, None, -0.5)],
            },
        ],
    },
    Workload {
        name: "tcp4",
        mtu: 1500,
        args: "bulk --streams 4",
        figures: &[rate("TCP x4", &[(AES, None, 2.5)])],
    },
    Workload {
        name: "udp",
        mtu: 1500,
        args: "udp",
        figures: &[Shown {
            measure: "UDP, 64 bytes",
            unit: "kpps received",
            figure: "received_pps",
            scale: 1e-3,
            less: false,
            targets: &[(AES, None, 2.0)],
        }],
    },
    Workload {
        name: "rr",
        mtu: 1500,
        args: "rr",
        figures: &[time("request/response p50", "p50_us"), time("request/response p99", "p99_us")],
    },
    Workload {
        name: "jumbo",
        mtu: 9000,
        args: "bulk",
        figures: &[rate("TCP x1, MTU 9000", &[(AES, None, 2.5)])],
    },
];

/// How a path is set up.
#[derive(Debug, Clone, Copy)]
enum Made {
    Tunnel(Kind),
    Pair(Kind),
    Lab(Setup),
}

/// All paths, in the order of the table.
const PATHS: [(&str, Made); 10] = [
    (KINDS[0].name(), Made::Tunnel(KINDS[0])),
    (KINDS[1].name(), Made::Tunnel(KINDS[1])),
    (KINDS[2].name(), Made::Tunnel(KINDS[2])),
    (KINDS[3].name(), Made::Tunnel(KINDS[3])),
    (ALONE, Made::Pair(Kind::VtepAes)),
    (RELAYED, Made::Pair(Kind::VtepRelay)),
    (ALONE_CHACHA, Made::Pair(Kind::VtepChaCha)),
    (CLEAR, Made::Lab(Setup::Clear)),
    (AES, Made::Lab(Setup::Aes)),
    (CHACHA, Made::Lab(Setup::ChaCha)),
];

/// A path that is up, until it is dropped.
struct Subject {
    path: Path,
    /// The processes whose idle cost is measured.
    processes: Vec<u32>,
    _made: Box<dyn Any>,
}

impl Subject {
    fn up(name: &'static str, made: Made, mtu: u32) -> Result<Self> {
        Ok(match made {
            Made::Tunnel(kind) => {
                let tunnel = Tunnel::up(kind, mtu)?;
                let (path, processes) = (tunnel.path(), tunnel.processes());
                Self { path, processes, _made: Box::new(tunnel) }
            }
            Made::Pair(kind) => {
                let pair = Pair::up(name, kind, mtu)?;
                let (path, processes) = (pair.path(), pair.processes()?);
                Self { path, processes, _made: Box::new(pair) }
            }
            Made::Lab(setup) => {
                let cluster = Cluster::up(mtu, false, setup)?;
                let [direct, ..] = cluster.paths()?;
                let processes = cluster.packet_processes()?;
                Self { path: Path { name, ..direct }, processes, _made: Box::new(cluster) }
            }
        })
    }
}

/// Removes everything that a run creates.
pub(crate) fn clean() {
    UNDERLAYS.into_iter().for_each(vtep::remove);
    KINDS.into_iter().chain(UNDERLAYS).for_each(tunnels::remove);
    [Setup::Clear, Setup::Aes, Setup::ChaCha].into_iter().for_each(Setup::remove);
}

/// What could not be measured, and why: one sentence each.
#[derive(Default)]
struct Failed(Vec<String>);

impl Failed {
    fn note(&mut self, what: &str, why: &anyhow::Error) {
        let said = format!("{what}: {why:#}");
        eprintln!("not measured: {said}");
        self.0.push(said);
    }
}

pub(crate) fn run(options: &Encrypted) -> Result<()> {
    let wanted = |name: &str, only: &Option<String>| {
        only.as_ref().is_none_or(|only| name.contains(only.as_str()))
    };
    let paths = PATHS.into_iter().filter(|(name, made)| {
        wanted(name, &options.path) && !(options.no_labs && matches!(made, Made::Lab(_)))
    });
    let paths: Vec<_> = paths.collect();
    let names: Vec<&str> = paths.iter().map(|(name, _)| *name).collect();
    let (mut rows, mut failed) = (Vec::new(), Failed::default());
    for mtu in [1500, 9000] {
        let here: Vec<_> =
            WORKLOADS.iter().filter(|w| w.mtu == mtu && wanted(w.name, &options.only)).collect();
        let idle = mtu == 1500 && wanted("idle", &options.only);
        if here.is_empty() && !idle {
            continue;
        }
        eprintln!("building labs and peers, underlay MTU {mtu} …");
        let mut subjects = Vec::new();
        for (name, made) in &paths {
            match Subject::up(name, *made, mtu) {
                Ok(subject) => subjects.push(subject),
                Err(error) => failed.note(&format!("{name}, underlay MTU {mtu}"), &error),
            }
        }
        for workload in here {
            rows.extend(measure(workload, &names, &subjects, options, &mut failed));
        }
        if idle {
            rows.extend(idleness(&subjects, options, &mut failed));
        }
    }
    let heading = heading(options, &failed);
    table::write(&options.out, "encrypted", &heading, "stalled / errors", &rows)?;
    ensure!(failed.0.is_empty(), "not all was measured: {}", failed.0.join("; "));
    Ok(())
}

/// Measures a workload on all paths and returns its rows. A path that fails is skipped in the
/// remaining rounds.
fn measure(
    workload: &Workload,
    names: &[&str],
    subjects: &[Subject],
    options: &Encrypted,
    failed: &mut Failed,
) -> Vec<Row> {
    let mut all: BTreeMap<(&str, &str), Vec<f64>> = BTreeMap::new();
    let mut order: Vec<&Path> = subjects.iter().map(|subject| &subject.path).collect();
    for round in 0..options.rounds {
        order.retain(|path| {
            eprintln!("{} · {} · round {}/{}", workload.name, path.name, round + 1, options.rounds);
            match once(workload, path, options) {
                Ok(out) => {
                    for shown in workload.figures {
                        let value = out[shown.figure].as_f64().unwrap_or(f64::NAN) * shown.scale;
                        all.entry((shown.figure, path.name)).or_default().push(value);
                    }
                    true
                }
                Err(error) => {
                    failed.note(&format!("{} over {}", workload.name, path.name), &error);
                    false
                }
            }
        });
        order.reverse();
    }
    let rows = workload.figures.iter().map(|shown| {
        let figures: Vec<_> = names
            .iter()
            .map(|name| {
                let rounds = all.remove(&(shown.figure, *name)).unwrap_or_default();
                Figure::new(name, rounds, 0, 0)
            })
            .collect();
        let best = best_peer(&figures, shown.less);
        let verdicts = shown.targets.iter().filter_map(|(path, against, target)| {
            Verdict::of(&figures, path, against.or(best)?, *target)
        });
        let verdicts = verdicts.collect();
        Row { measure: shown.measure.into(), unit: shown.unit.into(), figures, verdicts }
    });
    rows.collect()
}

fn once(workload: &Workload, path: &Path, options: &Encrypted) -> Result<Value> {
    let _server = path.server.serve(1, "--bind 0.0.0.0")?;
    path.client.work(0, &format!("{} --to {} --secs {}", workload.args, path.to, options.secs))
}

/// Returns the name of the competing tunnel with the best median.
fn best_peer(figures: &[Figure], less: bool) -> Option<&'static str> {
    let there = |kind: &Kind| figures.iter().find(|f| f.is_of(kind.name()) && f.is_there());
    let of = |kind: &Kind| there(kind).map(|f| f.median);
    let peers = KINDS.iter().filter(|kind| **kind != Kind::Veth);
    let medians = peers.filter_map(|kind| Some((of(kind)?, kind.name())));
    let sorted = |a: &(f64, _), b: &(f64, _)| a.0.total_cmp(&b.0);
    let best = if less { medians.min_by(sorted) } else { medians.max_by(sorted) };
    best.map(|(_, name)| name)
}

/// Measures the CPU use and wake-ups of both ends' processes while no traffic flows.
fn idleness(subjects: &[Subject], options: &Encrypted, failed: &mut Failed) -> Vec<Row> {
    // Wait for earlier activity to end: keepalives, and the timers of closed connections.
    thread::sleep(Duration::from_secs(3));
    let mut all: BTreeMap<&str, (Vec<f64>, Vec<f64>)> = BTreeMap::new();
    let mut left: Vec<_> = subjects.iter().filter(|of| !of.processes.is_empty()).collect();
    for _ in 0..options.rounds {
        let before: Vec<_> = left.iter().map(|subject| Spent::of(subject)).collect();
        thread::sleep(Duration::from_secs_f64(options.secs));
        let mut before = before.into_iter();
        left.retain(|subject| {
            let spent = before.next().unwrap_or_else(|| Spent::of(subject));
            let both = spent.and_then(|before| Ok((before, Spent::of(subject)?)));
            let (before, after) = match both {
                Ok(both) => both,
                Err(error) => {
                    failed.note(&format!("idleness of {}", subject.path.name), &error);
                    return false;
                }
            };
            let per = options.secs * subject.processes.len() as f64;
            let entry = all.entry(subject.path.name).or_default();
            entry.0.push((after.cpu_secs - before.cpu_secs) / per * 100.0);
            entry.1.push((after.switches - before.switches) as f64 / per);
            true
        });
    }
    let (mut cpu, mut switches) = (Vec::new(), Vec::new());
    for subject in subjects {
        if let Some((used, woken)) = all.remove(subject.path.name) {
            cpu.push(Figure::new(subject.path.name, used, 0, 0));
            switches.push(Figure::new(subject.path.name, woken, 0, 0));
        }
    }
    let verdicts = Verdict::below(&cpu, AES, 0.3, "% of a core").into_iter().collect();
    vec![
        Row { measure: "idle, CPU of one end".into(), unit: "%".into(), figures: cpu, verdicts },
        Row {
            measure: "idle, wake-ups of one end".into(),
            unit: "per s".into(),
            figures: switches,
            verdicts: Vec::new(),
        },
    ]
}

/// The CPU time and voluntary context switches of some processes since they started.
struct Spent {
    cpu_secs: f64,
    switches: u64,
}

impl Spent {
    fn of(subject: &Subject) -> Result<Self> {
        let mut spent = Self { cpu_secs: 0.0, switches: 0 };
        for process in &subject.processes {
            let tasks = fs::read_dir(format!("/proc/{process}/task"))
                .with_context(|| format!("a process of {} is gone", subject.path.name))?;
            for task in tasks {
                let task = task?.path();
                // The first field is the CPU time in nanoseconds (proc_pid_schedstat in the
                // kernel's sched-stats.rst).
                let stat = fs::read_to_string(task.join("schedstat"))?;
                let nanos: f64 = stat.split_whitespace().next().unwrap_or("0").parse()?;
                spent.cpu_secs += nanos / 1e9;
                let status = fs::read_to_string(task.join("status"))?;
                let of = |key| status.lines().find_map(|line| line.strip_prefix(key));
                let count = of("voluntary_ctxt_switches:").unwrap_or("0");
                spent.switches += count.trim().parse::<u64>()?;
            }
        }
        Ok(spent)
    }
}

/// Returns the text above the table.
fn heading(options: &Encrypted, failed: &Failed) -> String {
    let version = |kind: Kind| kind.version().unwrap_or_else(|_| "(no version)".to_owned());
    let versions = KINDS.map(|kind| format!("{} {}", kind.name(), version(kind)));
    let failed: String = failed.0.iter().map(|what| format!("\nNot measured: {what}.\n")).collect();
    format!(
        "# Encrypted overlay, side by side\n\nMedians (least–greatest) of {} interleaved rounds of \
         {} s in one run, order reversed every other round; client on one CPU, server on the \
         other, tunnels wherever the kernel puts them. mesh task to task, others host to \
         host. Targets against the best of wireguard-go, boringtun and nebula. {}.\n{failed}",
        options.rounds,
        options.secs,
        versions.join(", ")
    )
}
