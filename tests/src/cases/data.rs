//! A database that no constraint pins stays with its volume, which can be moved and backed up.

mod archives;
mod holds;
mod homes;
pub(super) mod keeper;
mod moves;
pub(super) mod operator;

use std::collections::BTreeSet;

use anyhow::{Result, ensure};

use self::{
    archives::{
        a_container_that_writes_is_waited_for, a_refused_restore_changes_nothing,
        a_volume_is_moved_backed_up_and_restored, a_writer_behind_a_bind_mount_is_waited_for,
    },
    holds::{
        a_blank_volume_holds_no_task, a_reader_waits_for_the_files_of_its_site,
        a_task_waits_for_a_removed_node_until_its_data_is_given_up,
        constraints_that_exclude_the_data_are_refused, rows_survive_a_crash_a_drain_and_a_reboot,
    },
    homes::{
        a_home_that_joins_again_is_found, a_prune_keeps_a_volume_with_options,
        a_prune_keeps_what_was_written_after_a_move, a_silent_node_is_searched_when_it_returns,
        a_socket_and_a_tmpfs_volume_hold_no_task, a_task_returns_after_scale_0_and_removal,
        a_task_waits_for_its_rebooting_node, a_volume_that_a_container_has_filled_is_found,
        two_copies_are_kept_until_one_is_chosen,
    },
    keeper::Keeper,
    moves::{
        a_drain_moves_volumes_on_request, a_drain_spares_the_volume_of_a_global_service,
        a_drain_spares_the_volume_of_a_stopped_container, a_killed_move_leaves_a_whole_copy_in_use,
        a_move_carries_the_pin_of_an_import, a_move_refuses_first_and_takes_all_volumes,
    },
};
use super::{containers::push, group};
use crate::cluster::{Cluster, SOON, eventually};

group!("data": rows_survive_updates_and_a_crash, a_volume_is_moved_backed_up_and_restored,
    rows_survive_a_reboot_of_all_nodes, a_task_waits_for_its_rebooting_node;
    long: a_drain_moves_volumes_on_request, a_task_returns_after_scale_0_and_removal,
    two_copies_are_kept_until_one_is_chosen, rows_survive_a_crash_a_drain_and_a_reboot,
    a_blank_volume_holds_no_task, constraints_that_exclude_the_data_are_refused,
    a_reader_waits_for_the_files_of_its_site,
    a_socket_and_a_tmpfs_volume_hold_no_task, a_prune_keeps_a_volume_with_options,
    a_move_refuses_first_and_takes_all_volumes, a_move_carries_the_pin_of_an_import,
    a_container_that_writes_is_waited_for, a_refused_restore_changes_nothing,
    a_volume_that_a_container_has_filled_is_found, a_killed_move_leaves_a_whole_copy_in_use,
    a_drain_spares_the_volume_of_a_global_service, a_drain_spares_the_volume_of_a_stopped_container,
    a_writer_behind_a_bind_mount_is_waited_for, a_prune_keeps_what_was_written_after_a_move,
    a_silent_node_is_searched_when_it_returns,
    a_task_waits_for_a_removed_node_until_its_data_is_given_up, a_home_that_joins_again_is_found);

const ON_A_WORKER: &str = "--constraint node.role==worker";
/// Options of `volume create`.
const TMPFS: &str = "--opt type=tmpfs --opt device=tmpfs";

fn start_on_a_worker<'a>(c: &'a Cluster, name: &'static str, options: &str) -> Result<Keeper<'a>> {
    push(c, "busybox")?;
    Keeper::start(c, name, &format!("{ON_A_WORKER} {options}"))
}

fn other_worker(worker: &str) -> &'static str {
    if worker == "w1" { "w2" } else { "w1" }
}

fn needs_no_choice(c: &Cluster, volume: &str) -> Result<()> {
    let nodes = operator::undecided(c, volume)?;
    ensure!(nodes.is_empty(), "{volume} has undecided copies on {nodes:?}");
    Ok(())
}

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
