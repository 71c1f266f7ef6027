//! The control plane without IO: the typed store, its commands, and the state derived from it.
//!
//! - [`model`]: the objects. [`command`]: the only way to change them. [`store`]: applies commands
//!   deterministically, so every manager that applies the same log holds the same store.
//! - [`check`]: validates specs before they are written. [`admission`]: a joining node's addresses.
//! - [`access`]: which commands a deployer may propose.
//! - [`labels`]: the table of `mesh.*` labels, each with its parser, level and grant.
//! - [`level`]: which features a cluster of mixed versions may use, and how to add one.
//! - [`leader`]: orchestrators, allocator retries, scheduler, restart: pure functions from a store
//!   view (and leader memory) to commands.
//! - [`autoscale`]: how many replicas a service's load needs.
//! - [`volumes`]: where the data of services is, and the plans to move, back up and restore it.
//! - [`liveness`]: which nodes are ready, disconnected or down, by their heartbeats and probes.
//! - [`clones`]: which nodes run on two machines.
//! - [`stream`]: the revision stream and assignments, derived from the store.
//! - [`policy`]: the records of network policy, derived from labels.
//! - [`events`]: the history of changes, for `docker events`. [`warnings`]: current problems.
//! - [`token`]: join tokens. [`rate_limit`]: rate limits. [`timing`]: the heartbeat interval.
//!
//! Nothing here reads a clock, draws random numbers or does IO. Time and fresh ids come with the
//! command. Leases are taken inside [`store::Store::apply`], so no allocation is ever rebuilt from
//! memory.

#![forbid(unsafe_code)]

pub mod access;
pub mod admission;
pub mod autoscale;
pub mod canary;
pub mod check;
pub mod clones;
pub mod command;
pub mod events;
pub mod labels;
pub mod leader;
pub mod level;
pub mod liveness;
pub mod model;
pub mod policy;
pub mod rate_limit;
pub mod routes;
pub mod schedule;
pub mod store;
pub mod stream;
pub mod timing;
pub mod token;
pub mod volumes;
pub mod warnings;

/// Networks, including a new cluster's ingress network, are encrypted unless they are created with
/// `encrypted=false`.
pub const ENCRYPTED_BY_DEFAULT: bool = true;

#[cfg(any(test, feature = "fuzz"))]
#[cfg_attr(not(test), allow(dead_code, reason = "fuzzers need little of it"))]
#[allow(clippy::unwrap_used, reason = "for tests and fuzzers alone")]
mod fixtures;
#[cfg(feature = "fuzz")]
pub mod fuzz;
#[cfg(test)]
mod sim;
