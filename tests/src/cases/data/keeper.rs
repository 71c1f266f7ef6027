//! A light stand-in for a database: one task that notes its starts and stops in its volume.

use anyhow::{Context as _, Result, ensure};

use crate::{
    cases::containers::sh,
    cluster::{Cluster, SOON, Task, eventually},
};

/// The last write comes late, so a copy that does not wait for the task's end lacks it.
const SCRIPT: &str = "trap 'sleep 0.5; echo stop >>/data/journal; exit' TERM
    echo start >>/data/journal; sleep 1d & wait";

/// A service, and its volume at `/data`. Both have the same name. The managers remember it after
/// the service's removal, so each case needs its own.
pub(crate) struct Keeper<'a> {
    c: &'a Cluster,
    name: &'static str,
    /// The node of the first task.
    pub(crate) home: String,
}

impl<'a> Keeper<'a> {
    /// Creates the service, and waits for its first write. The registry must have `busybox`.
    pub(crate) fn start(c: &'a Cluster, name: &'static str, options: &str) -> Result<Self> {
        let mut keeper = Self { c, name, home: String::new() };
        keeper.create(options)?;

        keeper.home = keeper.task()?.node;
        keeper.runs_on(&keeper.home, 1)?;
        Ok(keeper)
    }

    pub(super) fn create(&self, options: &str) -> Result<()> {
        let name = self.name;
        let line = format!(
            "service create --detach --name {name} --mount source={name},target=/data \
             --restart-delay 1s {options} busybox sh -c"
        );

        let arguments = Vec::from_iter(line.split_whitespace().chain([SCRIPT]));
        self.c.client("docker", "m1", &arguments)?.ok().map(drop)
    }

    /// Waits for the running task, also while the lock of an interrupted operation expires.
    pub(crate) fn task(&self) -> Result<Task> {
        eventually(&format!("a task of {}", self.name), 4 * SOON, || {
            let task = self.c.running(self.name)?.pop();
            task.with_context(|| format!("{:?}", self.c.tasks(self.name)))
        })
    }

    pub(super) fn sh(&self, script: &str) -> Result<String> {
        sh(self.c, &self.task()?.id, script)
    }

    /// Waits until the task runs on `node`, with a copy on which `starts` tasks have run in turn.
    pub(crate) fn runs_on(&self, node: &str, starts: usize) -> Result<()> {
        let expected = vec!["start"; starts].join("\nstop\n");

        eventually(&format!("start {starts} of {} on {node}", self.name), 2 * SOON, || {
            let task = self.task()?;
            ensure!(task.node == node, "it runs on {}", task.node);

            let journal = sh(self.c, &task.id, "cat /data/journal")?;
            ensure!(journal == expected, "the journal is {journal:?}");
            Ok(())
        })
    }

    /// Fills the home with the service `ballast`, so that spreading would choose another node.
    pub(crate) fn crowd_home(&self) -> Result<()> {
        let options =
            format!("--name ballast --replicas 4 --constraint node.hostname=={}", self.home);
        self.c.service(&options, "sleep infinity")
    }
}
