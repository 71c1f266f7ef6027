//! Follows one packet and its answer over all nodes that they pass.
//!
//! [`plan`] decides which nodes look for which packets, [`journey`] joins the nodes' [`reports`]
//! into a path, and `describe` puts the result into words.

mod describe;
pub mod directory;
mod firewall;
pub mod journey;
mod names;
pub mod plan;
mod policy;
pub mod probe;
pub mod reports;
mod symptoms;
pub mod target;
#[cfg(test)]
mod tests;
