//! When the cluster counts as recovered, and which node is asked.

use std::time::Duration;

use anyhow::{Result, ensure};

use crate::cluster::{Cluster, list};

pub(super) const STEADY: &str = "m1";
/// How long the cluster may take to recover. The slowest warnings cover the last minute.
pub(super) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(150);

pub(in crate::cases) fn has_no_warnings(c: &Cluster) -> Result<()> {
    for node in c.lab.nodes() {
        let warnings = c.lab.call(&node.name, "GET", "/mesh/warnings", None)?;
        ensure!(list(&warnings).is_empty(), "{}: {warnings}", node.name);
        let members = c.counter(&node.name, "gossip_members")?;
        ensure!(members == 4, "{} gossips with {members} nodes", node.name);
    }
    let nodes = c.meshctl(STEADY, "node ls --format {{.Status}},{{.ManagerStatus}}")?.ok()?;
    let count = |word| nodes.matches(word).count();
    ensure!((count("Ready"), count("Leader"), count("Reachable")) == (5, 1, 2), "{nodes}");
    Ok(())
}
