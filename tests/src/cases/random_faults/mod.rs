//! Seeded random faults, alone and in pairs, in a cluster under load. After each round, everything
//! that users rely on must hold again.
//!
//! The daemon of [`STEADY`] is never restarted, so that slow leaks show there.

mod baseline;
mod disks;
mod fault;
mod tenants;
mod workload;

use std::{
    env,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use mesh_history::SeededRng;

use self::{
    baseline::Baseline, disks::SmallDisks, fault::Fault, tenants::Tenants, workload::Workload,
};
use super::{
    churn::{check_unique_owners, seeded_rng},
    group,
};
use crate::cluster::{Cluster, eventually, list};

group!("random": faults_leave_no_trace);

const STEADY: &str = "m1";
/// How long the cluster may take to recover. The slowest warnings cover the last minute.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(150);

/// For how long new rounds begin: `MESH_TESTS_MINUTES`, or three minutes.
#[must_use]
pub fn duration() -> Duration {
    let minutes = env::var("MESH_TESTS_MINUTES").ok().and_then(|it| it.parse().ok());
    Duration::from_mins(minutes.unwrap_or(3))
}

fn faults_leave_no_trace(c: &Cluster) -> Result<()> {
    let mut rng = seeded_rng()?;
    let _disks = SmallDisks::mount(c)?;
    eventually("the cluster to recover", RECOVERY_TIMEOUT, || has_no_warnings(c))?;
    let mut workload = Workload::create(c)?;
    let tenants = Tenants::create(c)?;
    let (baseline, began) = (Baseline::take(c)?, Instant::now());
    for number in (1..).take_while(|_| began.elapsed() < duration()) {
        let faults = Fault::choose(&mut rng);
        // A round draws as often as its timing has it, so it must not draw from the run's sequence.
        let mut own_rng = SeededRng::new(rng.below(u64::MAX));
        println!("    round {number} at {:.0?}: {faults:?}", began.elapsed());
        round(c, &mut workload, &faults, &mut own_rng)
            .and_then(|()| tenants.check())
            .and_then(|()| baseline.is_kept(c))
            .with_context(|| format!("round {number}, {faults:?}"))?;
    }
    Ok(())
}

fn round(
    c: &Cluster,
    workload: &mut Workload<'_>,
    faults: &[Fault],
    rng: &mut SeededRng,
) -> Result<()> {
    let watch = workload.watch()?;
    // Some rounds outlast `reschedule-after`, so that tasks are replaced.
    let hold = Duration::from_secs(rng.pick(&[1, 4, 8, 20]).unwrap_or_default());
    let injected = faults.iter().try_for_each(|it| it.inject(c));
    let used = injected.and_then(|()| workload.use_for(hold, rng));
    faults.iter().rev().map(|it| it.heal(c)).fold(used, Result::and)?;
    eventually("the cluster to recover", RECOVERY_TIMEOUT, || {
        workload.has_converged()?;
        has_no_warnings(c)
    })?;
    workload.check(watch, faults.iter().any(Fault::isolates))?;
    check_unique_owners(c).map(drop)
}

fn has_no_warnings(c: &Cluster) -> Result<()> {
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
