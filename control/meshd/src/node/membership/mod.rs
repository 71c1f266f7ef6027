//! Takes this node into a cluster, keeps it there, and takes it out.
//!
//! - [`bootstrap`] creates or joins a cluster. [`member`] starts and stops a member's parts, and
//!   [`address`] handles a changed address.
//! - [`session`] receives records and assignments, and [`persister`] writes the records to disk.
//!   [`handler`] answers other nodes.
//! - [`role`] promotes and demotes this node, and [`renewal`] renews its certificate.
//! - [`autolock`] encrypts a manager's keys. [`recovery`] handles a lost quorum or restores a
//!   backup.

pub(super) mod address;
mod autolock;
pub(super) mod bootstrap;
pub(super) mod facts;
mod handler;
pub(super) mod machine;
pub(super) mod manager_parts;
pub(super) mod member;
mod persister;
pub(super) mod recovery;
mod renewal;
mod role;
mod session;
