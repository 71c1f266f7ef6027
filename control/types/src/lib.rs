//! The types of the control plane: specs, containers, assignments, and what nodes report of tasks.
//!
//! Everything here is a plain value: no IO, no clock, no randomness. Input is parsed into these
//! types once, at the edge, and their constructors enforce the limits.
//!
//! The crate also exports all of `mesh-net-types`, which has the ids, addresses and records. Where
//! both have a module of one name, the one here includes the other's items.
//!
//! Read [`spec`] first (the settings that users give), then [`task`] (what a node is told to run).

#![forbid(unsafe_code)]

pub mod audit;
pub mod autoscale;
pub mod cause;
pub mod container;
pub mod doctor;
pub mod fixtures;
pub mod generic;
pub mod host_access;
pub mod image_id;
pub mod label_keys;
pub mod logging;
pub mod output;
pub mod placement;
pub mod resources;
pub mod seccomp;
pub mod secret;
pub mod signal;
pub mod spec;
pub mod standalone;
pub mod stop;
pub mod task;
pub mod task_socket;
mod task_state;
pub mod template;
pub mod usage;
pub mod volume;

pub use cause::{Cause, Failure};
pub use mesh_net_types::*;
pub use placement::{ConstraintParseError, SpreadParseError};
