//! Records the outcomes of service updates and rollbacks with various `--update-*` and
//! `--rollback-*` flags, to compare Docker with mesh.

use std::{collections::BTreeSet, path::Path, thread, time::Duration};

use anyhow::{Context, Result, anyhow, ensure};
use serde_json::{Map, Value, json};

use super::{docker, send};
use crate::cluster::{eventually, list};

const REPLICAS: usize = 3;
/// The timeout is long because Docker is slow when it runs the services of all cases at once.
const TIMEOUT: Duration = Duration::from_secs(90);

/// The commands that tasks run. `FIRST` and `SECOND` keep running, and `MISSING` cannot start.
/// `BRIEF` exits, but only after these cases' default `--update-monitor` period has passed.
const FIRST: &str = "sleep 1d";
const SECOND: &str = "sleep 2d";
const MISSING: &str = "nosuch";
const BRIEF: &str = "sleep 6";

/// The cases for `service update`. Each has a name, its `--update-*` flags, and the tasks' new
/// command.
///
/// Docker may update the next task before it learns that the previous one failed. Cases whose
/// outcome depends on such a failure avoid this race with `--update-delay`.
const UPDATES: &[(&str, &str, &str)] = &[
    ("two-at-once", "--update-parallelism 2 --update-delay 4s", SECOND),
    ("all-at-once", "--update-parallelism 0 --update-delay 4s --update-order start-first", SECOND),
    ("pause", "--update-delay 4s", MISSING),
    ("start-first", "--update-delay 4s --update-order start-first", MISSING),
    ("continue", "--update-failure-action continue", MISSING),
    ("ratio", "--update-delay 4s --update-max-failure-ratio 0.4", MISSING),
    ("roll-back", "--update-delay 4s --update-failure-action rollback", MISSING),
    ("in-monitor", "--update-parallelism 0 --update-monitor 1m", BRIEF),
    ("after-monitor", "--update-parallelism 0", BRIEF),
];

/// The cases for `service rollback`. Each has a name, its `--rollback-*` flags, and the command
/// that the rollback restores.
const ROLLBACKS: &[(&str, &str, &str)] = &[
    ("back", "--rollback-parallelism 2 --rollback-delay 4s --rollback-order start-first", SECOND),
    ("back-pause", "--rollback-delay 4s", MISSING),
    ("back-continue", "--rollback-failure-action continue", MISSING),
    ("back-ratio", "--rollback-delay 4s --rollback-max-failure-ratio 0.4", MISSING),
];

/// Runs all cases concurrently on a node that has busybox, and returns how each ended.
pub(super) fn ask(socket: &Path, node: &str) -> Result<Map<String, Value>> {
    let updates = UPDATES.iter().map(|case| (case, false));
    let cases = updates.chain(ROLLBACKS.iter().map(|case| (case, true)));
    thread::scope(|scope| {
        let start = |(&(name, policy, program), is_rollback)| {
            let ended = move || Service { socket, name }.run(node, policy, program, is_rollback);
            (name, scope.spawn(ended))
        };
        let running: Vec<_> = cases.map(start).collect();
        let ended = running.into_iter().map(|(name, thread)| {
            let ended = thread.join().map_err(|_| anyhow!("a thread panicked"))?;
            Ok((format!("update {name}"), ended.context(name)?))
        });
        ended.collect()
    })
}

struct Service<'a> {
    socket: &'a Path,
    name: &'a str,
}

impl Service<'_> {
    fn run(&self, node: &str, policy: &str, program: &str, is_rollback: bool) -> Result<Value> {
        let Self { socket, name } = self;
        // Failed tasks are not restarted, so only the update decides what runs in the end.
        let create = format!(
            "service create --detach --no-resolve-image --name {name} --replicas {REPLICAS} \
             --constraint node.id=={node} --stop-signal SIGKILL --restart-condition none \
             --update-monitor 1s --rollback-monitor 1s {policy} busybox {}",
            if is_rollback { program } else { FIRST }
        );
        docker(socket, create.split_whitespace())?;
        let update =
            |program| docker(socket, ["service", "update", "--detach", "--args", program, name]);
        if is_rollback {
            self.wait_until("its first tasks", || Ok(self.tasks()?.len() >= REPLICAS))?;
            update(FIRST)?;
            self.ended("")?;
        }
        self.wait_until("its tasks to run", || Ok(self.running()?.len() == REPLICAS))?;
        let (before, running) = (self.tasks()?, self.running()?);
        match is_rollback {
            true => docker(socket, ["service", "rollback", "--detach", name])?,
            false => update(program)?,
        };
        let service = self.ended(if is_rollback { "rollback" } else { "" })?;
        let message = service["UpdateStatus"]["Message"].as_str().unwrap_or_default();
        let ended = json!({
            "state": service["UpdateStatus"]["State"],
            // Compare only the text before the colon, because mesh, unlike Docker, appends the
            // task's own error.
            "message": message.split(':').next(),
            "program": service["Spec"]["TaskTemplate"]["ContainerSpec"]["Args"],
            "can roll back": !service["PreviousSpec"].is_null(),
            "untouched tasks": self.running()?.intersection(&running).count(),
            "steps": policy.contains("-delay").then_some(self.steps(&before)?),
        });
        docker(socket, ["service", "rm", name])?;
        Ok(ended)
    }

    /// Waits until the update has completed or paused, and returns the service. `state` is a prefix
    /// that `UpdateStatus.State` must have: pass `rollback` to wait for the end of a rollback.
    fn ended(&self, state: &str) -> Result<Value> {
        eventually("the update's end", TIMEOUT, || {
            let service = self.get(&format!("/services/{}", self.name))?;
            let now = service["UpdateStatus"]["State"].as_str().unwrap_or_default();
            let over = now.ends_with("completed") || now.ends_with("paused");
            ensure!(over && now.starts_with(state), "{}", service["UpdateStatus"]);
            Ok(service)
        })
    }

    /// Counts the batches in which the update or rollback created tasks. A gap of two seconds or
    /// more starts a new batch.
    fn steps(&self, before: &[Value]) -> Result<usize> {
        let mut created = Vec::new();
        for task in self.tasks()? {
            let first = task["Spec"]["ContainerSpec"]["Args"][1] == "1d";
            if !first && before.iter().all(|old| old["ID"] != task["ID"]) {
                created.push(
                    task["CreatedAt"].as_str().unwrap_or_default().parse::<jiff::Timestamp>()?,
                );
            }
        }
        created.sort();
        Ok(created.chunk_by(|a, b| b.duration_since(*a).as_secs() < 2).count())
    }

    fn wait_until(&self, what: &str, condition: impl Fn() -> Result<bool>) -> Result<()> {
        eventually(what, TIMEOUT, || condition()?.then_some(()).context("not yet"))
    }

    fn running(&self) -> Result<BTreeSet<String>> {
        let tasks = self.tasks()?.into_iter().filter(|task| task["Status"]["State"] == "running");
        Ok(tasks.map(|task| task["ID"].to_string()).collect())
    }

    fn tasks(&self) -> Result<Vec<Value>> {
        let tasks = self.get(&format!("/tasks?filters={{\"service\":[\"{}\"]}}", self.name))?;
        Ok(list(&tasks).to_vec())
    }

    fn get(&self, path: &str) -> Result<Value> {
        send(self.socket, "GET", path, "")?.json()
    }
}
