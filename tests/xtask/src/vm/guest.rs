//! Runs test programs in a virtual machine, reads their results from its console, and retries the
//! tests that failed.

use std::{
    collections::VecDeque,
    path::{Path, PathBuf},
};

use anyhow::{Result, ensure};
use xtask::notes::UNSTABLE_MAX;

use super::{
    hardware::Hardware,
    kernel::Kernel,
    machine::{Clock, DEADLINE, Machine},
};

/// A machine that is booted to run tests.
pub(super) struct Guest<'a> {
    pub(super) dir: &'a Path,
    pub(super) kernel: &'a Kernel,
    pub(super) name: &'a str,
    /// The number of test programs that are expected to report a result.
    pub(super) programs: usize,
}

impl Guest<'_> {
    /// Runs all tests in the guest. If some fail, it boots a second time to rerun only those.
    ///
    /// `image` builds an initramfs that runs the named tests, or all tests for an empty list.
    /// Returns the number of tests that passed, and the names of those that needed the second try.
    pub(super) fn run(
        &self,
        image: impl Fn(&[String]) -> Result<PathBuf>,
    ) -> Result<(usize, Vec<String>)> {
        let Self { name, programs, .. } = self;
        let first = self.boot(name, &image(&[])?)?;
        if first.all_passed(*programs) {
            return Ok((first.cases, Vec::new()));
        }
        let failed = first.retryable(*programs);
        ensure!(!failed.is_empty(), self.failure(name, &first));
        println!("  {name}: trying again, alone: {}", failed.join(", "));
        let retryable = format!("{name}-again");
        let second = self.boot(&retryable, &image(failed)?)?;
        let all_passed = second.all_passed(*programs) && second.cases >= failed.len();
        ensure!(all_passed, self.failure(&retryable, &second));
        let unstable = failed.iter().map(|test| format!("{name}: {test}")).collect();
        Ok((first.cases + failed.len(), unstable))
    }

    /// Boots the guest, and shows what it prints. `name` names the log file.
    fn boot(&self, name: &str, initrd: &Path) -> Result<Console> {
        let mut console = Console::default();
        let machine = Machine {
            kernel: self.kernel,
            initrd,
            clock: Clock::Host,
            hardware: Hardware::PLAIN,
            allows_apparmor: true,
        };
        console.timed_out = machine.run(&self.log(name), DEADLINE, |line| {
            if console.line(line) {
                println!("  {name}: {line}");
            }
        })?;
        println!("  {name}: {} tests passed", console.cases);
        if !console.all_passed(self.programs) {
            console.failure_lines().iter().for_each(|line| println!("  {name}: {line}"));
        }
        Ok(console)
    }

    fn log(&self, name: &str) -> PathBuf {
        self.dir.join(format!("{name}.log"))
    }

    /// Formats the error message for a failed run.
    fn failure(&self, name: &str, Console { passed, failed, timed_out, .. }: &Console) -> String {
        let timed_out = match timed_out {
            true => format!(", ended after {} s", DEADLINE.as_secs()),
            false => String::new(),
        };
        format!(
            "{name} ({}): {passed} of {} test programs passed, failed: {failed:?}{timed_out}; the \
             guest's whole output is in {}",
            self.kernel.release,
            self.programs,
            self.log(name).display()
        )
    }
}

/// The exit status of a Rust test program in which tests failed, as opposed to a crash.
const TESTS_FAILED: &str = "101";
/// The most lines of output that are shown to explain a guest's failure.
const FAILURE_LINES_MAX: usize = 150;

/// The results parsed from a guest's console output.
#[derive(Default)]
struct Console {
    /// The number of test programs that passed. `ended` counts those that finished with failed
    /// tests.
    passed: usize,
    ended: usize,
    /// The number of tests that passed. `failed` has the names of the tests that failed.
    cases: usize,
    failed: Vec<String>,
    /// Whether the guest was killed at its deadline.
    timed_out: bool,
    /// The output of the failed tests: the lines between `failures:` and `test result:`.
    failures: Vec<String>,
    /// Whether the output is currently between `failures:` and `test result:`.
    in_failures: bool,
    /// The last lines of output, which are shown if the guest dies without reporting a failed test.
    tail: VecDeque<String>,
}

impl Console {
    /// Parses a line of output, and returns whether to show it at once.
    fn line(&mut self, line: &str) -> bool {
        if self.tail.len() == FAILURE_LINES_MAX / 5 {
            self.tail.pop_front();
        }
        self.tail.push_back(line.to_owned());
        if line.starts_with("test result:") {
            self.in_failures = false;
        } else if self.in_failures || line == "failures:" {
            self.in_failures = true;
            self.failures.push(line.to_owned());
            return false;
        }
        let result = line.split_once("VM-RESULT ").and_then(|(_, rest)| rest.rsplit_once(' '));
        match result {
            Some((_, "0")) => self.passed += 1,
            Some((_, TESTS_FAILED)) => self.ended += 1,
            None if line.starts_with("test ") || line.contains("VM-KERNEL") => {
                self.cases += usize::from(line.ends_with(" ok"));
                let test = line.strip_prefix("test ").and_then(|l| l.strip_suffix(" ... FAILED"));
                self.failed.extend(test.map(str::to_owned));
                return true;
            }
            _ => {}
        }
        false
    }

    /// Whether all `programs` test programs passed, and no test failed.
    fn all_passed(&self, programs: usize) -> bool {
        self.failed.is_empty() && self.passed == programs
    }

    /// Returns the failed tests if a retry could still make the run pass. It cannot if a test
    /// program did not finish, or if more than `UNSTABLE_MAX` tests failed.
    fn retryable(&self, programs: usize) -> &[String] {
        let all_tried = self.passed + self.ended == programs;
        if all_tried && self.failed.len() <= UNSTABLE_MAX { &self.failed } else { &[] }
    }

    /// Returns the lines that explain the failure: the failed tests' output, or the last lines if
    /// the guest died or was killed before printing that. Long output is cut at the end, because a
    /// panic's message is near the beginning.
    fn failure_lines(&self) -> Vec<String> {
        if self.failures.is_empty() {
            return self.tail.iter().cloned().collect();
        }
        let left_out = self.failures.len().saturating_sub(FAILURE_LINES_MAX);
        let mut failure_lines: Vec<_> =
            self.failures.iter().take(FAILURE_LINES_MAX).cloned().collect();
        if left_out > 0 {
            failure_lines.push(format!("({left_out} more lines)"));
        }
        failure_lines
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    fn parse(text: &str) -> (Console, Vec<&str>) {
        let mut console = Console::default();
        let printed = text.lines().filter(|line| console.line(line)).collect();
        (console, printed)
    }

    #[test]
    fn a_failing_test_is_quoted() {
        let (console, printed) = parse(
            "VM-KERNEL 6.1\n\nrunning 2 tests\ntest a ... ok\ntest b ... FAILED\n\nfailures:\n\n\
             ---- b stdout ----\nscene: 3 s\ntest tube broke\n\nfailures:\n    b\n\n\
             test result: FAILED. 1 passed; 1 failed\n\nVM-RESULT /tests/00-kernel 101\nbye",
        );
        assert_eq!((console.passed, console.cases), (0, 1));
        assert_eq!(console.failed, ["b"]);
        assert_eq!(printed.len(), 4, "{printed:?}");
        let failure_lines = console.failure_lines().join("\n");
        assert!(
            failure_lines.contains("---- b stdout ----\nscene: 3 s\ntest tube broke"),
            "{failure_lines}"
        );
        assert!(
            !failure_lines.contains("bye") && !failure_lines.contains("test a"),
            "{failure_lines}"
        );
    }

    #[test]
    fn only_failures_among_tests_that_all_ran_are_tried_again() {
        let retryable = |text: &str| parse(text).0.retryable(1).join(" ");
        assert_eq!(retryable("test a ... ok\ntest b ... FAILED\nVM-RESULT x 101"), "b");
        assert_eq!(retryable("test a ... ok\ntest b ... FAILED\nVM-RESULT x 134"), "");
        assert_eq!(retryable("test b ... FAILED\nKernel panic"), "");
        let many = "test b ... FAILED\n".repeat(UNSTABLE_MAX + 1);
        assert_eq!(retryable(&format!("{many}VM-RESULT x 101")), "");
    }

    #[test]
    fn a_dead_guests_last_lines_are_shown() {
        let (console, _) = parse("VM-KERNEL 6.1\ntest a ... ok\nKernel panic");
        assert_eq!(console.failure_lines().last().map(String::as_str), Some("Kernel panic"));
    }

    #[test]
    fn long_output_is_cut() {
        let (console, _) = parse(&format!("failures:\n{}", "line\n".repeat(1000)));
        assert_eq!(console.failure_lines().len(), FAILURE_LINES_MAX + 1);
        assert!(console.failure_lines()[FAILURE_LINES_MAX].contains("851 more"));
    }
}
