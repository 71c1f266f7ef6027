//! The last steps of a forked process, for containers and host programs alike: it becomes the
//! task's program, or stays as the init that supervises the program.

use std::{
    fs::File,
    io,
    os::fd::{AsRawFd, BorrowedFd, OwnedFd},
    thread,
    time::{Duration, Instant},
};

use nix::unistd::{Pid, setpgid, tcsetpgrp};

use crate::{
    start_pipe::fail,
    sys::{self, Fork},
    terminal::Terminal,
};

/// How long an init that cannot be confined waits for the program's process to report why.
const LAST_WORDS: Duration = Duration::from_secs(2);

/// The standard streams of a process to run.
#[derive(Debug)]
pub(crate) struct Stdio {
    pub(crate) stdin: OwnedFd,
    pub(crate) stdout: OwnedFd,
    pub(crate) stderr: OwnedFd,
    /// Takes the place of all three.
    pub(crate) terminal: Option<Terminal>,
}

/// Passes signals on to `child` and reaps orphans. Returns the child's exit status.
pub(crate) fn forward_signals_until_the_end_of(child: Pid) -> i32 {
    loop {
        match sys::next_signal() {
            libc::SIGCHLD => {
                while let Some((pid, code)) = sys::reap() {
                    if pid == child {
                        return code;
                    }
                }
            }
            signal => {
                // It may have ended already; its SIGCHLD follows.
                let _ = sys::send_signal(child, signal);
            }
        }
    }
}

/// Forks the first process of a container. Its child goes on, to become the program; the caller
/// stays as the init, which passes signals on, collects whoever lost its parent, and ends with the
/// program's status. `confine` holds the init as the program is held.
pub(crate) fn stay_as_init(confine: impl FnOnce() -> Result<(), String>) -> Result<(), String> {
    // The program's process unblocks them.
    sys::block_signals();
    let child = match sys::fork_into(0) {
        Err(error) => return Err(format!("cannot fork: {error}")),
        Ok(Fork::Child) => {
            // A terminal's Ctrl-C is for the program alone.
            let _ = setpgid(Pid::from_raw(0), Pid::from_raw(0));
            let _ = tcsetpgrp(io::stdin(), nix::unistd::getpid());
            return Ok(());
        }
        Ok(Fork::Parent(child)) => child,
    };
    let _ = nix::sys::prctl::set_dumpable(false);
    sys::set_name(c"init");
    // Readers of the program's output must see its end, and nothing of the shim's is for us.
    if let Ok(null) = File::options().read(true).write(true).open("/dev/null") {
        for standard in 0..=2 {
            let _ = sys::install_fd(null.as_raw_fd(), standard);
        }
    }
    let _ = sys::close_from(3, false);
    if confine().is_err() {
        // The program's process fails in the same way and tells why, unless our end kills it first.
        let deadline = Instant::now() + LAST_WORDS;
        while sys::reap().is_none() && Instant::now() < deadline {
            thread::sleep(Duration::from_millis(1));
        }
        sys::exit_now(127);
    }
    sys::die_with_parent();
    sys::exit_now(forward_signals_until_the_end_of(child))
}

/// Turns the calling process, a child of the shim, into a program, after `prepare`. If that fails,
/// `writer` gets the reason.
pub(crate) fn become_program(
    argv: &[String],
    env: &[String],
    writer: BorrowedFd<'_>,
    prepare: impl FnOnce() -> Result<(), String>,
) -> ! {
    if let Err(reason) = prepare() {
        fail(writer, reason);
    }
    // Whoever chooses the program's path could else name it through one of our descriptors.
    let writer = match sys::keep_only(writer) {
        Ok(writer) => writer,
        Err(error) => fail(writer, format!("cannot close what is not for the program: {error}")),
    };
    // Again: a change of the user ends that.
    sys::die_with_parent();
    sys::reset_signals();
    fail(writer, sys::exec(argv, env))
}
