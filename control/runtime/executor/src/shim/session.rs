//! Kills the program of an `exec`, with the processes that it started.

use std::fs;

use nix::unistd::{Pid, getsid};

use crate::sys;

/// The most scans of `/proc` for processes to kill. Processes may fork during a scan, so it is
/// repeated, but they cannot keep forking for long while they are being killed.
const ROUNDS_MAX: usize = 20;

/// Sends SIGKILL to `helper`, the process that supervises an `exec` command, and to all processes
/// in the command's session. Processes that left the session on purpose, as daemons do, survive.
pub(super) fn kill(helper: Pid) {
    let shim_session = getsid(None);
    let sessions: Vec<i32> = processes()
        .filter(|process| process.parent == helper.as_raw())
        .map(|process| process.session)
        // Never kill the shim's own session. A newly forked command still belongs to it until the
        // command calls `setsid`.
        .filter(|session| Ok(Pid::from_raw(*session)) != shim_session)
        .collect();
    let _ = sys::send_signal(helper, libc::SIGKILL);
    for _ in 0..ROUNDS_MAX {
        let mut any_alive = false;
        for process in processes().filter(|process| sessions.contains(&process.session)) {
            any_alive = true;
            let _ = sys::send_signal(Pid::from_raw(process.id), libc::SIGKILL);
        }
        if !any_alive {
            return;
        }
    }
}

struct Process {
    id: i32,
    parent: i32,
    session: i32,
}

/// Lists the live processes.
fn processes() -> impl Iterator<Item = Process> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| {
        let id = entry.file_name().to_str()?.parse().ok()?;
        parse(id, &fs::read_to_string(entry.path().join("stat")).ok()?)
    })
}

/// Parses `/proc/PID/stat` (proc(5)). Returns `None` for a process that has exited.
fn parse(id: i32, stat: &str) -> Option<Process> {
    // Split at the last `)`, because the command name in the parentheses may contain any character.
    let (_, rest) = stat.rsplit_once(')')?;
    let mut fields = rest.split_whitespace();
    let state = fields.next()?;
    let parent = fields.next()?.parse().ok()?;
    let session = fields.nth(1)?.parse().ok()?;
    (!["Z", "X"].contains(&state)).then_some(Process { id, parent, session })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_name_is_not_parsed_as_fields() {
        let process = parse(7, "7 (a) Z 1 2) S 5 6 4 0 -1").unwrap();
        assert_eq!((process.parent, process.session), (5, 4));
        assert!(parse(7, "7 (gone) Z 5 6 4 0 -1").is_none());
        assert!(parse(7, "").is_none());
    }
}
