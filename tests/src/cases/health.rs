//! Health checks of containers, configured with the stock CLI.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Context, Result, ensure};

use super::{
    containers::{push, sh},
    group,
};
use crate::{
    cluster::{Cluster, SOON, eventually},
    load::Load,
};

group!("health": traffic_waits_for_a_passing_check, an_unhealthy_task_is_replaced_unnoticed,
    a_hanging_check_is_killed_with_its_children, health_checks_continue_after_a_restart);

/// Long enough for a few health checks and a drain.
const REPLACE_TIMEOUT: Duration = Duration::from_secs(40);

/// Creates a busybox web server whose health check is the command `test`.
fn web(c: &Cluster, options: &str, test: &str) -> Result<()> {
    push(c, "busybox")?;
    let mut args = vec!["service", "create", "--detach", "--name", "web", "--publish", "80:80"];
    args.extend(["--health-cmd", test, "--health-interval", "1s"]);
    // As PID 1 the server ignores SIGTERM, so keep the grace period short.
    args.extend(["--stop-grace-period", "1s"]);
    args.extend(options.split_whitespace());
    let serve = "echo well > /tmp/index.html; exec httpd -f -p 80 -h /tmp";
    args.extend(["busybox", "sh", "-c", serve]);
    c.client("docker", "m1", &args)?.ok().map(drop)
}

fn traffic_waits_for_a_passing_check(c: &Cluster) -> Result<()> {
    web(c, "--health-retries 1000", "test -e /tmp/well || { echo not yet; false; }")?;
    eventually("the reason why the task waits", SOON, || {
        let seen = c.docker("m1", "service ps --no-trunc web")?.ok()?;
        ensure!(seen.contains("Starting") && seen.contains("exit status 1: not yet"), "{seen}");
        Ok(())
    })?;
    let url = format!("http://{}/", c.lab.nodes().first().context("no nodes")?.address);
    let fetch = || c.on("client", &["curl", "--silent", "--fail", "-m", "2", &url]);
    ensure!(fetch()?.ok().is_err(), "a task that is not healthy yet answers");
    sh(c, "web.1", "touch /tmp/well")?;
    c.wait_running("web", 1)?;
    eventually("an answer", SOON, || fetch()?.ok()).map(drop)
}

fn an_unhealthy_task_is_replaced_unnoticed(c: &Cluster) -> Result<()> {
    web(c, "--replicas 3 --health-retries 2", "test ! -e /tmp/ill || { echo I am ill; false; }")?;
    let before = c.wait_running("web", 3)?;
    let load = Load::start(c, 80, 100)?;
    let unhealthy = before.first().context("no tasks")?;
    sh(c, &unhealthy.id, "touch /tmp/ill")?;
    eventually("the unhealthy task to be replaced", REPLACE_TIMEOUT, || {
        let running = c.running("web")?;
        let new = running.len() == 3 && running.iter().all(|task| task.id != unhealthy.id);
        ensure!(new, "{running:?}");
        Ok(())
    })?;
    load.stop()?.none_failed()?;
    let ended = c.tasks("web")?.into_iter().find(|task| task.id == unhealthy.id);
    let ended = ended.context("the task is not in the history")?;
    let has_reason = ended.error.contains("unhealthy container: exit status 1: I am ill");
    ensure!(ended.state == "failed" && has_reason, "{ended:?}");
    let others: BTreeSet<_> = before[1..].iter().map(|task| &task.id).collect();
    let running = c.running("web")?;
    let surviving = running.iter().filter(|task| others.contains(&task.id)).count();
    ensure!(surviving == 2, "others were replaced too: {running:?}");
    Ok(())
}

fn a_hanging_check_is_killed_with_its_children(c: &Cluster) -> Result<()> {
    let test = "test ! -e /tmp/hang || { date >> /tmp/tests; sleep 1234; true; }";
    web(c, "--health-retries 5 --health-timeout 1s", test)?;
    c.wait_running("web", 1)?;
    sh(c, "web.1", "touch /tmp/hang")?;
    eventually("a third hanging test", REPLACE_TIMEOUT, || {
        let tests = sh(c, "web.1", "wc -l < /tmp/tests")?;
        ensure!(tests.trim().parse::<u32>()? >= 3, "{tests}");
        Ok(())
    })?;
    let left = sh(c, "web.1", "pidof sleep | wc -w")?;
    ensure!(left.trim().parse::<u32>()? <= 1, "{left} tests are left");
    eventually("the process to exit", REPLACE_TIMEOUT, || {
        let tasks = c.tasks("web")?;
        let has_reason = |error: &str| error.contains("Health check exceeded timeout (1s)");
        ensure!(tasks.iter().any(|t| t.state == "failed" && has_reason(&t.error)), "{tasks:?}");
        Ok(())
    })
}

fn health_checks_continue_after_a_restart(c: &Cluster) -> Result<()> {
    let options = "--constraint node.hostname==w1 --health-retries 3";
    web(c, options, "date >> /tmp/tests; test ! -e /tmp/ill")?;
    let before = c.wait_running("web", 1)?;
    c.lab.restart_daemon_with("w1", &[])?;
    let tests = || -> Result<u32> { Ok(sh(c, "web.1", "wc -l < /tmp/tests")?.trim().parse()?) };
    let so_far = eventually("exec again", SOON, tests)?;
    eventually("another test", SOON, || {
        let now = tests()?;
        ensure!(now > so_far, "{now} tests");
        Ok(())
    })?;
    let after = c.wait_running("web", 1)?;
    ensure!(before[0].id == after[0].id, "{before:?} was replaced by {after:?}");
    sh(c, "web.1", "touch /tmp/ill")?;
    let old = BTreeSet::from([before[0].id.clone()]);
    c.wait_replaced("web", 1, &old, REPLACE_TIMEOUT)
}
