//! Quotes the recent lines of tasks that look like errors. A program that answers with errors shows
//! in no counter. Words prove nothing, so these findings are only notes.

use std::collections::BTreeMap;

use mesh_api::Finding;
use mesh_control::store::Store;
use mesh_types::{
    NodeId, ServiceId,
    output::{LOGS_TASKS_MAX, LogLine, LogsRequest},
    plain_text::plain_line,
};

use super::{
    finding::note,
    state::{has_callable_node, runs},
    tasks::{BACKENDS_MAX, label},
};

const RECENT_MS: u64 = 60_000;
const LINES: u64 = 30;
const QUOTED_CHARACTERS: usize = 160;
/// How many tasks of one service are quoted.
const QUOTES_MAX: usize = 2;
/// How the words end that programs use for errors, as in `ValueError`.
const ENDINGS: [&str; 11] = [
    "error",
    "exception",
    "fatal",
    "panic",
    "panicked",
    "failed",
    "failure",
    "refused",
    "denied",
    "timed",
    "unavailable",
];

/// Returns the request for each node that runs tasks of these services.
pub fn requests(store: &Store, services: &[ServiceId], now_ms: u64) -> Vec<(NodeId, LogsRequest)> {
    let since_ns = now_ms.saturating_sub(RECENT_MS).cast_signed().saturating_mul(1_000_000);
    let tasks = services.iter().flat_map(|id| {
        store.tasks.of(*id).filter(|it| runs(it) && has_callable_node(store, it)).take(BACKENDS_MAX)
    });
    let mut by_node = BTreeMap::<_, Vec<_>>::new();
    for (node, task) in tasks.filter_map(|it| Some((it.node?, it.id))).take(LOGS_TASKS_MAX) {
        by_node.entry(node).or_default().push((task, since_ns));
    }
    let (stdout, stderr, follow, resumed) = (true, true, false, false);
    let request = |tasks| LogsRequest { tasks, tail: Some(LINES), stdout, stderr, follow, resumed };
    by_node.into_iter().map(|(node, tasks)| (node, request(tasks))).collect()
}

fn looks_like_error(line: &str) -> bool {
    let line = line.to_ascii_lowercase();
    let mut words = line.split(|c: char| !c.is_ascii_alphabetic());
    // In an access log, the status is the first number of three digits that stands alone.
    let fields = line.split([' ', '=', '\n']).filter(|field| field.len() == 3);
    let status = fields.filter_map(|field| field.parse::<u16>().ok()).next();
    matches!(status, Some(429 | 500..=504))
        || words.any(|word| ENDINGS.iter().any(|ending| word.ends_with(ending)))
}

/// Evaluates the answers to [`requests`].
pub fn findings(store: &Store, lines: &[LogLine]) -> Vec<Finding> {
    let mut services = BTreeMap::<_, BTreeMap<_, (usize, Vec<_>)>>::new();
    for line in lines {
        let Some(task) = store.tasks.get(&line.task) else { continue };
        let (all, errors) = services.entry(task.service).or_default().entry(task.id).or_default();
        *all += 1;
        errors.extend(Some(String::from_utf8_lossy(&line.text)).filter(|it| looks_like_error(it)));
    }
    let mut found = Vec::new();
    for (service, tasks) in services {
        let mut tasks = Vec::from_iter(tasks.into_iter().filter(|(_, it)| !it.1.is_empty()));
        tasks.sort_by_key(|(_, it)| it.1.len());
        let among = match store.tasks.of(service).filter(|it| runs(it)).count() {
            all @ 2..=BACKENDS_MAX => format!(" ({} of {all} replicas log any)", tasks.len()),
            _ => String::new(),
        };
        found.extend(tasks.iter().rev().take(QUOTES_MAX).filter_map(|(id, (all, errors))| {
            let last = String::from_iter(errors.last()?.trim().chars().take(QUOTED_CHARACTERS));
            let (count, last) = (errors.len(), plain_line(&last));
            let detail = format!("{count} of its last {all} lines look like errors{among}: {last}");
            Some(note("log", ("", &label(store, store.tasks.get(id)?)), &detail))
        }));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_differ_from_ordinary_lines() {
        let access = |end| format!("10.0.1.5 - - [01/Jan/2026:10:00:00] \"GET / HTTP/1.1\" {end}");
        for line in [&*access("503 19"), "OSError: no space", "FATAL: too many clients"] {
            assert!(looks_like_error(line), "{line}");
        }
        for line in [&*access("200 503"), "done with 0 errors", "timeout is 30s"] {
            assert!(!looks_like_error(line), "{line}");
        }
    }
}
