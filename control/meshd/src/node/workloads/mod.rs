//! Runs tasks and containers on this node.
//!
//! - [`engine`] runs them for two sources: the cluster and [`standalone`].
//! - [`plumbing`] attaches tasks. [`hooks`] calls the operator's programs around each attach and
//!   detach.
//! - [`attachments`] are other runtimes' namespaces, attached through CNI.
//! - [`images`] and [`containers`] are this node's images and containers.

pub(super) mod attachments;
pub(super) mod containers;
pub(super) mod engine;
pub(super) mod exec;
pub(super) mod hooks;
pub(super) mod images;
pub(super) mod logs;
mod plumbing;
mod search_list;
pub(super) mod secrets;
pub(super) mod shared_images;
pub(super) mod sockets;
pub(super) mod standalone;
