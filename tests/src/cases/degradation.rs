//! Faults that make a service slow without breaking it. Nodes observe such a fault for up to a
//! minute before they warn, so these cases run with the long tests.

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::group;
use crate::cluster::{Cluster, SOON, eventually, field};

group!("degradation": a_lossy_path_is_named_until_it_recovers,
    a_cpu_limit_is_named_until_the_load_ends);

/// Waits until `status` shows exactly one warning, which contains `words`. `doctor` must show that
/// warning too.
fn is_the_only_warning(c: &Cluster, words: &str) -> Result<()> {
    eventually("the warning", SOON * 9, || {
        let status = c.meshctl("m1", "status")?.ok()?;
        ensure!(status.contains(words) && status.matches("Warning:").count() == 1, "{status}");
        Ok(())
    })?;
    // `doctor` may show the warning later than `status` does. It reads warnings from the store,
    // whereas `status` also gets them directly from the node.
    eventually("`doctor` to show the warning", SOON, || {
        let doctor = c.meshctl("m1", "doctor")?;
        ensure!(doctor.stdout.contains(words), "{doctor:?}");
        Ok(())
    })
}

fn warnings_end(c: &Cluster) -> Result<()> {
    eventually("all warnings to end", SOON * 4, || {
        let status = c.meshctl("m1", "status")?.ok()?;
        ensure!(!status.contains("Warning:") && status.contains("has one manager"), "{status}");
        Ok(())
    })
}

fn percent(row: &Value, key: &str) -> Result<f64> {
    Ok(field(row, key)?.strip_suffix('%').with_context(|| format!("{key} of {row}"))?.parse()?)
}

fn a_lossy_path_is_named_until_it_recovers(c: &Cluster) -> Result<()> {
    let rule = "udp dport 4500 numgen random mod 100 < 8 drop";
    let chain = format!("chain lossy {{ type filter hook input priority 0; {rule}; }}");
    c.on("w1", &["nft", &format!("table inet lossy {{ {chain}; }}")])?.ok()?;
    let named = is_the_only_warning(c, "UDP port 4500) loses packets").and_then(|()| {
        eventually("both nodes to show the loss", SOON * 3, || {
            let stats = c.meshctl("m1", "network stats --format json")?.ok()?;
            ensure!(stats.lines().count() == 2, "{stats}");
            for row in stats.lines() {
                let loss = percent(&serde_json::from_str(row)?, "Loss")?;
                ensure!((3.0..16.0).contains(&loss), "{row}");
            }
            Ok(())
        })
    });
    c.on("w1", &["nft", "delete table inet lossy"])?.ok()?;
    named?;
    warnings_end(c)
}

fn a_cpu_limit_is_named_until_the_load_ends(c: &Cluster) -> Result<()> {
    let idle = c.lab.places().state_dir("w1").join("idle");
    let script = format!("until [ -e {} ]; do :; done; exec sleep 1d", idle.display());
    let options = ["--name", "busy", "--limit-cpu", "0.02", "--constraint", "node.hostname==w1"];
    c.create(&options, &["sh", "-c", &script])?;
    c.service("--name calm --limit-cpu 0.02", "sleep infinity")?;
    is_the_only_warning(
        c,
        "service busy on node w1: a task is throttled at its CPU limit of 0.02",
    )?;
    let stats = c.meshctl("m1", "task stats --format json busy.1")?.ok()?;
    let stats: Value = serde_json::from_str(&stats)?;
    ensure!(stats["CPULimit"] == "0.02" && percent(&stats, "Throttled")? >= 25.0, "{stats}");
    std::fs::write(&idle, "")?;
    let ended = warnings_end(c);
    std::fs::remove_file(idle)?;
    ended
}
