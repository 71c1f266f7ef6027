//! The audit trail: who asked this node for what, and with what result.
//!
//! The module `entry` follows each request, `describe` chooses the fields to record, and the
//! [`Trail`] appends the record to files on this node. Nothing passes through raft, so refused
//! requests cost the cluster nothing and the trail works without a quorum. The module `list` merges
//! the trails of all nodes.

mod describe;
mod entry;
mod list;

pub(crate) use self::{entry::Entry, list::list};
pub use crate::node_api::trail::Trail;
