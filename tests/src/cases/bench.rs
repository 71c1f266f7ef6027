//! `meshctl network bench` measures all three paths, and leaves nothing behind.

use std::{
    io::{BufRead as _, BufReader},
    process::{Child, Stdio},
};

use anyhow::{Context, Result, ensure};
use mesh_lab::DaemonSignal;
use serde_json::Value;

use super::group;
use crate::cluster::{Cluster, SOON, eventually};

group!("bench": three_paths_are_measured_and_nothing_is_left);

/// A running benchmark. Its client is killed when it is dropped.
struct Running(Child);

impl Running {
    /// Starts a benchmark from w1 to w2, and returns when its first test has begun.
    fn start(c: &Cluster, duration: &str) -> Result<Self> {
        let mut command = c.host_command(c.lab.meshctl().to_owned(), "m1");
        command.args(["network", "bench", "w1", "w2", "--duration", duration]);
        let mut running = Self(command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?);
        let mut progress = String::new();
        BufReader::new(running.0.stderr.as_mut().context("no pipe")?).read_line(&mut progress)?;
        ensure!(progress.starts_with("measuring w1 to w2, encrypted"), "{progress}");
        Ok(running)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn check_no_interface(c: &Cluster) -> Result<()> {
    for node in ["w1", "w2"] {
        let links = c.on(node, &["ip", "-o", "link"])?.ok()?;
        ensure!(!links.contains(": mv"), "{node} has {links}");
    }
    Ok(())
}

fn check_nothing_is_left(c: &Cluster) -> Result<()> {
    let networks = c.meshctl("m1", "network ls")?.ok()?;
    ensure!(!networks.contains("mesh-bench"), "{networks}");
    check_no_interface(c)
}

fn three_paths_are_measured_and_nothing_is_left(c: &Cluster) -> Result<()> {
    c.meshctl("m1", "network bench --duration 11s")?.refused(&["from 100ms to 10s"])?;
    c.meshctl("m1", "network bench w1 w1")?.refused(&["two different"])?;
    figures_and_limits_are_reported(c)?;

    let running = Running::start(c, "10s")?;
    c.meshctl("m2", "network bench m3 w2")?.refused(&["node w2 is in another benchmark"])?;
    drop(running);
    eventually("the benchmark to end with its client", SOON, || check_nothing_is_left(c))?;

    let running = eventually("the nodes to be free", SOON, || Running::start(c, "10s"))?;
    c.lab.end_daemon("w1", DaemonSignal::Kill)?;
    c.lab.start("w1")?;
    c.wait_node("m1", "w1", "Ready")?;
    drop(running);
    eventually("the interfaces to go after the sender's restart", SOON, || check_no_interface(c))?;
    // The leader would remove the network after half a minute, which a unit test covers.
    c.empty()
}

fn figures_and_limits_are_reported(c: &Cluster) -> Result<()> {
    let offload = |state| c.on("w1", &["ethtool", "-K", "eth0", "tx-udp_tnl-segmentation", state]);
    let sent =
        || Ok::<_, anyhow::Error>([c.counter("w1", "to_sealed")?, c.counter("w1", "to_tunnel")?]);
    let before = sent()?;
    offload("off")?.ok()?;
    let output = c.meshctl("m1", "network bench w1 w2 --duration 100ms --format json");
    offload("on")?.ok()?;
    let output = output?.ok()?;
    let rows: Vec<Value> = output.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
    ensure!(rows.iter().map(|row| &row["Path"]).eq(&["encrypted", "clear", "host"]), "{output}");
    for row in &rows {
        let figures = ["RoundTripMicros", "OneFlowBits", "ManyFlowsBits", "Packets"];
        ensure!(figures.iter().all(|name| row[name].as_u64() > Some(0)), "{row}");
        let line = "`ethtool -K eth0 tx-udp_tnl-segmentation on` on w1";
        let is_named = row["Limits"].to_string().contains(line);
        ensure!(is_named == (row["Path"] == "clear") || row["Limit"] == "link", "{row}");
    }
    let after = sent()?;
    let is_through_programs = before.iter().zip(after).all(|(before, after)| after > before + 100);
    ensure!(is_through_programs, "the programs counted {before:?}, then {after:?}");
    eventually("the benchmark's networks to go", SOON, || check_nothing_is_left(c))
}
