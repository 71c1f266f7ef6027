//! `cargo xtask test`: runs a [`Scope`] of the [groups](xtask::groups), and keeps their table.

pub(crate) mod changed;
mod clients;
mod dashboard;
mod inventory;
pub(crate) mod janitor;
mod labs;
mod npm;
pub(crate) mod oldest;
mod patterns;
mod processes;
pub(crate) mod programs;
mod report;
mod run;
pub(crate) mod scope;
mod scripts;
mod speed;
mod steps;
mod units;

use std::{collections::BTreeSet, fs, time::Duration};

use anyhow::{Context as _, Result, ensure};
use xtask::{
    deadline,
    groups::{self, Pass, Table},
    notes::{Notes, UNSTABLE_MAX},
};

pub(crate) use self::programs::lab_programs;
use self::{
    report::Report,
    run::Run,
    scope::{Part, Scope},
};
use crate::{apt, ebpf, images, machine, setup, shell::output, vm};

/// Runs the lints and tests that `scope` selects, and prints a summary.
pub(crate) fn run(scope: &Scope) -> Result<()> {
    ensure!(!scope.parts.is_empty(), "--no-vm leaves nothing of what was chosen");
    let table = Table::read(xtask::root())?;
    let pass = scope.records.then(describe_code).transpose()?;
    if scope.filter.is_none() {
        println!("{}", estimate(&chosen_rows(scope, &table)));
    }

    if scope.needs_build() {
        apt::require_apt()?;
        machine::TESTS.check()?;
    }
    if [Part::Units, Part::Labs, Part::LongLabs].into_iter().any(|part| scope.has(part)) {
        machine::check_labs()?;
    }

    let report = Report::new()?;
    let run = Run::new(scope, &table, &report);
    let work = || match scope.timeout() {
        Some(timeout) => deadline::within(timeout, || report.abort(timeout), || run.all_steps()).0,
        None => run.all_steps(),
    };

    match pass {
        None => work(),
        Some(pass) => {
            let speed = speed::during(work);
            report.part("recording", || record(&run, &report, &pass, speed));
        }
    }

    if scope.has(Part::Lints) {
        report.part("table of groups", || run.inventory().check(&Table::read(xtask::root())?));
    }
    report.close()
}

/// Installs and fetches what the standard run needs, and compiles nothing.
pub(crate) fn set_up() -> Result<()> {
    setup::install_all()?;
    images::make()?;
    vm::fetch_oldest_kernel()?;
    dashboard::install_browser()?;
    clients::install_python_clients()
}

/// Prints the rows of the groups that `scope` selects.
pub(crate) fn list(scope: &Scope, table: &Table) {
    let chosen = chosen_rows(scope, table);
    println!("{chosen}{}", estimate(&chosen));
}

/// Runs only the tests in virtual machines, or those of them that match `filter`.
pub(crate) fn in_vms(filter: Option<&str>) -> Result<()> {
    setup::install(setup::ALL)?;
    let mut notes = Notes::default();

    let ran = vm::run(filter, &mut notes);

    let closed = notes.close();
    ensure!(ran?, "nothing was tested");
    closed
}

fn chosen_rows(scope: &Scope, table: &Table) -> Table {
    let is_chosen = |name: &str| !groups::is_preparation(name) && scope.wants(table, name);
    let names = table.groups.keys().filter(|name| is_chosen(name));
    let starts: BTreeSet<_> = names.filter_map(|name| groups::lab_start_of(name)).collect();

    let mut chosen = table.clone();
    chosen.groups.retain(|name, _| is_chosen(name) || starts.contains(name));
    chosen
}

fn estimate(chosen: &Table) -> String {
    let cpu: Duration = chosen.groups.values().map(|group| group.cost.cpu).sum();
    let minutes = cpu.as_secs().div_ceil(60);
    format!("groups: {}; minutes of CPU time, without the build: {minutes}", chosen.groups.len())
}

/// Describes the code that is about to be tested.
fn describe_code() -> Result<Pass> {
    let mut commit = output("git", &["rev-parse", "--short=8", "HEAD"])?;
    let without_table = format!(":!{}", groups::FILE);
    if !output("git", &["status", "--porcelain", "--", &without_table])?.is_empty() {
        commit.push('+');
    }

    let time = output("date", &["--utc", "+%FT%RZ"])?;
    Ok(Pass { time, commit, object: Some(ebpf::object_hash()?) })
}

/// Writes the groups that have passed to the table. `speed` is relative to the reference machine.
fn record(run: &Run<'_>, report: &Report, pass: &Pass, speed: f64) -> Result<()> {
    let unstable = report.notes().unstable.len();
    ensure!(unstable <= UNSTABLE_MAX, "nothing is recorded, since {unstable} tests are unstable");

    let mut passed = report.timeline.read().passed;
    if !run.began_in_fresh_clone() {
        passed.retain(|name, _| !steps::INCREMENTAL.contains(&name.as_str()));
    }
    for cost in passed.values_mut() {
        cost.cpu = cost.cpu.mul_f64(speed);
        // A slow machine stretches a test, but a fast one does not shorten its waits.
        cost.wall = cost.wall.mul_f64(speed.min(1.0));
    }

    // The table is read again, since its owner may have edited it during the run.
    let mut table = Table::read(xtask::root())?;
    let count = run.inventory().record(&mut table, &passed, pass);
    fs::write(groups::FILE, table.to_string())
        .with_context(|| format!("write {}", groups::FILE))?;

    println!("{count} groups are updated in {}: commit it", groups::FILE);
    println!("this machine has {speed:.2} times the speed of the reference machine");
    table.check_budget()
}
