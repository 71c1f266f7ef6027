//! `cargo xtask test`: decides in which order the build, the lints and the tests run.
//!
//! The CPU is the bottleneck, so work that mostly waits runs in parallel with work that computes.
//! Set-up runs during the build. While the labs run, all work that does not depend on timing runs
//! at idle priority. The remaining unit tests run alongside a virtual machine.

pub(crate) mod changed;
mod clients;
mod dashboard;
mod processes;
pub(crate) mod programs;
mod report;
pub(crate) mod scope;

use std::{
    collections::BTreeSet,
    fs, panic,
    path::{self, PathBuf},
    process::Command,
    thread,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use xtask::{
    LONG_PLANS, cargo, deadline,
    notes::{NOTES, Notes, UNSTABLE_MAX},
};

use self::{
    programs::{Failure, Program},
    report::Report,
    scope::{Part, Scope},
};
use crate::{
    architecture::Architecture,
    fuzz, images, package, setup,
    shell::{executables, lower_priority, require_root, visible},
    vm,
};

/// The integration test that runs labs.
const LAB_TEST: &str = "lab";

/// The fuzzing settings of `cargo xtask test --all`.
const FUZZING: fuzz::Plan =
    fuzz::Plan { each: Duration::from_secs(30), jobs: 2, slow: fuzz::SLOW, save: false };

/// Runs the lints and tests that `scope` selects, and prints a summary.
pub(crate) fn run(scope: &Scope) -> Result<()> {
    require_root("`cargo xtask test`")?;
    let (report, timeout) = (Report::new()?, scope.timeout());
    let run = Run { scope, report: &report };
    deadline::within(timeout, || report.abort(timeout), || run.all_parts());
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
}

impl Run<'_> {
    /// Runs the set-up, the build, and all selected lints and tests. Returns `None` early if a
    /// prerequisite, such as the build, fails.
    fn all_parts(&self) -> Option<()> {
        let Self { scope, report } = self;
        let ((set_up, has_page_tools), built) = side_by_side(
            || (report.part("set-up", || self.set_up()), self.set_up_page()),
            || report.part("build", lab_programs),
        );
        let ((), (lab, binaries)) = (set_up?, built?);
        let labs = || {
            let mut labs = Command::new(&lab);
            labs.env("MESH_BIN_DIR", &binaries).current_dir("tests");
            labs
        };
        if scope.filter.is_some() {
            report.part("tests of that name", || self.some_test(&labs()))?;
        }
        let ((programs, mut failures), _) = side_by_side(
            || self.at_idle_priority(has_page_tools),
            || self.part(Part::Labs, "labs", || self.labs(labs(), &scope.labs)),
        );
        let mut browser_failed = false;
        // Run only two things at once: a virtual machine keeps one processor busy, and the
        // timing-sensitive tests need a second one.
        side_by_side(
            || self.vms(Part::OldestKernel, "Linux 6.1", vm::oldest_kernel),
            || {
                self.units("unit and namespace tests", &programs, &mut failures);
                if has_page_tools && scope.checks_page(Part::Units) {
                    report.part(dashboard::BROWSER_TEST, || {
                        if let Err(error) = dashboard::browser_test(&binaries) {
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
            report.part("second tries", || self.retry(&failures));
        }
        if browser_failed {
            report.part("second try of the dashboard", || {
                dashboard::browser_test(&binaries)?;
                report.notes().unstable.push(dashboard::BROWSER_TEST.to_owned());
                Ok(())
            });
        }
        self.part(Part::LongLabs, "long labs", || {
            self.labs(labs(), &[LONG_PLANS.to_owned()].into())
        });
        self.long_parts();
        Some(())
    }

    /// Runs `work` and records its result, if this test run includes `part`.
    fn part<T>(&self, part: Part, name: &str, work: impl FnOnce() -> Result<T>) -> Option<T> {
        self.scope.has(part).then(|| self.report.part(name, work))?
    }

    fn set_up(&self) -> Result<()> {
        setup::install_all()?;
        images::make()?;
        if self.scope.has(Part::LongLabs) {
            setup::install_wireguard()?;
            setup::install_discovery()?;
        }
        if self.scope.has_clients() {
            clients::set_up()?;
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
        (browser || self.scope.checks_page(Part::Lints))
            && self.report.part("set-up for the dashboard", || dashboard::set_up(browser)).is_some()
    }

    /// Fails unless some test's name contains the filter. Tests that run only in virtual machines
    /// count too.
    fn some_test(&self, labs: &Command) -> Result<()> {
        let filter = self.scope.filter.as_deref().unwrap_or_default();
        let programs = programs::build(&self.scope.packages)?;
        let mut listed = Vec::new();
        let labs = Command::new(labs.get_program());
        for mut program in programs.iter().map(Program::command).chain([labs]) {
            listed.extend(program.args([filter, "--list"]).output()?.stdout);
        }
        println!("{} of them", count(&String::from_utf8_lossy(&listed), filter)?);
        Ok(())
    }

    /// Runs the lab cases whose name contains one of `filters`. Without filters, it runs all cases
    /// except the slow `long-*` plans.
    fn labs(&self, mut labs: Command, filters: &BTreeSet<String>) -> Result<()> {
        if self.scope.filter.is_none() {
            let listed = Command::new(labs.get_program()).arg("--list").args(filters).output()?;
            let listed = String::from_utf8_lossy(&listed.stdout);
            filters.iter().try_for_each(|part| count(&listed, part).map(drop))?;
        }
        let notes = path::absolute("target/lab-notes")?;
        let _ = fs::remove_file(&notes);
        labs.args(filters).env(NOTES, &notes).envs(self.report.timeline.environment());
        visible(&mut labs).and(self.report.notes().take(&notes))
    }

    /// Runs the work that does not depend on timing: lints, test builds, and tests that read no
    /// clock. It uses idle priority, so that it does not disturb the labs. Returns the test
    /// programs that remain to be run, and those that failed.
    fn at_idle_priority(&self, has_page_tools: bool) -> (Vec<Program>, Vec<Failure>) {
        if let Err(error) = lower_priority() {
            println!("the builds keep their priority beside the labs: {error:#}");
        }
        let packages = &self.scope.packages;
        self.part(Part::Lints, "format", || visible(&mut cargo(&["fmt", "--all", "--check"])));
        let programs = self.part(Part::Units, "build of tests", || programs::build(packages));
        self.part(Part::Lints, "clippy", || {
            let mut clippy = cargo(&["clippy", "--all-targets", "--quiet"]);
            visible(clippy.args(packages.arguments()).args(["--", "-D", "warnings"]))
        });
        if has_page_tools && self.scope.checks_page(Part::Lints) {
            self.report.part("tsc and eslint", dashboard::lint);
        }
        if self.scope.lints_clients() {
            self.report.part("lints of the clients' tests", clients::lint);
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
        self.report.part(name, || {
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
        let mut notes = Notes::default();
        self.part(part, name, || work(&mut notes));
        self.report.notes().unstable.extend(notes.unstable);
    }

    /// Runs the parts that `--all` adds, one at a time, since each keeps two processors busy.
    fn long_parts(&self) {
        self.vms(Part::Kernels, "other kernels", |notes| match self.scope.filter.as_deref() {
            None => vm::other_kernels(notes),
            filter => vm::run(filter, notes).map(drop),
        });
        self.vms(Part::Ipvs, "IPVS clusters", vm::ipvs_clusters);
        self.part(Part::Fuzz, "fuzzers", || fuzz::build()?.run(None, FUZZING));
        self.part(Part::Packages, "packages", || package::run(Architecture::HOST, true));
        self.part(Part::Arm64, "arm64", vm::arm64::run);
        self.part(Part::Deny, "cargo deny", || {
            // Skip the check for security advisories. Their database changes on its own, so the
            // check could fail without any change in this repository.
            visible(
                Command::new(setup::cargo_deny()?).args(["check", "bans", "licenses", "sources"]),
            )
        });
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

/// Builds the lab test and the programs that it runs. Returns the test's path and the programs'
/// directory.
pub(crate) fn lab_programs() -> Result<(PathBuf, PathBuf)> {
    let binaries = ["--bin", "meshd", "--bin", "meshctl", "--bin", "mesh-cni"];
    visible(cargo(&["build", "--workspace", "--test", LAB_TEST]).args(binaries))?;
    let lab = executables(LAB_TEST)?.pop().context("the labs' test is not built")?;
    // The test is target/debug/deps/lab-…, so the programs are two levels up.
    let lab = fs::canonicalize(lab)?;
    let built = lab.ancestors().nth(2).context("the labs' test is not in a target directory")?;
    Ok((lab.clone(), built.to_owned()))
}

/// Counts the matching tests in the output of `--list`. Zero is an error, because an empty run
/// would pass.
fn count(listed: &str, filter: &str) -> Result<usize> {
    // Apply the filter again, because an executable with a custom test harness may ignore it and
    // list all its tests.
    let names = listed.lines().filter_map(|line| line.strip_suffix(": test"));
    let tests = names.filter(|name| name.contains(filter)).count();
    ensure!(tests > 0, "no test's name contains {filter:?}: not of units, labs or other kernels");
    Ok(tests)
}

#[cfg(test)]
mod tests {
    use super::count;

    #[test]
    fn a_run_of_no_test_fails() {
        assert_eq!(count("a::b: test\nlab/c/d: test\n\n2 tests, 0 benchmarks\n", "b").unwrap(), 2);
        let none = count("other: test\n0 tests, 0 benchmarks\n", "typo").unwrap_err().to_string();
        assert!(none.contains("no test's name contains \"typo\""), "{none}");
    }
}
