//! Checks a connection against the network policy rules, and suggests rules from observed traffic.

pub mod check;
pub(crate) mod connection;
pub mod suggest;
#[cfg(test)]
pub(crate) mod tests;
pub mod workloads;
