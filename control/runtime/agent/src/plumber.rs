//! What the agent needs from the node's network.

use std::{os::fd::OwnedFd, path::Path};

use async_trait::async_trait;
use mesh_types::{TaskId, bandwidth::LimitStatus, task::TaskAssignment};

use super::Sockets;

/// Attaches tasks to their networks. An implementation must enforce its own timeouts on `attach`
/// and `detach`.
#[async_trait]
pub trait Plumber: Send + Sync {
    /// Attaches the interfaces of `task.leases` to `netns`, and returns once they carry traffic and
    /// names resolve. It is called again for a running task after a restart of meshd, and must then
    /// leave existing interfaces unchanged. It is also called when the leases of a standalone
    /// container change, and then adds and removes interfaces, and when `task.bandwidth` changes.
    ///
    /// # Errors
    /// The error is shown to the user. A task that is not running yet is rejected with it.
    async fn attach(&self, task: &TaskAssignment, netns: &Path) -> anyhow::Result<()>;

    /// Why an attached task would lose its packets if it started now. The agent shows the reason,
    /// and attaches the task again until there is none.
    async fn obstacle(&self, _task: &TaskAssignment) -> Option<String> {
        None
    }

    /// The bandwidth limit of an attached namespace. A running task's `attach` succeeds without it.
    ///
    /// # Errors
    /// The agent asks again.
    async fn limit_status(&self, _netns: &Path) -> anyhow::Result<LimitStatus> {
        Ok(LimitStatus::default())
    }

    /// Diverts new connections from a draining task to other tasks, whichever node the connections
    /// come from. Open connections continue.
    ///
    /// # Errors
    /// If this fails, the agent stops the task anyway.
    async fn close(&self, task: TaskId) -> anyhow::Result<()>;

    /// Detaches a task, whose namespace may be gone already. Succeeds if it was never attached.
    ///
    /// # Errors
    /// The agent retries after an error.
    async fn detach(&self, task: TaskId) -> anyhow::Result<()>;

    /// The address at which a task reaches its node, for `--host NAME:host-gateway`.
    ///
    /// # Errors
    /// The node has none; the task is rejected with the reason.
    fn node_address(&self, _task: &TaskAssignment) -> anyhow::Result<std::net::IpAddr> {
        anyhow::bail!("this node does not know its own address")
    }

    /// Lists the listening sockets of the task's namespace and, if requested, their connections.
    ///
    /// # Errors
    /// When the task's process is gone.
    fn sockets(&self, netns: &Path, _connections: bool) -> std::io::Result<Sockets> {
        Sockets::of(netns)
    }

    /// Opens a socket that receives all packets of the task's namespace, without link headers.
    ///
    /// # Errors
    /// The task stops as usual, but requests that its exit cuts go unnoticed.
    fn packet_socket(&self, _netns: &Path) -> std::io::Result<OwnedFd> {
        Err(std::io::ErrorKind::Unsupported.into())
    }
}
