//! mesh's data plane as a library: encrypted overlays, VIPs and published ports, under a control
//! plane of your own.
//!
//! 1. Call [`run_helper`] first in `main`.
//! 2. Start one [`Node`] on each host, with a [`Config`] and a [`Cluster`].
//! 3. Publish the same [`records`] on every node. They say what exists, and where.
//! 4. [Attach](dataplane::Handle::attach) the network namespaces of each node's own tasks.
//! 5. Carry the nodes' calls to one another, by implementing [`Peers`].
//!
//! `examples/overlay.rs` does all that, and `docs/libraries.md` has the rules for records.
//!
//! Within a node, [`dataplane`] drives the kernel, [`encryption`] encrypts with the keys that
//! [`keys`] exchanges, [`probe`] finds failed peers, and [`path_mtu`] finds narrow paths.

#![forbid(unsafe_code)]

mod channel;
mod clock;
mod cluster;
mod config;
pub mod dataplane;
pub mod encryption;
mod event;
mod helper;
pub mod keys;
pub mod limits;
mod lock;
mod node;
pub mod path_mtu;
pub mod probe;
pub mod records;
mod throttle;
pub mod timer;

pub use async_trait::async_trait;
pub use cluster::{Accusations, Call, Cluster, KeySettings, Peers};
pub use config::{BackendChoice, Config};
pub use event::Event;
pub use helper::run_helper;
pub use mesh_linux as linux;
pub use mesh_net_types as types;
pub use node::{Node, Starting};
