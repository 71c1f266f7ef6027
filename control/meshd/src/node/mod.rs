//! The node: in no cluster, or a member of one.
//!
//! Its modules are in groups. Each group imports only from those before it in this list:
//!
//! 1. [`base`] has what all others share.
//! 2. [`network`] carries packets between nodes.
//! 3. [`manager`] runs the leader's loops, and does what only a manager can.
//! 4. [`workloads`] runs tasks and containers.
//! 5. [`diagnosis`] observes the node for the operator.
//! 6. [`membership`] joins a cluster, and starts a member's parts from the groups before it.
//!
//! The other modules stand above the groups:
//!
//! - [`state`] has the [`Node`]. [`resume`] handles a restart, and [`shutdown`] drains the node
//!   when the machine shuts down. [`unlock`] and [`force_new`] bring a manager back.
//! - [`api`] serves the API, [`remote_api`] to users on other machines, and [`task_api`] to tasks.
//!   [`scrape`] collects the metrics, and [`zone`] answers DNS queries from outside the cluster.
//! - [`simulated`] runs the path from a delta to the maps without a cluster, for benchmarks.

mod api;
mod base;
mod diagnosis;
mod force_new;
mod manager;
mod membership;
pub(crate) mod network;
mod remote_api;
mod resume;
mod scrape;
mod shutdown;
pub mod simulated;
mod state;
mod task_api;
#[cfg(test)]
mod tests;
mod unlock;
mod workloads;
mod zone;

pub(crate) use self::remote_api::LoginListener;
pub use self::{remote_api::RemoteApi, state::Node, task_api::TaskApi, zone::ZoneServer};
