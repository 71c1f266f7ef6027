//! The last steps of a process that the shim has forked, for containers and host programs alike.
//! The process either execs the task's program, or stays as the init that supervises the program.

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

/// If a container's init fails to confine itself, it waits this long before it exits. That gives
/// its child, which fails in the same way, time to report the error.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// The standard streams of a process to run.
#[derive(Debug)]
pub(crate) struct Stdio {
    pub(crate) stdin: OwnedFd,
    pub(crate) stdout: OwnedFd,
    pub(crate) stderr: OwnedFd,
    /// If set, the process creates a terminal and uses it instead of `stdin`, `stdout` and
    /// `stderr`.
    pub(crate) terminal: Option<Terminal>,
}

/// Passes signals on to `child` and reaps orphans. Returns the child's exit status.
pub(crate) fn forward_signals_until_exit(child: Pid) -> i32 {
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
                // Ignore errors: the child may have exited already, and its SIGCHLD then arrives
                // next.
                let _ = sys::send_signal(child, signal);
            }
        }
    }
}

/// Forks the calling process, which is the first process of a container.
///
/// The function returns only in the child, which goes on to exec the task's program. The parent
/// stays as the init: it forwards signals, reaps orphans, and exits with the program's status.
/// `confine` gives the init the same confinement as the program.
pub(crate) fn stay_as_init(confine: impl FnOnce() -> Result<(), String>) -> Result<(), String> {
    // Block signals before the fork, so that they stay pending until the init waits for them. The
    // child unblocks them again before it execs the program.
    sys::block_signals();
    let child = match sys::fork_into(0) {
        Err(error) => return Err(format!("cannot fork: {error}")),
        Ok(Fork::Child) => {
            // Give the program its own foreground process group, so that a terminal's Ctrl-C does
            // not reach the init too.
            let _ = setpgid(Pid::from_raw(0), Pid::from_raw(0));
            let _ = tcsetpgrp(io::stdin(), nix::unistd::getpid());
            return Ok(());
        }
        Ok(Fork::Parent(child)) => child,
    };
    let _ = nix::sys::prctl::set_dumpable(false);
    sys::set_name(c"init");
    // This process now serves as the task's init. Close the descriptors that it inherited from the
    // shim. Otherwise readers would see no EOF when the task's program closes its output.
    if let Ok(null) = File::options().read(true).write(true).open("/dev/null") {
        for standard in 0..=2 {
            let _ = sys::install_fd(null.as_raw_fd(), standard);
        }
    }
    let _ = sys::close_from(3, false);
    if confine().is_err() {
        // The init could not confine itself. The child applies the same confinement, so it will
        // fail too and report why. Give it time to do so, because the init's exit kills it.
        let deadline = Instant::now() + REPORT_TIMEOUT;
        while sys::reap().is_none() && Instant::now() < deadline {
            thread::sleep(Duration::from_millis(1));
        }
        sys::exit_now(127);
    }
    sys::die_with_parent();
    sys::exit_now(forward_signals_until_exit(child))
}

/// Runs `prepare` in the calling process, a child of the shim, and then execs the program. If
/// either fails, the reason is written to `writer`.
pub(crate) fn exec_program(
    argv: &[String],
    env: &[String],
    writer: BorrowedFd<'_>,
    prepare: impl FnOnce() -> Result<(), String>,
) -> ! {
    if let Err(reason) = prepare() {
        fail(writer, reason);
    }
    // Close the inherited descriptors before the exec. Otherwise a program path such as
    // `/proc/self/fd/N` could reach a file through them.
    let writer = match sys::close_all_except(writer) {
        Ok(writer) => writer,
        Err(error) => fail(writer, format!("cannot close inherited file descriptors: {error}")),
    };
    // Set the parent-death signal again, because a change of user clears it.
    sys::die_with_parent();
    sys::reset_signals();
    fail(writer, sys::exec(argv, env))
}
