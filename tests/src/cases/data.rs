//! A database that no constraint pins stays on the node with its volume.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};

use super::{containers::push, group};
use crate::cluster::{Cluster, SOON, eventually};

group!("data": rows_survive_updates_and_a_crash, rows_survive_a_reboot_of_all_nodes);

/// Starts PostgreSQL on either worker, and fills a table.
fn start_database(c: &Cluster, volume: &str) -> Result<()> {
    push(c, "postgres")?;
    let create = format!(
        "service create --detach --name db --constraint node.role==worker --restart-delay 1s \
         --mount source={volume},target=/var/lib/postgresql/data postgres"
    );
    c.docker("m1", &create)?.ok()?;
    c.wait_running("db", 1)?;

    query(c, "create table if not exists kept as select generate_series(1, 1000)").map(drop)
}

fn query(c: &Cluster, sql: &str) -> Result<String> {
    let psql = ["psql", "-h", "127.0.0.1", "-U", "postgres", "-qtAc", sql];
    eventually("an answer from the database", SOON, || c.in_task("db.1", &psql)?.ok())
}

/// Checks that `disturb` replaces the database's task, and that the new task has all rows.
fn survives(c: &Cluster, disturb: impl FnOnce() -> Result<()>) -> Result<()> {
    let old = c.wait_running("db", 1)?.remove(0);
    disturb()?;
    c.wait_replaced("db", 1, &BTreeSet::from([old.id]), 2 * SOON)?;

    let rows = query(c, "select count(*) from kept")?;
    ensure!(rows == "1000", "{rows} rows are left");
    Ok(())
}

fn rows_survive_updates_and_a_crash(c: &Cluster) -> Result<()> {
    start_database(c, "updated")?;

    survives(c, || c.docker("m1", "service update --detach --env-add A=1 db")?.ok().map(drop))?;

    survives(c, || {
        let update = c.docker("m1", "service update -d --force --update-order start-first db")?;
        ensure!(update.stderr.contains("despite start-first"), "no warning: {update:?}");
        Ok(())
    })?;

    // The command may die with the container, so its status says nothing.
    survives(c, || c.in_task("db.1", &["sh", "-c", "kill -QUIT 1"]).map(drop))
}

/// The node with the data boots last, after the managers have given it up.
fn rows_survive_a_reboot_of_all_nodes(c: &Cluster) -> Result<()> {
    start_database(c, "rebooted")?;
    let home = c.wait_running("db", 1)?.remove(0).node;

    survives(c, || {
        let nodes = c.lab.nodes();
        for node in &nodes {
            c.lab.crash(&node.name)?;
        }
        for node in nodes.iter().filter(|node| node.name != home) {
            c.lab.start(&node.name)?;
        }

        eventually("status to name the node with the data", 3 * SOON, || {
            let status = c.meshctl("m1", "status")?.stdout;
            ensure!(status.contains(&format!("waits for its data on node {home}")), "{status}");
            Ok(())
        })?;
        c.lab.start(&home)
    })
}
