//! Every test there is, in the order in which failures are cheapest to hear of.

use std::{
    cell::{Cell, OnceCell},
    env, fs,
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, anyhow, ensure};
use xtask::{
    cargo,
    notes::{NOTES, Notes},
};

use crate::{
    again, fuzz, images, setup,
    shell::{build_release, require_root, visible},
    vm,
};

/// The integration test that runs in other kernels too: that of mesh-linux.
const VM_TEST: &str = "kernel";

/// How parsers are fuzzed in a test run.
const FUZZED: fuzz::Plan = fuzz::Plan { each: Duration::from_secs(30), jobs: 1, idle: true };

/// Who changes something waits for a whole run: it says so where it takes longer.
const LONG: Duration = Duration::from_secs(50 * 60);

/// One part of a test run, and how it went.
struct Part {
    name: &'static str,
    took: Duration,
    result: Result<()>,
}

/// Sets up, runs everything (or what `filter` names) and sums up. A part that fails does not keep
/// the next from running. Every part takes the whole workspace: the features of dependencies follow
/// from the packages that are chosen, and each other choice builds some of them once more.
pub(crate) fn run(filter: Option<&str>, with_vms: bool) -> Result<()> {
    require_root("`cargo xtask test`")?;
    setup::install_all()?;
    images::make()?;
    if let Some(filter) = filter {
        some_test(filter)?;
    }
    let (mut parts, mut notes) = (Vec::new(), Notes::default());
    let mut part = |name, work: &dyn Fn(&mut Notes) -> Result<()>| {
        println!("\n== {name}");
        let begin = Instant::now();
        let result = work(&mut notes);
        if let Err(e) = &result {
            println!("{name}: {e:#}");
        }
        parts.push(Part { name, took: begin.elapsed(), result });
    };
    if filter.is_none() {
        part("format", &|_| visible(&mut cargo(&["fmt", "--all", "--check"])));
        part("lints", &|_| {
            visible(&mut cargo(&[
                "clippy",
                "--workspace",
                "--all-targets",
                "--quiet",
                "--",
                "-D",
                "warnings",
            ]))
        });
    }
    part("unit, property and namespace tests", &|notes| {
        let tests = || {
            let mut tests = cargo(&["test", "--workspace", "--quiet", "--no-fail-fast"]);
            tests.env("MESH_TESTS_NO_LABS", "1");
            if filter.is_none() {
                tests.env(fuzz::PROGRAMS_SECONDS, FUZZED.each.as_secs().to_string());
            }
            tests
        };
        again::twice(&tests, filter, notes)
    });
    let labs = |notes: &mut Notes| {
        let left = env::current_dir()?.join("target/lab-notes");
        let _ = fs::remove_file(&left);
        let mut tests = cargo(&["test", "--workspace", "--test", "lab"]);
        tests.args(filter.map(|filter| ["--", filter]).into_iter().flatten());
        let result = visible(tests.env(NOTES, &left));
        result.and(notes.take(&left))
    };
    if filter.is_some() {
        part("labs", &labs);
    } else {
        let fuzzers = OnceCell::new();
        part("fuzzers (built)", &|_| {
            let _ = fuzzers.set(fuzz::build()?);
            Ok(())
        });
        // Labs wait much: what they leave of the processors goes to the fuzzers.
        thread::scope(|scope| {
            let fuzzers = fuzzers.into_inner();
            let fuzzed = scope.spawn(|| fuzzers.map_or(Ok(()), |all| all.run_parsers(FUZZED)));
            part("labs", &labs);
            let fuzzed = Cell::new(Some(fuzzed));
            part("fuzzers (beside the labs)", &|_| {
                let result = fuzzed.take().map(thread::ScopedJoinHandle::join);
                result
                    .context("joined once")?
                    .map_err(|_| anyhow!("the fuzzers' thread panicked"))?
            });
        });
    }
    if with_vms {
        part("other kernels", &|notes| vm::run(VM_TEST, filter, notes).map(drop));
    }
    sum_up(&parts, &notes)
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

fn sum_up(parts: &[Part], notes: &Notes) -> Result<()> {
    println!("\n== summary");
    for Part { name, took, result } in parts {
        let mark = if result.is_ok() { "✓" } else { "✗" };
        println!("{mark} {name:<40} {:>7.1} s", took.as_secs_f64());
    }
    let total: Duration = parts.iter().map(|part| part.took).sum();
    let failed = parts.iter().filter(|part| part.result.is_err()).count();
    println!("  {:<40} {:>7.1} s", "all", total.as_secs_f64());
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
