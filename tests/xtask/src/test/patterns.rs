//! Checks that every pattern by which this program selects or skips tests still matches one. A
//! renamed test would otherwise drop out unnoticed, most of all from the parts that seldom run.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use xtask::LONG_PLANS;

use super::{
    changed,
    programs::{PURE, Program},
    scope::Part,
    slices::SLICES,
};
use crate::{fuzz, nightly, shell::command_line, vm};

/// A pattern that the name of every lab case contains. Without a pattern, the lab test leaves the
/// long plans out.
pub(super) const ALL_CASES: &str = "/";

/// Returns the names that a test executable lists.
pub(crate) fn listed(program: &mut Command) -> Result<Vec<String>> {
    let output = program.arg("--list").output().context("list tests")?;
    ensure!(output.status.success(), "{}: {}", command_line(program), output.status);
    let text = String::from_utf8_lossy(&output.stdout);
    Ok(text.lines().filter_map(|line| line.strip_suffix(": test")).map(str::to_owned).collect())
}

/// Fails unless each pattern is a part of some name. `what` says what the names belong to.
pub(crate) fn each_matches(
    patterns: impl IntoIterator<Item = impl AsRef<str>>,
    names: &[String],
    what: &str,
) -> Result<()> {
    let patterns = patterns.into_iter().map(|pattern| pattern.as_ref().to_owned());
    let idle: Vec<_> = patterns.filter(|it| !names.iter().any(|name| name.contains(it))).collect();
    ensure!(idle.is_empty(), "no name of a {what} contains {idle:?}");
    Ok(())
}

/// Checks all tables of patterns against the test executables of the whole workspace.
pub(super) fn check(programs: &[Program], cases: &[String]) -> Result<()> {
    let tests_of = |wanted: &dyn Fn(&Program) -> bool| {
        let chosen = programs.iter().filter(|program| wanted(program));
        let names = chosen.map(|program| listed(&mut program.command()));
        names.collect::<Result<Vec<_>>>().map(|names| names.concat())
    };
    let sliced = |part| SLICES.iter().filter(move |it| it.part == part).flat_map(|it| it.patterns);

    let kernel = [vm::ESSENTIAL, vm::THOROUGH, vm::arm64::KERNEL_TESTS].concat();
    let kernel = kernel.into_iter().chain([vm::COSTS, fuzz::PROGRAMS_TEST]);
    each_matches(kernel, &tests_of(&|it| it.is_test(vm::KERNEL_TEST))?, "kernel test")?;
    each_matches(vm::arm64::SKIPPED, &tests_of(&vm::arm64::runs)?, "unit test")?;
    each_matches(nightly::filters(), &tests_of(&|_| true)?, "simulation")?;
    let packages: Vec<_> = programs.iter().map(|program| program.package().to_owned()).collect();
    each_matches(PURE, &packages, "package with tests")?;

    let labs = sliced(Part::LongLabs).chain(sliced(Part::Ipvs)).chain(vm::IPVS_ESSENTIAL);
    each_matches(labs.chain(changed::lab_patterns()), cases, "lab case")?;
    let forgotten = cases.iter().filter(|case| case.starts_with(LONG_PLANS));
    let mut forgotten = forgotten.filter(|it| !sliced(Part::LongLabs).any(|s| it.contains(s)));
    let case = forgotten.next().map_or("", String::as_str);
    ensure!(case.is_empty(), "{case} never gets its turn: add its plan to `SLICES` in slices.rs");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::each_matches;

    #[test]
    fn one_pattern_without_a_test_is_an_error() {
        let names = ["a::b".to_owned(), "lab/c/d".to_owned()];
        each_matches(["b", "/c/"], &names, "test").unwrap();
        let error = each_matches(["b", "typo"], &names, "test").unwrap_err();
        assert_eq!(error.to_string(), "no name of a test contains [\"typo\"]");
    }
}
