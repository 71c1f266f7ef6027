//! The DNS search list that the resolver applies for a task.
//!
//! The list is read from the task's own `resolv.conf`, which survives restarts of the daemon. So a
//! task keeps the list that it was created with.

use std::{fs::File, io::Read as _, path::Path};

use mesh_executor::contract::TaskDir;
use mesh_types::TaskId;

/// The most bytes that are read from a task's `resolv.conf`, since the container can write to that
/// file.
const BYTES_MAX: u64 = 4096;

/// Returns a task's search domains. The list is empty for a namespace that another runtime attached
/// through CNI, since that has no task directory.
pub(super) fn of_task(tasks_dir: &Path, task: TaskId) -> Vec<String> {
    let path = TaskDir::new(tasks_dir.join(task.to_string())).etc().join("resolv.conf");
    let mut text = String::new();
    match File::open(path).and_then(|file| file.take(BYTES_MAX).read_to_string(&mut text)) {
        Ok(_) => domains(&text),
        Err(_) => Vec::new(),
    }
}

/// Returns the search domains that mesh's resolver must apply for a task with this `resolv.conf`.
///
/// With `ndots:0`, some C libraries skip the search list, so the resolver applies it for them. With
/// any other value, every C library applies it itself, and the result is empty.
fn domains(text: &str) -> Vec<String> {
    let values = |key: &str| {
        let line = text.lines().rev().find_map(|line| line.strip_prefix(key));
        line.unwrap_or_default().split_whitespace()
    };
    let ndots = values("options ").rev().find_map(|option| option.strip_prefix("ndots:"));
    if ndots == Some("0") { values("search ").map(str::to_owned).collect() } else { Vec::new() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_list_is_applied_only_where_a_library_may_skip_it() {
        let file = |options| format!("nameserver 127.0.0.11\nsearch a.test b.test\n{options}\n");
        assert_eq!(domains(&file("options edns0 ndots:0")), ["a.test", "b.test"]);
        assert!(domains(&file("options ndots:2")).is_empty());
        assert!(domains(mesh_agent::AgentConfig::RESOLV_CONF).is_empty());
    }
}
