//! `mesh-bench containers`: compares mesh with Docker's engine. It times the start of one
//! container, the start of twenty web servers, and an image pull. It also measures the memory per
//! container.
//!
//! mesh and Docker each run a two-node cluster in namespaces of this machine, with the same images.
//! The clusters are measured in turn, through their CLIs, as a user would drive them.
//! [`standalone`] compares mesh and Docker on a single node outside any cluster.

mod engine;
mod image;
mod pair;
mod record;
mod side;
pub(crate) mod stacks;
pub(crate) mod standalone;
mod watch;

use std::{fmt::Debug, path::PathBuf};

use anyhow::{Context, Result};
use clap::{Args, ValueEnum};
use mesh_lab::{Lab, LabName, Topology, UpOptions, down, registry};

pub(crate) use self::record::{Record, record};
use self::side::Side;
use crate::table::{self, Figure, Row, Verdict};

pub(crate) const MESH: &str = "mesh";
const DOCKER: &str = "Docker";
/// The lab's name.
const LAB: &str = "benchbox";
/// The number of tasks that are started at once.
const MANY: usize = 20;

/// Options of the benchmark.
#[derive(Debug, Args)]
pub(crate) struct Containers {
    /// Run only this part of the benchmark. Each part has its own result files.
    #[arg(long, value_enum, value_name = "PART")]
    only: Option<Part>,
    #[command(flatten)]
    common: Options,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Part {
    /// `docker run`, `docker compose up`, and traffic between two containers of one node.
    Standalone,
    /// The start time and memory use of services' tasks, and the time of an image pull.
    Services,
}

/// Options of every comparison with Docker's engine.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// How many times each measurement is repeated. Every other repetition runs the compared setups
    /// in reverse order.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// The directory for the result files (Markdown and JSON).
    #[arg(long, default_value = "bench/results")]
    out: PathBuf,
}

pub(crate) fn run(Containers { only, common }: &Containers) -> Result<()> {
    match only {
        Some(Part::Standalone) => standalone::run(common),
        Some(Part::Services) => services(common),
        None => services(common).and_then(|()| standalone::run(common)),
    }
}

fn services(options: &Options) -> Result<()> {
    let rounds = in_turns(options, Side::measure)?;
    let row = |at: usize, measure: &str, unit: &str, target: f64| {
        let of = |name, rounds: &Vec<[f64; 4]>| {
            Figure::new(name, rounds.iter().map(|round| round[at]).collect(), 0, 0)
        };
        let figures = vec![of(MESH, &rounds[0]), of(DOCKER, &rounds[1])];
        let verdict = match unit {
            "MiB" => Verdict::below(&figures, MESH, target, unit),
            _ => Verdict::of(&figures, MESH, DOCKER, -target),
        };
        Row {
            measure: measure.to_owned(),
            unit: unit.to_owned(),
            figures,
            verdicts: verdict.into_iter().collect(),
        }
    };
    let rows = [
        row(0, "one container, until its program runs", "ms", 0.2),
        row(1, "20 tasks on two nodes, until each answers", "ms", 0.15),
        row(2, "pull of 240 MB, synced", "ms", 0.3),
        row(3, "memory for each of 20 containers", "MiB", 2.0),
    ];
    let heading = format!(
        "# Containers, side by side\n\nMedians (least–greatest) of {} interleaved rounds in one \
         run. Two nodes each, in namespaces of this machine; Docker is {}. One container: \
         `meshctl service create` against `docker run --detach` on a bridge, image present. 20 \
         tasks: `service create --replicas 20` of both on an overlay network, mesh's encrypted, \
         Docker's clear. Memory: proportional set size of all daemons and shims.\n",
        options.rounds,
        engine::version()?,
    );
    let details = &[format!("Docker {}", engine::version()?)];
    let report = table::Report {
        stem: "containers",
        heading: &heading,
        details,
        failures: "stalled / errors",
    };
    report.write(Some(&options.out), rows.into())
}

/// Starts a mesh cluster and a Docker swarm, and measures them alternately. Returns mesh's results,
/// then Docker's.
fn in_turns<T: Debug>(
    options: &Options,
    measure: impl Fn(&Side, usize) -> Result<T>,
) -> Result<[Vec<T>; 2]> {
    let sides = [mesh()?, engine::start()?];
    interleave(options, [MESH, DOCKER], |at, round| measure(&sides[at], round))
}

/// Calls `measure(index, round)` for each of `names` in every round, and reverses the order in
/// every other round. Returns each name's results, one per round.
fn interleave<T: Debug, const N: usize>(
    options: &Options,
    names: [&'static str; N],
    measure: impl Fn(usize, usize) -> Result<T>,
) -> Result<[Vec<T>; N]> {
    let mut rounds = [const { Vec::new() }; N];
    // Round 0 runs with cold caches, so it is not counted.
    for round in 0..=usize::from(options.rounds) {
        for turn in 0..N {
            let at = if round % 2 == 0 { turn } else { N - 1 - turn };
            let found = measure(at, round).context(names[at])?;
            eprintln!("round {round} · {}: {found:.1?}", names[at]);
            if round > 0 {
                rounds[at].push(found);
            }
        }
    }
    Ok(rounds)
}

/// A guard that removes its lab when dropped.
pub(crate) struct Guard(pub(crate) LabName);

impl Drop for Guard {
    fn drop(&mut self) {
        if let Err(e) = down(&self.0) {
            eprintln!("cannot remove the lab {}: {e:#}", self.0);
        }
    }
}

fn meshctl() -> Result<PathBuf> {
    Ok(std::env::current_exe()?.with_file_name("meshctl"))
}

/// Starts the lab for a part of the benchmark: a two-node cluster with a registry for `Services`,
/// or a single node outside any cluster for `Standalone`.
fn lab(part: Part) -> Result<(Lab, Guard)> {
    let name: LabName = LAB.parse()?;
    down(&name)?;
    let guard = Guard(name.clone());
    let cluster = matches!(part, Part::Services);
    let up = UpOptions {
        registry: cluster,
        topology: Topology { managers: 1, workers: cluster.into(), ..Topology::FIVE },
        cluster,
        meshctl: meshctl()?,
        meshd_args: Vec::new(),
    };
    Ok((Lab::up(&name, up, &|step| eprintln!("{step}"))?, guard))
}

fn mesh() -> Result<Side> {
    let (lab, guard) = lab(Part::Services)?;
    for (layout, image) in [(image::small()?, "busybox"), (image::large()?, image::LARGE)] {
        let to = format!("docker://{}/library/{image}", registry::address());
        let copy = image::copy(&layout, &to);
        image::run(&mut lab.exec("client", &copy.each_ref().map(String::as_str)))?;
    }
    let side = Side {
        name: MESH,
        cli: meshctl()?,
        socket: lab.places().socket("m1"),
        run: "service create --detach --no-resolve-image --name one",
        remove: "service rm one",
        large: image::LARGE.to_owned(),
        programs: &["meshd"],
        _guard: Box::new(guard),
    };
    side.populate()?;
    Ok(side)
}
