//! The DNS resolver for tasks, at 127.0.0.11 in every task's network namespace.
//!
//! [`answer`] is the logic, without IO: a [`Snapshot`](snapshot::Snapshot) becomes an
//! [`Index`](index::Index), and a task's query becomes a [`Decision`](answer::Decision). The most
//! common queries take the fast path, `fast`, which gives the same replies.
//!
//! [`server`] is the IO shell, the process `meshd dns`. It serves sockets inside the tasks'
//! namespaces in batches, [`forward`]s queries for external names from the node's namespace, and
//! receives snapshots and their changes from meshd on the [`control`] socket. While meshd is down,
//! the resolver serves its last snapshot. While the resolver is down, meshd holds its sockets open
//! ([`handover`]).
//!
//! [`index`] defines which names are internal and so never leave the node. [`learn`] gives the
//! kernel the addresses of the names in outbound rules.
//!
//! [`zone`] is a separate server, for clients outside the cluster.

pub mod answer;
pub mod ask;
mod batch;
mod cache;
pub mod control;
mod fast;
pub mod forward;
#[cfg(feature = "fuzz")]
pub mod fuzz;
pub mod handover;
mod health;
pub mod index;
mod inline;
pub mod learn;
mod memory;
mod missed;
mod names;
pub mod netns;
mod query_loop;
mod reverse;
pub mod server;
mod shares;
pub mod snapshot;
mod wire;
pub mod zone;
