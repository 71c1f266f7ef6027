//! Compares one TCP stream by an outgoing address with one through a published port.
//!
//! Both cross the same tunnel, between a task on w1 and the outside of m1.

use std::{env, path::PathBuf, process::Stdio, time::Duration};

use anyhow::{Context, Result, ensure};
use clap::Args;
use mesh_harness::cluster::Cluster;
use mesh_lab::{Lab, Topology, UpOptions, topology::CLIENT};
use serde_json::Value;

use crate::{
    cluster,
    shell::{Server, retry},
    table::{Figure, Report, Row, Verdict},
};

const LAB: &str = "bencho";
const OUTGOING: &str = "outgoing address";
const PUBLISHED: &str = "published port";
/// An outgoing address should carry this share of a published port's rate.
const TARGET: f64 = 0.8;
/// iperf3 refuses a client for a moment after its last one.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Options of the benchmark.
#[derive(Debug, Args)]
pub(crate) struct Outgoing {
    /// The number of rounds. Each has one sample of each path and direction.
    #[arg(long, default_value_t = 7, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// The directory for the result files (Markdown and JSON).
    #[arg(long, default_value = "bench/results")]
    out: PathBuf,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Direction {
    ToTask,
    FromTask,
}

pub(crate) fn clean() {
    cluster::Cluster::remove(LAB);
}

pub(crate) fn run(Outgoing { rounds, out }: &Outgoing) -> Result<()> {
    let mut rows = Vec::new();
    for (ingress, meshd_args) in [("encrypted", &[][..]), ("clear", &["--clear-ingress"])] {
        clean();
        let c = &start_lab(meshd_args)?;

        let mut partner = c.lab.exec("client", &["iperf3", "--server"]);
        let _partner = Server(partner.stdout(Stdio::null()).spawn().context("starting iperf3")?);

        for (direction, way) in [(Direction::ToTask, "to"), (Direction::FromTask, "from")] {
            let name = format!("{way} the task, {ingress}");
            eprintln!("outgoing address · {name}");

            let figures = measure(c, direction, *rounds)?;
            let verdicts = Vec::from_iter(Verdict::of(&figures, OUTGOING, PUBLISHED, TARGET));
            rows.push(Row { measure: name, unit: "Gbit/s".into(), figures, verdicts });
        }
    }

    let heading = &format!(
        "# An outgoing address\n\nMedians of {rounds} rounds of one TCP stream between an outside \
         host and a task. The holder of the address, and the entrance of the published port, is \
         another node than the task's.\n"
    );
    let mut details = vec!["samples of 1 s".to_owned()];
    if cfg!(debug_assertions) {
        details.push("a debug build".to_owned());
    }

    let report =
        Report { stem: "outgoing", heading, details: &details, failures: "stalled / errors" };
    report.write(Some(out.as_path()), rows)
}

fn start_lab(meshd_args: &[&str]) -> Result<Cluster> {
    let up = UpOptions {
        registry: false,
        topology: Topology { managers: 1, workers: 1, ..Topology::FIVE },
        cluster: true,
        meshctl: env::current_exe()?.with_file_name("meshctl"),
        meshd_args: meshd_args.iter().map(ToString::to_string).collect(),
    };
    let lab = Lab::up(&LAB.parse()?, up, &|step| eprintln!("{step}"))?;
    let c = Cluster::new(lab, false);

    let on_w1 = "--constraint node.hostname==w1";
    let label = format!("--label mesh.egress={}", c.lab.node("m1")?.address);
    c.service(&format!("--name caller {on_w1} {label}"), "sleep infinity")?;
    c.service(&format!("--name server {on_w1} --publish 5201:5201"), "iperf3 --server")?;
    Ok(c)
}

fn measure(c: &Cluster, direction: Direction, rounds: u16) -> Result<Vec<Figure>> {
    // The task is iperf3's client on the first path, and its server on the second.
    let reverse_if = |wanted| if direction == wanted { "--reverse" } else { "" };
    let iperf = "iperf3 --json --time 1 --client";
    let from_task =
        format!("task exec caller.1 {iperf} {CLIENT} {}", reverse_if(Direction::ToTask));
    let entrance = c.lab.node("m1")?.address;
    let from_outside = format!("{iperf} {entrance} {}", reverse_if(Direction::FromTask));

    let mut outgoing = Vec::new();
    let mut published = Vec::new();
    for _ in 0..rounds {
        outgoing.push(retry(TIMEOUT, || gbits(&c.meshctl("m1", &from_task)?.ok()?))?);
        published
            .push(retry(TIMEOUT, || gbits(&c.on("client", &["sh", "-c", &from_outside])?.ok()?))?);
    }
    Ok(vec![Figure::new(OUTGOING, outgoing, 0, 0), Figure::new(PUBLISHED, published, 0, 0)])
}

/// The received Gbit/s in a report of iperf3.
fn gbits(report: &str) -> Result<f64> {
    let report: Value = serde_json::from_str(report)?;
    ensure!(report["error"].is_null(), "iperf3: {}", report["error"]);

    let bits = report["end"]["sum_received"]["bits_per_second"].as_f64();
    Ok(bits.context("iperf3 has reported no rate")? / 1e9)
}
