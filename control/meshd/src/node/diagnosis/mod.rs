//! Observes this node for the operator.
//!
//! - [`doctor`] checks the node's dependencies on request, and [`trace`] follows a packet.
//! - [`traffic`] records the connections between workloads.
//! - [`warnings`] detects problems on this node.

pub(super) mod counters;
pub(super) mod doctor;
pub(super) mod trace;
pub(super) mod traffic;
pub(super) mod warnings;
