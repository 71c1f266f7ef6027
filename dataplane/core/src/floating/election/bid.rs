//! What the nodes of an election tell each other.

use std::{cmp::Ordering, net::IpAddr};

use mesh_net_types::{
    Mac, NodeNumber, Revision, ServiceId, egress::OUTGOING_ONLY, record::NO_SERVICE,
};

/// An obstructed node adds this to its load. A bid has no other field for an obstruction.
pub(super) const OBSTRUCTED_LOAD: u8 = 192;
/// A holder whose link may have been dead at its claim bids this load. The former holder then keeps
/// an outgoing address, and its connections.
pub(super) const UNPROVEN_LOAD: usize = OBSTRUCTED_LOAD as usize - 1;

/// Why a node would serve an address badly. Each field outweighs all that follow it, so a handicap
/// that all nodes share decides nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Handicaps {
    /// It reaches none of the service's backends.
    pub no_backend: bool,
    /// It hears no other node on the link, so it may not hear clients either.
    pub alone: bool,
    /// It shuts down, or leaves the cluster.
    pub leaving: bool,
    /// A host program has one of the service's ports.
    pub port_held: bool,
    /// It has no default route for its replies, or its router does not answer.
    pub no_route: bool,
    /// It reaches no other node's data path.
    pub cut_off: bool,
    /// It gets no records while others do, so the backends that it knows may be gone.
    pub behind: bool,
    /// The operator has drained it.
    pub drained: bool,
}

/// Orders the holders on the two sides of a partition. The router follows the lesser one, so that
/// one has the working connections, and stays after the repair.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum Standing {
    /// It has a quorum, or misses no node.
    #[default]
    Sound,
    /// It misses some nodes, and has no quorum.
    WithoutQuorum,
    /// It misses most nodes, and has no quorum.
    Outnumbered,
}

/// How well a node suits an address. Less is better.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Cost {
    /// Why the node should hold the address only if no better one can.
    pub handicaps: Handicaps,
    /// A better one is no reason to take an address over. With a worse one, that would not last.
    pub standing: Standing,
    /// How many other addresses the node has, or is about to win. An obstructed node counts more.
    pub load: u8,
}

impl Cost {
    pub(super) fn is_obstructed(self) -> bool {
        self.load >= OBSTRUCTED_LOAD
    }
}

/// An obstruction outweighs the standing, since clients need no quorum to be served.
impl Ord for Cost {
    fn cmp(&self, other: &Self) -> Ordering {
        let rank = |cost: &Self| (cost.handicaps, cost.is_obstructed(), cost.standing, cost.load);
        rank(self).cmp(&rank(other))
    }
}

impl PartialOrd for Cost {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// The service that has an address, by one node's records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lease {
    /// The service, or [`mesh_net_types::record::NO_SERVICE`] once the lease has ended.
    pub service: ServiceId,
    /// The revision of those records.
    pub revision: Revision,
}

impl Lease {
    /// Whether a holder with one of the two leases must let go for the other. An outgoing address
    /// stays when it gains or loses its ports, since a move would end its connections.
    pub(super) fn contradicts(self, other: Self) -> bool {
        let services = [self.service, other.service];
        let stays = services.contains(&OUTGOING_ONLY) && !services.contains(&NO_SERVICE);
        self.service != other.service && !stays
    }
}

/// A node's offer to hold an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bid {
    /// The bidder.
    pub node: NodeNumber,
    /// How well the bidder suits the address.
    pub cost: Cost,
    /// The sender's part in the election.
    pub role: Role,
    /// What the sender would serve.
    pub lease: Lease,
}

/// A node's part in the election for one address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// The node wants the address.
    Standby,
    /// The node holds the address.
    Holder,
    /// The node has lost the address to another holder, but clients may still send to it.
    Leaver,
    /// The node only shows that it is there, and which lease it knows.
    Bystander,
    /// The node repeats the bid of the holder with this MAC, for a node that may not hear that one.
    Relay(Mac),
    /// The host with this MAC has answered the node's ask, so the others need not ask too.
    Witness(Mac),
}

/// What a node sends about an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Message {
    /// Asks the link who has the address.
    Ask,
    /// Asks the link who has this address, which is the router's.
    AskRouter(IpAddr),
    /// Bids for the address.
    Bid(Bid),
    /// Tells the link's hosts that the address has moved to this node.
    Announce {
        /// The former holder, if it stopped answering.
        failed: Option<NodeNumber>,
    },
    /// The same frame, when there are no connections to take over.
    Remind,
}

/// What a node receives about an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Received {
    /// The sender asks this node alone, as a host does to confirm its neighbour entry.
    Ask,
    /// The sender answers for the address.
    Answer,
    /// The sender says unasked that it has the address.
    Announcement,
    /// The sender bids for it.
    Bid(Bid),
}
