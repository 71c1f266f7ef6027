//! Runs each unit and integration test in a process of its own. So each has its own deadline and
//! CPU time, and a slow test holds up no other program's.

use std::{
    fs,
    io::{Read as _, Seek as _},
    process::{Command, Stdio},
    thread,
    time::Duration,
};

use anyhow::{Context as _, Result, anyhow, ensure};
use nix::{
    mount::{MsFlags, mount},
    sched::{CloneFlags, unshare},
    sys::memfd::{MFdFlags, memfd_create},
};
use parking_lot::Mutex;
use xtask::{cost, deadline, timeline::Kind};

use super::{processes, programs::Program, report::Report};
use crate::test_names::{listed, listing, names_in};

/// A test that runs longer than this is considered hung.
const TIMEOUT: Duration = Duration::from_mins(15);

/// How often a long list of tests reports its progress.
const PROGRESS_TESTS: usize = 200;

/// One test, or a whole program that has a harness of its own.
#[derive(Debug)]
pub(super) struct Unit {
    /// `units/PACKAGE/TARGET/MODULE/TEST`.
    pub(super) name: String,
    pub(super) program: Program,
    harness: Harness,
}

#[derive(Debug)]
enum Harness {
    Standard {
        test: String,
    },
    /// The program's tests share state, such as a check for leaks, and so run in one process.
    Custom {
        tests: Vec<String>,
    },
}

/// How a test has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Passed,
    Failed,
    /// It hung or could not start.
    Broken,
}

/// Lists the tests of these programs, without those that run only on request.
pub(super) fn list(programs: &[Program]) -> Result<Vec<Unit>> {
    let mut units = Vec::new();
    for program in programs {
        let text = listing(&mut program.command())?;
        let mut add = |name, harness| units.push(Unit { name, program: program.clone(), harness });

        // Only the standard harness ends its list with a count of tests and benchmarks.
        if !text.trim_end().ends_with(" benchmarks") {
            add(program.group(), Harness::Custom { tests: names_in(&text) });
            continue;
        }

        let ignored = listed(program.command().arg("--ignored"))?;
        for test in names_in(&text).into_iter().filter(|test| !ignored.contains(test)) {
            let name = format!("{}/{}", program.group(), test.replace("::", "/"));
            add(name, Harness::Standard { test });
        }
    }
    Ok(units)
}

/// Runs tests on all cores, and returns those that did not pass.
pub(super) fn run<'a>(
    units: &[&'a Unit],
    filter: Option<&str>,
    report: &Report,
) -> Vec<(&'a Unit, Outcome)> {
    let queue = Mutex::new((1..).zip(units));
    let next = || queue.lock().next();
    let failures = Mutex::new(Vec::new());
    let work = || {
        while let Some((number, unit)) = next() {
            if number % PROGRESS_TESTS == 0 {
                println!("test {number} of {}: {}", units.len(), unit.program.group());
            }

            let outcome = unit.run(filter, report);
            if outcome != Outcome::Passed {
                failures.lock().push((*unit, outcome));
            }
        }
    };

    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(work);
        }
    });

    let failures = failures.into_inner();
    println!("units: {} passed, {} failed", units.len() - failures.len(), failures.len());
    failures
}

impl Unit {
    /// The names under which the table of groups counts its tests. Those of a custom harness are
    /// only numbered, since they cannot be chosen one by one.
    pub(super) fn tests(&self) -> Vec<String> {
        match &self.harness {
            Harness::Standard { .. } => vec![self.name.clone()],
            Harness::Custom { tests } => {
                (1..=tests.len().max(1)).map(|number| format!("{}/#{number}", self.name)).collect()
            }
        }
    }

    /// Whether the name by which `cargo test` knows the test contains `filter`.
    pub(super) fn matches(&self, filter: &str) -> bool {
        match &self.harness {
            Harness::Standard { test } => test.contains(filter),
            Harness::Custom { tests } => tests.iter().any(|test| test.contains(filter)),
        }
    }

    /// Runs the test, and prints its output unless it passes.
    pub(super) fn run(&self, filter: Option<&str>, report: &Report) -> Outcome {
        let mut command = self.program.command();
        match &self.harness {
            Harness::Standard { test } => command.args(["--exact", "--show-output", test]),
            Harness::Custom { .. } => command.args(filter),
        };

        let _span = report.timeline.begin(Kind::Case, &self.name);
        let result = with_private_mounts(|| {
            let (ended, cost) =
                cost::measure(cost::children_of_thread, || execute(command, TIMEOUT));
            Ok((ended?, cost))
        });

        match result {
            Ok((ended, cost)) if self.harness.has_passed(&ended) => {
                if let Some(reason) = ended.reason_to_skip() {
                    report.notes().skipped.push(format!("{}: {reason}", self.name));
                }

                let mut unassigned = cost.side_by_side();
                for test in self.tests() {
                    report.timeline.pass(&test, std::mem::take(&mut unassigned));
                }
                Outcome::Passed
            }
            Ok((ended, _)) => {
                println!("test {} ... FAILED\n{}", self.name, ended.output);
                Outcome::Failed
            }
            Err(error) => {
                println!("test {} ... FAILED: {error:#}", self.name);
                Outcome::Broken
            }
        }
    }
}

impl Harness {
    fn has_passed(&self, ended: &Ended) -> bool {
        match self {
            // The standard harness also succeeds if it has found no test of that name.
            Self::Standard { .. } => ended.is_success && ended.output.contains("ok. 1 passed"),
            Self::Custom { .. } => ended.is_success,
        }
    }
}

/// Runs `work` on a thread with its own directories for network namespaces and BPF pins. What a
/// test puts there ends with the test's processes, even if they are killed.
fn with_private_mounts<T: Send>(work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    const NONE: Option<&str> = None;

    let inside = || {
        unshare(CloneFlags::CLONE_NEWNS).context("make a mount namespace")?;
        mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_PRIVATE, NONE)
            .context("make the mounts private")?;

        for (kind, path) in [("tmpfs", "/run/netns"), ("bpf", "/sys/fs/bpf")] {
            fs::create_dir_all(path).with_context(|| format!("create {path}"))?;
            mount(Some(kind), path, Some(kind), MsFlags::empty(), NONE)
                .with_context(|| format!("mount {path}"))?;
        }
        work()
    };

    let joined = thread::scope(|scope| scope.spawn(inside).join());
    joined.unwrap_or_else(|_| Err(anyhow!("the thread that runs the test has panicked")))
}

#[derive(Debug)]
struct Ended {
    is_success: bool,
    output: String,
}

impl Ended {
    /// A test that this machine cannot run passes, but prints a line that begins with `skipped`.
    fn reason_to_skip(&self) -> Option<&str> {
        let rest = self.output.lines().find_map(|line| line.strip_prefix("skipped"))?;
        Some(rest.strip_prefix([':', ','])?.trim())
    }
}

/// Runs a command to its end. At the timeout it is killed with its children, which is an error.
fn execute(mut command: Command, timeout: Duration) -> Result<Ended> {
    // Output goes to a file, because a daemon left behind by a failed test would keep a pipe open.
    let mut log = fs::File::from(memfd_create("output", MFdFlags::MFD_CLOEXEC)?);
    command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log.try_clone()?);
    let mut child = command.spawn().context("start the test")?;

    let id = child.id();
    let kill = || {
        let descendants = processes::descendants(id);
        processes::kill(descendants.iter().map(|process| process.id).chain([id]));
    };
    let (status, is_late) = deadline::within(timeout, kill, || cost::wait(&mut child));

    let mut bytes = Vec::new();
    log.rewind()?;
    log.read_to_end(&mut bytes)?;
    let output = String::from_utf8_lossy(&bytes).into_owned();

    ensure!(!is_late, "it was killed after {} s. It printed:\n{output}", timeout.as_secs());
    Ok(Ended { is_success: status?.success(), output })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use anyhow::bail;

    use super::*;
    use crate::shell::{eventually, output};

    #[test]
    fn a_test_that_hangs_is_killed_with_its_children() {
        let mut command = Command::new("sh");
        command.args(["-c", "sleep 3600 & echo $!; wait"]);

        let error = execute(command, Duration::from_secs(2)).unwrap_err().to_string();
        let (first, child) = error.trim().split_once('\n').unwrap();
        assert_eq!(first, "it was killed after 2 s. It printed:");

        // The killed child may stay in `/proc` as a zombie, whose `exe` link cannot be read.
        let executable = Path::new("/proc").join(child).join("exe");
        let ended = || executable.read_link().map_or(Ok(()), |_| bail!("it still runs"));
        eventually(Duration::from_secs(20), ended).unwrap();
    }

    #[test]
    fn a_test_passes_only_if_it_has_run() {
        let has_passed = |is_success, count: u32| {
            let ended = Ended { is_success, output: format!("test result: ok. {count} passed") };
            Harness::Standard { test: "a".to_owned() }.has_passed(&ended)
        };
        assert!(has_passed(true, 1));
        assert!(!has_passed(true, 0));
        assert!(!has_passed(false, 1));
    }

    #[test]
    fn a_test_that_skips_itself_is_noticed() {
        let ended = |output: &str| Ended { is_success: true, output: output.to_owned() };
        assert_eq!(ended("-- a --\nskipped: no SCTP\n").reason_to_skip(), Some("no SCTP"));
        assert_eq!(ended("test skipped::a ... ok").reason_to_skip(), None);
    }

    #[test]
    fn a_namespace_that_a_test_leaves_ends_with_it() {
        with_private_mounts(|| output("ip", &["netns", "add", "mesh-left-behind"])).unwrap();
        assert!(!Path::new("/run/netns/mesh-left-behind").exists());
    }
}
