//! Decides which cases are retried and whether the run passed. One failure among hundreds of cases
//! on a busy machine says little about mesh. A second failure, alone in a fresh lab, is
//! significant.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use xtask::notes::Notes;

/// With more failures than this, nothing is retried: the run has failed in any case, and the time
/// is better spent on fixes.
const AGAIN_MAX: usize = 10;

/// A failed case, or a lab that did not come up.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Failure {
    /// `PLAN/GROUP/CASE`.
    pub(super) name: String,
    /// The error message.
    pub(super) reason: String,
    /// The affected cases: the failed case itself, or all cases of a lab that did not come up.
    pub(super) cases: Vec<String>,
    /// Whether the failure is conclusive, so that a retry cannot clear it.
    pub(super) proven: bool,
}

/// The results of running some cases once.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Tried {
    pub(super) passed: Vec<String>,
    pub(super) failed: Vec<Failure>,
    /// Cases that cannot run here, and why.
    pub(super) skipped: BTreeMap<String, String>,
}

impl Tried {
    /// Merges two sets of results.
    pub(super) fn and(mut self, other: Self) -> Self {
        self.passed.extend(other.passed);
        self.failed.extend(other.failed);
        self.skipped.extend(other.skipped);
        self
    }

    /// Returns the cases to retry.
    pub(super) fn again(&self) -> BTreeSet<&str> {
        let open = self.failed.iter().filter(|failure| !failure.proven);
        if open.clone().count() > AGAIN_MAX {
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
    /// The failures that a retry cleared, with their original errors.
    unstable: Vec<Failure>,
    skipped: BTreeMap<String, String>,
}

impl Verdict {
    /// Combines the first try with the retry of the cases in [`Tried::again`], if there was one.
    pub(super) fn new(first: Tried, second: Option<Tried>) -> Self {
        let mut passed: BTreeSet<_> = first.passed.into_iter().collect();
        let mut skipped = first.skipped;
        let Some(second) = second else {
            let (passed, failed) = (passed.len(), first.failed);
            return Self { passed, failed, unstable: Vec::new(), skipped };
        };
        skipped.extend(second.skipped);
        passed.extend(second.passed);
        let (mut failed, open): (Vec<_>, Vec<_>) =
            first.failed.into_iter().partition(|failure| failure.proven);
        failed.extend(second.failed);
        let lost: BTreeSet<_> = failed.iter().flat_map(|f| &f.cases).cloned().collect();
        passed.retain(|case| !lost.contains(case));
        let mut unstable = Vec::new();
        for failure in open {
            let settled = |case| passed.contains(case) || skipped.contains_key(case);
            if failure.cases.iter().all(settled) {
                unstable.push(failure);
            } else if failure.cases.iter().all(|case| !lost.contains(case)) {
                // Its cases were not retried, so the failure stands.
                failed.push(failure);
            }
        }
        Self { passed: passed.len(), failed, unstable, skipped }
    }

    /// Whether nothing failed.
    pub(super) fn holds(&self) -> bool {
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
    pub(super) fn after(&self, took: Duration) -> String {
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
            proven: false,
        }
    }

    fn tried(passed: &[&str], failed: &[&str]) -> Tried {
        let failed = failed.iter().map(|name| failure(name, &[name])).collect();
        Tried { passed: names(passed), failed, ..Tried::default() }
    }

    fn summary(verdict: &Verdict) -> String {
        verdict.after(Duration::from_secs(9))
    }

    #[test]
    fn only_what_failed_is_tried_again() {
        assert!(tried(&["a", "b"], &[]).again().is_empty());
        assert_eq!(tried(&["a"], &["b", "c"]).again(), BTreeSet::from(["b", "c"]));
    }

    #[test]
    fn a_lab_that_does_not_come_up_is_tried_again_with_all_its_cases() {
        let first = tried(&["a"], &[]);
        let first =
            first.and(Tried { failed: vec![failure("lab", &["b", "c"])], ..Tried::default() });
        assert_eq!(first.again(), BTreeSet::from(["b", "c"]));
        let well = Verdict::new(first.clone(), Some(tried(&["b", "c"], &[])));
        assert!(well.holds());
        assert_eq!(summary(&well), "lab tests: 3 passed, 0 failed in 9.0 s");
        assert_eq!(well.notes().unstable, ["lab: lab broke"]);
        let ill = Verdict::new(first.clone(), Some(tried(&["b"], &["c"])));
        assert!(!ill.holds());
        assert_eq!(summary(&ill), "lab tests: 2 passed, 1 failed in 9.0 s\n    c: c broke");
        let none = Tried { failed: vec![failure("lab", &["b", "c"])], ..Tried::default() };
        assert!(
            summary(&Verdict::new(first, Some(none))).starts_with("lab tests: 1 passed, 2 failed")
        );
    }

    #[test]
    fn what_fails_twice_fails_the_run() {
        let first = tried(&["a"], &["b", "c"]);
        let verdict = Verdict::new(first, Some(tried(&["c"], &["b"])));
        assert!(!verdict.holds());
        assert_eq!(verdict.failed, [failure("b", &["b"])]);
        assert_eq!(verdict.unstable, [failure("c", &["c"])]);
        assert_eq!(verdict.passed, 2);
    }

    #[test]
    fn without_a_second_try_what_failed_has_failed() {
        assert!(!Verdict::new(tried(&["a"], &["b"]), None).holds());
        assert!(!Verdict::new(tried(&["a"], &["b"]), Some(Tried::default())).holds());
        assert!(Verdict::new(tried(&["a"], &[]), None).holds());
    }

    #[test]
    fn what_is_skipped_neither_passed_nor_failed() {
        let skipped = BTreeMap::from([("b".to_owned(), "none here".to_owned())]);
        let skips = Tried { skipped, ..Tried::default() };
        let lab = Tried { failed: vec![failure("lab", &["b"])], ..Tried::default() };
        for verdict in [
            Verdict::new(tried(&["a"], &[]).and(skips.clone()), None),
            Verdict::new(tried(&["a"], &[]).and(lab), Some(skips)),
        ] {
            assert!(verdict.holds());
            assert_eq!(verdict.passed, 1);
            assert_eq!(verdict.notes().skipped, ["b: none here"]);
        }
    }

    #[test]
    fn a_run_that_is_lost_ends() {
        let names: Vec<_> = (0..=AGAIN_MAX).map(|n| n.to_string()).collect();
        let names: Vec<_> = names.iter().map(String::as_str).collect();
        assert!(tried(&[], &names).again().is_empty());
        assert_eq!(tried(&[], &names[1..]).again().len(), AGAIN_MAX);
    }

    #[test]
    fn what_is_proven_is_not_tried_again() {
        let mut first = tried(&["a"], &["wire", "b"]);
        first.failed[0].proven = true;
        assert_eq!(first.again(), BTreeSet::from(["b"]));
        let verdict = Verdict::new(first, Some(tried(&["b", "wire"], &[])));
        assert!(!verdict.holds());
        assert_eq!(verdict.passed, 2);
    }
}
