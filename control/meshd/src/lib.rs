//! The node daemon. It owns the runtime, sockets, TLS and clocks. The decisions are made in the
//! sans-IO crates that it depends on.
//!
//! Read `node` first. A node is either inactive or a member of a cluster. A member runs a set of
//! async tasks that receive the revision stream and act on it.

mod backup;
mod cfssl;
pub mod cli;
pub mod config;
pub mod daemon;
pub mod dns_process;
pub mod gossip;
pub mod installation;
pub mod log;
pub mod memory;
pub mod node;
pub mod options;
pub mod service;
pub mod shutdown;
pub mod threads;

#[cfg(test)]
use mesh_pki::fixtures;
pub use mesh_pki::{self as pki, identity, tls};
pub use mesh_rpc as rpc;
