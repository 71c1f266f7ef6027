//! Nodes behind NAT, whose local addresses differ from the public addresses that their peers use.
//!
//! The store and the revision stream hold each node's public addresses. A node rewrites its copy of
//! the node records with [`RecordSet::localize`], so that each record holds the addresses that work
//! from this node, and other code can use them as they are.

use std::{collections::BTreeSet, net::IpAddr};

use serde::{Deserialize, Serialize};

use crate::{
    NodeNumber,
    record::{NodeRecord, RecordSet},
};

/// The private side of a node that is behind NAT.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Nat {
    /// The local address at which the daemon accepts connections and gossip.
    pub address: IpAddr,
    /// The local address of the tunnel endpoint.
    pub vtep: IpAddr,
    /// Whether the node cannot accept connections at its public address, for example behind a home
    /// router. The public address is then just the source address from which a manager saw the node
    /// connect. It may change, and several nodes may share it.
    pub outbound_only: bool,
}

impl NodeRecord {
    /// Whether the node accepts no inbound connections, as behind a home router. At
    /// [`Self::address`] it receives only replies to what it has sent.
    #[must_use]
    pub fn is_outbound_only(&self) -> bool {
        self.nat.is_some_and(|nat| nat.outbound_only)
    }
}

impl RecordSet {
    /// Rewrites the node records so that they hold the addresses that work from node `own`. The
    /// record of `own` gets its local addresses.
    ///
    /// `neighbours` are nodes behind NAT that `own` has reached at their private addresses. Their
    /// records get those addresses, as if there were no NAT.
    pub fn localize(&mut self, own: NodeNumber, neighbours: &BTreeSet<NodeNumber>) {
        for number in neighbours.iter().chain([&own]) {
            let Some(node) = self.nodes.get_mut(number) else { continue };
            let Some(nat) = node.nat else { continue };
            (node.address, node.vtep) = (nat.address, nat.vtep);
            if *number != own {
                node.nat = None;
                self.neighbours.insert(*number, nat);
            }
        }
    }
}
