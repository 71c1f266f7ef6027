//! Tests of whole raft groups in one process, over a transport that can be partitioned.

mod cluster;
mod distance;
mod elections;
mod histories;
mod levels;
mod logins;
pub(crate) mod net;
mod recovery;
mod reverted;
mod snapshots;
mod suite;
pub(crate) mod time;
