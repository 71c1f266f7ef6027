//! Builds and runs the program that has the lab cases.

use std::{
    env, fs,
    path::{self, PathBuf},
    process::{self, Command},
};

use anyhow::Result;
use xtask::{notes::NOTES, release::Release};

use super::{clients, npm, programs::lab_programs, report::Report, scope::Scope};
use crate::{
    released, setup,
    shell::{PROGRAMS, visible},
    test_names::listed,
    vm,
};

/// A pattern that the name of every lab case contains. Without a pattern, the lab test leaves the
/// long plans out.
const ALL_CASES: &str = "/";

/// The releases whose programs the cases with these prefixes run.
const RELEASES: [(&str, &[Release]); 4] = [
    ("upgrade/", &[Release::LAST]),
    ("long-upgrade/", &[Release::V0_4, Release::LAST]),
    ("long-old-upgrade/", &[Release::V0_1, Release::V0_4]),
    ("long-clients/newest", &[Release::V0_4]),
];

/// The lab test, and the programs that its nodes run.
pub(super) struct Labs {
    test: PathBuf,
    pub(super) binaries: PathBuf,
    /// All cases as `PLAN/GROUP/CASE`, including those for virtual machines.
    pub(super) cases: Vec<String>,
}

impl Labs {
    pub(super) fn build(scope: &Scope) -> Result<Self> {
        let (test, built) = lab_programs()?;
        let binaries = scope.against.map_or(Ok(built), released::provide)?;
        let cases = listed(Command::new(&test).arg(ALL_CASES))?;
        Ok(Self { test, binaries, cases })
    }

    /// The cases that need no virtual machine.
    pub(super) fn on_host(&self) -> impl Iterator<Item = &str> {
        self.cases.iter().map(String::as_str).filter(|case| !vm::is_needed_by(case))
    }

    pub(super) fn run(&self, cases: &[&str], scope: &Scope, report: &Report) -> Result<()> {
        // Only these plans need programs that take long to install.
        let has = |plan: &str| cases.iter().any(|case| case.starts_with(plan));
        if has("long-wireguard/") {
            setup::install_wireguard()?;
        }
        if has("long-team/") || has("long-tutorial/") {
            setup::install_discovery()?;
        }
        if has("long-images/diagnoses") {
            setup::install_peers("lb")?;
        }
        if has("long-login/") {
            npm::install("tests/login")?;
        }
        if has("long-clients/") {
            clients::set_up()?;
        }

        for (prefix, releases) in RELEASES {
            if has(prefix) {
                releases.iter().try_for_each(|release| released::provide(*release).map(drop))?;
            }
        }

        let notes = path::absolute(format!("target/lab-notes.{}", process::id()))?;
        let _ = fs::remove_file(&notes);

        let programs = self.link_programs()?;
        let mut labs = Command::new(&self.test);
        labs.current_dir("tests").arg("--exact").args(cases);
        labs.env("MESH_BIN_DIR", &programs).env(NOTES, &notes);
        // Cases find files of the repository by this variable, which would name xtask here.
        labs.env("CARGO_MANIFEST_DIR", path::absolute("tests")?);
        labs.envs(report.timeline.environment()).envs(scope.lab_variables.clone());
        // This variable lets `cargo test` skip the labs. Here it would make them pass unseen.
        labs.env_remove("MESH_TESTS_NO_LABS");
        let outcome = visible(&mut labs).and(report.notes().take(&notes));

        // A lab that is kept for inspection still needs its programs.
        if env::var_os("MESH_TESTS_KEEP").is_none() {
            let _ = fs::remove_dir_all(programs);
        }
        outcome
    }

    /// Gives the run programs of its own, so that a build meanwhile does not upgrade its nodes.
    fn link_programs(&self) -> Result<PathBuf> {
        let directory = path::absolute(format!("target/lab-programs.{}", process::id()))?;
        let _ = fs::remove_dir_all(&directory);
        fs::create_dir_all(&directory)?;

        for program in PROGRAMS {
            let built = self.binaries.join(program);
            let own = directory.join(program);

            // Release 0.1 lacks `mesh-cni`, and the cache may be on another file system.
            if built.exists() && fs::hard_link(&built, &own).is_err() {
                fs::copy(&built, &own)?;
            }
        }
        Ok(directory)
    }
}
