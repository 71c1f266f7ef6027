//! Networks with the drivers `macvlan` and `ipvlan`, whose containers are hosts of the node's LAN.
//! Their packets pass neither the node's network stack nor the BPF programs of tasks.

use serde::{Deserialize, Serialize};

/// The node's link that a network's containers share, and how they share it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Parent {
    /// The link's name.
    pub link: String,
    /// The kind of the containers' interfaces.
    pub mode: Mode,
}

/// The modes of `macvlan`, and then those of `ipvlan`. `ip-link(8)` describes them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// Containers reach each other within the node.
    Bridge,
    /// They do not reach each other.
    Private,
    /// They reach each other through the switch.
    Vepa,
    /// They have the parent's MAC.
    L2,
    /// The node routes their packets, and they send no ARP.
    L3,
    /// Like `L3`, but the node's connection tracking sees the packets.
    L3s,
}

impl Mode {
    /// Each mode with its name. A driver's first mode is its default.
    pub const ALL: [(&str, Self); 6] = [
        ("bridge", Self::Bridge),
        ("private", Self::Private),
        ("vepa", Self::Vepa),
        ("l2", Self::L2),
        ("l3", Self::L3),
        ("l3s", Self::L3s),
    ];

    /// The name of the driver, which is also the kind of the link.
    #[must_use]
    pub fn driver(self) -> &'static str {
        if self.has_own_mac() { "macvlan" } else { "ipvlan" }
    }

    /// Whether each container has a MAC of its own.
    #[must_use]
    pub fn has_own_mac(self) -> bool {
        matches!(self, Self::Bridge | Self::Private | Self::Vepa)
    }

    /// Whether a container's default route needs a gateway.
    #[must_use]
    pub fn has_gateway(self) -> bool {
        !matches!(self, Self::L3 | Self::L3s)
    }
}

/// Splits a name such as `eth0.10` into the link that carries the VLAN, and the VLAN's id.
#[must_use]
pub fn vlan(name: &str) -> Option<(&str, u16)> {
    let (trunk, id) = name.rsplit_once('.')?;
    Some((trunk, id.parse().ok().filter(|id| (1..=4094).contains(id))?))
}

impl Parent {
    /// Checks that the node has the link, or one on which it can be created as a VLAN.
    ///
    /// # Errors
    /// It has neither.
    pub fn check(&self, has_link: impl Fn(&str) -> bool) -> Result<(), String> {
        if has_link(&self.link) || vlan(&self.link).is_some_and(|(trunk, _)| has_link(trunk)) {
            return Ok(());
        }
        Err(format!(
            "the parent {:?} of a {} network is no link of this node: name one of `ip link`, or a \
             VLAN on one, such as eth0.10",
            self.link,
            self.mode.driver()
        ))
    }
}
