//! Finds and kills the processes that a hanging test started.

use std::{fs, process::Command};

/// A running process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Process {
    pub(super) id: u32,
    parent: u32,
    pub(super) name: String,
}

/// The children of a process, their children, and so on.
pub(super) fn descendants(ancestor: u32) -> Vec<Process> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let stats = entries.filter_map(|entry| fs::read_to_string(entry.path().join("stat")).ok());
    let mut all: Vec<_> = stats.filter_map(|stat| parse(&stat)).collect();
    // Remove duplicates, because this process also appears as `/proc/self`.
    all.sort_by_key(|process| process.id);
    all.dedup();
    let (mut found, mut parents) = (Vec::new(), vec![ancestor]);
    while let Some(parent) = parents.pop() {
        for child in all.iter().filter(|process| process.parent == parent) {
            parents.push(child.id);
            found.push(child.clone());
        }
    }
    found
}

/// Reads `ID (NAME) STATE PARENT …`, where the name may hold any character.
fn parse(stat: &str) -> Option<Process> {
    let (id, rest) = stat.split_once(" (")?;
    let (name, rest) = rest.rsplit_once(") ")?;
    let parent = rest.split(' ').nth(1)?.parse().ok()?;
    Some(Process { id: id.parse().ok()?, parent, name: name.to_owned() })
}

/// Sends SIGKILL. A process that has ended in the meantime is no error.
pub(super) fn kill(ids: impl IntoIterator<Item = u32>) {
    let ids = ids.into_iter().map(|id| id.to_string());
    let _ = Command::new("sh").args(["-c", "kill -KILL \"$@\"", "sh"]).args(ids).output();
}
