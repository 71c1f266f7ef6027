//! `mesh-bench control`: compares raft writes in mesh and in etcd, and how long writes stall after
//! the leader dies.
//!
//! Each store has three members in namespaces on one bridge, with their files on one disk. Both
//! sync every write before they acknowledge it. mesh's members are managers without the rest of the
//! daemon: only the store, raft, redb, and RPC over mutual TLS, on the daemon's threads.

mod etcd;
mod load;
mod node;
mod testbed;

use std::{path::PathBuf, time::Duration};

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};
use serde_json::Value;

use self::testbed::{Member, Store, Testbed};
use crate::table::{self, Figure, Row, Verdict};

/// The names of the compared setups in the result table.
const MESH: &str = "mesh";
const FORWARDED: &str = "mesh, through a follower";
const ETCD: &str = "etcd";
/// The number of writers that run while the leader is killed.
const WRITERS: usize = 8;

/// The results of one store: each round's write rate, each round's median latency, and the total of
/// failed writes.
type Round = (Vec<f64>, Vec<f64>, u64);

/// Options of the benchmark.
#[derive(Debug, Args)]
pub(crate) struct Control {
    /// How often the write measurements are repeated. Every second repetition runs mesh and etcd in
    /// reverse order.
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Seconds per measurement.
    #[arg(long, default_value_t = 4)]
    secs: u64,
    /// How many times the leader is killed.
    #[arg(long, default_value_t = 10)]
    deaths: usize,
    /// The data directory for mesh and etcd. Choose one on the disk that should be measured.
    #[arg(long, default_value = "/var/tmp")]
    disk: PathBuf,
    /// The directory for the result files (Markdown and JSON).
    #[arg(long, default_value = "bench/results")]
    out: PathBuf,
}

/// The child processes that the `control` benchmark starts.
#[derive(Debug, Subcommand)]
pub(crate) enum Part {
    /// Runs one manager, which reads commands from its standard input.
    Node(node::Node),
    /// Writes to etcd.
    Etcd(etcd::Writer),
}

pub(crate) fn part(part: Part) -> Result<()> {
    match part {
        Part::Node(node) => {
            meshd::memory::configure_allocator();
            let runtime = meshd::threads::start().context("starting the daemon's threads")?;
            runtime.block_on(node.run())
        }
        Part::Etcd(writer) => {
            let mut builder = tokio::runtime::Builder::new_multi_thread();
            let runtime = builder.worker_threads(2).enable_all().build();
            runtime.context("starting the runtime")?.block_on(writer.run())
        }
    }
}

/// The member to which a measurement sends its writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum At {
    Leader,
    Follower,
}

pub(crate) fn run(options: &Control) -> Result<()> {
    ensure!(options.rounds > 0 && options.secs > 0, "--rounds and --secs must be at least 1");
    let testbed = Testbed::make(&options.disk)?;
    let stores: [(&str, At, Box<dyn Store>); 3] = {
        let mesh = std::rc::Rc::new(std::cell::RefCell::new(testbed::Mesh::start(&testbed)?));
        let etcd = testbed::Etcd::start(&testbed)?;
        [
            (MESH, At::Leader, Box::new(std::rc::Rc::clone(&mesh))),
            (FORWARDED, At::Follower, Box::new(mesh)),
            (ETCD, At::Leader, Box::new(etcd)),
        ]
    };
    let mut stores = stores;
    let mut rows = Vec::new();
    for clients in [1, 64] {
        let mut rounds = vec![(Vec::new(), Vec::new(), 0); stores.len()];
        for round in 0..options.rounds {
            let mut order: Vec<usize> = (0..stores.len()).collect();
            if round % 2 == 1 {
                order.reverse();
            }
            for at in order {
                let (name, endpoint, store) = &mut stores[at];
                eprintln!("{clients} clients · {name} · round {}", round + 1);
                let endpoint = member(&mut **store, *endpoint)?;
                let done = store.load(endpoint, clients, Duration::from_secs(options.secs))?;
                rounds[at].0.push(number(&done, "per_second")?);
                rounds[at].1.push(number(&done, "p50_us")?);
                rounds[at].2 += number(&done, "failed")? as u64;
            }
        }
        let names = stores.iter().map(|(name, ..)| *name);
        let of = |pick: fn(&Round) -> Vec<f64>| -> Vec<Figure> {
            let figure = |(name, round)| Figure::new(name, pick(round), 0, round.2);
            names.clone().zip(&rounds).map(figure).collect()
        };
        let who = if clients == 1 { "1 client".to_owned() } else { format!("{clients} clients") };
        rows.push(row_with_target(
            format!("writes, {who}"),
            "per second",
            of(|round| round.0.clone()),
            1.0,
        ));
        rows.push(row_with_target(
            format!("p50 of a write, {who}"),
            "µs",
            of(|round| round.1.clone()),
            -1.0,
        ));
    }
    let mut gaps = vec![(Vec::new(), 0); stores.len()];
    for death in 0..options.deaths {
        for (at, (name, endpoint, store)) in stores.iter_mut().enumerate() {
            // This scenario kills the leader, so writers must be connected to a follower. mesh is
            // benchmarked both through its leader and through a follower: skip the first.
            if (*name, *endpoint) == (MESH, At::Leader) {
                continue;
            }
            eprintln!("the leader dies · {name} · {}", death + 1);
            let done = store.kill_leader_under(WRITERS)?;
            gaps[at].0.push(number(&done, "longest_gap_ms")?);
            gaps[at].1 += number(&done, "failed")? as u64;
        }
    }
    let figures = stores.iter().zip(gaps).filter(|(_, (rounds, _))| !rounds.is_empty()).map(
        |((name, ..), (rounds, failed))| {
            let name = if *name == FORWARDED { MESH } else { *name };
            Figure::new(name, rounds, 0, failed)
        },
    );
    rows.push(row_with_target(
        "without writes after the leader's death".into(),
        "ms",
        figures.collect(),
        -1.0,
    ));
    let heading = format!(
        "# Writes through raft, side by side\n\nMedians (least–greatest) of {} interleaved rounds \
         of {} s in one run, order reversed every other round; three members each in namespaces \
         of this machine, files on one disk, each write synced. Values of {} bytes. mesh: \
         `propose` in \
         the leader's process, or in a follower's, which forwards it over TLS. etcd: gRPC, in \
         clear, to the leader. The leader was killed (SIGKILL) {} times under {WRITERS} writers \
         that ask a follower; what is shown is the longest time without a write.\n",
        options.rounds,
        options.secs,
        load::VALUE,
        options.deaths
    );
    let details = &[
        format!("samples of {} s", options.secs),
        format!("the leader is killed {} times", options.deaths),
    ];
    let report =
        table::Report { stem: "control", heading: &heading, details, failures: "- / failed" };
    report.write(Some(&options.out), rows)
}

fn row_with_target(measure: String, unit: &str, figures: Vec<Figure>, target: f64) -> Row {
    let verdicts = Verdict::of(&figures, MESH, ETCD, target).into_iter().collect();
    Row { measure, unit: unit.to_owned(), figures, verdicts }
}

fn number(of: &Value, key: &str) -> Result<f64> {
    of[key].as_f64().with_context(|| format!("no `{key}` in {of}"))
}

fn member(store: &mut dyn Store, endpoint: At) -> Result<Member> {
    let leader = store.leader()?;
    Ok(match endpoint {
        At::Leader => leader,
        At::Follower => leader.other(),
    })
}
