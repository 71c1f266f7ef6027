//! Checks that every pattern by which this program selects or skips tests still matches one. A
//! renamed test would otherwise drop out unnoticed, most of all from the parts that seldom run.

use anyhow::{Result, ensure};
use xtask::LONG_PLANS;

use super::{
    changed,
    programs::{PURE, Program},
    scope::Part,
    slices::SLICES,
};
use crate::{
    fuzz, nightly,
    test_names::{each_matches, listed},
    vm,
};

/// A pattern that the name of every lab case contains. Without a pattern, the lab test leaves the
/// long plans out.
pub(super) const ALL_CASES: &str = "/";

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
