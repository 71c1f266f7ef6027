//! The fuzz targets. `cargo xtask fuzz` feeds them with libFuzzer; an ordinary test run replays the
//! committed corpus through them. Their entry points sit beside the parsers, behind the feature
//! `fuzz` of each crate.

mod corpus;
mod election;
mod parts;
mod targets;

pub use targets::{TARGETS, Target};
