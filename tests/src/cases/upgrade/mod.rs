//! Upgrades clusters of earlier releases. No object or setting may be lost, and each new feature
//! must either work or be refused with an error that says why. The lab has three managers and a
//! worker, and each case forms its own cluster.
//!
//! For each new feature, add a row to the table in [`beside_0_2`].

mod addresses;
mod backup;
mod beside_0_2;
mod cli;
mod connections;
mod daemons;
mod first_release;
mod gateway_range;
mod old_worker;
mod ports;
mod snapshot;
mod under_load;
mod workload;

use self::{
    addresses::an_upgrade_opens_no_address,
    backup::a_backup_of_the_last_release_is_restored,
    first_release::from_the_first_release,
    gateway_range::an_old_worker_keeps_its_gateway_range,
    old_worker::new_features_beside_an_old_worker,
    under_load::{all_at_once, node_by_node_under_load},
};
use super::group;

group!("upgrade": node_by_node_under_load, a_backup_of_the_last_release_is_restored,
    new_features_beside_an_old_worker, an_old_worker_keeps_its_gateway_range,
    an_upgrade_opens_no_address, from_the_first_release;
    long: all_at_once);

const MANAGERS: [&str; 3] = ["m1", "m2", "m3"];
const WORKER: &str = "w1";
/// How many connections per second the load generator opens during an upgrade. The rate is low
/// because other labs run on the machine at the same time.
const RATE: u32 = 100;
