//! Removes the processes and labs of a run that was interrupted or killed. However a run ends,
//! the user who started it gets its files.
//!
//! A killed process cannot clean up. So each run has a second process, which waits for the end of a
//! pipe from the run. It finds the run's processes by a variable that they all inherit.

use std::{
    env, fs,
    io::{self, Read as _, Write as _},
    os::unix::process::CommandExt as _,
    path::PathBuf,
    process::{self, Child, Command, Stdio},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use xtask::{
    RUN_ID,
    timeline::{Kind, Timeline},
};

use super::processes;
use crate::{
    daemons,
    shell::{eventually, target_directory},
    stand_ins,
    sudo::Borrowed,
};

/// Starts this program anew with [`RUN_ID`] and the tests' `PATH`, unless that has happened.
/// Setting the variables in place would be unsafe.
pub(crate) fn mark_this_run() -> Result<()> {
    let id = process::id().to_string();
    if env::var(RUN_ID).is_ok_and(|marked| marked == id) {
        return Ok(());
    }

    let mut again = Command::new(env::current_exe()?);
    again.args(env::args_os().skip(1)).env(RUN_ID, id).env("PATH", stand_ins::path());
    let error = again.exec();
    Err(error).context("start xtask again")
}

/// The timeline of a run that has not ended.
pub(crate) fn timeline_path(run: u32) -> PathBuf {
    format!("target/test-timeline.{run}").into()
}

/// The process that cleans up after this one.
pub(crate) struct Janitor(Child);

impl Janitor {
    pub(crate) fn start() -> Result<Self> {
        // After a crash of the machine, root's files would be in the way of the user's build.
        Borrowed::new()?.give_back()?;

        let mut janitor = Command::new("/proc/self/exe");
        janitor.args(["janitor", &process::id().to_string()]).env_remove(RUN_ID);
        // Ctrl-C and `timeout` signal the run's whole process group.
        janitor.process_group(0).stdin(Stdio::piped());
        Ok(Self(janitor.spawn().context("start the run's janitor")?))
    }

    /// Reports that the run has ended by itself. A lab that it has left is kept on purpose.
    pub(crate) fn dismiss(mut self) {
        if let Some(mut pipe) = self.0.stdin.take() {
            let _ = pipe.write_all(b".");
        }
        let _ = self.0.wait();
    }
}

/// The janitor's program.
pub(crate) fn serve(run: u32) -> Result<()> {
    let borrowed = Borrowed::new()?;
    let is_dismissed = io::stdin().read_exact(&mut [0]).is_ok();

    let cleaned = if is_dismissed { Ok(()) } else { clean_up(run) };
    cleaned.and(borrowed.give_back())
}

/// Kills the other processes of a run, and removes its labs. The namespaces of unit tests end with
/// their processes.
pub(super) fn clean_up(run: u32) -> Result<()> {
    // A process may start another before it is killed.
    let killed = eventually(Duration::from_secs(30), || {
        let left = processes::with_variable(&format!("{RUN_ID}={run}"));
        processes::kill(left.iter().copied());
        ensure!(left.is_empty(), "the processes {left:?} of the test run do not end");
        Ok(())
    });

    let timeline = timeline_path(run);
    let running = Timeline::open(&timeline).read().running;
    let mut left = Vec::new();
    for (kind, lab) in running {
        if kind == Kind::Lab && !remove_lab(&lab) {
            left.push(lab);
        }
    }
    let _ = fs::remove_file(timeline);

    // Another clone may be installing packages under the same policy.
    let _lock = xtask::cache::lock("apt")?;
    daemons::allow_starts()?;

    ensure!(left.is_empty(), "the labs {left:?} are left: run `meshctl lab down --name NAME`");
    killed
}

fn remove_lab(name: &str) -> bool {
    let programs = ["debug/meshctl", "release/meshctl"].map(|path| target_directory().join(path));
    // Without the program, the run has not got as far as starting the lab.
    let Some(meshctl) = programs.iter().find(|program| program.exists()) else { return true };

    // The output is captured, since the run's terminal may be gone.
    let mut down = Command::new("timeout");
    down.arg("120").arg(meshctl).args(["lab", "down", "--name", name]);
    down.output().is_ok_and(|output| output.status.success())
}
