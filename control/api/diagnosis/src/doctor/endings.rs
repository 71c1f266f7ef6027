//! Tasks that have ended without being asked to, and who ended them.

use std::collections::BTreeMap;

use mesh_control::{model::Task, store::Store};
use mesh_types::{
    ServiceId,
    cause::Cause,
    container::Ulimit,
    task::{TaskState, TaskStatus},
};

use super::state::{has_callable_node, runs};

/// For how long a restart is reported.
pub(super) const RECENT_SECONDS: u64 = 300;
/// An exit status above this is the number of a signal plus this.
const SIGNALLED: i32 = 128;

pub(super) fn has_ended_unasked(task: &Task) -> bool {
    matches!(task.status.state, TaskState::Failed | TaskState::Complete)
}

/// The task whose last lines explain why a service restarts, or does not run.
pub(super) fn last_ended(store: &Store, id: ServiceId, now_ms: u64) -> Option<&Task> {
    let service = store.services.get(&id)?;
    let is_job = service.spec.mode.is_job();
    let is_down = !is_job && !store.tasks.of(id).any(runs);

    let ended = store.tasks.of(id).filter(|task| {
        let is_recent = now_ms.abs_diff(task.status.since_ms) / 1000 < RECENT_SECONDS;
        let may_complete = is_job || !task.spec.restart.should_restart(TaskState::Complete);
        let has_succeeded = may_complete && task.status.state == TaskState::Complete;

        has_ended_unasked(task) && !has_succeeded && (is_recent || is_down)
    });
    let current = ended.filter(|task| !service.outdates(task) && has_callable_node(store, task));
    current.max_by_key(|task| task.made)
}

/// The error of an ended task, and who ended it.
pub(super) fn describe(status: &TaskStatus, ulimits: &BTreeMap<String, Ulimit>) -> String {
    let signal = status.exit_code.map(|code| code.saturating_sub(SIGNALLED));
    let is_limited = |name: &str| ulimits.get(name).is_some_and(|limit| limit.soft.is_some());
    let is_capped = |name: &str| ulimits.get(name).is_some_and(|limit| limit.hard.is_some());

    let who = match (status.cause, signal) {
        _ if status.state == TaskState::Complete => {
            return "it exited with 0, but a service's program must stay in the foreground".into();
        }
        (Some(Cause::OutOfMemory), _) => "the kernel killed it, so raise --limit-memory",
        (Some(Cause::Unhealthy), _) => {
            "mesh stopped it for its health check, so correct --health-cmd, or raise \
             --health-start-period or --health-timeout"
        }
        // The kernel enforces these limits with SIGKILL and SIGSEGV, and counts neither.
        (Some(Cause::Exited), Some(9)) if is_capped("cpu") || is_capped("rttime") => {
            "it was killed; if it has reached its limit of CPU time, raise that with --ulimit-add"
        }
        (Some(Cause::Exited), Some(11)) if is_limited("stack") || is_limited("data") => {
            "its program crashed; if it needs more stack or data, raise that with --ulimit-add"
        }
        // These are SIGILL, SIGABRT, SIGBUS, SIGFPE, SIGSEGV and SIGPIPE.
        (Some(Cause::Exited), Some(4 | 6 | 7 | 8 | 11 | 13)) => "its program crashed",
        // These are SIGXCPU, SIGXFSZ and SIGSYS.
        (Some(Cause::Exited), Some(24)) => "the kernel ended it, so raise --ulimit-add cpu=N",
        (Some(Cause::Exited), Some(25)) => "the kernel ended it, so raise --ulimit-add fsize=N",
        (Some(Cause::Exited), Some(31)) => "the kernel ended it for a forbidden system call",
        (Some(Cause::Exited), Some(1..=31)) => {
            "a signal that mesh did not send ended it, so look for its sender in the task and on \
             its node"
        }
        (Some(Cause::Exited), _) => "its program ended by itself",
        _ => return status.err.clone(),
    };
    format!("{}; {who}", status.err)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_exit_status_has_several_senders() {
        for (cause, code, who) in [
            (Cause::OutOfMemory, 137, "the kernel"),
            (Cause::Unhealthy, 137, "mesh stopped"),
            (Cause::Exited, 137, "mesh did not send"),
            (Cause::Exited, 139, "crashed"),
            (Cause::Exited, 255, "by itself"),
        ] {
            let status =
                TaskStatus { cause: Some(cause), exit_code: Some(code), ..TaskStatus::default() };
            assert!(describe(&status, &BTreeMap::new()).contains(who), "{status:?}");
        }
    }

    #[test]
    fn a_ulimit_is_named_only_for_its_own_signal() {
        for (name, soft, code, is_named) in [
            ("cpu", Some(1), 137, true),
            ("cpu", None, 137, false),
            ("stack", Some(1), 139, true),
            ("stack", Some(1), 137, false),
        ] {
            let ulimits = [(name.to_owned(), Ulimit { soft, hard: soft })].into();
            let cause = Some(Cause::Exited);
            let status = TaskStatus { cause, exit_code: Some(code), ..TaskStatus::default() };

            assert_eq!(describe(&status, &ulimits).contains("--ulimit"), is_named, "{name} {code}");
        }
    }
}
