//! Decides in which order the build, the lints and the tests run.
//!
//! The CPU is the bottleneck, so work that mostly waits runs beside work that computes. The set-up
//! runs during the build. Then the labs run, and after them the unit tests that read a clock,
//! beside a virtual machine. All work that does not depend on timing fills the gaps, at idle
//! priority.

use std::{
    cmp::Reverse,
    panic,
    sync::{
        OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use anyhow::{Result, ensure};
use parking_lot::Mutex;
use xtask::{
    LONG_PLANS, cargo, cost,
    groups::{self, Table},
    notes::{Notes, UNSTABLE_MAX},
    timeline::Kind,
};

use super::{
    clients, dashboard,
    inventory::Inventory,
    labs::Labs,
    patterns,
    programs::{self, Packages, Program},
    report::{self, Report},
    scope::{Part, Scope},
    scripts, steps,
    units::{self, Outcome, Unit},
};
use crate::{
    architecture::Architecture,
    demo, dependencies, fuzz, images, libraries, package, setup,
    shell::{executables, lower_priority, visible},
    systems, vm,
};

/// The fuzzing settings of `cargo xtask test --all`.
const FUZZING: fuzz::Plan =
    fuzz::Plan { each: Duration::from_secs(30), jobs: 2, slow: fuzz::SLOW, save: false };

pub(super) struct Run<'a> {
    scope: &'a Scope,
    table: &'a Table,
    report: &'a Report,
    labs: OnceLock<Labs>,
    /// `None` if the run has no unit tests, or they do not build.
    tests: OnceLock<Option<Tests>>,
    /// Whether the clone was fresh, and the cache had all dependencies.
    was_restored: AtomicBool,
}

/// The programs of unit and integration tests, and their tests.
struct Tests {
    programs: Vec<Program>,
    units: Vec<Unit>,
}

/// The tests that get a second try.
#[derive(Default)]
struct Retries<'a> {
    units: Mutex<Vec<&'a Unit>>,
    browser: AtomicBool,
}

impl<'a> Run<'a> {
    pub(super) fn new(scope: &'a Scope, table: &'a Table, report: &'a Report) -> Self {
        let was_restored = AtomicBool::new(false);
        Self { scope, table, report, labs: OnceLock::new(), tests: OnceLock::new(), was_restored }
    }

    /// Runs all selected steps. Those with a build of their own come last.
    pub(super) fn all_steps(&self) {
        if self.scope.needs_build() && self.unoptimised_steps().is_none() {
            return;
        }

        self.alone(steps::DENY, libraries::deny);
        self.alone(steps::SEMVER, libraries::semver);
        self.alone(steps::DEMO, || demo::run(false, &self.report.timeline));
        self.alone(steps::PACKET_PROCESS, vm::peers::check_budgets);
        self.in_empty_systems();
        self.alone(steps::PACKAGES, || package::run(Architecture::HOST, true).map(drop));
        self.alone(steps::ARM64, vm::arm64::run);

        if let Err(error) = self.scope.check_names(&self.inventory().tests) {
            self.report.part("choice of groups", || Err::<(), _>(error));
        }
    }

    fn in_empty_systems(&self) {
        for system in systems::ALL.iter().filter(|system| self.wants(system.group)) {
            if system.is_too_old() {
                let why = "programs that are built here need a newer C library";
                self.report.notes().skipped.push(format!("{}: {why}", system.group));
                continue;
            }

            self.alone(system.group, || {
                let _lab = self.report.timeline.begin(Kind::Lab, demo::LAB);
                system.prove()
            });
        }
    }

    /// Whether the run has compiled what CI does, and nothing else.
    pub(super) fn began_in_fresh_clone(&self) -> bool {
        self.was_restored.load(Ordering::Relaxed) && self.scope.packages == Packages::All
    }

    /// The tests that this run has found.
    pub(super) fn inventory(&self) -> Inventory {
        let mut inventory = Inventory { tests: steps::all().collect(), is_whole: false };

        for case in self.labs.get().into_iter().flat_map(Labs::on_host) {
            let name = format!("labs/{case}");
            inventory.tests.extend(groups::lab_start_of(&name));
            inventory.tests.insert(name);
        }

        if let Some(Some(tests)) = self.tests.get() {
            inventory.tests.extend(tests.units.iter().flat_map(Unit::tests));
            inventory.is_whole = self.scope.packages == Packages::All;
        }
        inventory
    }

    /// Runs the set-up, the unoptimised build, and all selected steps that need them. Returns
    /// `None` early if a prerequisite, such as the build, fails.
    fn unoptimised_steps(&self) -> Option<()> {
        let ((set_up, has_page_tools), labs) = side_by_side(
            || (self.prepare(steps::SET_UP, || self.set_up()), self.set_up_page()),
            || self.prepare(steps::BUILD_PROGRAMS, || self.build()),
        );
        set_up?;
        let labs = labs?;
        let labs = self.labs.get_or_init(|| labs);

        if let Some(filter) = &self.scope.filter {
            self.report.part("tests of that name", || self.some_test(labs, filter))?;
        }

        let (long, short): (Vec<_>, Vec<_>) =
            self.lab_cases(labs).partition(|case| case.starts_with(LONG_PLANS));
        let retries = Retries::default();
        side_by_side(
            || self.at_idle_priority(labs, has_page_tools, &retries),
            || {
                self.run_labs("labs", labs, &short);
                self.after_the_labs(labs, has_page_tools, &retries);
            },
        );
        self.retry(labs, &retries);

        self.run_labs("long labs", labs, &long);
        self.long_steps(labs);
        Some(())
    }

    fn wants(&self, step: &str) -> bool {
        self.scope.wants_step(self.table, step)
    }

    /// Runs a step that others need.
    fn prepare<T>(&self, name: &str, work: impl FnOnce() -> Result<T>) -> Option<T> {
        self.report.part(name, || self.measured(name, cost::children_of_thread, work))
    }

    /// Runs a step beside others, if it is selected.
    fn step(&self, name: &str, work: impl FnOnce() -> Result<()>) -> Option<()> {
        if self.wants(name) { self.prepare(name, work) } else { None }
    }

    /// Runs a step that has the machine to itself, if it is selected.
    fn alone(&self, name: &str, work: impl FnOnce() -> Result<()>) {
        if self.wants(name) {
            self.report.part(name, || self.measured(name, report::busy_time, work));
        }
    }

    fn measured<T>(
        &self,
        name: &str,
        clock: fn() -> Duration,
        work: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        let (result, cost) = cost::measure(clock, work);
        if result.is_ok() {
            self.report.timeline.pass(name, cost);
        }
        result
    }

    /// Runs work that boots virtual machines, and notes its unstable tests.
    fn vms(&self, work: impl FnOnce(&mut Notes) -> Result<()>) -> Result<()> {
        let mut notes = Notes::default();
        let result = work(&mut notes);
        self.report.notes().unstable.extend(notes.unstable);
        result
    }

    fn build(&self) -> Result<Labs> {
        self.was_restored.store(dependencies::MAIN.restore(), Ordering::Relaxed);
        Labs::build(self.scope)
    }

    fn set_up(&self) -> Result<()> {
        setup::install_all()?;
        images::make()?;
        if self.scope.has(Part::OldestKernel) {
            vm::fetch_oldest_kernel()?;
        }
        Ok(())
    }

    /// Installs the tools for the dashboard's checks, if this run includes them, and returns
    /// whether the checks can run. A failure does not stop the run, because nothing else needs
    /// these tools.
    fn set_up_page(&self) -> bool {
        let browser = self.wants(steps::BROWSER);
        if !browser && !self.wants(steps::LINT_DASHBOARD) {
            return false;
        }
        self.prepare(steps::SET_UP_DASHBOARD, || dashboard::set_up(browser)).is_some()
    }

    /// The unit tests. The first caller builds them, and others wait for that.
    fn tests(&self) -> Option<&Tests> {
        let build = || {
            if !self.scope.has(Part::Units) && !self.wants(steps::PATTERNS) {
                return None;
            }
            self.prepare(steps::BUILD_TESTS, || {
                let programs = programs::build(&self.scope.packages)?;
                Ok(Tests { units: units::list(&programs)?, programs })
            })
        };
        self.tests.get_or_init(build).as_ref()
    }

    fn lab_cases<'l>(&self, labs: &'l Labs) -> impl Iterator<Item = &'l str> {
        let filter = self.scope.filter.as_deref().unwrap_or_default();
        let named = labs.on_host().filter(move |case| case.contains(filter));
        named.filter(|case| self.scope.wants(self.table, &format!("labs/{case}")))
    }

    fn units(&self) -> Vec<&Unit> {
        let mut units: Vec<_> = self.tests().into_iter().flat_map(|tests| &tests.units).collect();
        units.retain(|unit| self.scope.wants(self.table, &unit.name));
        if let Some(filter) = &self.scope.filter {
            units.retain(|unit| unit.matches(filter));
        }

        // The slowest tests begin first, so that none of them runs alone at the end.
        units.sort_by_cached_key(|unit| {
            let group = self.table.groups.get(self.table.group_of(&unit.name));
            Reverse(group.map(|group| group.cost.wall.div_f64(group.tests.max(1) as f64)))
        });
        units
    }

    /// Fails unless the name of some test that this run can execute contains the filter.
    fn some_test(&self, labs: &Labs, filter: &str) -> Result<()> {
        let mut count = self.lab_cases(labs).count() + self.units().len();
        if self.scope.has_vms() {
            count += ipvs_cases(labs, filter);
        }
        if self.scope.has(Part::Kernels) && vm::COSTS.contains(filter) {
            count += 1;
        }

        let what = if self.scope.has(Part::Units) { "test" } else { "lab case" };
        ensure!(count > 0, "no name of a {what} contains {filter:?}");
        println!("{count} of them");
        Ok(())
    }

    fn run_labs(&self, name: &str, labs: &Labs, cases: &[&str]) {
        if !cases.is_empty() {
            self.report.part(name, || labs.run(cases, self.scope, self.report));
        }
    }

    /// Runs the work that does not depend on timing: test builds, lints, and tests that read no
    /// clock. It uses idle priority, so that it does not disturb the other tests.
    fn at_idle_priority<'r>(&'r self, labs: &Labs, has_page_tools: bool, retries: &Retries<'r>) {
        if let Err(error) = lower_priority() {
            println!("the builds keep their priority beside the labs: {error:#}");
        }

        self.step(steps::FORMAT, || visible(&mut cargo(&["fmt", "--all", "--check"])));
        self.step(steps::LINT_SCRIPTS, scripts::lint);
        let tests = self.tests();
        let linted = self.step(steps::CLIPPY, || {
            let mut clippy = cargo(&["clippy", "--all-targets", "--quiet"]);
            visible(clippy.args(self.scope.packages.arguments()).args(["--", "-D", "warnings"]))
        });

        if let Some(tests) = tests
            && self.scope.packages == Packages::All
        {
            self.step(steps::PATTERNS, || patterns::check(&tests.programs, &labs.cases));
            if linted.is_some() {
                dependencies::MAIN.save();
            }
        }

        side_by_side(
            || {
                if has_page_tools {
                    self.step(steps::LINT_DASHBOARD, dashboard::lint);
                }
                self.step(steps::LINT_CLIENTS, clients::lint);
            },
            || self.run_units("simulations and other pure tests", Program::is_pure, retries),
        );
    }

    /// Runs the other tests that depend on timing, beside one virtual machine.
    fn after_the_labs<'r>(&'r self, labs: &Labs, has_page_tools: bool, retries: &Retries<'r>) {
        if has_page_tools && self.wants(steps::BROWSER) {
            self.report.part(steps::BROWSER, || {
                if let Err(error) = self.browser_test(labs) {
                    println!("{error:#}; the test gets a second try");
                    retries.browser.store(true, Ordering::Relaxed);
                }
                Ok(())
            });
        }

        side_by_side(
            || self.on_the_oldest_kernel(),
            || self.run_units("unit and namespace tests", |program| !program.is_pure(), retries),
        );
    }

    fn browser_test(&self, labs: &Labs) -> Result<()> {
        let test = || dashboard::browser_test(&labs.binaries, &self.report.timeline);
        self.measured(steps::BROWSER, cost::children_of_thread, test)
    }

    fn on_the_oldest_kernel(&self) {
        // Asking cargo for the program would wait for clippy, which holds cargo's lock.
        let mut built = self.tests().into_iter().flat_map(|tests| &tests.programs);
        let built = built.find(|program| program.is_test(vm::KERNEL_TEST));
        let programs = || match built {
            Some(program) => Ok(vec![program.executable().to_owned()]),
            None => executables(vm::KERNEL_TEST),
        };

        for (name, patterns) in [(steps::VERIFIER, vm::VERIFIER), (steps::PATHS, vm::PATHS)] {
            self.step(name, || self.vms(|notes| vm::oldest_kernel(&programs()?, patterns, notes)));
        }
        self.step(steps::BUDGETS, || self.vms(|notes| vm::budgets(&programs()?, notes)));
    }

    fn run_units<'r>(&'r self, name: &str, is_wanted: fn(&Program) -> bool, retries: &Retries<'r>) {
        let mut units = self.units();
        units.retain(|unit| is_wanted(&unit.program));
        if units.is_empty() {
            return;
        }

        self.report.part(name, || {
            let failures = units::run(&units, self.scope.filter.as_deref(), self.report);

            let mut broken = Vec::new();
            for (unit, outcome) in failures {
                // A pure test has idle priority, so it may have timed out while it got no turn.
                if outcome == Outcome::Failed || unit.program.is_pure() {
                    retries.units.lock().push(unit);
                } else {
                    broken.push(unit.name.as_str());
                }
            }
            ensure!(broken.is_empty(), "these hung or did not start: {}", broken.join(" "));
            Ok(())
        });
    }

    /// Tries failed tests again, now that nothing else runs.
    fn retry(&self, labs: &Labs, retries: &Retries<'_>) {
        let units = retries.units.lock();
        if !units.is_empty() {
            self.report.part("second tries", || self.retry_units(&units));
        }

        if retries.browser.load(Ordering::Relaxed) {
            self.report.part("second try of the dashboard", || {
                self.browser_test(labs)?;
                self.report.notes().unstable.push(steps::BROWSER.to_owned());
                Ok(())
            });
        }
    }

    fn retry_units(&self, units: &[&Unit]) -> Result<()> {
        let names: String = units.iter().map(|unit| format!("\n    {}", unit.name)).collect();
        ensure!(units.len() <= UNSTABLE_MAX, "too many tests failed for a second try:{names}");

        let mut failed = Vec::new();
        for unit in units {
            println!("trying again: {}", unit.name);
            if unit.run(self.scope.filter.as_deref(), self.report) == Outcome::Passed {
                self.report.notes().unstable.push(unit.name.clone());
            } else {
                failed.push(unit.name.as_str());
            }
        }
        ensure!(failed.is_empty(), "failed twice: {}", failed.join(" "));
        Ok(())
    }

    /// Runs the steps of `--all` that use the unoptimised build.
    fn long_steps(&self, labs: &Labs) {
        let ipvs = |patterns: &[&str]| {
            self.vms(|notes| vm::ipvs_clusters(patterns, &labs.binaries, notes))
        };

        if let Some(filter) = self.scope.filter.as_deref() {
            if self.scope.has(Part::Kernels) {
                let named = |notes: &mut Notes| vm::run(Some(filter), notes).map(drop);
                self.report.part("other kernels", || self.vms(named));
            }
            if self.scope.has(Part::Ipvs) && ipvs_cases(labs, filter) > 0 {
                self.report.part(steps::IPVS, || ipvs(&[filter]));
            }
            return;
        }

        self.alone(steps::SYSTEMD, || self.vms(vm::with_systemd));
        for share in 0..vm::SHARES {
            self.alone(&steps::kernels(share), || {
                self.vms(|notes| vm::other_kernels(share, notes))
            });
        }
        self.alone(steps::IPVS, || ipvs(&[]));
        self.alone(steps::NICS, || self.vms(|notes| vm::stock::run(&labs.binaries, notes)));
        self.alone(steps::FUZZ, || fuzz::build()?.run(None, FUZZING));
    }
}

/// The number of cases for IPVS clusters whose name contains `filter`.
fn ipvs_cases(labs: &Labs, filter: &str) -> usize {
    let cases = labs.cases.iter().filter(|case| vm::is_needed_by(case));
    cases.filter(|case| case.contains(filter)).count()
}

/// Runs both closures in parallel, the first on a new thread, and waits for both.
fn side_by_side<A: Send, B>(
    first: impl FnOnce() -> A + Send,
    second: impl FnOnce() -> B,
) -> (A, B) {
    thread::scope(|scope| {
        let first = scope.spawn(first);
        let second = second();
        (first.join().unwrap_or_else(|why| panic::resume_unwind(why)), second)
    })
}
