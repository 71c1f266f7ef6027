//! Upgrades clusters of earlier releases. No object or setting may be lost, and each new feature
//! must either work or be refused with an error that says why. The lab has three managers and a
//! worker, and each case forms its own cluster. The standard run starts from the last release, and
//! the long plans from the older ones.
//!
//! For each new feature, add a row to the table in [`features`].

mod addresses;
mod backup;
mod beside_0_2;
mod cli;
mod closed;
mod connections;
mod daemons;
mod features;
mod first_release;
mod floating;
mod gateway_range;
mod old_worker;
mod ports;
mod snapshot;
mod under_load;
mod users;
mod volumes;
mod way_back;
mod workload;
mod workload_0_3;
mod workload_0_4;

use anyhow::Result;

use self::{
    closed::old_containers_and_labels_stay_closed, way_back::a_held_level_keeps_the_way_back,
};
use super::group;
use crate::{cluster::Cluster, released::Release};

group!("upgrade": node_by_node_under_load, a_backup_of_the_last_release_is_restored,
    new_features_beside_an_old_worker, a_held_level_keeps_the_way_back;
    long: all_at_once, node_by_node_from_0_2, all_at_once_from_0_2, a_backup_of_0_2_is_restored,
    old_containers_and_labels_stay_closed, node_by_node_from_0_3, all_at_once_from_0_3,
    a_backup_is_restored_from_0_3, new_features_beside_a_worker_from_0_3);

/// Slow cases in which nodes of old releases stay beside upgraded ones. They have a plan of their
/// own, which keeps each plan short.
pub mod mixed {
    use super::{
        addresses::an_upgrade_opens_no_address, first_release::from_the_first_release,
        floating::a_node_of_0_4_shares_the_election,
        gateway_range::an_old_worker_keeps_its_gateway_range, group,
        new_features_beside_a_worker_of_0_2,
    };

    group!("upgrade": new_features_beside_a_worker_of_0_2, an_old_worker_keeps_its_gateway_range,
        an_upgrade_opens_no_address, a_node_of_0_4_shares_the_election, from_the_first_release);
}

fn node_by_node_under_load(c: &Cluster) -> Result<()> {
    under_load::node_by_node(c, Release::LAST)
}

fn node_by_node_from_0_3(c: &Cluster) -> Result<()> {
    under_load::node_by_node(c, Release::V0_3)
}

fn node_by_node_from_0_2(c: &Cluster) -> Result<()> {
    under_load::node_by_node(c, Release::V0_2)
}

fn all_at_once(c: &Cluster) -> Result<()> {
    under_load::all_at_once(c, Release::LAST)
}

fn all_at_once_from_0_3(c: &Cluster) -> Result<()> {
    under_load::all_at_once(c, Release::V0_3)
}

fn all_at_once_from_0_2(c: &Cluster) -> Result<()> {
    under_load::all_at_once(c, Release::V0_2)
}

fn a_backup_of_the_last_release_is_restored(c: &Cluster) -> Result<()> {
    backup::is_restored(c, Release::LAST)
}

fn a_backup_is_restored_from_0_3(c: &Cluster) -> Result<()> {
    backup::is_restored(c, Release::V0_3)
}

fn a_backup_of_0_2_is_restored(c: &Cluster) -> Result<()> {
    backup::is_restored(c, Release::V0_2)
}

fn new_features_beside_an_old_worker(c: &Cluster) -> Result<()> {
    old_worker::try_features(c, Release::LAST)
}

fn new_features_beside_a_worker_from_0_3(c: &Cluster) -> Result<()> {
    old_worker::try_features(c, Release::V0_3)
}

fn new_features_beside_a_worker_of_0_2(c: &Cluster) -> Result<()> {
    old_worker::try_features(c, Release::V0_2)
}
