//! Holds a million connections open through one node's published port. Measures the memory, the
//! rate of new connections beside a lab that holds none, and a restart of the daemons.

mod segment;
mod synthetic;
mod testbed;

use std::{path::PathBuf, time::Instant};

use anyhow::{Context, Result, ensure};
use clap::{Args, value_parser};
use serde_json::Value;

use self::testbed::{INGRESS, NODES, Testbed};
use crate::{
    cluster::Cluster,
    table::{Figure, Report, Row, Verdict},
};

const LABS: [&str; 2] = ["benchheld", "benchnone"];
const HELD: &str = "mesh, all open";
const NONE: &str = "mesh, none open";
/// The share of the rate of new connections that must remain.
const TARGET: f64 = 0.85;

/// Options of the benchmark.
#[derive(Debug, Args)]
pub(crate) struct Connections {
    /// How many connections stay open.
    #[arg(long, default_value_t = 1_000_000, value_parser = value_parser!(u32).range(1..1 << 24))]
    open: u32,
    /// The `conntrack_entries` of the nodes that hold them. The other lab has the default.
    #[arg(long, default_value_t = 2_400_000)]
    entries: u32,
    /// The number of rounds. Every other round reverses the order of the labs.
    #[arg(long, default_value_t = 15, value_parser = value_parser!(u16).range(1..))]
    rounds: u16,
    /// The length of a sample, in seconds.
    #[arg(long, default_value_t = 1.0)]
    secs: f64,
    /// The directory for the result files (Markdown and JSON).
    #[arg(long, default_value = "bench/results")]
    out: PathBuf,
}

pub(crate) fn clean() {
    LABS.into_iter().for_each(Cluster::remove);
}

pub(crate) fn run(options: &Connections) -> Result<()> {
    let Connections { open, entries, rounds, secs, out } = options;
    let held = Testbed::up(LABS[0], *entries)?;
    let none = Testbed::up(LABS[1], 0)?;
    let labs = [(HELD, &held), (NONE, &none)];

    eprintln!("opening {open} connections");
    let backends = synthetic::open(&held, *open)?;
    ensure!(held.counter("flow_table_full")? == 0, "the flow table is full: raise --entries");

    let mut rows = measure_rates(labs, options)?;
    rows.push(row("BPF maps", "MiB", once_each(labs, Testbed::maps_mib)?));
    rows.push(row("memory of the daemon", "MiB", once_each(labs, Testbed::daemon_mib)?));

    eprintln!("restarting the daemons");
    let balanced_before = held.counter("flow_new")?;
    rows.push(row("restart of the daemon", "s", once_each(labs, restart)?));
    let misled = synthetic::count_misled(&held, &backends)?;
    let balanced = held.counter("flow_new")?.saturating_sub(balanced_before);
    rows.push(failures("led to another backend afterwards", misled as f64));
    eprintln!("{balanced} flows were balanced since the restart, with the daemons' own tests");

    let heading = &format!(
        "# Open connections\n\n{open} connections through the published port of one node, to four \
         backends on two nodes. Rates are medians of {rounds} rounds.\n"
    );
    let details = &[
        format!("{secs} s a sample"),
        format!("{open} connections with `conntrack_entries = {entries}`, none with the default"),
    ];
    let report = Report { stem: "connections", heading, details, failures: "stalled / errors" };
    report.write(Some(out.as_path()), rows)
}

type Labs<'a> = [(&'static str, &'a Testbed); 2];

/// The labs share the machine, so each daemon's work slows both. It therefore gets its own row.
fn measure_rates(labs: Labs<'_>, options: &Connections) -> Result<Vec<Row>> {
    let began = Instant::now();
    let ticks_before = [labs[0].1.daemon_ticks()?, labs[1].1.daemon_ticks()?];

    let mut samples = [Vec::new(), Vec::new()];
    for round in 0..usize::from(options.rounds) {
        eprintln!("new connections · round {}/{}", round + 1, options.rounds);
        for side in [round % 2, 1 - round % 2] {
            samples[side].push(labs[side].1.connect_for(options.secs)?);
        }
    }

    let mut rates = row("new connections", "per second", Vec::new());
    let mut costs = row("CPU time for each", "µs", Vec::new());
    let mut daemons = row("CPU time of the daemon", "% of a core", Vec::new());
    for (side, (name, testbed)) in labs.into_iter().enumerate() {
        rates.figures.push(figure(name, &samples[side], "per_s")?);
        costs.figures.push(figure(name, &samples[side], "cpu_us")?);

        let ticks = testbed.daemon_ticks()? - ticks_before[side];
        daemons.figures.push(single(name, ticks / began.elapsed().as_secs_f64()));
    }

    rates.verdicts.extend(Verdict::of(&rates.figures, HELD, NONE, TARGET));
    Ok(vec![rates, costs, daemons])
}

/// Restarts each daemon, and returns the seconds until that of the ingress node answered.
fn restart(testbed: &Testbed) -> Result<f64> {
    let mut seconds = 0.0;
    for node in NODES {
        let began = Instant::now();
        testbed.cluster.lab.restart_daemon_with(node, &[])?;
        if node == INGRESS {
            seconds = began.elapsed().as_secs_f64();
        }
        testbed.cluster.wait_node("m1", node, "Ready")?;
    }
    Ok(seconds)
}

fn once_each(labs: Labs<'_>, measure: fn(&Testbed) -> Result<f64>) -> Result<Vec<Figure>> {
    labs.into_iter().map(|(name, testbed)| Ok(single(name, measure(testbed)?))).collect()
}

fn figure(name: &str, samples: &[Value], key: &str) -> Result<Figure> {
    let values: Option<Vec<f64>> = samples.iter().map(|sample| sample[key].as_f64()).collect();
    let sum = |key: &str| samples.iter().filter_map(|sample| sample[key].as_u64()).sum();
    Ok(Figure::new(name, values.context("no connection succeeded")?, sum("stalled"), sum("errors")))
}

fn single(name: &str, value: f64) -> Figure {
    Figure::new(name, vec![value], 0, 0)
}

fn failures(measure: &str, count: f64) -> Row {
    let mut row = row(measure, "connections", vec![single(HELD, count)]);
    row.verdicts.extend(Verdict::below(&row.figures, HELD, 0.0, "connections"));
    row
}

fn row(measure: &str, unit: &str, figures: Vec<Figure>) -> Row {
    Row { measure: measure.into(), unit: unit.into(), figures, verdicts: Vec::new() }
}
