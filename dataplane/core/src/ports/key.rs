//! What identifies a published port.

use mesh_net_types::net::Protocol;

/// A protocol and a port number.
pub type PortKey = (Protocol, u16);
