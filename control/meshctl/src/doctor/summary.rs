//! Shortens the doctor's findings for the table: root causes come first, without duplicates.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use mesh_api::{Finding, Verdict};

/// When a check has more passed or skipped rows than this, one summary row replaces them.
const ROWS_MAX: usize = 3;
/// The length in bytes at which a table cell stops listing names, and shows only how many more
/// there are.
const CELL_MAX: usize = 16;

/// Returns the rows to show, and a line of totals if any are left out.
pub(super) fn summarize(findings: &[Finding]) -> (Vec<Finding>, Option<String>) {
    let has_cause = findings.iter().any(|it| it.result == Verdict::Failed && !it.secondary);
    let (problems, rest): (Vec<_>, Vec<_>) = findings
        .iter()
        .partition(|it| it.result > Verdict::Skipped && !(it.secondary && has_cause));
    let mut rows = merge(&problems);
    if !has_cause {
        rows.extend(collapse(&rest));
        return (rows, None);
    }
    // Always show the nodes that were not checked, because they may have failures of their own.
    // Also show the notes that may say how a failure came about.
    let (shown, rest): (Vec<&Finding>, Vec<_>) =
        rest.into_iter().partition(|it| match &*it.check {
            "node" => it.result == Verdict::Skipped,
            check => matches!(check, "load" | "change" | "log"),
        });
    rows.extend(merge(&shown));
    (rows, (!rest.is_empty()).then(|| totals(findings) + &slowest(findings)))
}

/// The round trip of a passed check, in ms. A finding has no field for it, but ends with it.
fn round_trip(finding: &Finding) -> Option<f64> {
    let (_, time) = finding.detail.strip_suffix(" ms")?.rsplit_once(" in ")?;
    time.parse().ok().filter(|_| finding.result == Verdict::Ok)
}

/// Returns a sentence with the longest round trip of each kind, or nothing.
fn slowest(findings: &[Finding]) -> String {
    let longest = |check| {
        let times = findings.iter().filter(|it| it.check == check).filter_map(round_trip);
        Some(format!("{check} {:.1} ms", times.reduce(f64::max)?))
    };
    let all = Vec::from_iter(["path", "call", "port"].into_iter().filter_map(longest)).join(", ");
    if all.is_empty() { all } else { format!(" Longest round trips: {all}.") }
}

/// Describes the round trips of a group of checks: their median, and the slowest check.
fn round_trips(group: &[Finding]) -> Option<String> {
    let mut timed = Vec::from_iter(group.iter().filter_map(|it| Some((round_trip(it)?, it))));
    timed.sort_by(|a, b| a.0.total_cmp(&b.0));
    let (_, Finding { from, to, detail, .. }) = timed.last()?;
    let (median, _) = timed[(timed.len() - 1) / 2];
    Some(format!(", median {median:.1} ms; slowest from {from} to {to}: {detail}"))
}

/// Returns a line that counts all checks by result. The table does not show these totals, because
/// one row may stand for several checks.
fn totals(findings: &[Finding]) -> String {
    let count = |(result, label): (Verdict, &str)| {
        let matching = || findings.iter().filter(|it| it.result == result);
        match (matching().count(), matching().filter(|it| it.secondary).count()) {
            (0, _) => None,
            (all, 0) => Some(format!("{all} {label}")),
            (all, explained) => Some(format!("{all} {label} ({explained} explained by the above)")),
        }
    };
    let results =
        [(Verdict::Failed, "failed"), (Verdict::Warning, "warned"), (Verdict::Ok, "passed")];
    let counts: Vec<_> = results.into_iter().filter_map(count).collect();
    let ran = findings.iter().filter(|it| it.result != Verdict::Skipped).count();
    let skipped = count((Verdict::Skipped, "more skipped"));
    let skipped = skipped.map(|text| format!("; {text}")).unwrap_or_default();
    format!("Of {ran} checks, {}{skipped}. --all shows them.", counts.join(", "))
}

/// Merges the problems of a check into one row if they have the same `detail` text. Failures come
/// before warnings.
fn merge(problems: &[&Finding]) -> Vec<Finding> {
    let mut groups = BTreeMap::new();
    for (index, it) in problems.iter().enumerate() {
        // These checks test a pair of nodes or servers, so only rows with the same target are
        // merged. A row with several sources and several targets would suggest that every
        // combination failed.
        let to = matches!(&*it.check, "manager" | "path" | "mtu" | "tcp" | "dns").then_some(&it.to);
        let key = (&it.check, it.result, &it.detail, to);
        groups.entry(key).or_insert((index, *it, Vec::new())).2.push(*it);
    }
    let mut groups: Vec<_> = groups.into_values().collect();
    groups.sort_by_key(|(index, first, _)| (Reverse(first.result), *index));
    let rows = groups.into_iter().map(|(_, first, all)| Finding {
        from: cell(all.iter().map(|it| it.from.as_str())),
        to: cell(all.iter().map(|it| it.to.as_str())),
        ..first.clone()
    });
    rows.collect()
}

fn cell<'a>(names: impl Iterator<Item = &'a str>) -> String {
    let mut names = names.collect::<BTreeSet<_>>().into_iter();
    let mut cell = names.next().unwrap_or_default().to_owned();
    while cell.len() < CELL_MAX
        && let Some(name) = names.next()
    {
        cell = format!("{cell}, {name}");
    }
    match names.len() {
        0 => cell,
        more => format!("{cell} and {more} more"),
    }
}

/// Replaces a check's passed or skipped rows with one summary row, if there are more than
/// [`ROWS_MAX`].
fn collapse(findings: &[&Finding]) -> Vec<Finding> {
    let mut rows = Vec::new();
    for check in findings.chunk_by(|a, b| a.check == b.check) {
        let mut check: Vec<Finding> = check.iter().copied().cloned().collect();
        // Group the rows by result. For a skipped check, or one that passed with a note, also group
        // by `detail`, because the user must still see that explanation.
        let key = |it: &Finding| {
            let reason = (it.note || it.result == Verdict::Skipped).then(|| it.detail.clone());
            (Reverse(it.result), reason)
        };
        check.sort_by_key(|it| (key(it), it.from.clone(), it.to.clone()));
        for group in check.chunk_by(|a, b| key(a) == key(b)) {
            let [first, ..] = group else { continue };
            if group.len() <= ROWS_MAX {
                rows.extend_from_slice(group);
                continue;
            }
            let same = group.iter().all(|it| it.detail == first.detail);
            let detail = if same {
                format!(": {}", first.detail)
            } else {
                round_trips(group).unwrap_or_default()
            };
            let detail = format!("{} checks{detail}", group.len());
            rows.push(Finding { from: String::new(), to: String::new(), detail, ..first.clone() });
        }
    }
    rows
}

#[cfg(test)]
mod tests {
    use Verdict::{Failed, Ok, Warning};

    use super::*;

    fn row(check: &str, from: &str, to: &str, result: Verdict) -> Finding {
        let [check, from, to, detail] = [check, from, to, "so"].map(str::to_owned);
        Finding { check, from, to, result, detail, note: false, secondary: false }
    }

    #[test]
    fn causes_come_first_without_duplicates() {
        let symptom = Finding { secondary: true, ..row("port", "m1", "w1:80", Failed) };
        let findings = [
            row("node", "", "m1", Ok),
            row("clock", "m1", "", Warning),
            row("path", "m1", "w1", Failed),
            row("path", "m3", "w2", Failed),
            row("path", "m2", "w1", Failed),
            symptom.clone(),
        ];
        let (rows, omitted) = summarize(&findings);
        assert_eq!(
            rows,
            [row("path", "m1, m2", "w1", Failed), findings[3].clone(), findings[1].clone()]
        );
        let expected = "Of 6 checks, 4 failed (1 explained by the above), 1 warned, 1 passed.";
        assert!(omitted.unwrap().starts_with(expected));
        assert_eq!(summarize(&findings[5..]).0, [symptom], "a failure is hidden without its cause");
    }

    #[test]
    fn round_trips_are_shown_with_and_without_a_failure() {
        let call = |(to, ms)| Finding {
            detail: format!("answers in {ms} ms"),
            ..row("call", "a", to, Ok)
        };
        let mut findings = [("b", 0.2), ("c", 80.5), ("d", 0.3), ("e", 9.1)].map(call).to_vec();
        let expected = "4 checks, median 0.3 ms; slowest from a to c: answers in 80.5 ms";
        assert_eq!(summarize(&findings).0[0].detail, expected);
        findings.push(row("dns", "m1", "", Failed));
        assert!(summarize(&findings).1.unwrap().ends_with("round trips: call 80.5 ms."));
    }

    #[test]
    fn skipped_checks_are_counted_separately() {
        let findings = [Failed, Ok, Verdict::Skipped].map(|result| row("path", "m1", "w1", result));
        assert!(totals(&findings).starts_with("Of 2 checks, 1 failed, 1 passed; 1 more skipped."));
    }

    #[test]
    fn without_a_failure_warnings_lead_and_passed_checks_are_folded() {
        let mut findings = vec![row("path", "m1", "w1", Ok); 5];
        findings[0].note = true;
        findings.push(row("dns", "m1", "", Warning));
        let (rows, omitted) = summarize(&findings);
        let collapse = Finding { detail: "4 checks: so".into(), ..row("path", "", "", Ok) };
        assert_eq!(
            (rows, omitted),
            (vec![findings[5].clone(), collapse, findings[0].clone()], None)
        );
    }
}
