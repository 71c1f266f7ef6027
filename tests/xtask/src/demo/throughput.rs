//! Compares the throughput of the demo's overlay with a baseline, in which each node has a plain
//! Linux bridge and a VXLAN device.

use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result};
use serde_json::Value;

use super::{Demo, LAB, REPLICAS, TIMEOUT};
use crate::{
    peer::{self, BridgeVxlan},
    shell::{eventually, output},
};

/// How many times each network is measured. The networks take turns, and each measurement lasts
/// `ROUND_SECONDS`.
const ROUNDS: usize = 3;
const ROUND_SECONDS: &str = "2";

impl Demo {
    /// Runs iperf3 between tasks on different nodes, and reports the median rates. It alternates
    /// between the encrypted overlay, the unencrypted overlay and a bridge-and-VXLAN baseline.
    pub(super) fn throughput(&self) -> Result<String> {
        let node_of = |task: &str| self.in_task(task, &["sh", "-c", "echo $MESH_NODE"]);
        let elsewhere = |server: &str, clients: &str| {
            let server_node = node_of(server)?;
            let client = (1..=REPLICAS)
                .map(|n| format!("{clients}.{n}"))
                .find(|task| node_of(task).is_ok_and(|node| node != server_node));
            client.with_context(|| format!("no task of {clients} is on another node"))
        };
        let encrypted_client = elsewhere("iperf.1", "web")?;
        let clear_client = elsewhere("clear-server.1", "clear-client")?;
        let to = |client: &str, server: &str| {
            let report = eventually(TIMEOUT, || {
                self.in_task(client, &["iperf3", "-J", "-t", ROUND_SECONDS, "-c", server])
            });
            gbits(report?)
        };
        let bridge = BridgeVxlan::build(LAB)?;
        let _server = Background::start("ip", &["netns", "exec", &bridge.task(1), "iperf3", "-s"])?;
        let bridge_client = bridge.task(0);
        let (mut ours, mut encrypted, mut baseline) = (Vec::new(), Vec::new(), Vec::new());
        for _ in 0..ROUNDS {
            ours.push(to(&clear_client, "tasks.clear-server")?);
            encrypted.push(to(&encrypted_client, "tasks.iperf")?);
            baseline.push(gbits(eventually(TIMEOUT, || {
                let head = ["netns", "exec", &bridge_client];
                output(
                    "ip",
                    &[&head[..], &["iperf3", "-J", "-t", ROUND_SECONDS, "-c", peer::SERVER]]
                        .concat(),
                )
            })?)?);
        }
        let (ours, encrypted, baseline) = (median(ours), median(encrypted), median(baseline));
        Ok(format!(
            "{ours:.1} against {baseline:.1} Gbit/s, {:.2} times; encrypted {encrypted:.1}",
            ours / baseline
        ))
    }
}

/// Reads the received rate in Gbit/s from iperf3's JSON report.
fn gbits(report: String) -> Result<f64> {
    let report: Value = serde_json::from_str(&report).context("iperf3's report")?;
    let bits = report["end"]["sum_received"]["bits_per_second"].as_f64();
    Ok(bits.with_context(|| format!("iperf3: {}", report["error"]))? / 1e9)
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}

/// A child process that is killed when this value is dropped.
struct Background(Child);

impl Background {
    fn start(program: &str, args: &[&str]) -> Result<Self> {
        let mut command = Command::new(program);
        command.args(args).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        Ok(Self(command.spawn().with_context(|| format!("start {program}"))?))
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
