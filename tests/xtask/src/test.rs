//! Every test there is. A whole run takes as long as its work takes the processors, so what waits
//! has something beside it that does not: set-up has the build, the labs have lints and the other
//! builds, and the unit tests have the fuzzers.

use std::{
    env, fs, panic,
    path::PathBuf,
    process::{Command, Stdio},
    sync::{Mutex, PoisonError},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use xtask::{
    cargo,
    notes::{NOTES, Notes},
};

use crate::{
    again, fuzz, images, setup,
    shell::{build_release, executables, give_way, require_root, visible},
    vm,
};

/// The integration test that runs in other kernels too: that of mesh-linux.
const VM_TEST: &str = "kernel";
/// The one that runs labs.
const LAB_TEST: &str = "lab";

/// How parsers are fuzzed in a test run. At idle priority one may wait long for a processor.
const FUZZED: fuzz::Plan =
    fuzz::Plan { each: Duration::from_secs(30), jobs: 2, slow: Duration::from_secs(180) };

/// Who changes something waits for a whole run: it says so where it takes longer.
const LONG: Duration = Duration::from_secs(50 * 60);

/// One part of a test run, and how it went.
struct Part {
    name: &'static str,
    took: Duration,
    passed: bool,
}

/// The parts of a run that have ended.
#[derive(Default)]
struct Parts(Mutex<Vec<Part>>);

impl Parts {
    /// Runs one. If it fails the next ones run all the same.
    fn run(&self, name: &'static str, work: impl FnOnce() -> Result<()>) {
        println!("\n== {name}");
        let begin = Instant::now();
        let passed = work().inspect_err(|e| println!("{name}: {e:#}")).is_ok();
        let part = Part { name, took: begin.elapsed(), passed };
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push(part);
    }
}

/// Sets up, runs everything (or what `filter` names) and sums up. Every part takes the whole
/// workspace: the features of dependencies follow from the packages that are chosen, and each other
/// choice builds some of them once more.
pub(crate) fn run(filter: Option<&str>, with_vms: bool) -> Result<()> {
    require_root("`cargo xtask test`")?;
    let begin = Instant::now();
    let (set_up, lab) = side_by_side(set_up, build_labs);
    let ((), mut lab) = (set_up?, lab?);
    let (parts, mut notes) = (Parts::default(), Notes::default());
    let mut labs = || {
        parts.run("labs", || {
            let left = env::current_dir()?.join("target/lab-notes");
            let _ = fs::remove_file(&left);
            let result = visible(lab.args(filter).env(NOTES, &left));
            result.and(notes.take(&left))
        });
    };
    let mut fuzzers = None;
    if let Some(filter) = filter {
        some_test(filter)?;
        labs();
    } else {
        fuzzers = side_by_side(|| beside_the_labs(&parts), labs).0?;
    }
    let fuzz = || {
        let Some(fuzzers) = fuzzers else { return };
        parts.run("fuzzers (beside the unit tests)", || {
            give_way()?;
            fuzzers.run_parsers(FUZZED)
        });
    };
    side_by_side(fuzz, || {
        parts.run("unit, property and namespace tests", || units(filter, &mut notes));
        if with_vms {
            parts.run("other kernels", || vm::run(VM_TEST, filter, &mut notes).map(drop));
        }
    });
    sum_up(&parts.0.into_inner().unwrap_or_else(PoisonError::into_inner), begin.elapsed(), &notes)
}

fn units(filter: Option<&str>, notes: &mut Notes) -> Result<()> {
    let tests = || {
        let mut tests = cargo(&["test", "--workspace", "--quiet", "--no-fail-fast"]);
        tests.env("MESH_TESTS_NO_LABS", "1");
        if filter.is_none() {
            tests.env(fuzz::PROGRAMS_SECONDS, FUZZED.each.as_secs().to_string());
        }
        tests
    };
    again::twice(&tests, filter, notes)
}

/// Runs the first on a thread of its own, and waits for both.
fn side_by_side<A: Send, B>(
    first: impl FnOnce() -> A + Send,
    second: impl FnOnce() -> B,
) -> (A, B) {
    thread::scope(|scope| {
        let (first, second) = (scope.spawn(first), second());
        (first.join().unwrap_or_else(|why| panic::resume_unwind(why)), second)
    })
}

fn set_up() -> Result<()> {
    setup::install_all()?;
    images::make()
}

/// Builds what labs run, and gives the command for them. That is not cargo, which would wait for
/// the builds beside it.
fn build_labs() -> Result<Command> {
    let (lab, built) = lab_programs()?;
    let mut command = Command::new(&lab);
    command.env("MESH_BIN_DIR", built).current_dir("tests");
    Ok(command)
}

/// Builds the labs' test and what it runs: its path, and the directory of these.
pub(crate) fn lab_programs() -> Result<(PathBuf, PathBuf)> {
    let binaries = ["--bin", "meshd", "--bin", "meshctl", "--bin", "mesh-cni"];
    visible(cargo(&["build", "--workspace", "--test", LAB_TEST]).args(binaries))?;
    let lab = executables(LAB_TEST)?.pop().context("the labs' test is not built")?;
    // This is target/debug/deps/lab-….
    let lab = fs::canonicalize(lab)?;
    let built = lab.ancestors().nth(2).context("the labs' test is in no target directory")?;
    Ok((lab.clone(), built.to_owned()))
}

/// What measures no time, with what the labs leave of the processors. Gives the fuzzers, unless
/// their build fails.
fn beside_the_labs(parts: &Parts) -> Result<Option<fuzz::Fuzzers>> {
    give_way()?;
    parts.run("format (beside the labs)", || visible(&mut cargo(&["fmt", "--all", "--check"])));
    parts.run("lints (beside the labs)", || {
        let mut clippy = cargo(&["clippy", "--workspace", "--all-targets", "--quiet"]);
        visible(clippy.args(["--", "-D", "warnings"]))
    });
    parts.run("build of tests (beside the labs)", || {
        visible(&mut cargo(&["test", "--workspace", "--quiet", "--no-run"]))
    });
    let mut fuzzers = None;
    parts.run("build of fuzzers (beside the labs)", || {
        fuzzers = Some(fuzz::build()?);
        Ok(())
    });
    Ok(fuzzers)
}

/// Fails unless there is a test, in any part, whose name contains `filter`. Those for other kernels
/// are among the workspace's.
fn some_test(filter: &str) -> Result<()> {
    println!("\n== tests whose name contains {filter:?}");
    let mut list = cargo(&["test", "--workspace", "--quiet", "--", filter, "--list"]);
    let listed = list.stderr(Stdio::inherit()).output().context("run cargo")?;
    ensure!(listed.status.success(), "the tests cannot be listed: {}", listed.status);
    println!("{} of them", count(&String::from_utf8_lossy(&listed.stdout), filter)?);
    Ok(())
}

/// How many tests a `--list` names. None is a failure: a run of none would pass.
fn count(listed: &str, filter: &str) -> Result<usize> {
    // A program with a harness of its own may list all its tests, whatever the filter.
    let names = listed.lines().filter_map(|line| line.strip_suffix(": test"));
    let tests = names.filter(|name| name.contains(filter)).count();
    ensure!(tests > 0, "no test's name contains {filter:?}: not of units, labs or other kernels");
    Ok(tests)
}

/// Runs what runs in virtual machines, or what `filter` names of it.
pub(crate) fn in_vms(filter: Option<&str>) -> Result<()> {
    require_root("`cargo xtask test`")?;
    setup::install(setup::ALL)?;
    let mut notes = Notes::default();
    let ran = vm::run(VM_TEST, filter, &mut notes);
    let closed = notes.close();
    ensure!(ran?, "nothing was tested");
    closed
}

fn sum_up(parts: &[Part], total: Duration, notes: &Notes) -> Result<()> {
    println!("\n== summary");
    for Part { name, took, passed } in parts {
        let mark = if *passed { "✓" } else { "✗" };
        println!("{mark} {name:<40} {:>7.1} s", took.as_secs_f64());
    }
    let failed = parts.iter().filter(|part| !part.passed).count();
    println!("  {:<40} {:>7.1} s", "all, with set-up and build", total.as_secs_f64());
    if total > LONG {
        println!("! longer than the {} minutes that a run may take", LONG.as_secs() / 60);
    }
    let closed = notes.close();
    ensure!(failed == 0, "{failed} of {} parts failed", parts.len());
    closed
}

/// Builds everything and runs one benchmark.
pub(crate) fn bench(name: &str, arguments: &[String]) -> Result<()> {
    require_root("a benchmark")?;
    setup::install(setup::ALL)?;
    let peers = if name == "stacks" { "containers" } else { name };
    setup::install_peers(peers)?;
    if peers == "containers" {
        images::make()?;
    }
    build_release()?;
    // Not by `cargo run`, which takes one package and so would build some dependencies once more.
    visible(Command::new("target/release/mesh-bench").arg(name).args(arguments))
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
