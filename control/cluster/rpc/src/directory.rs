//! Decides how a node is reached: at the address that the caller gives, at its private address, or
//! through an RPC tunnel. Callers name a node and its address, and never know about NAT.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
};

use mesh_pki::tls::Expect;
use mesh_types::NodeId;

use crate::messages::ManagerAddress;

/// What a client knows about NAT in its cluster. The default describes a cluster without NAT.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Directory {
    /// The client's own node.
    pub own: Option<NodeId>,
    /// The nodes behind NAT, including the client's own node if it is one.
    pub nodes: BTreeMap<NodeId, BehindNat>,
    /// The managers, which carry RPC tunnels, in the order in which they are tried.
    pub managers: Vec<ManagerAddress>,
}

/// The addresses of a node behind NAT.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BehindNat {
    /// The node's public address.
    pub public: IpAddr,
    /// The node's private address.
    pub private: IpAddr,
    /// Whether the node accepts no connections at its public address.
    pub outbound_only: bool,
    /// Whether the node has answered at its private address.
    pub neighbour: bool,
}

/// One way to open a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Path {
    /// TCP to an address that only one node has.
    Public(SocketAddr),
    /// TCP to a private address. A node on another LAN may have the same address, so the handshake
    /// always verifies the node id.
    Private(SocketAddr, NodeId),
    /// An RPC tunnel through a manager.
    Tunnel(ManagerAddress, NodeId),
}

impl Directory {
    /// Whether the client's own node accepts connections only through RPC tunnels.
    pub(crate) fn is_outbound_only(&self) -> bool {
        self.own_node().is_some_and(|own| own.outbound_only)
    }

    pub(crate) fn own_node(&self) -> Option<&BehindNat> {
        self.nodes.get(&self.own?)
    }

    /// Translates a node's public address `ip` to its private address. This applies only to this
    /// node, and to peers that have answered at their private address. Any other `ip` is returned
    /// unchanged.
    #[must_use]
    pub fn localize(&self, ip: IpAddr) -> IpAddr {
        let is_near = |(id, node): &(NodeId, &BehindNat)| node.neighbour || self.own == Some(*id);
        self.find(ip, Expect::Member).filter(is_near).map_or(ip, |(_, node)| node.private)
    }

    /// Lists the paths to a peer, the best first. `address` may be its public or private address.
    pub(crate) fn paths(&self, address: SocketAddr, expect: Expect) -> Vec<Path> {
        let Some((id, node)) = self.find(address.ip(), expect) else {
            return vec![Path::Public(address)];
        };
        let private = Path::Private(SocketAddr::new(node.private, address.port()), id);
        if self.own == Some(id) {
            return vec![private];
        }
        let mut paths = self.public_paths(address, id, node);
        if node.neighbour {
            paths.insert(0, private);
        } else if self.is_manager(id) && self.own_node().is_some_and(|own| own.may_reach(node)) {
            // Add the manager's private address as a fallback. If this node is behind the same
            // router, the public address may fail, because many routers lack hairpin NAT. A private
            // address is normally tested before use, but a new node cannot run that test until it
            // has reached a manager.
            paths.push(private);
        }
        paths
    }

    /// Lists the paths to a node that do not use its private address.
    pub(crate) fn public_paths(
        &self,
        address: SocketAddr,
        id: NodeId,
        node: &BehindNat,
    ) -> Vec<Path> {
        if node.outbound_only && !self.is_manager(id) {
            return self.managers.iter().map(|manager| Path::Tunnel(*manager, id)).collect();
        }
        let ip = if address.ip() == node.private { node.public } else { address.ip() };
        vec![Path::Public(SocketAddr::new(ip, address.port()))]
    }

    fn is_manager(&self, id: NodeId) -> bool {
        self.managers.iter().any(|manager| manager.node == id)
    }

    fn find(&self, ip: IpAddr, expect: Expect) -> Option<(NodeId, &BehindNat)> {
        let found = match expect {
            Expect::Node(id) | Expect::ThisManager(id) => self.nodes.get_key_value(&id),
            // Skip outbound-only nodes. They may share the public address `ip`, but accept no
            // connections at it.
            Expect::Manager | Expect::Member => {
                self.nodes.iter().find(|(_, node)| node.public == ip && !node.outbound_only)
            }
        };
        found.map(|(id, node)| (*id, node))
    }
}

impl BehindNat {
    /// Whether the private address of `peer` is worth trying. It must differ from this node's
    /// private address, and be of the same family.
    #[must_use]
    pub fn may_reach(&self, peer: &Self) -> bool {
        self.private != peer.private && self.private.is_ipv4() == peer.private.is_ipv4()
    }
}

#[cfg(test)]
mod tests {
    use mesh_types::NodeNumber;

    use super::*;

    fn id(n: u8) -> NodeId {
        NodeId::from_bits(n.into())
    }

    fn public(n: u8) -> SocketAddr {
        ([192, 0, 2, n], 2377).into()
    }

    fn private(n: u8) -> SocketAddr {
        ([10, 0, 0, n], 2377).into()
    }

    fn manager(n: u8) -> ManagerAddress {
        let number = NodeNumber::new(n.into()).unwrap();
        ManagerAddress { node: id(n), number, address: public(n), private: None }
    }

    /// The directory of node `own`. Managers 2 and 3 are behind 1:1 NAT. Worker 1 is outbound-only,
    /// behind the same router as manager 2.
    fn seen_by(own: u8) -> Directory {
        let node = |n, router, outbound_only| {
            let (public, private) = (public(router).ip(), private(n).ip());
            (id(n), BehindNat { public, private, outbound_only, neighbour: false })
        };
        let nodes = [node(1, 2, true), node(2, 2, false), node(3, 3, false)].into();
        Directory { own: Some(id(own)), nodes, managers: vec![manager(2), manager(3)] }
    }

    #[test]
    fn a_node_without_nat_uses_public_addresses_and_tunnels() {
        let flat = seen_by(9);
        assert_eq!(flat.paths(public(8), Expect::Node(id(8))), [Path::Public(public(8))]);
        assert_eq!(flat.paths(public(2), Expect::Manager), [Path::Public(public(2))]);
        let tunnels = [2, 3].map(|n| Path::Tunnel(manager(n), id(1)));
        assert_eq!(flat.paths(public(2), Expect::Node(id(1))), tunnels);
    }

    #[test]
    fn a_node_calls_itself_at_its_private_address() {
        let own = [Path::Private(private(2), id(2))];
        assert_eq!(seen_by(2).paths(public(2), Expect::Manager), own);
    }

    #[test]
    fn a_neighbour_is_tried_at_its_private_address_first() {
        let mut directory = seen_by(3);
        let (near, far) = (Path::Private(private(2), id(2)), Path::Public(public(2)));
        assert_eq!(directory.paths(public(2), Expect::Manager), [far, near]);
        directory.nodes.get_mut(&id(2)).unwrap().neighbour = true;
        assert_eq!(directory.paths(public(2), Expect::Manager), [near, far]);
        assert_eq!(directory.localize(public(2).ip()), private(2).ip());
        assert_eq!(directory.paths(private(2), Expect::Node(id(2))), [near, far]);
    }

    #[test]
    fn a_node_never_tries_its_own_private_address_for_a_peer() {
        let mut directory = seen_by(3);
        directory.nodes.get_mut(&id(2)).unwrap().private = private(3).ip();
        assert_eq!(directory.paths(public(2), Expect::Manager), [Path::Public(public(2))]);
    }
}
