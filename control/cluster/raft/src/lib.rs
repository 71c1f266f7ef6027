//! The replicated store: openraft behind three operations, `propose`, `read_barrier` and `watch`.
//!
//! - [`Raft`] is the handle. It starts the node, forwards writes to the leader, waits until they
//!   are applied locally, and reports the leadership.
//! - `disk` persists the vote, the snapshot and the `log`, which is written in batches. Each record
//!   is encrypted separately.
//! - `clock` stretches the timeouts when the managers are far apart.
//! - `state_machine` is the in-memory store.
//! - `network` makes the calls between nodes, over a [`Transport`] that the daemon provides.
//!
//! openraft is an implementation detail: none of its types is part of this crate's API.

#![forbid(unsafe_code)]

mod clock;
mod config;
mod disk;
mod encryption;
mod forward;
#[cfg(feature = "fuzz")]
pub mod fuzz;
mod handle;
mod leadership;
mod log;
mod logins;
mod network;
mod recovery;
mod reverted;
mod roles;
mod roster;
mod segment;
mod size;
mod stall;
mod state_machine;
mod ticks;
mod types;
mod watcher;
mod wire;

pub use config::{Observe, RaftConfig, Timed};
pub use disk::DiskError;
pub use encryption::{CipherError, RecordCipher};
pub use forward::{Applied, NO_LEADER, ProposeError, ReadError, VoterError};
pub use handle::{BootstrapError, Raft, ServeError, StartError};
pub use leadership::{Leadership, Progress};
pub use mesh_control::timing::Timers;
pub use mesh_raft_codec::CodecError;
pub use network::{RpcKind, Transport, TransportError, UnknownKind, run_on, transfer_time};
pub use recovery::{salvage, stage};

#[cfg(test)]
mod tests;
