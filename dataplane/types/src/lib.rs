//! The basic types of mesh: typed ids, addresses, specs, and the records of the revision stream.
//!
//! Everything here is a plain value: no IO, no clock, no randomness. Input is parsed into these
//! types once, at the edge, and their constructors enforce the limits. This crate depends on no
//! other crate of the workspace, so that any of them can use it.
//!
//! Read [`ids`] first, then [`record`] (the data that is sent to every node) and [`spec`] (the
//! settings that users give).

#![forbid(unsafe_code)]

pub mod audit;
pub mod autoscale;
pub mod balance;
pub mod binding;
pub mod canary;
pub mod cause;
pub mod container;
pub mod counters;
mod deprecated;
pub mod doctor;
pub mod duration;
pub mod encryption;
pub mod fixtures;
pub mod floating;
pub mod generic;
pub mod host_access;
pub mod ids;
pub mod image_id;
pub mod ipv6;
mod labels;
pub mod lan;
pub mod load;
pub mod logging;
pub mod mac;
pub mod measure;
pub mod multicast;
pub mod nat;
pub mod net;
pub mod output;
pub mod path;
pub mod placement;
pub mod plain_text;
pub mod policy;
pub mod port_ranges;
pub mod record;
pub mod resources;
pub mod routes;
pub mod seccomp;
pub mod secret;
pub mod signal;
pub mod spec;
pub mod standalone;
pub mod stop;
pub mod subnets;
pub mod task;
mod task_state;
pub mod template;
pub mod trace;
pub mod traffic;
pub mod traffic_report;
pub mod usage;
pub mod volume;
pub mod zone;

pub use cause::{Cause, Failure, error_chain, with_sources};
pub use deprecated::*;
pub use encryption::{Encryption, Suite};
pub use ids::{
    ClusterId, EndpointId, Epoch, IdParseError, LockId, NetworkId, NodeId, NodeNumber, Revision,
    SecretId, ServiceId, Spi, TaskId, TokenId, UserId, Vni,
};
pub use mac::{Mac, MacKind};
pub use net::{Mtu, Protocol};
pub use placement::{ConstraintParseError, SpreadParseError};
