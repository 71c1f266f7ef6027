//! The features that the last release lacks, each tried while a worker of that release is in the
//! cluster. A feature must work, or be refused with a message that names it or the old node. It
//! must never be accepted and then ignored.
//!
//! **Add a row for each new feature.** The managers run this build, and the store has its level.
//! The network `app` and the image `busybox` exist. The service `standing` runs on the worker and
//! must keep running. Other services are removed after each row; the row undoes all else itself.

use anyhow::{Result, ensure};

use super::{WORKER, cli::Cli, ports::Port};
use crate::{
    cases::doctor::{doctor, has},
    cluster::{Cluster, SOON, Task, eventually},
};

/// A row of the table.
pub(super) struct Feature {
    pub(super) name: &'static str,
    /// Uses the feature, and checks the result or the refusal.
    pub(super) check: fn(&Cluster) -> Result<()>,
    /// The ports that `check` asks to publish, and where they must answer afterwards.
    pub(super) ports: &'static [Port],
}

pub(super) const FEATURES: &[Feature] = &[
    Feature { name: "store level 3", check: an_old_node_cannot_become_a_manager, ports: &[] },
    Feature {
        name: "a container from new managers",
        check: a_container_runs_on_the_old_worker,
        ports: &[Port::Everywhere(8100), Port::Only(WORKER, 8101)],
    },
    Feature { name: "doctor and trace", check: diagnostics_include_the_old_worker, ports: &[] },
];

/// Creates a service of busybox containers on a node, and does not wait for it.
fn create(c: &Cluster, node: &str, options: &str, script: &str) -> Result<()> {
    let line = format!(
        "service create --detach --init --constraint node.hostname=={node} {options} busybox sh -c"
    );
    Cli::current(c).run("m1", &line, &[script], "")?.ok().map(drop)
}

/// The same, and waits for its only task.
fn start(c: &Cluster, node: &str, name: &str, options: &str, script: &str) -> Result<Task> {
    create(c, node, &format!("--name {name} {options}"), script)?;
    Ok(c.wait_running(name, 1)?.remove(0))
}

const HTTPD: &str = "exec busybox httpd -f -h /etc";

fn an_old_node_cannot_become_a_manager(c: &Cluster) -> Result<()> {
    c.meshctl("m1", &format!("node promote {WORKER}"))?.refused(&[WORKER, "too old"])
}

/// Whatever this build adds to an ordinary service must not keep its tasks off an old worker.
fn a_container_runs_on_the_old_worker(c: &Cluster) -> Result<()> {
    let cli = Cli::current(c);
    cli.run("m1", "secret create word -", &[], "sesame")?.ok()?;
    let ports = "--publish 8100:80 --publish mode=host,published=8101,target=80";
    let options = format!("--network app --secret word --mount src=plain,dst=/data {ports}");
    let task = start(c, WORKER, "plain", &options, &format!("echo started; {HTTPD}"))?;
    let secret = cli.sh(&task.id, "cat /run/secrets/word")?;
    ensure!(secret == "sesame", "the secret is {secret:?}");
    eventually("its output", SOON, || {
        let logs = cli.ok("m1", "service logs --raw plain")?;
        ensure!(logs == "started", "it is {logs:?}");
        Ok(())
    })?;
    // The new `meshctl` also works against the old daemon.
    let volumes = cli.ok(WORKER, "volume ls -q")?;
    ensure!(volumes == "plain", "the worker has the volumes {volumes:?}");
    Ok(())
}

fn diagnostics_include_the_old_worker(c: &Cluster) -> Result<()> {
    eventually("the doctor to find no fault", SOON, || {
        let (rows, status) = doctor(c, "m1", "")?;
        ensure!(status == 0, "{rows:#?}");
        has(&rows, &[("node ok  -> w1", ""), ("path ok w1", "")])
    })?;
    eventually("a trace", SOON, || c.meshctl("m1", &format!("trace {WORKER} m1"))?.ok()).map(drop)
}
