//! The audit trail: who asked this node for what, and how that ended.
//!
//! The router opens an `entry` for each request, `describe` chooses the fields to record, and the
//! [`Trail`] appends the record to the node's own `files`. Nothing passes through raft, so refusals
//! cost the cluster nothing and the trail works without a quorum. `list` merges the trails of all
//! nodes.

mod describe;
mod entry;
mod files;
mod list;
mod trail;

pub use self::trail::Trail;
pub(crate) use self::{
    entry::{CapturedBody, Entry},
    list::list,
};
