//! The plans and verdicts of `meshctl doctor`, `trace`, `policy` and `network bench`.
//!
//! They are functions of the store and of what the nodes report. This crate does no IO and reads no
//! clock: the API server calls the nodes, and passes their answers in.

pub mod addresses;
pub mod bench;
pub mod counters;
pub mod doctor;
pub mod exposure;
pub mod frames;
mod listed;
mod missed_names;
pub mod policy;
mod query_error;
pub mod trace;

pub use query_error::QueryError;
