//! `cargo xtask test`: decides in which order the build, the lints and the tests run.
//!
//! The CPU is the bottleneck, so work that mostly waits runs in parallel with work that computes.
//! Set-up runs during the build. While the labs run, all work that does not depend on timing runs
//! at idle priority. The remaining unit tests run alongside a virtual machine.

pub(crate) mod changed;
mod clients;
mod dashboard;
mod passes;
pub(crate) mod patterns;
mod processes;
pub(crate) mod programs;
mod report;
pub(crate) mod scope;
pub(crate) mod slices;

use std::{
    collections::BTreeMap,
    fs, mem, panic,
    path::{self, PathBuf},
    process::Command,
    thread,
    time::Duration,
};

use anyhow::{Result, ensure};
use parking_lot::Mutex;
use xtask::{
    LONG_PLANS, cargo, deadline,
    notes::{NOTES, Notes, UNSTABLE_MAX},
    release::Release,
};

pub(crate) use self::programs::lab_programs;
use self::{
    patterns::ALL_CASES,
    programs::{Failure, Program},
    report::Report,
    scope::{Part, Scope},
};
use crate::{
    architecture::Architecture,
    demo, dependencies, fuzz, images, libraries, package, released, setup,
    shell::{lower_priority, require_root, visible},
    test_names::{each_matches, listed},
    vm,
};

/// The fuzzing settings of `cargo xtask test --all`.
const FUZZING: fuzz::Plan =
    fuzz::Plan { each: Duration::from_secs(30), jobs: 2, slow: fuzz::SLOW, save: false };

/// Runs the lints and tests that `scope` selects, and prints a summary.
pub(crate) fn run(scope: &Scope) -> Result<()> {
    require_root("`cargo xtask test`")?;
    ensure!(!scope.parts.is_empty(), "--no-vm leaves nothing of what was chosen");
    let (report, timeout) = (Report::new()?, scope.timeout());
    let run = Run { scope, report: &report, commit: passes::commit(), passed: Mutex::default() };
    deadline::within(timeout, || report.abort(timeout), || run.all_parts());
    print!("{}", passes::table());
    report.close()
}

/// Runs only the tests in virtual machines, or those of them that match `filter`.
pub(crate) fn in_vms(filter: Option<&str>) -> Result<()> {
    require_root("`cargo xtask test`")?;
    setup::install(setup::ALL)?;
    let mut notes = Notes::default();
    let ran = vm::run(filter, &mut notes);
    let closed = notes.close();
    ensure!(ran?, "nothing was tested");
    closed
}

struct Run<'a> {
    scope: &'a Scope,
    report: &'a Report,
    /// The code under test.
    commit: String,
    /// For each part that is not yet remembered, whether all its steps have passed.
    passed: Mutex<BTreeMap<Part, bool>>,
}

/// The lab test, and the programs that its nodes run.
struct Labs {
    test: PathBuf,
    binaries: PathBuf,
}

impl Labs {
    fn command(&self) -> Command {
        let mut labs = Command::new(&self.test);
        labs.env("MESH_BIN_DIR", &self.binaries).current_dir("tests");
        labs
    }

    /// The names of the cases that contain one of `patterns`, including those for virtual machines.
    fn cases(&self, patterns: &[&str]) -> Result<Vec<String>> {
        listed(self.command().args(patterns))
    }
}

impl Run<'_> {
    /// Runs all selected parts. Those of `--all` come last and one at a time, since each keeps two
    /// processors busy.
    fn all_parts(&self) {
        if self.scope.needs_build() && self.unoptimised_parts().is_none() {
            return;
        }
        self.part(Part::Deny, "cargo deny", libraries::deny);
        self.part(Part::Semver, "interfaces of the libraries", libraries::semver);
        self.part(Part::Demo, "demo", || demo::run(false));
        self.part(Part::Packages, "packages", || package::run(Architecture::HOST, true));
        self.part(Part::Arm64, "arm64", || vm::arm64::run(self.scope.patterns(Part::Arm64)));
    }

    /// Runs the set-up, the unoptimised build, and all selected parts that need them. Returns
    /// `None` early if a prerequisite, such as the build, fails.
    fn unoptimised_parts(&self) -> Option<()> {
        let Self { scope, report, .. } = self;
        let ((set_up, has_page_tools), labs) = side_by_side(
            || (report.part("set-up", || self.set_up()), self.set_up_page()),
            || report.part("build", || self.build()),
        );
        let ((), labs) = (set_up?, labs?);
        if scope.filter.is_some() {
            report.part("tests of that name", || self.some_test(&labs))?;
        }
        let chosen: Vec<_> = scope.labs.iter().map(String::as_str).collect();
        let ((programs, mut failures), _) = side_by_side(
            || self.at_idle_priority(&labs, has_page_tools),
            || self.part(Part::Labs, "labs", || self.labs(&labs, &chosen)),
        );
        let mut browser_failed = false;
        // Run only two things at once: a virtual machine keeps one processor busy, and the
        // timing-sensitive tests need a second one.
        side_by_side(
            || {
                self.vms(Part::OldestKernel, "Linux 6.1", vm::oldest_kernel);
                self.vms(Part::OldestKernel, "packet budgets", vm::budgets);
            },
            || {
                self.units("unit and namespace tests", &programs, &mut failures);
                if has_page_tools && scope.checks_page(Part::Units) {
                    self.part(Part::Units, dashboard::BROWSER_TEST, || {
                        if let Err(error) = dashboard::browser_test(&labs.binaries) {
                            println!("{error:#}; the test gets a second try");
                            browser_failed = true;
                        }
                        Ok(())
                    });
                }
                self.vms(Part::Systemd, "systemd", vm::with_systemd);
            },
        );
        if !failures.is_empty() {
            self.part(Part::Units, "second tries", || self.retry(&failures));
        }
        if browser_failed {
            self.part(Part::Units, "second try of the dashboard", || {
                dashboard::browser_test(&labs.binaries)?;
                report.notes().unstable.push(dashboard::BROWSER_TEST.to_owned());
                Ok(())
            });
        }
        self.remember();
        self.long_parts(&labs);
        Some(())
    }

    /// Runs `work` and records its result, if this test run includes `part`.
    fn part<T>(&self, part: Part, name: &str, work: impl FnOnce() -> Result<T>) -> Option<T> {
        if self.scope.is_too_late_for(part, self.report.elapsed()) {
            let why = "the other parts left too little time for this slice; run it with --slice";
            self.report.notes().skipped.push(format!("{name}: {why}"));
            return None;
        }
        let result = self.scope.has(part).then(|| self.report.part(name, work))?;
        self.record(part, result.is_some());
        // These parts run alone and have one step, so a later timeout need not lose their result.
        if !Part::STANDARD.contains(&part) && part != Part::Systemd {
            self.remember();
        }
        result
    }

    fn record(&self, part: Part, passed: bool) {
        let mut parts = self.passed.lock();
        *parts.entry(part).or_insert(true) &= passed;
    }

    /// Saves which parts have passed. Call this only when all steps of each have ended.
    fn remember(&self) {
        let ended = mem::take(&mut *self.passed.lock());
        let notes = self.report.notes();
        // A run of named tests may have had none in a part, or may have run a release's programs.
        if self.scope.filter.is_some() || notes.unstable.len() > UNSTABLE_MAX {
            return;
        }
        for (part, _) in ended.into_iter().filter(|(_, passed)| *passed) {
            let is_long = |case: &&String| case.starts_with(LONG_PLANS);
            let skipped = notes.skipped.iter().filter(|case| match part {
                Part::Labs => !is_long(case),
                _ => part == Part::LongLabs && is_long(case),
            });
            let detail = match skipped.count() {
                0 => self.commit.clone(),
                count => format!("{}, {count} skipped", self.commit),
            };
            if let Err(error) = passes::record(part, self.scope.extent(part), &detail) {
                println!("the pass of {part} is not recorded: {error:#}");
            }
        }
    }

    fn build(&self) -> Result<Labs> {
        dependencies::MAIN.restore();
        let (test, built) = lab_programs()?;
        Ok(Labs { test, binaries: self.scope.against.map_or(Ok(built), released::provide)? })
    }

    fn set_up(&self) -> Result<()> {
        setup::install_all()?;
        images::make()?;
        if self.scope.builds_releases {
            Release::ALL.into_iter().try_for_each(|it| released::provide(it).map(drop))?;
        }
        if self.scope.has_vms() && self.scope.filter.is_none() {
            vm::fetch_kernels()?;
        }
        Ok(())
    }

    /// Installs the tools for the dashboard's checks, if this run includes them, and returns
    /// whether the checks can run. A failure does not stop the run, because nothing else needs
    /// these tools.
    fn set_up_page(&self) -> bool {
        let browser = self.scope.checks_page(Part::Units);
        if !browser && !self.scope.checks_page(Part::Lints) {
            return false;
        }
        let set_up = self.report.part("set-up for the dashboard", || dashboard::set_up(browser));
        if set_up.is_none() {
            [Part::Lints, Part::Units].into_iter().for_each(|part| self.record(part, false));
        }
        set_up.is_some()
    }

    /// Fails unless the name of some test that this run can execute contains the filter.
    fn some_test(&self, labs: &Labs) -> Result<()> {
        let filter = self.scope.filter.as_deref().unwrap_or_default();
        let mut names = labs.cases(&[filter])?;
        if !self.scope.has_vms() {
            names.retain(|name| !name.starts_with(vm::IPVS_PLAN));
        }
        let what = if self.scope.has(Part::Units) { "test" } else { "lab case" };
        if self.scope.has(Part::Units) {
            for program in programs::build(&self.scope.packages)? {
                names.extend(listed(program.command().arg(filter))?);
            }
        }
        // An executable with a custom test harness may ignore the filter and list all its tests.
        names.retain(|name| name.contains(filter));
        each_matches([filter], &names, what)?;
        println!("{} of them", names.len());
        Ok(())
    }

    /// Runs the lab cases whose name contains one of `patterns`. Without patterns, it runs all
    /// cases except the slow `long-*` plans.
    fn labs(&self, labs: &Labs, patterns: &[&str]) -> Result<()> {
        let cases = labs.cases(patterns)?;
        if self.scope.filter.is_none() {
            each_matches(patterns, &cases, "lab case")?;
        }
        // Only these plans need programs that take long to install.
        let has = |plan: &str| cases.iter().any(|case| case.starts_with(plan));
        has("long-wireguard/").then(setup::install_wireguard).transpose()?;
        (has("long-team/") || has("long-tutorial/")).then(setup::install_discovery).transpose()?;
        has("long-clients/").then(clients::set_up).transpose()?;
        let notes = path::absolute("target/lab-notes")?;
        let _ = fs::remove_file(&notes);
        let mut labs = labs.command();
        labs.args(patterns).env(NOTES, &notes).envs(self.report.timeline.environment());
        // This variable lets `cargo test` skip the labs. Here it would make them pass unseen.
        labs.env_remove("MESH_TESTS_NO_LABS").envs(self.scope.lab_variables.clone());
        visible(&mut labs).and(self.report.notes().take(&notes))
    }

    /// Runs the work that does not depend on timing: lints, test builds, and tests that read no
    /// clock. It uses idle priority, so that it does not disturb the labs. Returns the test
    /// programs that remain to be run, and those that failed.
    fn at_idle_priority(&self, labs: &Labs, has_page_tools: bool) -> (Vec<Program>, Vec<Failure>) {
        if let Err(error) = lower_priority() {
            println!("the builds keep their priority beside the labs: {error:#}");
        }
        let packages = &self.scope.packages;
        self.part(Part::Lints, "format", || visible(&mut cargo(&["fmt", "--all", "--check"])));
        let programs = self.part(Part::Units, "build of tests", || programs::build(packages));
        let linted = self.part(Part::Lints, "clippy", || {
            let mut clippy = cargo(&["clippy", "--all-targets", "--quiet"]);
            visible(clippy.args(packages.arguments()).args(["--", "-D", "warnings"]))
        });
        if let Some(programs) = programs.as_ref().filter(|_| self.scope.builds_everything()) {
            self.part(Part::Lints, "patterns that choose tests", || {
                patterns::check(programs, &labs.cases(&[ALL_CASES])?)
            });
            linted.inspect(|()| dependencies::MAIN.save());
        }
        if has_page_tools && self.scope.checks_page(Part::Lints) {
            self.part(Part::Lints, "tsc and eslint", dashboard::lint);
        }
        if self.scope.lints_clients() {
            let linted = self.report.part("lints of the clients' tests", clients::lint);
            self.record(Part::Lints, linted.is_some());
        }
        let (pure, others): (Vec<_>, _) =
            programs.into_iter().flatten().partition(Program::is_pure);
        let mut failures = Vec::new();
        self.units("simulations and other pure tests", &pure, &mut failures);
        (others, failures)
    }

    /// Runs test executables one after the other, and adds their failed tests to `failures` for a
    /// later retry.
    fn units(&self, name: &str, programs: &[Program], failures: &mut Vec<Failure>) {
        if programs.is_empty() {
            return;
        }
        self.part(Part::Units, name, || {
            let mut errors = Vec::new();
            for program in programs {
                match program.run(self.scope.filter.as_deref(), &self.report.timeline) {
                    Ok(failure) => failures.extend(failure),
                    Err(error) => errors.push(format!("{error:#}")),
                }
            }
            ensure!(errors.is_empty(), errors.join("\n"));
            Ok(())
        });
    }

    /// Tries failed tests again, now that nothing else runs.
    fn retry(&self, failures: &[Failure]) -> Result<()> {
        let names: Vec<_> = failures.iter().map(|failure| format!("\n    {failure}")).collect();
        let count: usize = failures.iter().map(Failure::count).sum();
        ensure!(count <= UNSTABLE_MAX, "too many tests failed for a second try:{}", names.concat());
        for failure in failures {
            let unstable = failure.retry(self.scope.filter.as_deref())?;
            self.report.notes().unstable.extend(unstable);
        }
        Ok(())
    }

    /// Runs a part that boots virtual machines, and records its flaky and skipped tests.
    fn vms(&self, part: Part, name: &str, work: impl FnOnce(&mut Notes) -> Result<()>) {
        self.part(part, name, || {
            let mut notes = Notes::default();
            let result = work(&mut notes);
            self.report.notes().unstable.extend(notes.unstable);
            result
        });
    }

    /// Runs the parts of `--all` that use the unoptimised build.
    fn long_parts(&self, labs: &Labs) {
        let (scope, filter) = (self.scope, self.scope.filter.as_deref());
        self.part(Part::LongLabs, "long labs", || match scope.patterns(Part::LongLabs) {
            [] => self.labs(labs, &[LONG_PLANS]),
            plans => self.labs(labs, plans),
        });
        self.vms(Part::Kernels, "other kernels", |notes| match filter {
            None => vm::other_kernels(scope.share(Part::Kernels), notes),
            filter => vm::run(filter, notes).map(drop),
        });
        self.vms(Part::Ipvs, "IPVS clusters", |notes| {
            let needs_ipvs = |case: &String| case.starts_with(vm::IPVS_PLAN);
            match filter {
                None => vm::ipvs_clusters(scope.patterns(Part::Ipvs), &labs.binaries, notes),
                Some(filter) if !labs.cases(&[filter])?.iter().any(needs_ipvs) => Ok(()),
                Some(filter) => vm::ipvs_clusters(&[filter], &labs.binaries, notes),
            }
        });
        self.vms(Part::Nics, "machines with NICs", |notes| vm::stock::run(&labs.binaries, notes));
        self.part(Part::Fuzz, "fuzzers", || fuzz::build()?.run(None, FUZZING));
    }
}

/// Runs both closures in parallel, the first on a new thread, and waits for both.
fn side_by_side<A: Send, B>(
    first: impl FnOnce() -> A + Send,
    second: impl FnOnce() -> B,
) -> (A, B) {
    thread::scope(|scope| {
        let (first, second) = (scope.spawn(first), second());
        (first.join().unwrap_or_else(|why| panic::resume_unwind(why)), second)
    })
}
