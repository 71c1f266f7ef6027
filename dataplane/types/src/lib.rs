//! The types that packets need: ids, addresses, interfaces, and the records of the revision stream.
//!
//! Everything here is a plain value: no IO, no clock, no randomness. Input is parsed into these
//! types once, at the edge, and their constructors enforce the limits. A change here rebuilds the
//! whole workspace, so a type that the data plane does not use belongs in `control/types`.
//!
//! That crate, `mesh-types`, exports all of this one under the same paths.
//!
//! Read [`ids`] first, then [`record`] (the data that is sent to every node) and [`task`] (the
//! interfaces that a node attaches).

#![forbid(unsafe_code)]

pub mod balance;
pub mod bandwidth;
pub mod binding;
pub mod canary;
pub mod counters;
pub mod doctor;
pub mod duration;
pub mod egress;
pub mod encryption;
mod errors;
pub mod floating;
pub mod ids;
pub mod ipv6;
pub mod labels;
pub mod lan;
pub mod load;
pub mod mac;
pub mod measure;
pub mod multicast;
pub mod nat;
pub mod net;
pub mod path;
pub mod plain_text;
pub mod policy;
pub mod port_ranges;
pub mod record;
pub mod routes;
pub mod spec;
pub mod standalone;
pub mod subnets;
pub mod task;
pub mod trace;
pub mod traffic;
pub mod traffic_report;
pub mod usage;
pub mod zone;

pub use encryption::{Encryption, Suite};
pub use errors::{error_chain, with_sources};
pub use ids::{
    ClusterId, EndpointId, Epoch, IdParseError, LockId, NetworkId, NodeId, NodeNumber, Revision,
    SecretId, ServiceId, Spi, TaskId, TokenId, UserId, Vni,
};
pub use mac::{Mac, MacKind};
pub use net::{Mtu, Protocol};
