//! Upgrades clusters of the last release, which alone runs beside this build. No object, setting or
//! connection may be lost. The lab has three managers and a worker. Each case forms its own
//! cluster, and starts the registry if it needs one.

mod additions;
mod backup;
mod canary;
mod cli;
mod connections;
mod daemons;
pub mod old_releases;
mod ports;
mod snapshot;
mod under_load;
mod users;
mod way_back;
mod workload;

use self::{
    backup::a_backup_of_the_last_release_is_restored,
    under_load::{all_at_once, node_by_node_under_load},
    way_back::a_held_level_keeps_the_way_back,
};
use super::group;

group!("upgrade": node_by_node_under_load, a_backup_of_the_last_release_is_restored;
    long: all_at_once, a_held_level_keeps_the_way_back);
