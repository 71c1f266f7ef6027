//! Builds the doctor's findings, and puts them in order.

use mesh_api::{Finding, TaskCounters, Verdict};

/// The order of the checks in the response. Basic checks come first, because their failures often
/// explain later ones.
const ORDER: [&str; 30] = [
    "node", "host", "way out", "manager", "clock", "path", "loss", "delay", "mtu", "tcp", "dns",
    "alias", "status", "cpu", "balance", "flow", "counter", "load", "change", "log", "task",
    "listen", "backend", "route", "name", "policy", "call", "address", "port", "zone",
];

pub(super) fn finding(
    check: &str,
    (from, to): (&str, &str),
    result: Verdict,
    detail: impl Into<String>,
) -> Finding {
    let (check, from, to) = (check.to_owned(), from.to_owned(), to.to_owned());
    Finding { check, from, to, result, detail: detail.into(), note: false, secondary: false }
}

/// Builds a finding that passes, but that the CLI shows even when it hides other passing findings.
pub(super) fn note(check: &str, ends: (&str, &str), detail: &str) -> Finding {
    Finding { note: true, ..finding(check, ends, Verdict::Ok, format!("note: {detail}")) }
}

/// Sorts findings by their checks, and removes repeats.
pub fn sort(findings: &mut Vec<Finding>) {
    findings.sort_by_key(|finding| ORDER.iter().position(|check| *check == finding.check));
    findings.dedup();
}

/// Names a measured task in a finding.
pub(super) fn on_node(task: &TaskCounters) -> String {
    format!("{} on {}", task.name, task.node)
}
