//! The route that packets take to each peer when NAT is involved.

use std::collections::BTreeSet;

use mesh_net_types::{Mtu, NodeNumber};
use serde::{Deserialize, Serialize};

use crate::{envelope, packet::ETHERNET, wire};

/// The maximum number of relays among which a node chooses.
pub const RELAYS_MAX: usize = 16;

/// Where the packets for a peer are sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Route {
    /// Send to the peer's announced address, until its authentic packets come from a different
    /// address.
    Announced,
    /// Always send to the peer's private address. This route does not follow the source address of
    /// the peer's packets, because a delayed packet from its public address would then divert
    /// traffic back there.
    Neighbour,
    /// Send to the source address of the peer's authentic packets, and send nothing until one has
    /// arrived. The peer accepts no inbound connections, so its announced address may be out of
    /// date or lead to another node.
    Learned,
    /// Send through a relay, because neither node accepts inbound connections.
    Relayed,
}

impl Route {
    /// The largest inner packet on this route. `direct` is the largest inner packet that fits
    /// without a relay's extra header.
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

/// What a node knows of the NAT between itself and its peers. The default describes a network
/// without NAT.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Routes {
    /// Whether this node can open connections but accepts none. It then keeps its router's NAT
    /// mappings open, and does not act as a relay.
    pub outbound_only: bool,
    /// The peers that accept no inbound connections, except those that this node reaches at their
    /// private addresses.
    pub outbound_peers: BTreeSet<NodeNumber>,
    /// The peers that answer at their private addresses.
    pub neighbours: BTreeSet<NodeNumber>,
    /// The peers that may relay for this node, in the order in which they are tried. A reachable
    /// node needs them only to [reopen](crate::reopen) mappings.
    pub relays: Vec<NodeNumber>,
    /// The peers whose link is metered, or all peers if this node's is.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub metered: BTreeSet<NodeNumber>,
}

impl Routes {
    /// Whether packets reach a peer with the source port that this node gave them.
    #[must_use]
    pub fn keeps_ports(&self, peer: NodeNumber) -> bool {
        match self.to(peer) {
            Route::Neighbour => true,
            Route::Announced => !self.outbound_only,
            Route::Learned | Route::Relayed => false,
        }
    }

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
