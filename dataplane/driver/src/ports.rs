//! Explains which other program has a port that a node needs.

use std::net::IpAddr;

use mesh_types::Protocol;

/// A port that a node must bind.
#[derive(Debug, Clone, Copy)]
pub struct Needed {
    pub protocols: &'static [Protocol],
    pub number: u16,
    /// The address, or `None` for all.
    pub listen: Option<IpAddr>,
    /// The setting that chooses another port.
    pub setting: &'static str,
}

impl Needed {
    /// The port of encrypted packets.
    #[must_use]
    pub fn esp(number: u16, listen: Option<IpAddr>) -> Self {
        Self { protocols: &[Protocol::Udp], number, listen, setting: "`esp_port` in meshd.toml" }
    }

    fn conflict(self) -> Option<String> {
        let Self { protocols, number, listen, setting } = self;
        protocols.iter().find_map(|protocol| {
            let holder = mesh_linux::port_holder((*protocol, number), listen)?;
            Some(format!("{number}/{protocol} by {holder} (choose another with {setting})"))
        })
    }
}

/// Describes all of these ports that others hold.
pub fn taken(ports: impl IntoIterator<Item = Needed>) -> Option<String> {
    let conflicts: Vec<_> = ports.into_iter().filter_map(Needed::conflict).collect();
    if conflicts.is_empty() {
        return None;
    }

    let all = conflicts.join("; ");
    Some(format!("Address already in use: {all}. See /usr/share/doc/mesh/docs/install.md#ports"))
}
