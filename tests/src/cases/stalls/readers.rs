//! Commands of `meshctl` whose output nobody reads.

use std::{
    os::fd::AsFd as _,
    process::{Child, Stdio},
};

use anyhow::{Context as _, Result, ensure};
use nix::{
    poll::{PollFd, PollFlags, PollTimeout, poll},
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use crate::cluster::{Cluster, SOON, eventually};

/// Five to eight are enough to hang a daemon whose other streams wait for them.
const COUNT: usize = 12;

/// Kills the commands when dropped.
pub(in crate::cases) struct PausedReaders(Vec<Child>);

impl PausedReaders {
    /// Runs `line` several times. Fails unless each gets output while the earlier ones are paused.
    pub(in crate::cases) fn start(c: &Cluster, via: &str, line: &str) -> Result<Self> {
        let mut readers = Self(Vec::new());
        for number in 0..COUNT {
            // A run in a shell's background ignores SIGINT, and its children would too.
            let mut command = c.host_command("env".into(), via);
            command.arg("--default-signal=INT").arg(c.lab.meshctl());
            command.args(line.split(' ')).stdin(Stdio::null()).stdout(Stdio::piped());
            readers.0.push(command.spawn()?);

            let output = readers.0[number].stdout.as_ref().context("no output")?;
            let mut polled = [PollFd::new(output.as_fd(), PollFlags::POLLIN)];
            poll(&mut polled, PollTimeout::try_from(SOON)?)?;
            let has_output = polled[0].revents() == Some(PollFlags::POLLIN);
            ensure!(has_output, "`{line}` prints nothing beside {number} paused readers");
        }
        Ok(readers)
    }

    /// Checks that SIGTERM and SIGINT end the commands.
    pub(super) fn terminate(mut self) -> Result<()> {
        let signals = [Signal::SIGTERM, Signal::SIGINT].into_iter().cycle();
        for (reader, signal) in self.0.iter().zip(signals) {
            kill(Pid::from_raw(reader.id().cast_signed()), signal)?;
        }

        for reader in &mut self.0 {
            eventually("a reader to end", SOON, || reader.try_wait()?.context("it still runs"))?;
        }
        Ok(())
    }
}

impl Drop for PausedReaders {
    fn drop(&mut self) {
        for reader in &mut self.0 {
            let _ = reader.kill();
            let _ = reader.wait();
        }
    }
}
