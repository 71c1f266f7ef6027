//! Container mounts: volumes that persist a database, bind mounts of a node's directories, and
//! tmpfs.

use anyhow::{Result, ensure};

use super::{
    containers::{push, sh},
    group,
};
use crate::cluster::{Cluster, SOON, eventually};

group!("mounts": a_database_keeps_its_rows, volumes_work_as_in_docker,
    bind_mounts_use_the_nodes_paths);

/// Rows written to a real PostgreSQL server over an overlay network survive a service update.
fn a_database_keeps_its_rows(c: &Cluster) -> Result<()> {
    push(c, "postgres")?;
    c.network("rows")?;
    c.docker(
        "m1",
        "service create --detach --name db --network rows --constraint node.hostname==w1 \
         --mount type=volume,source=rows,target=/var/lib/postgresql/data,volume-label=of=db \
         postgres",
    )?
    .ok()?;
    c.docker(
        "m1",
        "service create --detach --name asker --network rows --constraint node.hostname==w2 \
         --entrypoint sleep postgres 1d",
    )?
    .ok()?;
    c.wait_running("asker", 1)?;
    let first = c.wait_running("db", 1)?;
    let psql = |query: &str| {
        let command = ["psql", "-h", "db", "-U", "postgres", "-qtAc", query];
        eventually("an answer from the database", SOON, || c.in_task("asker.1", &command)?.ok())
    };
    psql("drop table if exists kept; create table kept as select generate_series(1, 1000) as row")?;
    c.docker("m1", "service update --detach --env-add AGAIN=1 db")?.ok()?;
    eventually("another task", SOON, || {
        let tasks = c.wait_running("db", 1)?;
        ensure!(tasks[0].id != first[0].id, "{tasks:?}");
        Ok(())
    })?;
    let rows = psql("select count(*) from kept")?;
    ensure!(rows.trim() == "1000", "{rows} rows are left");
    let volume = c.docker("w1", "volume inspect rows --format {{.Labels.of}}")?.ok()?;
    ensure!(volume.trim() == "db", "labels: {volume}");
    Ok(())
}

/// The stock CLI's volume commands work on a node as they do with Docker.
fn volumes_work_as_in_docker(c: &Cluster) -> Result<()> {
    push(c, "busybox")?;
    c.docker("w1", "volume create --label tier=cold --opt type=tmpfs --opt device=tmpfs cold")?
        .ok()?;
    c.docker(
        "m1",
        "service create --detach --name keeper --constraint node.hostname==w1 \
         --mount source=cold,target=/cold --mount target=/own busybox sleep 1d",
    )?
    .ok()?;
    c.wait_running("keeper", 1)?;
    let mounts = sh(c, "keeper.1", "grep -c -e ^tmpfs./cold.tmpfs /proc/mounts")?;
    ensure!(mounts.trim() == "1", "{mounts}");
    let listed = c.docker("w1", "volume ls -q --filter label=tier=cold")?.ok()?;
    ensure!(listed.trim() == "cold", "{listed}");
    // A restarted daemon still knows that the volume is mounted, and which task uses it.
    sh(c, "keeper.1", "echo kept >/cold/file")?;
    c.lab.restart_daemon_with("w1", &[])?;
    let content = eventually("exec to work again", SOON, || sh(c, "keeper.1", "cat /cold/file"))?;
    ensure!(content.trim() == "kept", "{content}");
    let refused = c.docker("w1", "volume rm cold")?;
    ensure!(refused.ok().is_err(), "a volume in use was removed");
    let anonymous = "volume ls -q --filter label=com.docker.volume.anonymous";
    let own = c.docker("w1", anonymous)?.ok()?;
    ensure!(own.lines().count() > 0, "the task has no anonymous volume");
    c.docker("m1", "service rm keeper")?.ok()?;
    eventually("the anonymous volume's removal", SOON, || {
        let left = c.docker("w1", anonymous)?.ok()?;
        ensure!(!left.contains(own.lines().next().unwrap_or_default()), "{left}");
        c.docker("w1", "volume rm cold")?.ok().map(drop)
    })
}

fn bind_mounts_use_the_nodes_paths(c: &Cluster) -> Result<()> {
    push(c, "busybox")?;
    let create = "service create --detach --restart-condition none --constraint \
                  node.hostname==w2";
    c.docker("m1", &format!("{create} --name lost --mount type=bind,src=/no/such,dst=/x busybox"))?
        .ok()?;
    eventually("the reason", SOON, || {
        let tasks = c.tasks("lost")?;
        let reported = tasks.iter().any(|task| task.error.contains("source path does not exist"));
        ensure!(reported, "{tasks:?}");
        Ok(())
    })?;
    let mounts = "--mount type=bind,src=/usr,dst=/host,readonly \
                  --mount type=tmpfs,dst=/memory,tmpfs-size=64k";
    c.docker("m1", &format!("{create} --name bound {mounts} busybox sleep 1d"))?.ok()?;
    c.wait_running("bound", 1)?;
    let output =
        sh(c, "bound.1", "ls -d /host/bin; touch /host/x 2>&1; touch /memory/x && echo ok")?;
    ensure!(output.contains("Read-only") && output.trim_end().ends_with("ok"), "{output}");
    Ok(())
}
