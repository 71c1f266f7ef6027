//! What an operator does with the copies of a volume, and sees of them.

use std::{collections::BTreeSet, process::Stdio, thread, time::Duration};

use anyhow::{Context as _, Result, ensure};
use mesh_lab::DaemonSignal;

use crate::cluster::{Cluster, Task, eventually, field, list, promptly};

/// The route of `volume prune --all`.
pub(crate) const PRUNE_ALL: &str = "/volumes/prune?filters=%7B%22all%22%3A%5B%22true%22%5D%7D";

/// How long a step may take on a machine that is busy with other work.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(180);

/// Runs a `meshctl` command that must succeed, through `m1`.
pub(crate) fn admin(c: &Cluster, line: &str) -> Result<()> {
    c.meshctl("m1", line)?.ok().map(drop)
}

/// Scales a service to 0, and waits until no task is left that could show where its data is.
pub(crate) fn scale_to_zero(c: &Cluster, service: &str) -> Result<()> {
    admin(c, &format!("service scale --detach {service}=0"))?;

    eventually(&format!("the tasks of {service} to go"), STEP_TIMEOUT, || {
        let tasks = c.tasks(service)?;
        ensure!(tasks.is_empty(), "{tasks:?}");
        Ok(())
    })
}

/// The nodes between whose copies of a volume the operator must choose.
pub(crate) fn undecided(c: &Cluster, volume: &str) -> Result<BTreeSet<String>> {
    let all = c.api("GET", "/mesh/volumes")?;

    let copies = list(&all["Copies"]).iter().filter(|copy| copy["Name"] == volume);
    copies.filter(|copy| copy["Undecided"] == true).map(|copy| field(copy, "Node")).collect()
}

/// Checks that a `meshctl` command offers the choice between the copies on these nodes.
pub(crate) fn offers_choice(c: &Cluster, line: &str, volume: &str, nodes: &[&str]) -> Result<()> {
    let output = c.meshctl("m1", line)?.stdout;
    let remedy = format!("volume use {volume}");

    let offers = output.lines().filter(|line| line.contains(&remedy));
    let words: BTreeSet<_> = offers.flat_map(str::split_whitespace).collect();
    ensure!(
        nodes.iter().all(|node| words.contains(node)),
        "`{line}` does not name the copies of {volume} on {nodes:?}: {output}"
    );
    Ok(())
}

/// A move during which one process is killed.
#[derive(Debug)]
pub(crate) struct KilledMove<'a> {
    pub(crate) volume: &'a str,
    pub(crate) target: &'a str,
    /// The manager that gets the command.
    pub(crate) manager: &'a str,
    /// The node whose daemon is killed and started again. Without one, `meshctl` is killed.
    pub(crate) victim: Option<&'a str>,
    /// The time between the end of the writer and the kill.
    pub(crate) delay: Duration,
}

impl KilledMove<'_> {
    /// Returns whether the command has succeeded nevertheless.
    pub(crate) fn run(&self, c: &Cluster, writer: &Task) -> Result<bool> {
        let mut command = c.host_command(c.lab.meshctl().to_owned(), self.manager);
        command.args(["volume", "move", "--detach", "--overwrite", self.volume, self.target]);
        command.args(["--from", writer.node.as_str()]);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
        let mut child = command.spawn().context("start meshctl")?;

        let mut result = self.wait_until_midway(c, writer);
        if let Some(node) = self.victim {
            result = result.and_then(|()| {
                c.lab.end_daemon(node, DaemonSignal::Kill)?;
                c.lab.start(node)?;
                eventually("the end of meshctl", STEP_TIMEOUT, || {
                    child.try_wait()?.map(drop).context("it still runs")
                })
            });
        }

        child.kill()?;
        let output = child.wait_with_output()?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        result.with_context(|| format!("{self:?}, which printed {stderr:?}"))?;

        let last_line = stderr.lines().next_back().unwrap_or_default();
        println!("      {self:?}: {}: {last_line}", output.status);
        Ok(output.status.success())
    }

    fn wait_until_midway(&self, c: &Cluster, writer: &Task) -> Result<()> {
        promptly("the move to stop the writer", STEP_TIMEOUT, || {
            let answer = c.raw("GET", &format!("/tasks/{}", writer.id), b"")?;
            ensure!(matches!(answer.status, 200 | 404), "{}", answer.message());
            ensure!(answer.json()?["Status"]["State"] != "running", "it still runs");
            Ok(())
        })?;

        thread::sleep(self.delay);
        Ok(())
    }
}
