//! The node's agent: runs the tasks that managers assign to this node, and reports their status.
//! It runs the node's standalone containers in the same way, for the local store.
//!
//! `core` decides, without IO. `runner` runs its steps through an executor and a [`Plumber`], and
//! `driver` feeds the outcomes back. Tasks advance in parallel. The last assignments are persisted
//! and running tasks are adopted when meshd starts, so a worker needs no manager to continue.

mod config;
mod core;
mod driver;
mod handle;
mod health_check;
mod host_network;
mod input;
mod offline_restarts;
mod plumber;
mod reachability;
mod report;
mod resolv;
mod runner;
mod secrets;
mod shutdown;
mod sockets;
mod standalone;
mod state_file;
mod view;

use std::time::{SystemTime, UNIX_EPOCH};

pub use self::{
    config::AgentConfig,
    core::{Health, HealthResult, HealthStatus},
    driver::Agent,
    handle::AgentHandle,
    plumber::Plumber,
    report::StatusFeed,
    secrets::{SecretError, SecretSource},
    shutdown::stop_remaining_tasks,
    sockets::Sockets,
    view::{AgentView, TaskView},
};

fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests;
