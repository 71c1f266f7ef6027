//! Finds names for a flow's source and destination. They come from the store if it has them, and
//! otherwise from the node that reported the flow.

use std::{collections::BTreeMap, net::IpAddr};

use mesh_api::{FlowPeer, FlowPeerKind as Kind, FlowViolation};
use mesh_control::store::Store;
use mesh_types::{
    NodeId, Revision,
    policy::{Direction, Mode, Violation},
    record::NO_SERVICE,
    traffic::{Identity, Peer, TrafficKey},
    traffic_report::WorkloadNames,
};

use crate::{convert, fan_out::QueriedNode};

/// A lookup table for naming the ends of flows. It holds the services, attachments and nodes of one
/// revision of the store.
pub(super) struct Peers {
    pub(super) revision: Revision,
    workloads: BTreeMap<Identity, FlowPeer>,
    /// The nodes that can be recognised by their addresses. A node behind NAT is left out, because
    /// other machines may share its public or private address.
    nodes: BTreeMap<NodeId, FlowPeer>,
    advertised: BTreeMap<IpAddr, NodeId>,
    /// Maps addresses to the node that reported having them, so that a node is also recognised by
    /// addresses that it does not advertise. `None` means that several nodes have the address, as
    /// with Docker's 172.17.0.1.
    reported: BTreeMap<IpAddr, Option<NodeId>>,
}

fn peer(kind: Kind, name: &str, id: impl ToString) -> FlowPeer {
    FlowPeer { kind, name: name.to_owned(), id: id.to_string(), ..FlowPeer::default() }
}

/// Names the network policy label that forbade a connection from `source` to `destination`.
pub(super) fn forbidding_label(
    Violation { direction, mode }: Violation,
    [source, destination]: &[FlowPeer; 2],
    at_ms: u64,
) -> FlowViolation {
    let owner = match direction {
        Direction::Inbound => destination,
        Direction::Outbound => source,
    };
    FlowViolation {
        workload: owner.name.clone(),
        label: direction.label().to_owned(),
        audit: mode == Mode::Audit,
        last_seen: convert::time(at_ms),
    }
}

impl Peers {
    pub(super) fn from_store(store: &Store) -> Self {
        let services = store.services.values().map(|service| {
            let stack = service.spec.stack().unwrap_or_default().to_owned();
            let named = peer(Kind::Service, &service.spec.name, service.id);
            (Identity::of_service(service.id), FlowPeer { stack, ..named })
        });
        let attachments = store.attachments.values().map(|it| {
            (Identity::of_task(NO_SERVICE, it.id), peer(Kind::Attachment, &it.spec.name, it.id))
        });
        let (mut nodes, mut advertised) = (BTreeMap::new(), BTreeMap::new());
        let members = store.nodes.values().filter(|node| !node.status.has_left());
        for node in members.filter(|node| node.description.nat.is_none()) {
            nodes.insert(node.id, peer(Kind::Node, node.name(), node.id));
            advertised.extend([(node.address.ip(), node.id), (node.vtep, node.id)]);
        }
        let workloads = services.chain(attachments).collect();
        Self { revision: store.revision, workloads, nodes, advertised, reported: BTreeMap::new() }
    }

    /// Remembers the addresses that a node has reported, for [`Self::recognise`].
    pub(super) fn learn(&mut self, node: &QueriedNode, addresses: &[IpAddr]) {
        for address in addresses {
            let owner = self.reported.entry(*address).or_insert(Some(node.id));
            *owner = owner.filter(|owner| *owner == node.id);
        }
    }

    /// If a flow's end looks like an external address, but exactly one node has reported that
    /// address as its own, returns that node. Otherwise returns `end` unchanged.
    pub(super) fn recognise(&self, end: FlowPeer) -> FlowPeer {
        let address = end.name.parse::<IpAddr>().ok().filter(|_| end.kind == Kind::Outside);
        address.and_then(|it| self.node_at((*self.reported.get(&it)?)?, it)).unwrap_or(end)
    }

    fn node_at(&self, node: NodeId, address: IpAddr) -> Option<FlowPeer> {
        Some(FlowPeer { address: Some(address), ..self.nodes.get(&node)?.clone() })
    }

    /// Returns the source and the destination of a flow that `node` has reported. `names` comes
    /// from that node, and is used for workloads that the store does not have.
    pub(super) fn ends(
        &self,
        key: &TrafficKey,
        node: &QueriedNode,
        names: &WorkloadNames,
    ) -> [FlowPeer; 2] {
        [key.source, key.destination].map(|end| match end {
            Peer::Workload(identity) => self.workload(identity, names).unwrap_or_default(),
            Peer::Node => peer(Kind::Node, &node.name, node.id),
            Peer::Outside(address) => (self.advertised.get(&address))
                .and_then(|node| self.node_at(*node, address))
                .unwrap_or_else(|| peer(Kind::Outside, &address.to_string(), "")),
            Peer::OtherOutside => peer(Kind::Outside, "", ""),
        })
    }

    /// Whether this service or attachment was in the store at `self.revision`.
    pub(super) fn has(&self, identity: Identity) -> bool {
        self.workloads.contains_key(&identity)
    }

    fn workload(&self, identity: Identity, names: &WorkloadNames) -> Option<FlowPeer> {
        self.workloads.get(&identity).cloned().or_else(|| {
            let known = names.get(&identity)?;
            let kind = if known.is_attachment { Kind::Attachment } else { Kind::Service };
            let stack = known.stack.clone().unwrap_or_default();
            Some(FlowPeer { stack, removed: true, ..peer(kind, &known.name, "") })
        })
    }
}
