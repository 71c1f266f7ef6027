//! Shows how failures and updates affect clients, by running scenarios of `mesh-bench trust` once
//! each.

use std::{
    io::{BufRead, BufReader, Read},
    process::{Command, Stdio},
};

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

use super::{Demo, LAB};

/// Each scenario's name in `mesh-bench trust`, and the claim that the demo prints for it. The
/// roll-out must come after the crash: the crashed worker comes back without tasks, and the
/// roll-out gives it some again.
pub(super) const EVENTS: [(&str, &str); 4] = [
    ("leader killed", "leader killed under load"),
    ("meshd killed and restarted", "meshd killed and restarted"),
    ("worker crashed", "worker crashed under load"),
    ("roll-out", "roll-out under load"),
];

impl Demo {
    /// Runs a scenario of `mesh-bench trust` and returns its figures. Fails if something was
    /// lost that must not be, however long the recovery took.
    pub(super) fn survives(&self, event: &str) -> Result<String> {
        let mut child = Command::new(&self.trust)
            .args([event, "--lab", LAB])
            .env_remove("RUST_BACKTRACE")
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .with_context(|| format!("start {}", self.trust.display()))?;
        let steps = child.stderr.take().context("no standard error")?;
        let mut last = String::new();
        for step in BufReader::new(steps).lines() {
            last = step.context("read what goes on")?;
            self.progress(&last);
        }
        let mut stdout = String::new();
        let mut out = child.stdout.take().context("no standard output")?;
        out.read_to_string(&mut stdout).context("read the figures")?;
        let status = child.wait().context("wait for the event")?;
        ensure!(status.success(), "{last}");
        let stdout: Value = serde_json::from_str(&stdout).with_context(|| format!("{stdout:?}"))?;
        let figures = stdout["said"].as_str().context("no figures")?.to_owned();
        if stdout["correct"] != true {
            bail!("{figures}");
        }
        Ok(figures)
    }
}
