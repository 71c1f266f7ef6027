//! A developer who forwards a port and captures packets through m1 during a round.

use anyhow::{Context as _, Result, ensure};

use super::{
    fault::{Fault, MANAGERS, NODES},
    health::STEADY,
    traffic::services::EACH,
};
use crate::{
    cases::sockets::commands::{Capture, Forward},
    cluster::{Cluster, SOON, eventually, list},
};

pub(super) struct Developer<'a> {
    c: &'a Cluster,
    forward: Forward,
    capture: Capture,
    may_lose_quorum: bool,
}

impl<'a> Developer<'a> {
    pub(super) fn start(c: &'a Cluster, faults: &[Fault]) -> Result<Self> {
        let faulty = Vec::from_iter(faults.iter().flat_map(|fault| fault.victims()));
        let may_lose_quorum = faulty.iter().any(|node| MANAGERS.contains(&node.as_str()));

        let manager = sound_manager(faults);
        let meshctl = || c.host_command(c.lab.meshctl().to_owned(), manager);

        let flags = format!("--port 7 --snap-length 96 --duration 1h {EACH}");
        let capture = Capture::start(c, meshctl(), &flags, NODES.len())?;
        let forward = Forward::start(c, meshctl(), EACH, 7)?;
        Ok(Self { c, forward, capture, may_lose_quorum })
    }

    /// No worker's fault may fail a new connection.
    pub(super) fn connect(&self) -> Result<()> {
        if self.may_lose_quorum {
            return Ok(());
        }
        self.forward.greeted(self.c).map(drop).context("a forwarded connection")
    }

    /// Both commands must have outlived the faults, and the file must match its report.
    pub(super) fn finish(mut self) -> Result<()> {
        eventually("a forwarded connection", SOON, || self.forward.greeted(self.c))?;

        let running = self.c.running(EACH)?;
        let report = self.capture.interrupt().context("the capture")?;
        for task in running {
            let mut names = list(&report["Tasks"]).iter().filter_map(|part| part["Task"].as_str());
            let is_listed = names.any(|name| name.ends_with(&task.id));
            ensure!(is_listed, "the capture does not name task {}: {report}", task.id);
        }
        Ok(())
    }
}

/// The manager that the commands talk to. A capture rightly fails if that one's daemon is frozen.
fn sound_manager(faults: &[Fault]) -> &'static str {
    if !faults.iter().flat_map(|fault| fault.victims()).any(|node| node == STEADY) {
        return STEADY;
    }

    let is_spared = |manager: &&str| faults.iter().all(|fault| fault.node() != *manager);
    MANAGERS.into_iter().find(is_spared).unwrap_or(STEADY)
}
