//! Compares `meshctl volume move` with `tar` through a TCP connection between the same two nodes.

use std::{
    env, fs,
    net::{TcpListener, TcpStream},
    os::fd::OwnedFd,
    path::PathBuf,
    process::Command,
    time::Instant,
};

use anyhow::{Context, Result, ensure};
use clap::Args;
use mesh_harness::cluster::{Cluster, field};
use mesh_lab::{Lab, Topology, UpOptions};

use crate::{
    cluster,
    shell::{Server, sh},
    table::{Figure, Report, Row, Verdict},
};

const LAB: &str = "benchv";
const VOLUME: &str = "bulk";
/// A move may take this many times as long as `tar`.
const TARGET: f64 = 1.5;

/// Options of the benchmark.
#[derive(Debug, Args)]
pub(crate) struct Volumes {
    /// The number of rounds. Every other round reverses the direction and the order.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// The size of the volume, in files of 1 MB.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u16).range(1..))]
    megabytes: u16,
    /// The directory for the result files (Markdown and JSON).
    #[arg(long, default_value = "bench/results")]
    out: PathBuf,
}

pub(crate) fn clean() {
    cluster::Cluster::remove(LAB);
}

pub(crate) fn run(Volumes { rounds, megabytes, out }: &Volumes) -> Result<()> {
    let c = &start_lab()?;
    c.meshctl("w1", &format!("volume create {VOLUME}"))?.ok()?;
    let fill = format!(r#"head -c {megabytes}MB /dev/urandom | split -a 4 -b 1MB - "$0/""#);
    c.on("w1", &["sh", "-c", &fill, &directory(c, "w1")?])?.ok()?;

    let figures = measure(c, *rounds)?;
    let verdicts = Vec::from_iter(Verdict::of(&figures, "mesh", "tar", -TARGET));
    let measure = format!("moving {megabytes} MB");
    let row = Row { measure, unit: "s".into(), figures, verdicts };

    let heading = &format!(
        "# Moving a volume\n\nMedians of {rounds} rounds between two workers that share a disk. \
         `tar` writes straight to a TCP connection, without encryption or a checksum, and its time \
         includes a sync.\n"
    );
    let details = &["random files of 1 MB".to_owned()];
    let report = Report { stem: "volumes", heading, details, failures: "stalled / errors" };
    report.write(Some(out.as_path()), vec![row])
}

fn start_lab() -> Result<Cluster> {
    let up = UpOptions {
        registry: false,
        topology: Topology { managers: 1, workers: 2, ..Topology::FIVE },
        cluster: true,
        meshctl: env::current_exe()?.with_file_name("meshctl"),
        meshd_args: Vec::new(),
    };

    let lab = Lab::up(&LAB.parse()?, up, &|step| eprintln!("{step}"))?;
    Ok(Cluster::new(lab, false))
}

fn measure(c: &Cluster, rounds: u16) -> Result<Vec<Figure>> {
    let mut mesh = Vec::new();
    let mut tar = Vec::new();

    let directions = [("w1", "w2"), ("w2", "w1")].into_iter().cycle();
    for (round, (from, to)) in (1..=rounds).zip(directions) {
        eprintln!("volume · round {round}/{rounds}");
        if from == "w1" {
            tar.push(time_tar(c, from, to)?);
            mesh.push(time_move(c, to)?);
        } else {
            mesh.push(time_move(c, to)?);
            tar.push(time_tar(c, from, to)?);
        }

        // The comparison also leaves the next round's source in the page cache, for both sides.
        sh(&format!("diff -rq {} {}", directory(c, from)?, directory(c, to)?))?;
        c.meshctl(from, &format!("volume rm {VOLUME}"))?.ok()?;
    }
    Ok(vec![Figure::new("mesh", mesh, 0, 0), Figure::new("tar", tar, 0, 0)])
}

fn time_move(c: &Cluster, to: &str) -> Result<f64> {
    sync(c)?;

    let began = Instant::now();
    c.meshctl("m1", &format!("volume move {VOLUME} {to}"))?.ok()?;
    Ok(began.elapsed().as_secs_f64())
}

fn time_tar(c: &Cluster, from: &str, to: &str) -> Result<f64> {
    let source = directory(c, from)?;
    let target = c.lab.places().state.join("unpacked");
    fs::create_dir(&target)?;
    let (sender, receiver) = connect(c, from, to)?;
    sync(c)?;

    // Each `Command` is dropped with its statement, so that only its `tar` keeps the socket open.
    let began = Instant::now();
    let unpack = Command::new("tar").args(["-xBf", "-", "-C"]).arg(&target).stdin(receiver).spawn();
    let mut unpack = Server(unpack.context("starting tar")?);
    let packed =
        Command::new("tar").args(["-cf", "-", "-C", &source, "."]).stdout(sender).status()?;
    let unpacked = unpack.0.wait()?;
    ensure!(packed.success() && unpacked.success(), "tar ended with {packed} and {unpacked}");
    sync(c)?;
    let took = began.elapsed();

    fs::remove_dir_all(&target)?;
    Ok(took.as_secs_f64())
}

/// Opens a connection between two nodes, and returns its ends in the same order.
fn connect(c: &Cluster, from: &str, to: &str) -> Result<(OwnedFd, OwnedFd)> {
    let address = c.lab.node(to)?.address;
    let listener = c.lab.inside(to, || Ok(TcpListener::bind((address, 0))?))?;

    let sender = c.lab.inside(from, || Ok(TcpStream::connect(listener.local_addr()?)?))?;
    let (receiver, _) = listener.accept()?;
    Ok((sender.into(), receiver.into()))
}

fn sync(c: &Cluster) -> Result<()> {
    sh(&format!("sync --file-system {}", c.lab.places().state.display())).map(drop)
}

/// The directory with a node's copy of the volume.
fn directory(c: &Cluster, node: &str) -> Result<String> {
    field(&c.lab.call(node, "GET", &format!("/volumes/{VOLUME}"), None)?, "Mountpoint")
}
