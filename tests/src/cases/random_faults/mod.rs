//! Seeded random faults, alone and in pairs, in a cluster under load. During each round,
//! [`traffic`] must not stop in silence. After it, everything that users rely on must hold again.
//! Between the rounds, an operator works on a database.
//!
//! The daemon of [`health::STEADY`] is never restarted, so that slow leaks show there.

mod baseline;
mod database;
mod developer;
mod disks;
mod fault;
pub(super) mod health;
mod operation;
mod postgres;
mod schedule;
mod stalls;
mod tenants;
mod traffic;
mod workload;

use std::{thread, time::Duration};

use anyhow::{Context as _, Result, ensure};
use mesh_history::SeededRng;
use mesh_lab::http;

pub use self::schedule::duration;
use self::{
    baseline::Baseline,
    database::Database,
    developer::Developer,
    disks::SmallDisks,
    fault::{Fault, NODES},
    health::{RECOVERY_TIMEOUT, has_no_warnings},
    operation::{Deck, Operation},
    schedule::{Round, Schedule},
    tenants::Tenants,
    traffic::Report,
    workload::{WRITE_TIMEOUT, Workload},
};
use super::{
    churn::{check_unique_owners, seeded_rng},
    data::operator::PRUNE_ALL,
    group,
};
use crate::cluster::{Cluster, eventually};

group!("random": faults_leave_no_trace; long: traffic_never_stops_in_silence);

/// It outlasts `reschedule-after`, so that tasks are replaced.
const LONG_HOLD: Duration = Duration::from_secs(20);

/// The rounds in which a path broke. A run goes on after them, so that it shows all of them.
#[derive(Default)]
struct BrokenRounds(Vec<String>);

impl BrokenRounds {
    fn record(&mut self, c: &Cluster, name: &str, report: &Report) -> Result<()> {
        if report.broken() == 0 {
            return Ok(());
        }
        self.0.push(name.to_owned());

        // A wrong entry would fail all later rounds too.
        c.on("router", &["ip", "neighbour", "flush", "all"])?.ok().map(drop)
    }

    fn check(&self) -> Result<()> {
        ensure!(self.0.is_empty(), "paths broke with MESH_TESTS_FAULTS={}", self.0.join(","));
        Ok(())
    }
}

/// The same faults with the clients alone, which is cheaper and works with the last release too.
fn traffic_never_stops_in_silence(c: &Cluster) -> Result<()> {
    let mut rng = seeded_rng()?;
    let mut schedule = Schedule::new(&mut rng)?;
    let recover = || eventually("the cluster to recover", RECOVERY_TIMEOUT, || has_no_warnings(c));

    let _disks = SmallDisks::mount(c)?;
    recover()?;
    c.network("app")?;
    traffic::prepare(c)?;

    let mut broken = BrokenRounds::default();
    while let Some(Round { number, faults, name }) = schedule.draw(&mut rng) {
        let report = traffic::watch(c, number, &faults, |traffic| {
            let developer = Developer::start(c, &faults)?;
            faults.iter().try_for_each(|fault| fault.inject(c))?;
            let forwarded = developer.connect();
            traffic.run_for(LONG_HOLD);
            traffic.move_addresses();
            traffic.heal(&faults)?;
            recover()?;
            forwarded.and(developer.finish())
        })
        .with_context(|| format!("round {number}, {name}"))?;

        broken.record(c, &name, &report)?;
    }
    broken.check()
}

fn faults_leave_no_trace(c: &Cluster) -> Result<()> {
    let mut rng = seeded_rng()?;
    let mut schedule = Schedule::new(&mut rng)?;
    let _disks = SmallDisks::mount(c)?;
    eventually("the cluster to recover", RECOVERY_TIMEOUT, || has_no_warnings(c))?;
    let mut workload = Workload::create(c)?;
    let tenants = Tenants::create(c)?;
    let mut database = Database::create(c)?;
    traffic::prepare(c)?;
    let mut deck = Deck::default();
    let baseline = Baseline::take(c)?;
    let mut broken = BrokenRounds::default();

    while let Some(next) = schedule.draw(&mut rng) {
        let operations = [deck.draw(&mut rng), deck.draw(&mut rng)];
        let mut operator_rng = SeededRng::new(rng.below(u64::MAX));
        // A round draws as often as its timing has it, so it must not draw from the run's sequence.
        let mut own_rng = SeededRng::new(rng.below(u64::MAX));
        let hold = match own_rng.pick(&[Some(1), Some(4), Some(8), None]).flatten() {
            Some(seconds) if schedule.is_random() => Duration::from_secs(seconds),
            _ => LONG_HOLD,
        };

        round(c, &mut workload, &mut database, &mut broken, &next, hold, &mut own_rng)
            .and_then(|()| operate(c, &workload, &mut database, &operations, &mut operator_rng))
            .and_then(|()| tenants.check())
            .and_then(|()| baseline.is_kept(c))
            .with_context(|| format!("round {}, {}", next.number, next.name))?;
    }
    broken.check()
}

fn round(
    c: &Cluster,
    workload: &mut Workload<'_>,
    database: &mut Database<'_>,
    broken: &mut BrokenRounds,
    Round { number, faults, name }: &Round,
    hold: Duration,
    rng: &mut SeededRng,
) -> Result<()> {
    let watch = workload.watch()?;

    database.survives(|task| {
        let report = traffic::watch(c, *number, faults, |traffic| {
            let injected = faults.iter().try_for_each(|it| it.inject(c));
            let used = injected.and_then(|()| workload.use_for(hold, rng));
            prune_all_nodes(c);
            if hold == LONG_HOLD {
                traffic.move_addresses();
            }

            used.and(traffic.heal(faults))?;
            database::answers_again(c)?;
            wait_for_recovery(c, workload)
        })?;
        broken.record(c, name, &report)?;

        Ok(task.node.clone())
    })?;

    workload.check(watch, faults.iter().any(Fault::isolates))?;
    check_unique_owners(c).map(drop)
}

/// Prunes the volumes of all nodes, which may fail or refuse.
fn prune_all_nodes(c: &Cluster) {
    thread::scope(|scope| {
        for node in NODES {
            let socket = c.lab.places().socket(node);
            scope.spawn(move || http::send(&socket, "POST", PRUNE_ALL, b"", WRITE_TIMEOUT));
        }
    });
}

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
    }
    Ok(())
}

fn wait_for_recovery(c: &Cluster, workload: &Workload<'_>) -> Result<()> {
    eventually("the cluster to recover", RECOVERY_TIMEOUT, || {
        traffic::start_routing(c)?;
        workload.has_converged()?;
        has_no_warnings(c)
    })
}
