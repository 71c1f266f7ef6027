//! What a team needs of a cluster: access with roles, and tasks that follow the load.

pub mod audit;
pub mod autoscale;
pub mod rebalance;
pub mod remote;
pub mod roles;
pub mod socket;
pub mod tokens;
mod user;
