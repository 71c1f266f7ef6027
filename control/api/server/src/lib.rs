//! The HTTP API: the Docker Engine API's swarm part, and our own additions under `/mesh/`.
//!
//! This crate owns the JSON and the messages that clients see; every decision is made behind
//! [`NodeApi`]. [`routes`] lists every route and its requirements. Handlers are grouped by object
//! (`swarm`, `nodes`, `networks`, `services`, `tasks`). `convert` translates between the
//! API's objects and the store's.

pub mod access;
pub mod attachments;
pub mod audit;
mod autolock;
mod backup;
mod balancing;
mod bench;
pub mod containers;
mod convert;
mod counters;
mod disk;
mod distribution;
mod doctor;
mod dry_run;
mod error;
pub mod events;
mod fan_out;
mod find;
mod floating;
mod flows;
mod frame;
#[cfg(feature = "fuzz")]
pub mod fuzz;
mod held_ports;
mod image_fields;
mod images;
mod join_tokens;
mod json_case;
mod key_rotation;
mod listen;
mod login;
mod logs;
mod long_list;
mod measure;
pub mod metrics;
pub mod networks;
pub mod node_api;
mod nodes;
mod older_api;
mod paths;
mod pinned;
mod policy;
mod quorum;
mod random_names;
mod readers;
mod rebalance;
mod request;
mod router;
pub mod routes;
mod rule;
mod secrets;
mod service_login;
mod services;
mod shared;
mod shared_images;
mod status;
mod swarm;
mod system;
pub mod tar_body;
mod task_exec;
mod task_sockets;
mod task_stats;
mod tasks;
mod time;
mod trace;
mod unread_body;
mod unsupported;
pub mod usage;
pub mod users;
mod version;
pub mod volume_copies;
mod volume_nodes;
mod volumes;
mod warnings;

use std::{io, sync::Arc};

use tokio::net::UnixListener;

pub use access::Caller;
pub use error::ApiError;
pub use listen::{Api, Limits};
pub use login::LoginApi;
pub use node_api::{NodeApi, trail::AUDIT};

/// Serves the API until the listener fails. Drop the future to stop.
///
/// # Errors
/// Those of the listener.
pub async fn serve(
    listener: UnixListener,
    limits: Limits,
    node_api: Arc<dyn NodeApi>,
) -> io::Result<()> {
    listen::serve(listener, limits, Api::new(node_api)).await
}
