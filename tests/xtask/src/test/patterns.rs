//! Checks that every pattern by which this program selects or skips tests still matches one. A
//! renamed test would otherwise drop out unnoticed, most of all from the parts that seldom run.

use anyhow::Result;

use super::programs::{PURE, Program};
use crate::{
    fuzz, nightly,
    test_names::{each_matches, listed},
    vm,
};

/// Checks all tables of patterns against the test executables of the whole workspace.
pub(super) fn check(programs: &[Program], cases: &[String]) -> Result<()> {
    let tests_of = |wanted: &dyn Fn(&Program) -> bool| {
        let chosen = programs.iter().filter(|program| wanted(program));
        let names = chosen.map(|program| listed(&mut program.command()));
        names.collect::<Result<Vec<_>>>().map(|names| names.concat())
    };

    let kernel = [vm::VERIFIER, vm::PATHS, vm::THOROUGH, vm::arm64::KERNEL_TESTS].concat();
    let kernel = kernel.into_iter().chain([vm::COSTS, fuzz::PROGRAMS_TEST]);
    each_matches(kernel, &tests_of(&|it| it.is_test(vm::KERNEL_TEST))?, "kernel test")?;
    each_matches(vm::arm64::SKIPPED, &tests_of(&vm::arm64::runs)?, "unit test")?;
    each_matches(nightly::filters(), &tests_of(&|_| true)?, "simulation")?;
    let packages: Vec<_> = programs.iter().map(|program| program.package().to_owned()).collect();
    each_matches(PURE, &packages, "package with tests")?;

    each_matches(vm::IPVS_ESSENTIAL, cases, "lab case")
}
