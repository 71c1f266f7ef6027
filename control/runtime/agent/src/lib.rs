//! The node's agent: runs the tasks that managers assign to this node, and reports their status.
//! It runs the node's standalone containers in the same way, for the local store.
//!
//! `core` decides, without IO. `runner` runs its steps through an executor and a [`Plumber`], and
//! `driver` feeds the outcomes back. Tasks advance in parallel. The last assignments are persisted
//! and running tasks are adopted when meshd starts, so a worker needs no manager to continue.

mod core;
mod deprecated;
mod driver;
mod handle;
mod health_check;
mod host_network;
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

use std::{
    path::PathBuf,
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use self::driver::Input;
pub use self::{
    core::{Health, HealthResult, HealthStatus},
    deprecated::*,
    driver::Agent,
    handle::AgentHandle,
    plumber::Plumber,
    report::StatusFeed,
    secrets::{SecretError, SecretSource},
    shutdown::stop_remaining_tasks,
    sockets::Sockets,
    view::{AgentView, TaskView},
};

/// The file in the state directory that stores the node's tasks.
const STATE_FILE: &str = "agent.json";

/// Settings of the agent.
#[derive(Debug, Clone)]
pub struct AgentConfig {
    /// The directory in which the assignments are persisted, as `agent.json`.
    pub state_dir: PathBuf,
    /// The node's name, which tasks get in the environment variable `MESH_NODE`.
    pub node_name: String,
    /// The directory of meshctl, which is prepended to the tasks' PATH.
    pub path_dir: Option<PathBuf>,
    /// The `nameserver` lines of the tasks' `/etc/resolv.conf` are taken from this text.
    pub resolv_conf: String,
    /// The source of the tasks' secrets and configs.
    pub payloads: Arc<dyn SecretSource>,
    /// The timeout of one operation on a task, such as starting or removing it. A hung operation
    /// then gives the task an error instead of stalling it silently.
    pub step_timeout: Duration,
}

impl AgentConfig {
    /// The default [`AgentConfig::step_timeout`].
    pub const STEP_TIMEOUT: Duration = Duration::from_secs(30);
    /// The default `resolv.conf`. It points at the node's resolver, and `ndots:0` makes clients try
    /// a name as given before they append search domains.
    pub const RESOLV_CONF: &str = "nameserver 127.0.0.11\noptions ndots:0\n";

    fn file(&self) -> PathBuf {
        self.state_dir.join(STATE_FILE)
    }
}

fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests;
