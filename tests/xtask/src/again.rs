//! A second try for tests that failed: one that fails again, alone, says more of mesh than one that
//! fails once among hundreds.

use std::{
    io::{self, Read as _, Write as _},
    mem,
    process::{Command, ExitStatus},
};

use anyhow::{Context as _, Result, bail, ensure};
use xtask::notes::{Notes, UNSTABLE_MAX};

use crate::shell::shown;

/// A test program that failed.
#[derive(Debug, PartialEq, Eq)]
struct Program {
    /// How `cargo test` chooses it, and the package that it is of.
    target: String,
    package: String,
    /// The tests of it that did. None: it came to no end, or does not say.
    tests: Vec<String>,
}

/// Runs tests, and those that failed once more. `cargo` gives the command for all programs.
pub(crate) fn twice(
    cargo: &dyn Fn() -> Command,
    filter: Option<&str>,
    notes: &mut Notes,
) -> Result<()> {
    let mut all = cargo();
    all.args(filter.map(|filter| ["--", filter]).into_iter().flatten());
    let command = shown(&all);
    let (status, said) = heard(all)?;
    if status.success() {
        return Ok(());
    }
    let failed = failed_programs(&said);
    let count: usize = failed.iter().map(|program| program.tests.len().max(1)).sum();
    // If none is named it was no test that failed. With too many the run is lost in any event.
    ensure!((1..=UNSTABLE_MAX).contains(&count), "{command}: {status}");
    for Program { target, package, tests } in failed {
        println!("\ntrying again: -p {package} {target} {}", tests.join(" "));
        let mut again = cargo();
        again.args(target.split(' ')).arg("--");
        if tests.is_empty() {
            again.args(filter);
        } else {
            again.args(["--test-threads=1", "--exact"]).args(&tests);
        }
        let command = shown(&again);
        let (status, said) = heard(again)?;
        // None that is not found has passed.
        if !status.success() || passed(&said) < tests.len() {
            bail!("{command}: {status}");
        }
        let name = |test: &str| format!("-p {package} {target} {test}").trim_end().to_owned();
        match &tests[..] {
            [] => notes.unstable.push(name("")),
            tests => notes.unstable.extend(tests.iter().map(|test| name(test))),
        }
    }
    Ok(())
}

/// Runs a command whose output the user sees, and gives that too.
fn heard(mut command: Command) -> Result<(ExitStatus, String)> {
    let (mut output, both) = io::pipe()?;
    command.stdout(both.try_clone()?).stderr(both);
    let mut running = command.spawn().with_context(|| format!("run {}", shown(&command)))?;
    // It holds the pipe's other end.
    drop(command);
    let (mut said, mut part) = (Vec::new(), [0; 4096]);
    loop {
        let part = match output.read(&mut part)? {
            0 => break,
            len => &part[..len],
        };
        // Not written to the stream itself: tests of this would be heard by a run of them.
        print!("{}", String::from_utf8_lossy(part));
        io::stdout().flush()?;
        said.extend_from_slice(part);
    }
    Ok((running.wait()?, String::from_utf8_lossy(&said).into_owned()))
}

/// Who failed, from what `cargo test` said: a program names its tests after the last `failures:`,
/// and cargo the program after that.
fn failed_programs(said: &str) -> Vec<Program> {
    let (mut failed, mut tests, mut named) = (Vec::new(), Vec::new(), Vec::new());
    for line in said.lines() {
        if line == "failures:" {
            tests.clear();
        } else if let Some(test) = line.strip_prefix("    ") {
            tests.push(test.to_owned());
        } else if let Some(result) = line.strip_prefix("test result: ") {
            named = if result.starts_with("FAILED") { mem::take(&mut tests) } else { Vec::new() };
        } else if let Some((_, program)) = line.split_once("failed, to rerun pass `-p ")
            && let Some((package, target)) = program.trim_end_matches('`').split_once(' ')
        {
            let (package, target) = (package.to_owned(), target.to_owned());
            let tests = mem::take(&mut named);
            // The names of tests of the documentation have spaces, which rustdoc does not take.
            let tests = if target == "--doc" { Vec::new() } else { tests };
            failed.push(Program { target, package, tests });
        }
    }
    failed
}

/// How many tests passed.
fn passed(said: &str) -> usize {
    let results = said.lines().filter_map(|line| line.strip_prefix("test result: ok. "));
    results.filter_map(|rest| rest.split(' ').next()?.parse::<usize>().ok()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What cargo says of tests that failed, and of a program that died.
    const SAID: &str = "
running 3 tests
. 1/3
b::one --- FAILED

failures:

---- b::one stdout ----
    printed

failures:
    b::one
    b::two

test result: FAILED. 1 passed; 2 failed; 0 ignored; 0 measured; 0 filtered out

error: test failed, to rerun pass `-p mesh-b --lib`

running 1 test
    printed
.
test result: ok. 1 passed; 0 failed; 0 ignored; 0 measured; 0 filtered out

error: test failed, to rerun pass `-p mesh-c --test own`
error: 2 targets failed:
    `-p mesh-b --lib`
    `-p mesh-c --test own`
";

    #[test]
    fn tests_that_failed_are_known() {
        let program = |package: &str, target: &str, tests: &[&str]| Program {
            target: target.to_owned(),
            package: package.to_owned(),
            tests: tests.iter().map(|&test| test.to_owned()).collect(),
        };
        let both = ["b::one", "b::two"];
        let failed = [program("mesh-b", "--lib", &both), program("mesh-c", "--test own", &[])];
        assert_eq!(failed_programs(SAID), failed);
        assert_eq!(failed_programs("error: could not compile `mesh-b`"), []);
        assert_eq!(passed(SAID), 1);
    }

    /// What comes of it if cargo says `first`, and `then` of each second try.
    fn tried(first: &str, then: &str) -> Option<Vec<String>> {
        const SCRIPT: &str = "[ $# = 2 ] && echo \"$1\" && exit 101
            echo \"$2\"; ! echo \"$2\" | grep -q FAILED";
        let cargo = || {
            let mut cargo = Command::new("sh");
            cargo.args(["-c", SCRIPT, "cargo", first, then]);
            cargo
        };
        let mut notes = Notes::default();
        twice(&cargo, None, &mut notes).ok().map(|()| notes.unstable)
    }

    #[test]
    fn what_passes_alone_is_unstable() {
        let unstable = ["-p mesh-b --lib b::one", "-p mesh-b --lib b::two", "-p mesh-c --test own"];
        let passed = "test result: ok. 2 passed; 0 failed";
        assert_eq!(tried(SAID, passed), Some(unstable.map(str::to_owned).to_vec()));
        assert_eq!(tried(SAID, "test result: FAILED. 1 passed; 1 failed"), None);
        assert_eq!(tried(SAID, "test result: ok. 1 passed; 0 failed"), None, "one was not found");
        let many = SAID.replace("    b::two", "    b::two\n    b::three");
        assert_eq!(tried(&many, passed), None);
        assert_eq!(tried("error: could not compile `mesh-b`", passed), None);
    }
}
