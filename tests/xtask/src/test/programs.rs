//! Builds the executables of unit and integration tests, and runs each with a deadline. They are
//! started without cargo, which would wait for the lock held by concurrent builds.

use std::{
    collections::BTreeSet,
    fmt, fs,
    path::{Path, PathBuf},
    process::{self, Command, Stdio},
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::Value;
use xtask::{
    cargo, deadline,
    timeline::{Kind, Timeline},
};

use super::processes;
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
    "mesh-paths",
    "mesh-types",
];

/// A test program that runs longer than this is considered hung.
const TIMEOUT: Duration = Duration::from_secs(15 * 60);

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

/// A test executable that failed.
#[derive(Debug)]
pub(super) struct Failure {
    program: Program,
    /// The tests that failed. There are none if the program crashed or does not name them.
    tests: Vec<String>,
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
    let built = build.stderr(Stdio::inherit()).output().context("run cargo")?;
    ensure!(built.status.success(), "{}: {}", command_line(&build), built.status);
    let messages = String::from_utf8_lossy(&built.stdout);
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
        command
    }

    /// Runs the tests whose name contains `filter`, or all tests. Failed tests are returned, so
    /// that they can be retried. A hang is returned as an error, and is not retried.
    pub(super) fn run(&self, filter: Option<&str>, timeline: &Timeline) -> Result<Option<Failure>> {
        let _span = timeline.begin(Kind::Case, &self.to_string());
        let (passed, output) = self.execute(self.command().args(filter), TIMEOUT)?;
        if !passed {
            println!("{self}:\n{output}");
            return Ok(Some(Failure { program: self.clone(), tests: failed_tests(&output) }));
        }
        println!("{self}:\n{}", output.lines().rfind(|line| !line.is_empty()).unwrap_or_default());
        Ok(None)
    }

    /// Runs the command, and returns whether it passed and its output.
    fn execute(&self, command: &mut Command, timeout: Duration) -> Result<(bool, String)> {
        // Output goes to a file, because a daemon left behind by a failed test would keep a pipe
        // open.
        static RUNS: AtomicUsize = AtomicUsize::new(0);
        let name = format!("mesh-test-{}-{}", process::id(), RUNS.fetch_add(1, Ordering::Relaxed));
        let path = std::env::temp_dir().join(name);
        let log = fs::File::create(&path).with_context(|| format!("create {}", path.display()))?;
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let mut child = command.spawn().with_context(|| format!("start {self}"))?;
        let id = child.id();
        let kill = || {
            let descendants = processes::descendants(id);
            processes::kill(descendants.iter().map(|process| process.id).chain([id]));
        };
        let (status, late) = deadline::within(timeout, kill, || child.wait());
        let output = String::from_utf8_lossy(&fs::read(&path)?).into_owned();
        fs::remove_file(path)?;
        // The output shows which test hung: the harness names each test that has run for a minute.
        ensure!(!late, "{self} was killed after {} s. It printed:\n{output}", timeout.as_secs());
        Ok((status?.success(), output))
    }
}

impl Failure {
    /// The number of failed tests. It is 1 if the executable failed without naming a test.
    pub(super) fn count(&self) -> usize {
        self.tests.len().max(1)
    }

    /// Runs the failed tests again, one at a time. Returns their names if all pass now.
    pub(super) fn retry(&self, filter: Option<&str>) -> Result<Vec<String>> {
        let Self { program, tests } = self;
        println!("trying again: {self}");
        let mut command = program.command();
        if tests.is_empty() {
            command.args(filter);
        } else {
            command.args(["--test-threads=1", "--exact"]).args(tests);
        }
        let (passed, output) = program.execute(&mut command, TIMEOUT)?;
        println!("{output}");
        // Also count the passed tests, because the harness succeeds even if a name matches no test.
        if !passed || passed_tests(&output) < tests.len() {
            bail!("failed twice: {self}");
        }
        Ok(match &tests[..] {
            [] => vec![program.to_string()],
            tests => tests.iter().map(|test| format!("{program} {test}")).collect(),
        })
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.program)?;
        self.tests.iter().try_for_each(|test| write!(f, " {test}"))
    }
}

/// The tests that the harness lists between its last `failures:` and its result.
fn failed_tests(output: &str) -> Vec<String> {
    let list = output.rsplit_once("\nfailures:\n").map(|(_, rest)| rest);
    let list = list.and_then(|rest| rest.split_once("test result: FAILED"));
    let lines = list.into_iter().flat_map(|(list, _)| list.lines());
    lines.filter_map(|line| line.strip_prefix("    ")).map(str::to_owned).collect()
}

fn passed_tests(output: &str) -> usize {
    let results = output.lines().filter_map(|line| line.strip_prefix("test result: ok. "));
    results.filter_map(|rest| rest.split(' ').next()?.parse::<usize>().ok()).sum()
}

/// The integration test that runs labs.
const LAB_TEST: &str = "lab";

/// Builds the lab test and the programs that it runs. Returns the test's path and the programs'
/// directory.
pub(crate) fn lab_programs() -> Result<(PathBuf, PathBuf)> {
    let binaries = PROGRAMS.into_iter().flat_map(|program| ["--bin", program]);
    visible(cargo(&["build", "--workspace", "--test", LAB_TEST]).args(binaries))?;
    let lab = executables(LAB_TEST)?.pop().context("the labs' test is not built")?;
    // The test is target/debug/deps/lab-…, so the programs are two levels up.
    let lab = fs::canonicalize(lab)?;
    let built = lab.ancestors().nth(2).context("the labs' test is not in a target directory")?;
    Ok((lab.clone(), built.to_owned()))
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
    use std::path::Path;

    use super::*;

    const FAILED: &str = "running 3 tests\n\nfailures:\n\n---- b::one stdout ----\n    printed\n\n\
        failures:\n    b::one\n    b::two\n\ntest result: FAILED. 1 passed; 2 failed\n";

    fn program(executable: &str) -> Program {
        let (package, target) = ("mesh-b".to_owned(), "--lib".to_owned());
        Program { package, target, executable: executable.into(), directory: "/".into() }
    }

    #[test]
    fn failed_tests_are_named_only_by_a_program_that_finished() {
        assert_eq!(failed_tests(FAILED), ["b::one", "b::two"]);
        assert_eq!(failed_tests("\nfailures:\n    b::one\nAborted"), [""; 0]);
    }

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

    #[test]
    fn a_program_that_hangs_is_killed_with_its_children() {
        let program = program("sh");
        let mut command = program.command();
        command.args(["-c", "sleep 3600 & echo $!; wait"]);
        let error = program.execute(&mut command, Duration::from_secs(2)).unwrap_err().to_string();
        let (first, child) = error.trim().split_once('\n').unwrap();
        assert_eq!(first, "-p mesh-b --lib was killed after 2 s. It printed:");
        // The killed child may stay in `/proc` as a zombie, so check its `exe` link, which cannot
        // be read for a zombie.
        let executable = Path::new("/proc").join(child).join("exe");
        let ended = || executable.read_link().map_or(Ok(()), |_| bail!("it still runs"));
        crate::shell::eventually(Duration::from_secs(20), ended).unwrap();
    }

    #[test]
    fn a_retry_passes_only_if_every_test_ran_and_passed() {
        // Use `echo` as the test executable. It prints the test names that it is given, so one name
        // can pose as the harness's result line.
        let retry = |executable: &str, result: &str| {
            let tests = vec!["a".to_owned(), format!("\ntest result: ok. {result} passed")];
            Failure { program: program(executable), tests }.retry(None).map(|names| names.len())
        };
        assert_eq!(retry("echo", "2").unwrap(), 2);
        assert!(retry("echo", "1").is_err(), "one test was not found");
        assert!(retry("false", "2").is_err());
    }
}
