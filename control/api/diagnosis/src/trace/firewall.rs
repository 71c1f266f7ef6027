//! Finds the traced packet among the packets that the hosts' firewalls dropped. It does no IO.

use std::{collections::BTreeSet, net::SocketAddr};

use mesh_types::{
    NodeId,
    trace::{FirewallDrop, Packet},
};

/// The maximum number of drops that are kept. The oldest are forgotten first.
const DROPS_MAX: usize = 4096;

/// The nftables drops that match the trace's filter, from all nodes.
#[derive(Debug, Default)]
pub(super) struct Firewalls {
    drops: Vec<(NodeId, FirewallDrop)>,
    /// The nodes for which `drops` may be incomplete, because they gave no firewall report or
    /// because some of their drops were discarded at `DROPS_MAX`.
    incomplete: BTreeSet<NodeId>,
}

impl Firewalls {
    pub(super) fn add(&mut self, node: NodeId, report: Option<Vec<FirewallDrop>>) {
        self.incomplete.extend(report.is_none().then_some(node));
        self.drops.extend(report.into_iter().flatten().map(|it| (node, it)));
        let excess = self.drops.len().saturating_sub(DROPS_MAX);
        self.incomplete.extend(self.drops.drain(..excess).map(|(node, _)| node));
    }

    /// Whether nftables on `node` is known to have dropped no packet that matches the trace's
    /// filter. Call this only for a node that took part in the trace.
    pub(super) fn dropped_nothing(&self, node: NodeId) -> bool {
        !self.incomplete.contains(&node) && self.find(node, |_| true).is_none()
    }

    pub(super) fn find(
        &self,
        node: NodeId,
        fits: impl Fn(&FirewallDrop) -> bool,
    ) -> Option<&FirewallDrop> {
        self.drops.iter().rev().find(|(id, it)| *id == node && fits(it)).map(|(_, it)| it)
    }

    /// Looks for a drop of `packet` by the node's firewall, after a BPF program passed the packet
    /// to the host. If `packet` is a request, a drop of its answer counts too.
    ///
    /// Returns the drop, and `true` if the dropped packet was an answer.
    pub(super) fn find_for_packet(
        &self,
        node: NodeId,
        packet: &Packet,
        is_answer: bool,
    ) -> Option<(&FirewallDrop, bool)> {
        let flow = if is_answer { (packet.dst, packet.src) } else { (packet.src, packet.dst) };
        // Require only one of the two addresses to match: the host may have masqueraded the
        // client's address, or redirected the server's.
        let is_flow = |client: SocketAddr, server: SocketAddr| {
            (client.port(), server.port()) == (flow.0.port(), flow.1.port())
                && (client == flow.0 || server == flow.1)
        };
        let request = self.find(node, |it| !is_answer && is_flow(it.src, it.dst));
        let answer = || self.find(node, |it| is_flow(it.dst, it.src));
        request.map(|it| (it, false)).or_else(|| Some((answer()?, true)))
    }
}

/// The summary and the advice for a firewall drop. `action` is a phrase such as "rejected the
/// answer".
pub(super) fn describe(node: &str, action: &str, drop: &FirewallDrop) -> (String, String) {
    let FirewallDrop { table, chain, handle, .. } = drop;
    let (culprit, remedy) = match handle {
        Some(handle) => (
            format!("the rule with handle {handle}"),
            "change that rule, or accept the packet before it",
        ),
        None => ("the chain's policy".to_owned(), "add a rule that accepts the packet"),
    };
    let summary =
        format!("the firewall of {node} {action}: table {table}, chain {chain}, by {culprit}");
    (summary, format!("on {node}, {remedy}; `nft -a list chain {table} {chain}` shows the rules"))
}
