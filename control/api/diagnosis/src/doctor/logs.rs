//! Quotes the recent lines of tasks that look like errors. A program that answers with errors shows
//! in no counter. A task that has a symptom gets its unusual lines quoted too. A single error is a
//! note, and a repeated one a warning. Of a task that has ended, the last lines are quoted.

use std::collections::BTreeMap;

use mesh_api::{Counters, Finding, Verdict};
use mesh_control::{model::Task, store::Store};
use mesh_types::{
    NodeId, ServiceId,
    output::{LOGS_TASKS_MAX, LogLine, LogsRequest},
    plain_text::plain_line,
};

use super::{
    endings::{self, has_ended_unasked, last_ended},
    error_lines::looks_like_error,
    finding::{finding, note},
    state::{callable_tasks, runs},
    tasks::{BACKENDS_MAX, label},
};

const RECENT_MS: u64 = 60_000;
const LINES: u64 = 100;
/// How many lines of an ended task are quoted.
const LAST_LINES: usize = 5;
const QUOTED_CHARACTERS: usize = 200;
/// How many tasks of one service are quoted, and how many lines of each.
const QUOTES_MAX: usize = 2;

/// Returns the request for each node that runs tasks of these services.
pub fn requests(store: &Store, services: &[ServiceId], now_ms: u64) -> Vec<(NodeId, LogsRequest)> {
    let since_ns = now_ms.saturating_sub(RECENT_MS).cast_signed().saturating_mul(1_000_000);
    let tasks = services.iter().flat_map(|id| callable_tasks(store, *id).take(BACKENDS_MAX));
    let ended = services.iter().filter_map(|id| last_ended(store, *id, now_ms));

    let mut by_node = BTreeMap::<_, Vec<_>>::new();
    for task in ended.chain(tasks).take(LOGS_TASKS_MAX) {
        let Some(node) = task.node else { continue };
        by_node.entry(node).or_default().push((task.id, if runs(task) { since_ns } else { 0 }));
    }

    let request = |tasks| LogsRequest {
        tasks,
        tail: Some(LINES),
        stdout: true,
        stderr: true,
        follow: false,
        resumed: false,
    };
    by_node.into_iter().map(|(node, tasks)| (node, request(tasks))).collect()
}

fn shortened(line: &LogLine) -> String {
    String::from_utf8_lossy(&line.text).trim().chars().take(QUOTED_CHARACTERS).collect()
}

fn last_lines(store: &Store, task: &Task, lines: &[&LogLine]) -> Finding {
    let last = lines.iter().skip(lines.len().saturating_sub(LAST_LINES));
    let quotes = Vec::from_iter(last.map(|line| format!("`{}`", plain_line(&shortened(line)))));

    let ending = endings::describe(&task.status, &task.spec.container.ulimits);
    let detail = format!("it has ended ({ending}). Its last lines: {}", quotes.join(", "));
    finding("log", ("", &label(store, task)), Verdict::Warning, detail)
}

/// Returns how many lines look like errors, and the last line of the most telling kinds. Lines are
/// of one kind if they differ only in words with digits. A rare kind tells more than an access log.
fn excerpt(lines: &[&LogLine], has_symptom: bool) -> (usize, Vec<String>) {
    let mut kinds = BTreeMap::<(bool, String), (usize, String)>::new();
    for line in lines {
        let text = String::from_utf8_lossy(&line.text);
        let is_error = looks_like_error(&text);
        let text = shortened(line);
        let words = text.split(|c: char| !c.is_alphanumeric());
        let kind = words.filter(|word| !word.contains(char::is_numeric)).collect();
        let entry = kinds.entry((is_error, kind)).or_default();
        *entry = (entry.0 + 1, text);
    }
    let mut kinds = Vec::from_iter(kinds.into_iter().map(|(kind, it)| (kind.0, it.0, it.1)));
    let errors = kinds.iter().filter(|it| it.0).map(|it| it.1).sum();
    kinds.retain(|&(is_error, count, _)| is_error || has_symptom && count * 4 <= lines.len());
    kinds.sort_by_key(|&(is_error, count, _)| (!is_error, count));
    (errors, kinds.iter().take(QUOTES_MAX).map(|it| format!("`{}`", plain_line(&it.2))).collect())
}

/// The row for a node that has not answered its request. Without it, its tasks would look well.
pub fn unread(store: &Store, node: NodeId) -> Finding {
    let detail = "the node has not sent its tasks' logs, so errors there are not shown; \
                  see `meshctl service logs`";
    finding("log", ("", &store.node_name(node)), Verdict::Skipped, detail)
}

/// Evaluates the answers to [`requests`].
pub fn findings(store: &Store, lines: &[LogLine], counters: &Counters) -> Vec<Finding> {
    let mut services = BTreeMap::<_, BTreeMap<_, Vec<_>>>::new();
    for line in lines {
        let Some(task) = store.tasks.get(&line.task) else { continue };
        services.entry(task.service).or_default().entry(task.id).or_default().push(line);
    }
    let ill =
        counters.tasks.iter().filter(|it| it.counters.iter().any(|it| !it.symptom.is_empty()));
    let ill = Vec::from_iter(ill.filter_map(|task| task.id.parse().ok()));
    let mut found = Vec::new();
    for (service, mut tasks) in services {
        for task in store.tasks.of(service).filter(|task| has_ended_unasked(task)) {
            found.extend(tasks.remove(&task.id).map(|lines| last_lines(store, task, &lines)));
        }

        let tasks = tasks.iter().map(|(id, all)| (excerpt(all, ill.contains(id)), all.len(), id));
        let mut tasks = Vec::from_iter(tasks.filter(|((_, quotes), ..)| !quotes.is_empty()));
        tasks.sort();
        let failing = tasks.iter().filter(|((errors, _), ..)| *errors > 0).count();
        let among = match store.tasks.of(service).filter(|it| runs(it)).count() {
            all @ 2..=BACKENDS_MAX => format!(" ({failing} of {all} replicas log any)"),
            _ => String::new(),
        };
        for ((errors, quotes), all, id) in tasks.into_iter().rev().take(QUOTES_MAX) {
            let Some(task) = store.tasks.get(id) else { continue };
            let quotes = quotes.join(" and ");
            let detail = match errors {
                0 => format!("it has logged {quotes}"),
                _ => format!("{errors} of its last {all} lines look like errors{among}: {quotes}"),
            };

            let subject = label(store, task);
            found.push(match errors {
                0 | 1 => note("log", ("", &subject), &detail),
                _ => finding("log", ("", &subject), Verdict::Warning, detail),
            });
        }
    }
    found
}
