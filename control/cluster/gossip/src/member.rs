//! The identity and health of a member.

use std::net::SocketAddr;

use mesh_types::{NodeId, NodeNumber};

/// One instance of a node's daemon. Each restart or rejoin makes a new instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Member {
    /// The node's number, which identifies the member. At most one member per number is alive.
    pub number: NodeNumber,
    /// The node's id.
    pub id: NodeId,
    /// The address on which the daemon receives gossip. Behind NAT this is the public address, so
    /// several members behind one router may have the same address.
    pub address: SocketAddr,
    /// Orders the instances of a node's daemon: a higher value replaces a lower one. A daemon sets
    /// it to the wall-clock time in milliseconds when it starts, and adds one when it learns that
    /// it was declared dead.
    pub bump: u64,
}

impl Member {
    /// Returns the member's number and public address, as `Gossip::send` takes them.
    pub(crate) fn target(&self) -> (NodeNumber, SocketAddr) {
        (self.number, self.address)
    }
}

impl foca::Identity for Member {
    type Addr = NodeNumber;

    fn renew(&self) -> Option<Self> {
        Some(Self { bump: self.bump.checked_add(1)?, ..*self })
    }

    fn addr(&self) -> NodeNumber {
        self.number
    }

    fn win_addr_conflict(&self, adversary: &Self) -> bool {
        // The newer instance of the daemon, which has the higher `bump`, wins. The other fields
        // only break ties, so that all nodes pick the same winner.
        (self.bump, self.id, self.address) > (adversary.bump, adversary.id, adversary.address)
    }
}

/// A node that is in the store, and therefore may be a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Expected {
    /// The node's id.
    pub id: NodeId,
    /// The address to which this node sends `Hello`, for as long as gossip does not list the
    /// expected node as a member.
    pub address: SocketAddr,
}

/// This node's opinion of an active member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Health {
    /// The member answers probes.
    Alive,
    /// The member failed some node's probe, and has not yet refuted the suspicion.
    Suspect,
}

/// An active member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemberView {
    /// The member's identity.
    pub member: Member,
    /// Whether the member is under suspicion.
    pub health: Health,
}
