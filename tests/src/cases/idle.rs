//! What an idle worker sends, counted at the router's end of its link.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use super::{
    encryption::{connected, tasks_on_each_node},
    group,
};
use crate::cluster::{Cluster, SOON, eventually, list, text};

group!("idle": a_worker_keeps_to_its_budget);

/// The bytes a second that an ordinary and a metered worker may send.
const BUDGETS: [(&str, u64); 2] = [("w1", 4000), ("w2", 500)];
pub(super) const WINDOW: Duration = Duration::from_secs(30);

fn a_worker_keeps_to_its_budget(c: &Cluster) -> Result<()> {
    make_w2_metered(c)?;
    let tasks = tasks_on_each_node(c, "")?;

    let mut samples = Vec::new();
    let mut states = Vec::new();
    let rates = eventually("both workers to be quiet", 4 * WINDOW, || {
        states.push(c.api("GET", "/nodes/w2")?["Status"]["State"].clone());
        samples.push((Instant::now(), sent(c)?));

        let rates = latest_rates(&samples).context("the first window is not over")?;
        let fits = rates.iter().zip(BUDGETS).all(|(rate, (_, budget))| *rate <= budget);
        ensure!(fits, "they send {rates:?} B/s, and may send {BUDGETS:?}");
        Ok(rates)
    })?;
    println!("    an ordinary and a metered worker send {rates:?} B/s");

    states.dedup();
    ensure!(states == ["ready"], "the metered node was {states:?}");
    let status = c.meshctl("m1", "status --format json")?.stdout;
    let status: serde_json::Value = serde_json::from_str(&status)?;
    let mut warnings = list(&status["Warnings"]).iter().filter_map(text);
    ensure!(!warnings.any(|warning| warning.contains("w2")), "{}", status["Warnings"]);

    connected(c, &tasks, "w1", "w2").map(drop)
}

pub(super) fn make_w2_metered(c: &Cluster) -> Result<()> {
    c.lab.restart_daemon_with("w2", &["--metered"])?;
    eventually("the managers to know of the metered link", SOON, || {
        let node = c.api("GET", "/nodes/w2")?;
        ensure!(node["Description"]["Engine"]["Labels"]["mesh.metered"] == "true", "{node}");
        Ok(())
    })
}

/// The bytes that each worker has sent so far.
fn sent(c: &Cluster) -> Result<Vec<u64>> {
    let devices = c.on("router", &["cat", "/proc/net/dev"])?.ok()?;
    let mut all = Vec::new();
    for (node, _) in BUDGETS {
        let name = format!("{node}:");
        let row = devices.lines().find_map(|line| line.trim().strip_prefix(&name));
        let received = row.and_then(|row| row.split_whitespace().next());
        all.push(received.with_context(|| format!("no link {node} in {devices}"))?.parse()?);
    }
    Ok(all)
}

/// The bytes a second during the last [`WINDOW`].
pub(super) fn latest_rates(samples: &[(Instant, Vec<u64>)]) -> Option<Vec<u64>> {
    let (end, after) = samples.last()?;
    let (start, before) = samples.iter().rfind(|(at, _)| *at + WINDOW <= *end)?;
    let millis = end.duration_since(*start).as_millis() as u64;
    Some(after.iter().zip(before).map(|(after, before)| (after - before) * 1000 / millis).collect())
}
