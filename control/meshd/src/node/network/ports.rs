//! The ports that the daemon itself needs: which other program has one, and which setting helps.

use std::net::IpAddr;

use mesh_dataplane::object::Tunnel;
use mesh_driver::ports::{self, Needed};
use mesh_types::Protocol::{Tcp, Udp};
use nix::net::if_::if_nametoindex;

/// A port with its purpose.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Port {
    Manager(u16),
    Gossip(u16),
    DataPath(u16),
    Esp(u16),
}

impl Port {
    pub(crate) fn number(self) -> u16 {
        let (Self::Manager(port) | Self::Gossip(port) | Self::DataPath(port) | Self::Esp(port)) =
            self;
        port
    }

    fn needed(self, listen: Option<IpAddr>) -> Option<Needed> {
        let (protocols, listen, setting) = match self {
            Self::Manager(_) => (&[Tcp][..], listen, "--listen-addr 0.0.0.0:PORT"),
            Self::Gossip(_) => (&[Tcp, Udp][..], listen, "`gossip_port` in each node's meshd.toml"),
            // The device of an earlier membership may hold the port, and is then taken over.
            Self::DataPath(_) if if_nametoindex(Tunnel::Clear.name()).is_ok() => return None,
            Self::DataPath(_) => (&[Udp][..], None, "--data-path-port"),
            Self::Esp(number) => return Some(Needed::esp(number, listen)),
        };
        Some(Needed { protocols, number: self.number(), listen, setting })
    }
}

/// Describes all of these ports that others hold at the address `listen`, or without one at any.
pub(crate) fn taken(listen: Option<IpAddr>, ports: &[Port]) -> Option<String> {
    ports::taken(ports.iter().filter_map(|port| port.needed(listen)))
}
