//! The agent's settings.

use std::{path::PathBuf, sync::Arc, time::Duration};

use crate::secrets::SecretSource;

/// The file in the state directory that stores the node's tasks.
pub(crate) const STATE_FILE: &str = "agent.json";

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
    pub secrets: Arc<dyn SecretSource>,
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

    pub(crate) fn file(&self) -> PathBuf {
        self.state_dir.join(STATE_FILE)
    }
}
