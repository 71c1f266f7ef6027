//! Finds and kills the processes that a hanging test, or an interrupted run, has started.

use std::{fs, process};

use nix::{
    sys::signal::{self, Signal},
    unistd::Pid,
};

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
    for id in ids {
        let _ = signal::kill(Pid::from_raw(id.cast_signed()), Signal::SIGKILL);
    }
}

/// The other processes whose environment has the entry `NAME=VALUE`, and their descendants.
pub(super) fn with_variable(entry: &str) -> Vec<u32> {
    let directories = fs::read_dir("/proc").into_iter().flatten().flatten();
    let ids = directories.filter_map(|directory| directory.file_name().to_str()?.parse().ok());

    let mut found = Vec::new();
    for id in ids.filter(|id: &u32| *id != process::id()) {
        let environment = fs::read(format!("/proc/{id}/environ")).unwrap_or_default();
        let has_entry = environment.split(|byte| *byte == 0).any(|other| other == entry.as_bytes());

        if has_entry && !found.contains(&id) {
            found.push(id);
            found.extend(descendants(id).iter().map(|process| process.id));
        }
    }
    found
}
