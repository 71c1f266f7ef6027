//! Seeded random faults, alone and in pairs, in a cluster under load. After each round, everything
//! that users rely on must hold again. Between the rounds, an operator works on a database.
//!
//! The daemon of [`health::STEADY`] is never restarted, so that slow leaks show there.

mod baseline;
mod database;
mod disks;
mod fault;
mod health;
mod ledger;
mod operation;
mod postgres;
mod tenants;
mod workload;

use std::{
    env, thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result};
use mesh_history::SeededRng;
use mesh_lab::http;

use self::{
    baseline::Baseline,
    database::Database,
    disks::SmallDisks,
    fault::{Fault, NODES},
    health::{RECOVERY_TIMEOUT, has_no_warnings},
    ledger::Change,
    operation::{Deck, Operation},
    tenants::Tenants,
    workload::{WRITE_TIMEOUT, Workload},
};
use super::{
    churn::{check_unique_owners, seeded_rng},
    data::operator::PRUNE_ALL,
    group,
};
use crate::cluster::{Cluster, eventually};

group!("random": faults_leave_no_trace);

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
    let mut database = Database::create(c)?;
    let mut deck = Deck::default();
    let (baseline, began) = (Baseline::take(c)?, Instant::now());
    for number in (1..).take_while(|_| began.elapsed() < duration()) {
        let faults = Fault::choose(&mut rng);
        let operations = [deck.draw(&mut rng), deck.draw(&mut rng)];
        let mut operator_rng = SeededRng::new(rng.below(u64::MAX));
        // A round draws as often as its timing has it, so it must not draw from the run's sequence.
        let mut own_rng = SeededRng::new(rng.below(u64::MAX));
        println!("    round {number} at {:.0?}: {faults:?}", began.elapsed());
        round(c, &mut workload, &mut database, &faults, &mut own_rng)
            .and_then(|()| operate(c, &workload, &mut database, &operations, &mut operator_rng))
            .and_then(|()| tenants.check())
            .and_then(|()| baseline.is_kept(c))
            .with_context(|| format!("round {number}, {faults:?}"))?;
    }
    Ok(())
}

fn round(
    c: &Cluster,
    workload: &mut Workload<'_>,
    database: &mut Database<'_>,
    faults: &[Fault],
    rng: &mut SeededRng,
) -> Result<()> {
    let watch = workload.watch()?;
    // Some rounds outlast `reschedule-after`, so that tasks are replaced.
    let hold = Duration::from_secs(rng.pick(&[1, 4, 8, 20]).unwrap_or_default());

    database.survives(|task| {
        let injected = faults.iter().try_for_each(|it| it.inject(c));
        let used = injected.and_then(|()| workload.use_for(hold, rng));
        prune_during(c, faults);
        faults.iter().rev().map(|it| it.heal(c)).fold(used, Result::and)?;
        wait_for_recovery(c, workload)?;

        let may_have_left = faults.iter().any(|fault| fault.may_lose(&task.node));
        Ok(if may_have_left { Change::MayHaveLeft } else { Change::Stayed })
    })?;

    workload.check(watch, faults.iter().any(Fault::isolates))?;
    check_unique_owners(c).map(drop)
}

/// Prunes the volumes of all nodes, which may fail or refuse. The last release is left out, because
/// it does not ask the managers what to keep.
fn prune_during(c: &Cluster, faults: &[Fault]) {
    let nodes = NODES.iter().filter(|node| !faults.iter().any(|fault| fault.downgrades(node)));

    thread::scope(|scope| {
        for node in nodes {
            let socket = c.lab.places().socket(node);
            scope.spawn(move || http::send(&socket, "POST", PRUNE_ALL, b"", WRITE_TIMEOUT));
        }
    });
}

/// Runs operations on the database. A choice between its copies often stays open, so that later
/// operations and faults meet it.
fn operate(
    c: &Cluster,
    workload: &Workload<'_>,
    database: &mut Database<'_>,
    operations: &[Operation],
    rng: &mut SeededRng,
) -> Result<()> {
    for next in operations {
        println!("      {next:?}");
        database.survives(|task| next.run(c, task, rng)).with_context(|| format!("{next:?}"))?;
        wait_for_recovery(c, workload).with_context(|| format!("after {next:?}"))?;

        let copies = database.undecided.clone();
        // A drain moves no volume onto an undecided copy, so one node must stay without.
        if copies.len() + 1 >= NODES.len() || (rng.chance(30) && !copies.is_empty()) {
            database.survives(|_| operation::choose(c, &copies, rng)).context("volume use")?;
        }
    }
    Ok(())
}

fn wait_for_recovery(c: &Cluster, workload: &Workload<'_>) -> Result<()> {
    eventually("the cluster to recover", RECOVERY_TIMEOUT, || {
        workload.has_converged()?;
        has_no_warnings(c)
    })
}
