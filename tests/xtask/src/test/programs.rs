//! Builds the executables of unit and integration tests. They are started without cargo, which
//! would wait for the lock held by concurrent builds.

use std::{
    collections::BTreeSet,
    fmt, fs, io,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use xtask::{cargo, cost};

use crate::shell::{PROGRAMS, command_line, executables, visible};

/// Packages that read no clock, so their tests pass however long they wait for a processor.
pub(super) const PURE: &[&str] = &[
    "mesh-api",
    "mesh-control",
    "mesh-dataplane",
    "mesh-diagnosis",
    "mesh-ebpf-core",
    "mesh-esp",
    "mesh-fuzz",
    "mesh-gossip",
    "mesh-history",
    "mesh-net-types",
    "mesh-paths",
    "mesh-types",
];

/// A test executable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Program {
    package: String,
    /// The `cargo test` arguments that select this executable: `--lib`, `--bin NAME` or `--test
    /// NAME`.
    target: String,
    executable: PathBuf,
    /// The package's directory, in which cargo would run the executable.
    directory: PathBuf,
}

/// Builds and returns the test executables of `packages`, except the one that runs the lab cases.
pub(super) fn build(packages: &Packages) -> Result<Vec<Program>> {
    let mut build = cargo(&["test"]);
    build.args(packages.arguments());
    built_by(build)
}

/// Builds and returns the executables that a `cargo test` command would run, except the one that
/// runs the lab cases.
pub(crate) fn built_by(mut build: Command) -> Result<Vec<Program>> {
    build.args(["--quiet", "--no-run", "--message-format=json-render-diagnostics"]);
    let mut child = build.stdout(Stdio::piped()).spawn().context("run cargo")?;
    let messages = io::read_to_string(child.stdout.take().context("cargo has no output")?)?;
    let status = cost::wait(&mut child)?;
    ensure!(status.success(), "{}: {status}", command_line(&build));

    let mut programs: Vec<_> = messages.lines().filter_map(Program::of_message).collect();
    programs.retain(|program| !program.is_test(LAB_TEST));
    programs.sort_by_key(Program::to_string);
    Ok(programs)
}

impl fmt::Display for Program {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "-p {} {}", self.package, self.target)
    }
}

impl Program {
    /// Parses one of cargo's JSON messages. Returns `None` unless it reports a built test
    /// executable.
    fn of_message(line: &str) -> Option<Self> {
        let message: Value = serde_json::from_str(line).ok()?;
        message["profile"]["test"].as_bool().filter(|test| *test)?;
        let manifest = PathBuf::from(message["manifest_path"].as_str()?);
        let directory = manifest.parent()?.to_owned();
        // The id ends in `#NAME@VERSION`, or in `#VERSION` if the package is named like its
        // directory.
        let (_, id) = message["package_id"].as_str()?.rsplit_once('#')?;
        let package = id.split_once('@').map(|(name, _)| name);
        let package = package.or(directory.file_name()?.to_str())?.to_owned();
        let target = match message["target"]["kind"][0].as_str()? {
            "lib" => "--lib".to_owned(),
            kind => format!("--{kind} {}", message["target"]["name"].as_str()?),
        };
        let executable = message["executable"].as_str()?.into();
        Some(Self { package, target, executable, directory })
    }

    pub(crate) fn package(&self) -> &str {
        &self.package
    }

    /// Whether this is the integration test of that name.
    pub(crate) fn is_test(&self, name: &str) -> bool {
        self.target.strip_prefix("--test ") == Some(name)
    }

    /// Whether it has the unit tests of its package's library.
    pub(crate) fn is_library(&self) -> bool {
        self.target == "--lib"
    }

    pub(crate) fn executable(&self) -> &Path {
        &self.executable
    }

    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Whether its package reads no clock, so that its tests can run at idle priority.
    pub(super) fn is_pure(&self) -> bool {
        PURE.contains(&self.package.as_str())
    }

    /// Returns a command that starts the test executable as cargo would, in its package's
    /// directory.
    pub(super) fn command(&self) -> Command {
        let mut command = Command::new(&self.executable);
        command.current_dir(&self.directory).env("CARGO_MANIFEST_DIR", &self.directory);
        command.env("CARGO_PKG_VERSION", env!("CARGO_PKG_VERSION"));
        command
    }

    /// Its name in `tests/needs.txt`: the package, and the executable without its hash.
    pub(super) fn name(&self) -> String {
        let file = self.executable.file_name().unwrap_or_default().to_string_lossy();
        format!("{}/{}", self.package, file.split('-').next().unwrap_or_default())
    }

    /// The name of its group of tests, such as `units/meshd/lib`.
    pub(super) fn group(&self) -> String {
        let target = self.target.trim_start_matches("--test ").trim_start_matches('-');
        format!("units/{}/{}", self.package, target.replace(' ', "-"))
    }
}

/// The integration test that runs labs.
const LAB_TEST: &str = "lab";

/// Builds the lab test and the programs that it runs. Returns the test's path and the programs'
/// directory.
pub(crate) fn lab_programs() -> Result<(PathBuf, PathBuf)> {
    let binaries = PROGRAMS.into_iter().flat_map(|program| ["--bin", program]);
    visible(cargo(&["build", "--workspace", "--test", LAB_TEST]).args(binaries))?;
    let lab = executables(LAB_TEST)?.pop().context("the labs' test is not built")?;
    let lab = fs::canonicalize(lab)?;
    let built = xtask::programs_beside(&lab)?.to_owned();
    Ok((lab, built))
}

/// The packages that are linted and tested.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Packages {
    All,
    Named(BTreeSet<String>),
}

impl Packages {
    /// The cargo arguments that select these packages. `mesh-features` is added so that
    /// dependencies keep the features that they have in a build of the whole workspace.
    pub(super) fn arguments(&self) -> Vec<&str> {
        let Self::Named(names) = self else { return vec!["--workspace"] };
        let names = names.iter().map(String::as_str).chain(["mesh-features"]);
        names.flat_map(|name| ["--package", name]).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_are_read_from_cargos_messages() {
        let message = |id: &str, kind: &str, test: bool| {
            let message = serde_json::json!({
                "package_id": id, "manifest_path": "/x/meshd/Cargo.toml", "executable": "/x/e",
                "target": { "kind": [kind], "name": "config" }, "profile": { "test": test },
            });
            Program::of_message(&message.to_string()).map(|program| program.to_string())
        };
        assert_eq!(message("path+x#0.1.0", "test", true).unwrap(), "-p meshd --test config");
        assert_eq!(message("path+x#mesh-dns@0.1.0", "lib", true).unwrap(), "-p mesh-dns --lib");
        assert_eq!(message("path+x#0.1.0", "bin", false), None);
    }
}
