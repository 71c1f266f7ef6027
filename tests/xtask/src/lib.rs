//! Code that `cargo xtask` shares with the tests that it runs, such as calling cargo from a program
//! that cargo started, and listing flaky and skipped tests at the end of a run.

use std::{env, path::Path, process::Command};

use anyhow::{Context as _, Result};

pub mod cache;
pub mod cost;
pub mod covers;
pub mod deadline;
pub mod groups;
pub mod notes;
pub mod release;
pub mod timeline;
pub mod user;

/// The environment variable that is set for tests that run in a virtual machine.
pub const IN_VM: &str = "MESH_TEST_VM";

/// The environment variable that marks the processes of a test run, which end with it.
pub const RUN_ID: &str = "MESH_TESTS_RUN";

/// The name prefix of the lab plans that the standard run leaves out.
pub const LONG_PLANS: &str = "long-";

/// Prefixes of the environment variables that cargo sets to describe the running program's package.
/// Users never set them, so they are safe to remove.
const ABOUT_A_PACKAGE: &[&str] = &[
    "CARGO_BIN_",
    "CARGO_CRATE_NAME",
    "CARGO_MANIFEST_",
    "CARGO_PKG_",
    "CARGO_PRIMARY_PACKAGE",
    "CARGO_TARGET_TMPDIR",
];

/// The root of the repository.
#[must_use]
pub fn root() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."))
}

/// The directory in which cargo puts the programs that it builds together with a test.
///
/// # Errors
/// When `test` is not `target/PROFILE/build/PACKAGE/HASH/out/NAME`.
pub fn programs_beside(test: &Path) -> Result<&Path> {
    let build = test.ancestors().nth(4).filter(|dir| dir.ends_with("build"));

    build
        .and_then(Path::parent)
        .with_context(|| format!("{} is not in cargo's target directory", test.display()))
}

/// The lines of a text that are neither blank nor a comment, with their numbers.
fn content_lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let lines = (1..).zip(text.trim_start_matches('\u{feff}').lines());
    lines.filter(|(_, line)| !line.trim().is_empty() && !line.trim().starts_with('#'))
}

/// Returns a command for the cargo that started this program, without the variables that describe
/// this program's package. Some dependencies' build scripts rerun whenever those variables change,
/// which would recompile everything that depends on them. It runs as the [`user`].
#[must_use]
pub fn cargo(args: &[&str]) -> Command {
    let mut cargo = user::command(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo.args(args).env_remove("CARGO");
    for (name, _) in env::vars_os() {
        if ABOUT_A_PACKAGE.iter().any(|begin| name.to_string_lossy().starts_with(begin)) {
            cargo.env_remove(name);
        }
    }
    cargo
}

#[cfg(test)]
mod tests {
    use super::cargo;

    #[test]
    fn cargo_inherits_no_package_variables() {
        // Make sure that cargo has set its package variables for this test. Otherwise there would
        // be nothing to remove.
        assert!(std::env::var_os("CARGO_MANIFEST_DIR").is_some());
        let cargo = cargo(&["build"]);
        let removed: Vec<_> = cargo.get_envs().filter(|(_, value)| value.is_none()).collect();
        for name in ["CARGO", "CARGO_MANIFEST_DIR", "CARGO_PKG_VERSION"] {
            assert!(removed.iter().any(|(removed, _)| *removed == name), "{name} is passed on");
        }
        for user in ["CARGO_HOME", "CARGO_TARGET_DIR", "CARGO_INCREMENTAL", "PATH"] {
            assert!(removed.iter().all(|(removed, _)| *removed != user), "{user} is lost");
        }
    }
}
