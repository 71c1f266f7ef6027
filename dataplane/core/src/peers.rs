//! How this node reaches each other node: whether there is an unencrypted tunnel, whether the BPF
//! programs or the VXLAN device encapsulate, and the path MTU.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
};

use mesh_net_types::{NodeNumber, net::Mtu, record::NodeRecord};

use crate::{
    input::Input,
    object::{Key, NO_ADDRESS, NodeEntry, Value},
};

/// The evidence for a node's claim to a tunnel address, from the weakest to the strongest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Claim {
    /// The managers consider the node lost, so another node may have its address by now.
    Stale,
    /// A node behind NAT reports this private address as its own, and nothing has checked that.
    Reported,
    /// The address is a public one from the store. The managers allow only one ready node to have
    /// it.
    Stored,
    /// A node behind NAT has proved its identity at this private address.
    Verified,
    /// The address is this node's own.
    Own,
}

/// The nodes of the cluster, as seen from this one.
pub(crate) struct Peers<'a> {
    input: &'a Input<'a>,
    /// The private addresses that are configured on more than one node.
    shared: BTreeSet<Ipv4Addr>,
    is_ingress_encrypted: bool,
}

impl<'a> Peers<'a> {
    pub(crate) fn new(input: &'a Input<'a>) -> Self {
        let mut seen = BTreeSet::new();
        let bound = input.records.nodes.values().filter_map(bound_address);
        let shared = bound.filter(|address| !seen.insert(*address)).collect();
        let is_ingress_encrypted = input.records.ingress().is_some_and(|network| network.encrypted);
        Self { input, shared, is_ingress_encrypted }
    }

    fn own(&self) -> Option<&NodeRecord> {
        self.input.records.nodes.get(&self.input.node)
    }

    /// Whether this node is behind NAT.
    pub(crate) fn is_behind_nat(&self) -> bool {
        self.own().is_some_and(|own| own.nat.is_some())
    }

    /// Whether any two nodes have the same private address.
    pub(crate) fn share_addresses(&self) -> bool {
        !self.shared.is_empty()
    }

    /// The source address that identifies a node's unencrypted tunnel packets. A node that accepts
    /// no inbound connections has none, because every machine behind its router sends from the same
    /// public address.
    fn source(&self, node: &NodeRecord) -> Option<IpAddr> {
        if node.number == self.input.node {
            return Some(self.input.underlay.vtep);
        }
        (!node.is_outbound_only()).then_some(node.vtep)
    }

    /// Maps each source address of unencrypted tunnel packets to the node that sends from it.
    ///
    /// The managers cannot make private addresses unique, so a node could report another node's
    /// address. The real owner's packets would then be dropped as forged. So the node with the
    /// strongest [`Claim`] gets the address. On a tie, the newest node wins.
    fn sources(&self) -> BTreeMap<IpAddr, NodeNumber> {
        let claim = |node: &NodeRecord| match self.input.records.neighbours.get(&node.number) {
            _ if node.number == self.input.node => Claim::Own,
            _ if node.lost => Claim::Stale,
            Some(nat) if nat.vtep == nat.address => Claim::Verified,
            Some(_) => Claim::Reported,
            None => Claim::Stored,
        };
        let mut nodes: Vec<&NodeRecord> = self.input.records.nodes.values().collect();
        nodes.sort_by_key(|node| (claim(node), node.number));
        let mut sources = BTreeMap::new();
        sources.extend(nodes.into_iter().filter_map(|it| Some((self.source(it)?, it.number))));
        sources
    }

    /// The unencrypted tunnel to a node. There is none if either end accepts no inbound
    /// connections, as behind a home router.
    pub(crate) fn clear(&self, node: &NodeRecord) -> Option<NodeEntry> {
        let (underlay, vtep) = (self.input.underlay, self.source(node)?);
        if node.number == self.input.node {
            return Some(NodeEntry { vtep, next_hop: vtep, mtu: 0, shared: None });
        }
        if self.own().is_some_and(NodeRecord::is_outbound_only) {
            return None;
        }
        // The BPF programs can send only Ethernet frames, and only through the uplink. That does
        // not work if the uplink is an L3 device, or if the route to the peer uses another
        // interface. A next hop of `NO_ADDRESS` then tells them to leave the sending to the VXLAN
        // device.
        let next_hop = if underlay.is_l3_device() || underlay.detours.contains_key(&vtep) {
            NO_ADDRESS
        } else {
            underlay.next_hops.get(&vtep).copied().unwrap_or(vtep)
        };
        Some(NodeEntry { vtep, next_hop, mtu: 0, shared: None })
    }

    /// The entries of `NODES` and `VTEPS`.
    pub(crate) fn objects(&self) -> BTreeMap<Key, Value> {
        let records = self.input.records.nodes.values();
        let nodes = records.map(|node| (Key::Node(node.number), Value::Node(self.entry(node))));
        let sources = self.sources().into_iter();
        nodes.chain(sources.map(|(source, node)| (Key::Vtep(source), Value::Vtep(node)))).collect()
    }

    /// Builds the value of `NODES` for `node`. Even a peer without an unencrypted tunnel needs an
    /// entry: when it forwards a client's connection to a task on this node, the replies must go
    /// back through that peer.
    fn entry(&self, node: &NodeRecord) -> NodeEntry {
        let none = NodeEntry { vtep: NO_ADDRESS, next_hop: NO_ADDRESS, mtu: 0, shared: None };
        NodeEntry {
            mtu: self.path_mtu(node, self.is_ingress_encrypted),
            shared: bound_address(node).filter(|address| self.shared.contains(address)),
            ..self.clear(node).unwrap_or(none)
        }
    }

    /// The size of the largest inner IP packet that reaches `node`, or 0 if no limit below the
    /// uplink's MTU is known. If the host routes to `node` through another interface with a lower
    /// MTU, that MTU applies at once, without waiting for probes.
    pub(crate) fn path_mtu(&self, node: &NodeRecord, encrypted: bool) -> u32 {
        let Input { underlay, path_mtu, clear_path_mtu, .. } = self.input;
        let probed = if encrypted { path_mtu } else { clear_path_mtu }.get(&node.number).copied();
        let v6 = underlay.vtep.is_ipv6();
        let inside = |mtu: &Mtu| if encrypted { mtu.inside_esp(v6) } else { mtu.inside_vxlan(v6) };
        let link = underlay.detours.get(&node.vtep).filter(|mtu| **mtu < underlay.mtu);
        probed.into_iter().chain(link.map(inside)).min().map_or(0, Mtu::get)
    }

    /// Whether the BPF programs must fragment for an unencrypted path whose MTU is below IPv6's
    /// minimum. Over IPv4, they do so only where they send on the uplink themselves.
    pub(crate) fn splits_below_ipv6_mtu(&self) -> bool {
        let is_direct = |node| {
            let has_next_hop = self.clear(node).is_some_and(|it| it.next_hop != NO_ADDRESS);
            has_next_hop && !self.input.options.via_device
        };
        let is_over_v6 = self.input.underlay.vtep.is_ipv6();

        let mut nodes = self.input.records.nodes.values();
        nodes.any(|node| {
            let is_low = (1..Mtu::MIN.get()).contains(&self.path_mtu(node, false));
            is_low && (is_over_v6 || is_direct(node))
        })
    }
}

/// The IPv4 address that is configured on `node`'s own interface. If `node` is behind NAT, this is
/// its private address, even if the local node cannot reach it there.
fn bound_address(node: &NodeRecord) -> Option<Ipv4Addr> {
    let bound = node.nat.map_or([node.vtep, node.address], |nat| [nat.vtep, nat.address]);
    bound.into_iter().find_map(|address| match address {
        IpAddr::V4(v4) => Some(v4),
        IpAddr::V6(_) => None,
    })
}
