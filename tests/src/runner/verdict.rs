//! Decides which cases are retried and whether the run passed. On a busy machine, one of hundreds
//! of cases may fail by chance. So a failed case is run again, alone in a fresh lab, and counts as
//! failed if it fails there too.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use xtask::{cost::Cost, notes::Notes};

/// With more failures than this, nothing is retried: the run has failed in any case, and the time
/// is better spent on fixes.
const RETRIES_MAX: usize = 10;

/// A failed case, or a lab that did not come up.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Failure {
    /// `PLAN/GROUP/CASE`.
    pub(super) name: String,
    /// The error message.
    pub(super) reason: String,
    /// The affected cases: the failed case itself, or all cases of a lab that did not come up.
    pub(super) cases: Vec<String>,
    /// Whether the failure counts even if a retry passes, as a plaintext leak does.
    pub(super) conclusive: bool,
}

/// The results of running some cases once.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Results {
    pub(super) passed: Vec<String>,
    pub(super) failed: Vec<Failure>,
    /// Cases that cannot run here, and why.
    pub(super) skipped: BTreeMap<String, String>,
    /// The CPU time and the wall time of each case that passed, and of each lab's start.
    pub(super) costs: BTreeMap<String, [Duration; 2]>,
}

impl Results {
    /// The results of cases that could not run, because their lab or their process failed.
    pub(super) fn lost(name: String, error: &anyhow::Error, cases: Vec<String>) -> Self {
        let reason = format!("{error:#}");
        println!("{name}: {reason}");
        Self { failed: vec![Failure { name, reason, cases, conclusive: false }], ..Self::default() }
    }

    /// Merges two sets of results.
    pub(super) fn and(mut self, other: Self) -> Self {
        self.passed.extend(other.passed);
        self.failed.extend(other.failed);
        self.skipped.extend(other.skipped);
        self.costs.extend(other.costs);
        self
    }

    /// Returns the cases to retry.
    pub(super) fn to_retry(&self) -> BTreeSet<&str> {
        let open = self.failed.iter().filter(|failure| !failure.conclusive);
        if open.clone().count() > RETRIES_MAX {
            return BTreeSet::new();
        }
        open.flat_map(|failure| &failure.cases).map(String::as_str).collect()
    }
}

/// The final result of a run.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Verdict {
    /// How many cases passed, at the first try or the second.
    passed: usize,
    failed: Vec<Failure>,
    /// The failures of flaky cases, which passed when retried. Each has its original error.
    unstable: Vec<Failure>,
    skipped: BTreeMap<String, String>,
    costs: BTreeMap<String, [Duration; 2]>,
}

impl Verdict {
    /// Combines the results of both tries. `second` has the results of rerunning the cases in
    /// [`Results::to_retry`], or is `None` if nothing was retried.
    pub(super) fn new(first: Results, second: Option<Results>) -> Self {
        let mut passed: BTreeSet<_> = first.passed.into_iter().collect();
        let mut skipped = first.skipped;
        let mut costs = first.costs;
        let Some(second) = second else {
            let (passed, failed) = (passed.len(), first.failed);
            return Self { passed, failed, unstable: Vec::new(), skipped, costs };
        };
        skipped.extend(second.skipped);
        costs.extend(second.costs);
        passed.extend(second.passed);
        let (mut failed, open): (Vec<_>, Vec<_>) =
            first.failed.into_iter().partition(|failure| failure.conclusive);
        failed.extend(second.failed);
        let lost: BTreeSet<_> = failed.iter().flat_map(|f| &f.cases).cloned().collect();
        passed.retain(|case| !lost.contains(case));
        let mut unstable = Vec::new();
        for failure in open {
            let settled = |case| passed.contains(case) || skipped.contains_key(case);
            if failure.cases.iter().all(settled) {
                unstable.push(failure);
            } else if failure.cases.iter().all(|case| !lost.contains(case)) {
                // None of this failure's cases was retried, so the failure stands.
                failed.push(failure);
            }
        }
        Self { passed: passed.len(), failed, unstable, skipped, costs }
    }

    /// The costs of all that passed. If the check of a plan's capture has failed, nothing in that
    /// plan counts, since any of its cases may have leaked.
    pub(super) fn passes(&self) -> impl Iterator<Item = (&String, Cost)> {
        let has_leaked = |name: &str| {
            let mut leaks = self.failed.iter().filter(|failure| failure.name.contains("/wire/"));
            leaks.any(|leak| leak.name.split('/').next() == name.split('/').next())
        };
        let passed = self.costs.iter().filter(move |(name, _)| !has_leaked(name));
        passed.map(|(name, &[cpu, wall])| (name, Cost { cpu, wall }))
    }

    /// Whether nothing failed.
    pub(super) fn is_success(&self) -> bool {
        self.failed.is_empty()
    }

    /// Returns the flaky and the skipped cases, which are reported beside the result.
    pub(super) fn notes(&self) -> Notes {
        let because = |(name, reason): (&String, &String)| format!("{name}: {reason}");
        let unstable = self.unstable.iter().map(|failure| (&failure.name, &failure.reason));
        Notes {
            unstable: unstable.map(because).collect(),
            skipped: self.skipped.iter().map(because).collect(),
        }
    }

    /// Formats the summary: the counts, the duration, and each failure.
    pub(super) fn summary(&self, took: Duration) -> String {
        let cases: BTreeSet<_> = self.failed.iter().flat_map(|failure| &failure.cases).collect();
        let (passed, failed) = (self.passed, cases.len());
        let took = took.as_secs_f64();
        let mut summary = format!("lab tests: {passed} passed, {failed} failed in {took:.1} s");
        for Failure { name, reason, .. } in &self.failed {
            summary += &format!("\n    {name}: {reason}");
        }
        summary
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(cases: &[&str]) -> Vec<String> {
        cases.iter().map(|&case| case.to_owned()).collect()
    }

    fn failure(name: &str, cases: &[&str]) -> Failure {
        Failure {
            name: name.to_owned(),
            reason: format!("{name} broke"),
            cases: names(cases),
            conclusive: false,
        }
    }

    fn results(passed: &[&str], failed: &[&str]) -> Results {
        let failed = failed.iter().map(|name| failure(name, &[name])).collect();
        Results { passed: names(passed), failed, ..Results::default() }
    }

    fn summary(verdict: &Verdict) -> String {
        verdict.summary(Duration::from_secs(9))
    }

    #[test]
    fn only_failed_cases_are_retried() {
        assert!(results(&["a", "b"], &[]).to_retry().is_empty());
        assert_eq!(results(&["a"], &["b", "c"]).to_retry(), BTreeSet::from(["b", "c"]));
    }

    #[test]
    fn a_lab_that_does_not_come_up_is_tried_again_with_all_its_cases() {
        let first = results(&["a"], &[]);
        let first =
            first.and(Results { failed: vec![failure("lab", &["b", "c"])], ..Results::default() });
        assert_eq!(first.to_retry(), BTreeSet::from(["b", "c"]));
        let recovered = Verdict::new(first.clone(), Some(results(&["b", "c"], &[])));
        assert!(recovered.is_success());
        assert_eq!(summary(&recovered), "lab tests: 3 passed, 0 failed in 9.0 s");
        assert_eq!(recovered.notes().unstable, ["lab: lab broke"]);
        let still_failing = Verdict::new(first.clone(), Some(results(&["b"], &["c"])));
        assert!(!still_failing.is_success());
        assert_eq!(
            summary(&still_failing),
            "lab tests: 2 passed, 1 failed in 9.0 s\n    c: c broke"
        );
        let none = Results { failed: vec![failure("lab", &["b", "c"])], ..Results::default() };
        assert!(
            summary(&Verdict::new(first, Some(none))).starts_with("lab tests: 1 passed, 2 failed")
        );
    }

    #[test]
    fn a_case_that_fails_twice_fails_the_run() {
        let first = results(&["a"], &["b", "c"]);
        let verdict = Verdict::new(first, Some(results(&["c"], &["b"])));
        assert!(!verdict.is_success());
        assert_eq!(verdict.failed, [failure("b", &["b"])]);
        assert_eq!(verdict.unstable, [failure("c", &["c"])]);
        assert_eq!(verdict.passed, 2);
    }

    #[test]
    fn a_failure_stands_without_a_retry() {
        assert!(!Verdict::new(results(&["a"], &["b"]), None).is_success());
        assert!(!Verdict::new(results(&["a"], &["b"]), Some(Results::default())).is_success());
        assert!(Verdict::new(results(&["a"], &[]), None).is_success());
    }

    #[test]
    fn a_skipped_case_neither_passes_nor_fails() {
        let skipped = BTreeMap::from([("b".to_owned(), "none here".to_owned())]);
        let skips = Results { skipped, ..Results::default() };
        let lab = Results { failed: vec![failure("lab", &["b"])], ..Results::default() };
        for verdict in [
            Verdict::new(results(&["a"], &[]).and(skips.clone()), None),
            Verdict::new(results(&["a"], &[]).and(lab), Some(skips)),
        ] {
            assert!(verdict.is_success());
            assert_eq!(verdict.passed, 1);
            assert_eq!(verdict.notes().skipped, ["b: none here"]);
        }
    }

    #[test]
    fn too_many_failures_are_not_retried() {
        let names: Vec<_> = (0..=RETRIES_MAX).map(|n| n.to_string()).collect();
        let names: Vec<_> = names.iter().map(String::as_str).collect();
        assert!(results(&[], &names).to_retry().is_empty());
        assert_eq!(results(&[], &names[1..]).to_retry().len(), RETRIES_MAX);
    }

    #[test]
    fn a_conclusive_failure_is_not_retried() {
        let mut first = results(&["a"], &["wire", "b"]);
        first.failed[0].conclusive = true;
        assert_eq!(first.to_retry(), BTreeSet::from(["b"]));
        let verdict = Verdict::new(first, Some(results(&["b", "wire"], &[])));
        assert!(!verdict.is_success());
        assert_eq!(verdict.passed, 2);
    }
}
