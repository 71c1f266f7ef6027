//! Checks nodes' addresses for conflicts, and decides whether the cluster can admit a node behind
//! NAT.

use std::net::{IpAddr, SocketAddr};

use mesh_types::{NetworkId, NodeId, nat::Nat};

use super::{ApplyContext, Store, nodes::not_found, replay::UPGRADE};
use crate::{
    command::{NewNode, Outcome, Rejection},
    level::Level,
    model::{Network, Node, NodeState, Role},
};

impl Node {
    /// The addresses that belong to this node alone. An outbound-only node has none: it shares its
    /// NAT router's address with other machines, so peers never identify its packets by that
    /// address.
    pub(crate) fn own_addresses(&self) -> impl Iterator<Item = IpAddr> {
        (!self.is_outbound_only()).then_some([self.address.ip(), self.vtep]).into_iter().flatten()
    }
}

impl Store {
    /// Checks that a joining node's addresses are usable, and that its release and any NAT are
    /// compatible with the other nodes.
    pub(super) fn check_new_addresses(&self, new: &NewNode) -> Result<(), Rejection> {
        let description = &new.description;
        match description.nat {
            Some(nat) => self.check_nat(new.id, nat)?,
            None => self.check_release(description)?,
        }
        if !description.is_outbound_only() {
            self.check_free(new.id, new.address.ip(), new.vtep)?;
        } else if new.spec.role == Role::Manager {
            return Err(outbound_only_manager_error(&description.hostname));
        }
        self.check_family(new.id, new.vtep)
    }

    /// Checks that the releases of all other nodes support node `id` being behind NAT. A node of an
    /// older release would not try the private address, and could not call an outbound-only node at
    /// all.
    ///
    /// # Errors
    /// The message names the nodes to upgrade.
    fn check_nat(&self, id: NodeId, nat: Nat) -> Result<(), Rejection> {
        self.check_nat_with(id, nat, self.level)
    }

    /// Like [`Self::check_nat`], but assumes that the managers have the feature level `level`.
    pub(super) fn check_nat_with(
        &self,
        id: NodeId,
        nat: Nat,
        level: Level,
    ) -> Result<(), Rejection> {
        let Some(upgrade) = self.required_upgrade(Level::has_nat, level, Some(id)) else {
            return Ok(());
        };
        let (subject, hint) = match nat.outbound_only {
            true => (
                "this node accepts no connections, and an outbound-only node",
                " If it should accept them, let firewalls pass TCP port 7946 to it.",
            ),
            false => ("this node is behind 1:1 NAT, which", ""),
        };
        Err(Rejection::Precondition(format!(
            "{subject} needs this version on all nodes: {upgrade}.{hint} {UPGRADE}"
        )))
    }

    /// Finds a ready node, other than `id`, that already advertises `address` or has the tunnel
    /// address `vtep`. Returns the node and the address that matched.
    #[must_use]
    pub fn holder(&self, id: NodeId, address: IpAddr, vtep: IpAddr) -> Option<(&Node, IpAddr)> {
        let ready = |node: &&Node| node.id != id && node.status.state == NodeState::Ready;
        let reachable = self.nodes.values().filter(ready).filter(|node| !node.is_outbound_only());
        let mut taken = reachable.filter(|node| node.address.ip() == address || node.vtep == vtep);
        taken.next().map(|node| (node, if node.address.ip() == address { address } else { vtep }))
    }

    /// Refuses an address that a ready node already has. Nodes identify a frame's sender by its
    /// tunnel address, so anyone with a join token could otherwise impersonate that node.
    fn check_free(&self, id: NodeId, address: IpAddr, vtep: IpAddr) -> Result<(), Rejection> {
        let Some((other, taken)) = self.holder(id, address, vtep) else { return Ok(()) };
        Err(Rejection::Precondition(format!(
            "address {taken} is that of node {} ({}), which is up: give this machine another \
             address, or name another with --advertise-addr and --data-path-addr. If that node is \
             this machine from an earlier join, wait until it is down, or remove it",
            other.name(),
            other.id
        )))
    }

    /// Checks that the tunnel address `vtep` has the same IP version as all other nodes' tunnel
    /// addresses. A tunnel cannot connect IPv4 to IPv6.
    fn check_family(&self, id: NodeId, vtep: IpAddr) -> Result<(), Rejection> {
        let differs = |node: &&Node| node.id != id && node.vtep.is_ipv4() != vtep.is_ipv4();
        let Some(other) = self.nodes.values().find(differs) else { return Ok(()) };
        let family = if other.vtep.is_ipv4() { "IPv4" } else { "IPv6" };
        Err(Rejection::Precondition(format!(
            "tunnels of this cluster are over {family} (those of node {} end at {}), and this \
             node's would end at {vtep}: join with an --advertise-addr of that family",
            other.name(),
            other.vtep,
        )))
    }

    pub(super) fn move_node(
        &mut self,
        at: ApplyContext,
        id: NodeId,
        address: SocketAddr,
        vtep: IpAddr,
    ) -> Result<Outcome, Rejection> {
        let node = self.nodes.get(&id).ok_or_else(|| not_found(id))?;
        if node.spec.role == Role::Manager {
            return Err(Rejection::Precondition(format!(
                "node {} is a manager, so its address {} cannot change: other nodes rely on it",
                node.name(),
                node.address
            )));
        }
        if !node.is_outbound_only() {
            self.check_free(id, address.ip(), vtep)?;
        }
        self.check_family(id, vtep)?;
        if let Some(node) = self.nodes.get_mut(&id) {
            (node.address, node.vtep) = (address, vtep);
            at.touch(&mut node.meta);
        }
        Ok(Outcome::Done)
    }

    /// Returns the first of `networks` that the node cannot use.
    ///
    /// An outbound-only node (behind NAT, with no inbound connections) cannot use unencrypted
    /// networks. Their tunnels accept only known source addresses and ports, which the NAT router
    /// does not preserve.
    pub(crate) fn unreachable_network(
        &self,
        node: &Node,
        networks: impl Iterator<Item = NetworkId>,
    ) -> Option<&Network> {
        if !node.is_outbound_only() {
            return None;
        }
        networks.filter_map(|id| self.networks.get(&id)).find(|network| !network.spec.encrypted)
    }

    /// Finds another node that shares an address with `node`, and returns it with the address.
    ///
    /// An address is shared if the store lists it for both nodes, or if one node has reported that
    /// its machine has the other node's address. Nodes that have left do not count.
    #[must_use]
    pub fn conflicting_node(&self, node: &Node) -> Option<(&Node, IpAddr)> {
        let owns = |owner: &Node, ip: IpAddr| owner.own_addresses().any(|own| own == ip);
        let shared = |other: &Node| {
            let mut own_addresses = node.own_addresses().chain(node.description.conflict);
            let reported = other.description.conflict.filter(|ip| owns(node, *ip));
            own_addresses.find(|ip| owns(other, *ip)).or(reported)
        };
        let others = self.nodes.values().filter(|other| other.id != node.id);
        let others = others.filter(|other| !(node.status.has_left() || other.status.has_left()));
        let mut others = others.filter_map(|other| Some((other, shared(other)?))).peekable();
        // Prefer a live node. A machine that joined several times has left several dead node
        // entries with the same address.
        let first = others.peek().copied();
        others.find(|(other, _)| !other.is_daemon_silent()).or(first)
    }

    /// Like [`Self::conflicting_node`], but only if both machines are known to run: their daemons
    /// send heartbeats, or one of them has reported the conflict.
    pub(crate) fn running_conflict(&self, node: &Node) -> Option<(&Node, IpAddr)> {
        self.conflicting_node(node).filter(|(other, address)| {
            let pair = [node, *other];
            pair.iter().any(|it| it.description.conflict == Some(*address))
                || !pair.iter().any(|it| it.is_daemon_silent())
        })
    }
}

/// The rejection for making an outbound-only node a manager.
pub(super) fn outbound_only_manager_error(name: &str) -> Rejection {
    Rejection::Precondition(format!(
        "node {name} is outbound-only and cannot be a manager, which all nodes must be able to \
         call. If it can accept connections, open its ports, then make it leave and join again. \
         See /usr/share/doc/mesh/docs/install.md#ports"
    ))
}

#[cfg(test)]
#[path = "addresses_tests.rs"]
mod tests;
