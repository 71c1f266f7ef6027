//! The ports that the daemon itself needs: which other program has one, and which setting helps.

use std::net::IpAddr;

use mesh_dataplane::object::Tunnel;
use mesh_types::Protocol::{Tcp, Udp};
use nix::net::if_::if_nametoindex;

/// A port with its purpose.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Port {
    Manager(u16),
    Gossip(u16),
    DataPath(u16),
}

impl Port {
    pub(crate) fn number(self) -> u16 {
        let (Self::Manager(port) | Self::Gossip(port) | Self::DataPath(port)) = self;
        port
    }

    fn conflict(self, listen: Option<IpAddr>) -> Option<String> {
        let (protocols, listen, setting) = match self {
            Self::Manager(_) => (&[Tcp][..], listen, "--listen-addr 0.0.0.0:PORT"),
            Self::Gossip(_) => (&[Tcp, Udp][..], listen, "`gossip_port` in each node's meshd.toml"),
            // The device of an earlier membership may hold the port, and is then taken over.
            Self::DataPath(_) if if_nametoindex(Tunnel::Clear.name()).is_ok() => return None,
            Self::DataPath(_) => (&[Udp][..], None, "--data-path-port"),
        };
        let number = self.number();
        protocols.iter().find_map(|protocol| {
            let holder = mesh_linux::port_holder((*protocol, number), listen)?;
            Some(format!("{number}/{protocol} by {holder} (choose another with {setting})"))
        })
    }
}

/// Describes all of these ports that others hold at the address `listen`, or without one at any.
pub(crate) fn taken(listen: Option<IpAddr>, ports: &[Port]) -> Option<String> {
    let all = Vec::from_iter(ports.iter().filter_map(|port| port.conflict(listen)));
    (!all.is_empty()).then(|| {
        let all = all.join("; ");
        format!("Address already in use: {all}. See /usr/share/doc/mesh/docs/install.md#ports")
    })
}
