//! The route that packets take to each peer when NAT is involved.

use std::collections::BTreeSet;

use mesh_types::{Mtu, NodeNumber};
use serde::{Deserialize, Serialize};

use crate::{envelope, packet::ETHERNET, wire};

/// The maximum number of relays among which a node chooses.
pub const RELAYS_MAX: usize = 16;

/// Where the packets for a peer are sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Route {
    /// To the announced address, until the peer's authentic packets come from another.
    Announced,
    /// To the peer's private address, wherever its packets come from. A packet that is still on its
    /// way from the public address must not switch the route back to that address.
    Neighbour,
    /// To the source of the peer's authentic packets, and nowhere before the first. The peer is
    /// outbound-only, so its announced address may be out of date or lead to another node.
    Learned,
    /// To a relay, because both nodes are outbound-only.
    Relayed,
}

impl Route {
    /// The largest inner packet on this route, over links that carry `direct` without a relay.
    #[must_use]
    pub fn mtu(self, direct: Mtu) -> Mtu {
        match self {
            Self::Announced | Self::Neighbour | Self::Learned => direct,
            Self::Relayed => {
                Mtu::new(direct.get().saturating_sub(envelope::LEN as u32)).unwrap_or(direct)
            }
        }
    }

    /// The length of the UDP payload that carries an inner packet of `mtu` bytes on this route.
    #[must_use]
    pub fn datagram_len(self, mtu: Mtu) -> usize {
        let wrapping = if self == Self::Relayed { envelope::LEN } else { 0 };
        wrapping + wire::packet_len(ETHERNET + mtu.get() as usize)
    }
}

/// What a node knows of the NAT between itself and its peers. The default is a flat network.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Routes {
    /// Whether this node is outbound-only. It then keeps its router's mappings open, and does not
    /// relay.
    pub outbound_only: bool,
    /// The peers that are outbound-only, and are not neighbours.
    pub outbound_peers: BTreeSet<NodeNumber>,
    /// The peers that answer at their private addresses.
    pub neighbours: BTreeSet<NodeNumber>,
    /// The peers that may relay for this node, in the order in which they are tried.
    pub relays: Vec<NodeNumber>,
}

impl Routes {
    /// The route to a peer.
    #[must_use]
    pub fn to(&self, peer: NodeNumber) -> Route {
        match (self.outbound_peers.contains(&peer), self.outbound_only) {
            (true, true) => Route::Relayed,
            (true, false) => Route::Learned,
            (false, _) if self.neighbours.contains(&peer) => Route::Neighbour,
            (false, _) => Route::Announced,
        }
    }
}
