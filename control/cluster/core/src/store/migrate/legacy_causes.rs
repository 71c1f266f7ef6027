//! Derives the `Cause` of a task status from its error text, because releases up to feature level 2
//! report only the text.
//!
//! That happens once, when such a status enters the store: from a node, from the log, or from a
//! snapshot. Below level 3 the log carries no causes, so each manager derives them itself, with the
//! same result. The patterns are the texts of those releases and never change. They match only the
//! start of a text, because the rest may quote arbitrary paths and programs.

use mesh_types::{
    Cause,
    task::{TaskState, TaskStatus},
};
use serde::{Deserialize, Deserializer};

/// Sets the cause of a status that has none.
pub(in crate::store) fn fill_in(status: &mut TaskStatus) {
    status.cause = status.cause.or_else(|| classify(status));
}

/// Deserialises a stored task's status, and derives its cause from the error text if it has none.
pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<TaskStatus, D::Error> {
    let mut status = TaskStatus::deserialize(from)?;
    fill_in(&mut status);
    Ok(status)
}

fn classify(status: &TaskStatus) -> Option<Cause> {
    let TaskStatus { state, message, err, .. } = status;
    if err.is_empty() {
        let fetches = ["pulling", "copying "].iter().any(|start| message.starts_with(start));
        return (*state == TaskState::Preparing && fetches).then_some(Cause::Pulling);
    }
    Some(match state {
        TaskState::Orphaned => Cause::Lost,
        TaskState::Starting if message.starts_with("started; not healthy yet") => {
            Cause::NotHealthyYet
        }
        TaskState::Failed if message == "starting" => Cause::StartFailed,
        _ => classify_error(err),
    })
}

/// Error texts that can be recognised by their first words.
const PREFIXES: &[(&str, Cause)] = &[
    ("no free address on network ", Cause::NoAddress),
    ("host-mode port already in use", Cause::HostPortInUse),
    ("insufficient ", Cause::InsufficientResources),
    ("pull access denied for ", Cause::ImageDenied),
    ("invalid mount config ", Cause::Mount),
    ("network: ", Cause::Network),
    ("detaching the network: ", Cause::Network),
    ("unhealthy container", Cause::Unhealthy),
    ("task: unhealthy container", Cause::Unhealthy),
    ("task: lost ", Cause::Lost),
];

fn classify_error(err: &str) -> Cause {
    if let Some((_, cause)) = PREFIXES.iter().find(|(start, _)| err.starts_with(start)) {
        return *cause;
    }
    if let Some(reasons) = err.strip_prefix("no suitable node") {
        return classify_refusal(reasons);
    }
    if let Some(rest) = err.strip_prefix("task: non-zero exit (") {
        let detail = rest.split_once("): ").map_or("", |(_, detail)| detail);
        return match detail {
            _ if detail.starts_with("out of memory") => Cause::OutOfMemory,
            _ if detail.starts_with("dockerexec: unhealthy container") => Cause::Unhealthy,
            _ => Cause::Exited,
        };
    }
    let mut words = err.split(' ');
    match std::array::from_fn(|_| words.next().unwrap_or_default()) {
        [_image, "not", "found", "in", "registry"] => Cause::ImageNotFound,
        ["task", _id, "was", "lost:", _] => Cause::Lost,
        _ => Cause::Other,
    }
}

/// Derives the cause from a "no suitable node" message. Only the scheduler's list of reasons in
/// parentheses is read. The text after the list is ignored, because it quotes the user's
/// constraints.
fn classify_refusal(reasons: &str) -> Cause {
    let listed = reasons.trim_start_matches([' ', '(']).split(')').next().unwrap_or_default();
    let of_reason = |reason: &str| match reason.split(' ').next() {
        Some("insufficient") if reason.contains(" memory ") => Cause::InsufficientMemory,
        Some("insufficient") => Cause::InsufficientResources,
        Some("host-mode") => Cause::HostPortInUse,
        Some("max") => Cause::MaxReplicas,
        Some("scheduling") => Cause::Constraints,
        _ => Cause::NoNode,
    };
    Cause::easiest_to_fix(listed.split("; ").map(of_reason))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        fixtures::{Bench, service},
        store::Store,
    };

    #[test]
    fn texts_of_released_versions_get_their_causes() {
        let bind = "invalid mount config for type \"bind\": bind source path does not exist";
        let unsuited = |reasons: &str| format!("no suitable node ({reasons}");
        for (err, cause) in [
            (format!("{bind}: /srv/healthdata"), Cause::Mount),
            ("cannot open /out of memory/health".into(), Cause::Other),
            ("a:1 not found in registry r: manifest unknown".into(), Cause::ImageNotFound),
            ("pull access denied for a, repository does not exist".into(), Cause::ImageDenied),
            ("task: non-zero exit (3)".into(), Cause::Exited),
            ("task: non-zero exit (137): out of memory, limit 16MiB".into(), Cause::OutOfMemory),
            (
                "task: non-zero exit (1): dockerexec: unhealthy container: out of memory".into(),
                Cause::Unhealthy,
            ),
            ("task 1 was lost: its shim is gone".into(), Cause::Lost),
            ("no free address on network a (10.0.1.0/29): 5 of 5 in use".into(), Cause::NoAddress),
            ("no suitable node".into(), Cause::NoNode),
            (unsuited("insufficient CPUs and memory on 1 node)"), Cause::InsufficientMemory),
            (
                unsuited(
                    "unsupported platform on 1 node; max replicas per node reached on 1 node)",
                ),
                Cause::MaxReplicas,
            ),
            (
                unsuited("scheduling constraints not satisfied on 1 node): a==insufficient memory"),
                Cause::Constraints,
            ),
        ] {
            assert_eq!(classify_error(&err), cause, "{err}");
        }
    }

    #[test]
    fn tasks_in_a_snapshot_of_a_released_version_get_their_causes() {
        let mut bench = Bench::with_nodes(1);
        let mut spec = service("web", 1, &[]);
        spec.task.constraints = vec!["node.labels.disk==ssd".parse().unwrap()];
        let web = bench.create_service(1, spec);
        bench.run();
        let task = bench.live(web)[0].id;
        let mut released = bench.store.clone();
        released.tasks.get_mut(&task).unwrap().status.cause = None;
        let snapshot = rmp_serde::to_vec_named(&released).unwrap();
        let read: Store = rmp_serde::from_slice(&snapshot).unwrap();
        assert_eq!(read.tasks[&task].status.cause, Some(Cause::Constraints));
    }
}
