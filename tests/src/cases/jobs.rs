//! Services that run to completion (jobs), tested with both `meshctl` and Docker's CLI.

use std::fs;

use anyhow::{Result, ensure};
use mesh_lab::DaemonSignal;

use super::group;
use crate::cluster::{Cluster, CommandResult, SOON, eventually};

group!("jobs": both_clients_wait_for_a_job, a_failed_job_is_reported,
    exhausted_attempts_end_the_wait, a_job_runs_by_its_schedule,
    a_node_without_a_manager_restarts_only_failed_tasks);

fn create(c: &Cluster, program: &str, flags: &str, script: &str) -> Result<CommandResult> {
    let line = format!(
        "service create --no-resolve-image --container-label mesh.runtime=process \
         --restart-delay 0s {flags} host sh -c"
    );
    c.client(program, "m1", &line.split_whitespace().chain([script]).collect::<Vec<_>>())
}

fn both_clients_wait_for_a_job(c: &Cluster) -> Result<()> {
    let parts = "--name parts --mode replicated-job --replicas 3 --max-concurrent 2";
    for result in [
        create(c, "docker", parts, "true")?,
        create(c, "meshctl", "--name each --mode global-job", "true")?,
        c.meshctl("m1", "service update --replicas 2 --max-concurrent 1 parts")?,
        c.docker("m1", "service update --force each")?,
    ] {
        let output = result.ok()?;
        ensure!(output.contains("job complete"), "{output}");
    }
    for program in ["docker", "meshctl"] {
        let args = ["service", "ls", "--format", "{{.Mode}} {{.Replicas}}"];
        let listed = c.client(program, "m1", &args)?.ok()?;
        let expected = "global job 0/0 (2/2 completed)\nreplicated job 0/1 (2/2 completed)";
        ensure!(listed.trim() == expected, "{program}: {listed}");
    }
    let tasks = c.tasks("each")?;
    let done = tasks.iter().filter(|task| task.state == "complete" && task.desired == "complete");
    ensure!(done.count() == 4, "two runs on two nodes: {tasks:?}");
    let status = c.meshctl("m1", "status")?.ok()?;
    ensure!(status.contains("2 of 2 as they should be"), "{status}");
    c.meshctl("m1", "service update --update-delay 1s parts")?.refused(&["jobs may not have"])
}

fn exhausted_attempts_end_the_wait(c: &Cluster) -> Result<()> {
    let why = ["non-zero exit (3)", "not started again"];
    create(c, "meshctl", "--name spent --restart-max-attempts 1", "exit 3")?.refused(&why)?;
    ensure!(c.tasks("spent")?.len() == 2, "the wait ended before the last attempt");
    c.meshctl("m1", "wait service spent")?.refused(&why)
}

fn a_job_runs_by_its_schedule(c: &Cluster) -> Result<()> {
    let flags = "--name cron --mode replicated-job --label mesh.schedule=";
    create(c, "docker", &format!("{flags}often"), "true")?.refused(&["cron expression"])?;
    let output = create(c, "meshctl", &format!("{flags}@yearly"), "true")?.ok()?;
    ensure!(output.contains("scheduled for") && c.tasks("cron")?.is_empty(), "{output}");
    let often = ["service", "update", "-d", "--label-add", "mesh.schedule=* * * * * *", "cron"];
    c.client("docker", "m1", &often)?.ok()?;
    eventually("two runs", SOON, || {
        let tasks = c.tasks("cron")?;
        ensure!(tasks.iter().filter(|task| task.state == "complete").count() >= 2, "{tasks:?}");
        Ok(())
    })
}

fn a_failed_job_is_reported(c: &Cluster) -> Result<()> {
    let flags = "--name half --mode replicated-job --replicas 2 --restart-max-attempts 1 \
                 --env SLOT={{.Task.Slot}}";
    let why = ["1 of 2 tasks failed", "non-zero exit (1)"];
    create(c, "meshctl", flags, "exit $SLOT")?.refused(&why)?;
    c.meshctl("m1", "wait service half")?.refused(&why)?;
    let status = c.meshctl("m1", "status")?.ok()?;
    ensure!(status.contains("job half: 1/2 completed, 1 failed"), "{status}");
    Ok(())
}

/// While the manager is down, the worker itself must restart a job's failed tasks, and only those.
/// The task in slot 0 succeeds at once, so it must run once. The task in slot 1 fails twice before
/// it succeeds, so it must run three times.
fn a_node_without_a_manager_restarts_only_failed_tasks(c: &Cluster) -> Result<()> {
    let dir = c.lab.places().state_dir("w1").with_file_name("job-marks");
    fs::create_dir_all(&dir)?;
    let flags = format!(
        "--detach --name alone --mode replicated-job --replicas 2 --constraint node.hostname==w1 \
         --env SLOT={{{{.Task.Slot}}}} --workdir {}",
        dir.display()
    );
    let script = "until [ -e go ]; do sleep 0.1; done; echo >> $SLOT; \
                  [ $(wc -l < $SLOT) -gt $((SLOT * 2)) ]";
    create(c, "meshctl", &flags, script)?.ok()?;
    eventually("both tasks", SOON, || {
        let tasks = c.tasks("alone")?;
        ensure!(tasks.iter().filter(|task| task.state == "running").count() == 2, "{tasks:?}");
        Ok(())
    })?;
    let counted = || {
        let starts = [fs::read(dir.join("0"))?.len(), fs::read(dir.join("1"))?.len()];
        ensure!(starts == [1, 3], "started {starts:?} times");
        Ok(())
    };
    c.lab.end_daemon("m1", DaemonSignal::Stop)?;
    fs::write(dir.join("go"), "")?;
    let alone = eventually("restarts by the node", SOON, counted);
    c.lab.start("m1")?;
    alone?;
    eventually("the job's end", SOON, || c.meshctl("m1", "wait service alone --timeout 5s")?.ok())?;
    counted()
}
