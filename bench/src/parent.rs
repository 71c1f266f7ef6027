//! Supervises a benchmark from a parent process. The parent removes the benchmark's namespaces and
//! daemons, even if the benchmark crashes or is killed.

use std::{
    env,
    os::unix::process::{CommandExt as _, ExitStatusExt as _},
    process::{self, Command, ExitStatus},
};

use anyhow::{Context, Result};
use nix::{
    sys::{
        prctl,
        signal::{SigSet, SigmaskHow, Signal, killpg},
    },
    unistd::Pid,
};

/// The benchmark re-executes itself as a child process. This environment variable tells the child
/// that it is the child.
const CHILD: &str = "MESH_BENCH_CHILD";
/// When a signal kills a program, shells report this number plus the signal's as the exit status.
const KILLED: i32 = 128;

/// Runs the benchmark in a child process. The parent calls `clean` before and afterwards, even if a
/// signal ends the child or interrupts the parent. The parent then exits, so in the parent this
/// function returns only on an error.
pub(crate) fn watch(clean: fn(), run: impl FnOnce() -> Result<()>) -> Result<()> {
    if env::var_os(CHILD).is_some() {
        // The child inherits the parent's signal mask, so unblock the signals again.
        SigSet::all().thread_unblock()?;
        prctl::set_pdeathsig(Signal::SIGKILL)?;
        return run();
    }
    let mut signals = SigSet::empty();
    for signal in [Signal::SIGCHLD, Signal::SIGHUP, Signal::SIGINT, Signal::SIGTERM] {
        signals.add(signal);
    }
    let before = signals.thread_swap_mask(SigmaskHow::SIG_BLOCK)?;
    clean();
    let mut child = Command::new(env::current_exe()?)
        .args(env::args_os().skip(1))
        .env(CHILD, "1")
        // The child has its own process group, so Ctrl-C reaches only the parent, which then kills
        // that whole group.
        .process_group(0)
        .spawn()
        .context("starting the benchmark")?;
    let code = loop {
        match signals.wait()? {
            Signal::SIGCHLD => {
                if let Some(status) = child.try_wait()? {
                    break code(status);
                }
            }
            signal => {
                let _ = killpg(Pid::from_raw(child.id().cast_signed()), Signal::SIGKILL);
                child.wait()?;
                break KILLED + signal as i32;
            }
        }
    };
    before.thread_set_mask()?;
    clean();
    process::exit(code)
}

fn code(status: ExitStatus) -> i32 {
    status.code().unwrap_or_else(|| KILLED + status.signal().unwrap_or_default())
}
