//! `mesh-bench overlay`: compares mesh's unencrypted overlay with plain routing, with Docker's
//! overlay path and with an earlier release. It also compares IPv6 with IPv4.

use std::{collections::BTreeMap, path::PathBuf};

use anyhow::{Context, Result};
use clap::Args;
use mesh_lab::Family;
use serde_json::Value;

use crate::{
    cluster::{Cluster, Setup, Via},
    multicast,
    peers::{Path, Peers},
    policy::{self, Sampling},
    selection,
    subject::{BASELINE_SHARE, IPV6_SHARE},
    table::{self, Figure, Row, Verdict},
};

/// Options of the benchmark.
#[derive(Debug, Args)]
pub(crate) struct Overlay {
    /// The number of rounds. Every other round runs the compared setups in reverse order.
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Seconds per measurement.
    #[arg(long, default_value_t = 2.0)]
    secs: f64,
    /// Run only the measurements whose name contains this text. `policy` selects the cost of
    /// network policy, and `multicast` that of multicast.
    #[arg(long)]
    only: Option<String>,
    /// Run meshd with --vxlan-via-device, to measure the fallback that sends packets through the
    /// VXLAN device.
    #[arg(long)]
    via_device: bool,
    /// Also measure an earlier release or another build, whose meshd and meshctl are in DIR.
    #[arg(long, value_name = "DIR", value_parser = selection::programs)]
    baseline: Option<PathBuf>,
    /// The directory for the result files (Markdown and JSON). The default is bench/results.
    /// Without --out, a run with --only just prints its table. The exceptions are `policy` and
    /// `multicast` with at least 7 rounds, which save separate files.
    #[arg(long)]
    out: Option<PathBuf>,
}

/// One measurement: the workload to run, and which figure of its output to report.
struct Measure {
    name: &'static str,
    unit: &'static str,
    figure: &'static str,
    scale: f64,
    mtu: u32,
    /// CPUs of client and server.
    cpus: (usize, usize),
    args: &'static str,
    window: Option<usize>,
    /// Each target names a mesh setup, the setup to compare it with, and the ratio to reach.
    targets: &'static [(&'static str, &'static str, f64)],
}

/// The client reaches the server task either at its own address or at its VIP. Each way has three
/// labels in the result table: for IPv4, for IPv6, and for the earlier release.
const WAYS: [(Via, [&str; 3]); 2] = [
    (Via::Address, ["mesh", "mesh, IPv6", "earlier release"]),
    (Via::Vip, ["mesh, VIP", "mesh, VIP, IPv6", "earlier release, VIP"]),
];

const MEASURES: &[Measure] = &[
    Measure {
        name: "UDP, 64 bytes",
        unit: "kpps received",
        figure: "received_pps",
        scale: 1e-3,
        mtu: 1500,
        cpus: (0, 1),
        args: "udp",
        window: None,
        targets: &[("mesh", "docker path", 1.9), ("mesh", "raw routed", 0.95)],
    },
    Measure {
        name: "request/response, one core",
        unit: "µs p50",
        figure: "p50_us",
        scale: 1.0,
        mtu: 1500,
        cpus: (0, 0),
        args: "rr",
        window: None,
        targets: &[("mesh", "docker path", -0.65), ("mesh", "raw routed", -1.05)],
    },
    Measure {
        name: "TCP x1, 256 KiB window, one core, MTU 1500",
        unit: "Gbit/s",
        figure: "gbit_s",
        scale: 1.0,
        mtu: 1500,
        cpus: (0, 0),
        args: "bulk --window 262144",
        window: Some(262_144),
        targets: &[("mesh", "docker path", 1.25)],
    },
    Measure {
        name: "TCP x1, defaults",
        unit: "Gbit/s",
        figure: "gbit_s",
        scale: 1.0,
        mtu: 1500,
        cpus: (0, 1),
        args: "bulk",
        window: None,
        targets: &[("mesh", "docker path", 1.0)],
    },
    Measure {
        name: "TCP x4, defaults",
        unit: "Gbit/s",
        figure: "gbit_s",
        scale: 1.0,
        mtu: 1500,
        cpus: (0, 1),
        args: "bulk --streams 4",
        window: None,
        targets: &[("mesh", "docker path", 1.0)],
    },
    Measure {
        name: "new connections, task to task",
        unit: "k/s",
        figure: "per_s",
        scale: 1e-3,
        mtu: 1500,
        cpus: (0, 1),
        args: "conn",
        window: None,
        targets: &[("mesh, VIP", "raw routed", 0.9)],
    },
    Measure {
        name: "TCP x1, 256 KiB window, one core, MTU 9000",
        unit: "Gbit/s",
        figure: "gbit_s",
        scale: 1.0,
        mtu: 9000,
        cpus: (0, 0),
        args: "bulk --window 262144",
        window: Some(262_144),
        targets: &[("mesh", "docker path", 1.6)],
    },
];

pub(crate) fn run(options: &Overlay) -> Result<()> {
    match options.only.as_deref() {
        Some("policy") => with_rules(options),
        Some("multicast") => with_multicast(options),
        Some(_) => beside_peers(options),
        None => {
            [beside_peers, with_rules, with_multicast].iter().try_for_each(|part| part(options))
        }
    }
}

fn setup(options: &Overlay) -> Setup<'static> {
    let meshd_args: &[&str] = if options.via_device { &["--vxlan-via-device"] } else { &[] };
    Setup { clear: true, meshd_args, ..Setup::DEFAULT }
}

/// Prints a table, and saves it if the run is complete (`whole`) or an output directory was
/// specified.
fn report(options: &Overlay, stem: &str, heading: &str, whole: bool, rows: Vec<Row>) -> Result<()> {
    let stem = &format!("{stem}{}", if options.via_device { "-via-device" } else { "" });
    let details = &[format!("samples of {} s", options.secs)];
    let report = table::Report { stem, heading, details, failures: "stalled / errors" };
    report.write(options.out.as_deref().or(whole.then_some(selection::RESULTS.as_ref())), rows)
}

fn with_rules(options: &Overlay) -> Result<()> {
    let sampling = Sampling { rounds: options.rounds, secs: options.secs };
    let rows = sampling.overlay("bench", setup(options))?;
    report(options, policy::OVERLAY_STEM, &sampling.heading(), saves_part(options), rows)
}

fn with_multicast(options: &Overlay) -> Result<()> {
    let (rounds, secs) = (options.rounds, options.secs);
    let row = multicast::row(Sampling { rounds, secs }, setup(options))?;
    let heading = format!(
        "# Multicast on a clear overlay\n\nMedians (least–greatest) of {rounds} interleaved rounds \
         of {secs} s. One thread sends and receives. Each copy counts.\n"
    );
    report(options, multicast::STEM, &heading, saves_part(options), vec![row])
}

fn saves_part(options: &Overlay) -> bool {
    options.only.is_none() || options.rounds >= usize::from(selection::ROUNDS_MIN)
}

fn beside_peers(options: &Overlay) -> Result<()> {
    let wanted: Vec<&Measure> = MEASURES
        .iter()
        .filter(|m| options.only.as_ref().is_none_or(|only| m.name.contains(only.as_str())))
        .collect();
    let mut rows = Vec::new();
    for mtu in [1500, 9000] {
        let here: Vec<_> = wanted.iter().filter(|m| m.mtu == mtu).collect();
        if here.is_empty() {
            continue;
        }
        eprintln!("building a lab and its peers, underlay MTU {mtu} …");
        let peers = Peers::build(mtu)?;
        let setup = Setup { mtu, ..setup(options) };
        let cluster = Cluster::up("bench", Setup { network: "--ipv6", ..setup })?;
        let earlier = |dir| Cluster::up("benchb", Setup { programs: Some(dir), ..setup });
        let earlier = options.baseline.as_deref().map(earlier).transpose()?;
        let mut paths = vec![peers.raw(), peers.docker()];
        for (via, [v4, v6, before]) in WAYS {
            paths.extend([cluster.path(v4, via)?, cluster.path_over(Family::Ipv6, v6, via)?]);
            paths.extend(earlier.as_ref().map(|it| it.path(before, via)).transpose()?);
        }
        for measure in here {
            rows.push(row(measure, &paths, options)?);
        }
    }
    report(options, "overlay", &heading(options), options.only.is_none(), rows)
}

fn row(measure: &Measure, paths: &[Path], options: &Overlay) -> Result<Row> {
    let mut figures: Vec<Figure> = Vec::new();
    let mut all: BTreeMap<&str, (Vec<f64>, u64, u64)> = BTreeMap::new();
    for round in 0..options.rounds {
        let mut order: Vec<&Path> = paths.iter().collect();
        if round % 2 == 1 {
            order.reverse();
        }
        for path in order {
            eprintln!("{} · {} · round {}/{}", measure.name, path.name, round + 1, options.rounds);
            let out = once(measure, path, options.secs)
                .with_context(|| format!("{} over {}", measure.name, path.name))?;
            let entry = all.entry(path.name).or_default();
            let missing = || format!("{} over {} gave no figure: {out}", measure.name, path.name);
            entry.0.push(out[measure.figure].as_f64().with_context(missing)? * measure.scale);
            entry.1 += out["stalled"].as_u64().unwrap_or(0);
            entry.2 += out["errors"].as_u64().unwrap_or(0);
        }
    }
    for path in paths {
        if let Some((rounds, stalled, errors)) = all.remove(path.name) {
            figures.push(Figure::new(path.name, rounds, stalled, errors));
        }
    }
    let verdicts = measure
        .targets
        .iter()
        .filter_map(|(path, against, target)| Verdict::of(&figures, path, against, *target));
    let mut verdicts: Vec<_> = verdicts.collect();
    let are_times = measure.figure.ends_with("_us");
    for (_, [v4, v6, before]) in WAYS {
        verdicts.extend(Verdict::of_speed(&figures, (v6, v4), IPV6_SHARE, are_times));
        verdicts.extend(Verdict::of_speed(&figures, (v4, before), BASELINE_SHARE, are_times));
    }
    Ok(Row { measure: measure.name.into(), unit: measure.unit.into(), figures, verdicts })
}

fn once(measure: &Measure, path: &Path, secs: f64) -> Result<Value> {
    let window = measure.window.map(|w| format!(" --window {w}")).unwrap_or_default();
    let _server =
        path.server.serve(measure.cpus.1, &format!("--bind {}{window}", path.wildcard()))?;
    path.client.work(measure.cpus.0, &format!("{} --to {} --secs {secs}", measure.args, path.to))
}

/// Returns the text above the table.
fn heading(options: &Overlay) -> String {
    format!(
        "# Clear overlay, side by side\n\nMedians (least–greatest) of {} interleaved rounds of {} s in \
         one run, order reversed every other round. \
         mesh's network is dual-stack.{}\n",
        options.rounds,
        options.secs,
        if options.via_device { " Fallback through the VXLAN device." } else { "" }
    )
}
