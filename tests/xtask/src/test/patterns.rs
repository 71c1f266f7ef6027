//! Checks that every pattern by which this program selects or skips tests still matches one. A
//! renamed test would otherwise drop out unnoticed, most of all from the parts that seldom run.

use std::fs;

use anyhow::{Result, ensure};

use super::programs::{PURE, Program};
use crate::{
    fuzz, nightly,
    test_names::{each_matches, listed},
    vm,
};

/// The tests that `cargo test` skips without root, or without some program.
const NEEDS: &str = "tests/needs.txt";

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

    for line in fs::read_to_string(NEEDS)?.lines().filter(|line| !line.starts_with('#')) {
        let mut words = line.split_whitespace().skip(1);
        let Some(name) = words.next() else { continue };
        let is_named = |program: &Program| program.name() == name;

        let is_found = match words.next() {
            Some(prefix) => tests_of(&is_named)?.iter().any(|test| test.starts_with(prefix)),
            None => programs.iter().any(is_named),
        };
        ensure!(is_found, "this line of {NEEDS} names no test: {line}");
    }

    each_matches(vm::IPVS_ESSENTIAL, cases, "lab case")
}
