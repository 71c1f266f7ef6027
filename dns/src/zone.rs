//! The authoritative server of the zone, in which clients outside the cluster find services.
//!
//! [`contents`] derives the names and their addresses from the records, `reply` answers a query
//! from them, and [`server`] has the sockets and their limits. [`standing`] says how far the node
//! can trust its records.

pub mod contents;
mod reply;
pub mod server;
pub mod standing;
#[cfg(test)]
mod tests;

use std::net::IpAddr;

use hickory_proto::{ProtoError, rr::Name};
use mesh_net_types::zone::SERVERS;

/// A node's settings for the zone.
#[derive(Debug, Clone)]
pub struct Zone {
    origin: Name,
    /// The names in the NS records. The first is also the primary server of the SOA record.
    servers: Vec<Name>,
    /// The addresses at which this node serves the zone.
    own: Vec<IpAddr>,
}

impl Zone {
    /// Without `servers`, the zone names its servers itself.
    ///
    /// # Errors
    /// A name is invalid, or the zone's is too long for names below it.
    pub fn new(origin: &str, servers: &[String], own: Vec<IpAddr>) -> Result<Self, ProtoError> {
        let origin = absolute(origin)?;
        let servers = match servers {
            [] => vec![origin.prepend_label(SERVERS)?],
            named => named.iter().map(|name| absolute(name)).collect::<Result<_, _>>()?,
        };
        Ok(Self { origin, servers, own })
    }
}

fn absolute(name: &str) -> Result<Name, ProtoError> {
    Name::from_ascii(format!("{name}."))
}
