//! Features for teams: remote access with roles, autoscaling and rebalancing.

pub mod audit;
pub mod autoscale;
pub mod login;
pub mod neighbours;
mod provider;
pub mod rebalance;
pub mod remote;
pub mod roles;
pub mod socket;
pub mod tokens;
pub(super) mod user;
