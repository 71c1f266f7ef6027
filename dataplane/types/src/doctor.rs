//! What the resolver and the kernel's sockets add to a node's answer to `meshctl doctor`.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::TaskId;

/// An outside name that a node's resolver has answered with an address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownName {
    /// The name that was asked for.
    pub name: String,
    /// One of its addresses.
    pub address: IpAddr,
    /// The task that asked.
    pub task: TaskId,
}

/// The connections that the kernel has established for a listening TCP socket, and that the program
/// has not accepted yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcceptQueue {
    /// The socket's port.
    pub port: u16,
    /// The number of connections in the queue.
    pub waiting: u32,
    /// The socket's backlog. Linux queues one connection more than that.
    pub backlog: u32,
}

impl AcceptQueue {
    /// Whether the queue is full, so that the kernel ignores new connection attempts.
    #[must_use]
    pub const fn is_full(&self) -> bool {
        self.waiting > self.backlog
    }
}
