//! Names the ends of a flow: from the store, or else from what the reporting node remembers.

use std::{collections::BTreeMap, net::IpAddr};

use mesh_api::{FlowPeer, FlowPeerKind as Kind};
use mesh_control::store::Store;
use mesh_types::{
    Revision,
    record::NO_SERVICE,
    traffic::{Identity, Peer, TrafficKey},
    traffic_report::WorkloadNames,
};

use crate::survey::Asked;

/// The services, attachments and nodes of one revision of the store.
pub(super) struct Peers {
    pub(super) revision: Revision,
    workloads: BTreeMap<Identity, FlowPeer>,
    nodes: BTreeMap<IpAddr, FlowPeer>,
}

fn peer(kind: Kind, name: &str, id: impl ToString) -> FlowPeer {
    FlowPeer { kind, name: name.to_owned(), id: id.to_string(), ..FlowPeer::default() }
}

impl Peers {
    pub(super) fn of(store: &Store) -> Self {
        let services = store.services.values().map(|service| {
            let stack = service.spec.stack().unwrap_or_default().to_owned();
            let named = peer(Kind::Service, &service.spec.name, service.id);
            (Identity::of_service(service.id), FlowPeer { stack, ..named })
        });
        let attachments = store.attachments.values().map(|it| {
            (Identity::of_task(NO_SERVICE, it.id), peer(Kind::Attachment, &it.spec.name, it.id))
        });
        // A node behind NAT may share its public address with other machines.
        let nodes = (store.nodes.values())
            .filter(|node| !node.status.has_left() && node.description.nat.is_none())
            .map(|node| (node.address.ip(), peer(Kind::Node, node.name(), node.id)));
        let workloads = services.chain(attachments).collect();
        Self { revision: store.revision, workloads, nodes: nodes.collect() }
    }

    /// Returns the source and the destination of a key that `node` has reported with `names`.
    pub(super) fn ends(
        &self,
        key: &TrafficKey,
        node: &Asked,
        names: &WorkloadNames,
    ) -> [FlowPeer; 2] {
        [key.source, key.destination].map(|end| match end {
            Peer::Workload(identity) => self.workload(identity, names).unwrap_or_default(),
            Peer::Node => peer(Kind::Node, &node.name, node.id),
            Peer::Outside(address) => match self.nodes.get(&address) {
                Some(node) => node.clone(),
                None => peer(Kind::Outside, &address.to_string(), ""),
            },
            Peer::OtherOutside => peer(Kind::Outside, "", ""),
        })
    }

    /// Whether the store had this workload.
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
