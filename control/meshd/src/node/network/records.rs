//! This node's copy of the records. Every consumer gets them [localized](RecordSet::localize):
//! nodes behind NAT appear with the address at which this node reaches them.
//!
//! Localizing rewrites only a few records, whose originals are kept separately. The set that the
//! managers sent can be rebuilt from those, so no second copy of it is stored, and a cluster
//! without NAT has no overhead.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use mesh_driver::records::Versions;
use mesh_gossip::Topology;
use mesh_types::{
    NodeId, NodeNumber,
    nat::Nat,
    record::{Delta, NodeRecord, RecordKey, RecordSet, Scope},
};
use tokio::sync::watch;

use crate::{
    gossip::update,
    node::base::persist::Settings,
    rpc::{
        RpcClient,
        directory::{BehindNat, Directory},
        neighbours::Found,
    },
};

/// What this node knows about NAT in the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct NatView {
    /// The records of the nodes behind NAT, with their public addresses.
    pub(crate) nodes: BTreeMap<NodeNumber, NodeRecord>,
    /// The peers that answered a test call at their private address. A peer's address in `nodes`
    /// may have changed since.
    found: Found,
}

impl NatView {
    fn new(records: &RecordSet, found: Found) -> Self {
        let behind_nat = records.nodes.values().filter(|node| node.nat.is_some());
        Self { nodes: behind_nat.map(|node| (node.number, node.clone())).collect(), found }
    }

    /// Lists the peers that are reachable at their private addresses, with those addresses. A peer
    /// whose private address has changed since it was tested is left out.
    fn neighbours(&self) -> impl Iterator<Item = (NodeNumber, IpAddr)> {
        self.found.iter().map(|(number, at)| (*number, *at)).filter(|(number, at)| {
            self.nodes.get(number).and_then(|node| node.nat).is_some_and(|nat| nat.address == *at)
        })
    }

    /// Returns, for gossip, which nodes accept no connections and which are reachable at their
    /// private addresses.
    pub(crate) fn topology(&self) -> Topology {
        let outbound_only = self.nodes.values().filter(|node| node.is_outbound_only());
        let port = self.nodes.values().next().map(|node| node.gossip_port).unwrap_or_default();
        let gossip = |(number, ip): (NodeNumber, IpAddr)| (number, SocketAddr::new(ip, port.0));
        Topology {
            outbound_only: outbound_only.map(|node| node.number).collect(),
            neighbours: self.neighbours().map(gossip).collect(),
        }
    }

    fn localize(&self, records: &mut RecordSet, own: NodeNumber) {
        records.localize(own, &self.neighbours().map(|(number, _)| number).collect());
    }

    fn restore(&self, records: &mut RecordSet) {
        records.nodes.extend(self.nodes.clone());
        records.neighbours.clear();
    }

    fn directory(&self, own: NodeId, settings: &Settings) -> Directory {
        // A node that has just joined has no records yet. So also read private addresses from the
        // settings, which have them for this node and for the managers.
        let own_entry = settings.nat.map(|Nat { address: private, outbound_only, .. }| {
            let public = settings.address.ip();
            (own, BehindNat { public, private, outbound_only, neighbour: false })
        });
        let listed = settings.managers.iter().filter_map(|manager| {
            let (public, private) = (manager.address.ip(), manager.private?);
            let behind = BehindNat { public, private, outbound_only: false, neighbour: false };
            Some((manager.node, behind))
        });
        let recorded = self.nodes.values().filter_map(|node| {
            let nat = node.nat?;
            let behind = BehindNat {
                public: node.address,
                private: nat.address,
                outbound_only: nat.outbound_only,
                neighbour: self.found.get(&node.number) == Some(&nat.address),
            };
            Some((node.id, behind))
        });
        let nodes = listed.chain(recorded).chain(own_entry).collect();
        let mut managers = settings.managers.clone();
        // Sort the managers in the order in which this node tries them for RPC tunnels. XOR with
        // its own id puts this node first if it is a manager. It also varies the order from node to
        // node, which spreads the tunnels over the managers.
        managers.sort_by_key(|manager| manager.node.bits() ^ own.bits());
        Directory { own: Some(own), nodes, managers }
    }
}

fn nodes_of(RecordSet { nodes, neighbours, .. }: &RecordSet) -> Arc<RecordSet> {
    let (nodes, neighbours) = (nodes.clone(), neighbours.clone());
    Arc::new(RecordSet { nodes, neighbours, ..RecordSet::default() })
}

/// Publishes the localized records, in which each node has the address at which this node reaches
/// it. Also keeps the RPC client's directory of nodes in step with them.
pub(crate) struct Records {
    own: (NodeId, NodeNumber),
    /// The published records. Their lock also serializes all changes to `nat` and to the RPC
    /// client's directory.
    localized: Versions,
    nodes: watch::Sender<Arc<RecordSet>>,
    nat: watch::Sender<Arc<NatView>>,
    settings: watch::Receiver<Arc<Settings>>,
    client: RpcClient,
}

impl Records {
    /// Starts from the persisted records and neighbours.
    pub(crate) fn new(
        own: (NodeId, NodeNumber),
        (mut records, found): (RecordSet, Found),
        settings: watch::Receiver<Arc<Settings>>,
        client: RpcClient,
    ) -> Self {
        // If this node's address has changed, its persisted record is stale, so update the record
        // from the settings. A manager behind NAT connects to itself at its private address, so
        // that address must be current.
        let now = Arc::clone(&settings.borrow());
        let record = records.nodes.get_mut(&own.1);
        if let Some(record) = record.filter(|record| record.nat.or(now.nat).is_some()) {
            (record.address, record.vtep, record.nat) = (now.address.ip(), now.vtep, now.nat);
        }
        let nat = NatView::new(&records, found);
        nat.localize(&mut records, own.1);
        let nodes = watch::Sender::new(nodes_of(&records));
        let localized = Versions::new(records);
        let nat = watch::Sender::new(Arc::new(nat));
        let this = Self { own, localized, nodes, nat, settings, client };
        this.settings_changed();
        this
    }

    /// Watches the localized records.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Arc<RecordSet>> {
        self.localized.subscribe()
    }

    /// Watches the localized records of the nodes alone, which seldom change.
    pub(crate) fn nodes(&self) -> watch::Receiver<Arc<RecordSet>> {
        self.nodes.subscribe()
    }

    /// Returns the localized records.
    pub(crate) fn current(&self) -> Arc<RecordSet> {
        self.localized.current()
    }

    /// The localized records, for the data plane to follow.
    pub(crate) fn versions(&self) -> &Versions {
        &self.localized
    }

    /// Watches the nodes behind NAT. A change shows here before it shows in the records.
    pub(crate) fn nat(&self) -> watch::Receiver<Arc<NatView>> {
        self.nat.subscribe()
    }

    /// Returns the records as the managers sent them. With NAT, this copies the whole set.
    pub(crate) fn as_sent(&self) -> Arc<RecordSet> {
        let (mut records, nat) = (self.current(), self.view());
        if !nat.nodes.is_empty() {
            nat.restore(Arc::make_mut(&mut records));
        }
        records
    }

    /// Applies a delta from a manager.
    pub(crate) fn apply(&self, delta: Delta) {
        let is_node = |key| matches!(key, RecordKey::Node(_));
        let nodes_change = delta.reset.contains(&Scope::Cluster)
            || !delta.scopes.contains(&Scope::Cluster)
            || delta.removals.iter().copied().any(is_node)
            || delta.upserts.iter().any(|record| is_node(record.key()));
        if !nodes_change {
            return self.localized.apply(delta);
        }
        self.localized.modify(Some(delta.clone()), |records| {
            let before = self.view();
            before.restore(records);
            records.apply(delta);
            self.publish(NatView::new(records, before.found.clone()), records);
        });
    }

    /// Returns the peers that are reachable at their private addresses, as they were last set.
    pub(crate) fn neighbours(&self) -> Found {
        self.view().found.clone()
    }

    /// Sets which peers are reachable at their private addresses.
    pub(super) fn set_neighbours(&self, found: Found) {
        self.localized.modify(None, |records| {
            let before = self.view();
            before.restore(records);
            self.publish(NatView { nodes: before.nodes.clone(), found }, records);
        });
    }

    /// Passes the list of managers from the current settings to the RPC client.
    pub(super) fn settings_changed(&self) {
        self.localized.locked(|| self.set_directory());
    }

    fn view(&self) -> Arc<NatView> {
        Arc::clone(&self.nat.borrow())
    }

    fn publish(&self, nat: NatView, records: &mut RecordSet) {
        nat.localize(records, self.own.1);
        if update(&self.nat, Arc::new(nat)) {
            // Update the RPC directory first, since a consumer may call a node as soon as it sees
            // the node's record.
            self.set_directory();
        }
        update(&self.nodes, nodes_of(records));
    }

    fn set_directory(&self) {
        let settings = Arc::clone(&self.settings.borrow());
        self.client.set_directory(self.view().directory(self.own.0, &settings));
    }
}

#[cfg(test)]
mod tests {
    use mesh_control::model::Role;
    use mesh_types::record::Record;

    use super::*;
    use crate::{fixtures::Cluster, tls::ClientTls};

    fn number(n: u8) -> NodeNumber {
        NodeNumber::new(n.into()).unwrap()
    }

    /// Makes a delta with node `n` at the private address 10.0.0.`host`.
    fn moved(n: u8, host: u8) -> Delta {
        let (public, address) = (IpAddr::from([192, 0, 2, n]), IpAddr::from([10, 0, 0, host]));
        let node = NodeRecord {
            id: NodeId::from_bits(n.into()),
            number: number(n),
            name: format!("n{n}"),
            vtep: public,
            address: public,
            manager: false,
            esp_port: NodeRecord::ESP_PORT,
            gossip_port: Default::default(),
            lost: false,
            drained: false,
            shares_watching: false,
            in_zone: None,
            nat: Some(Nat { address, vtep: address, outbound_only: true }),
            ipv6: true,
            labels: Default::default(),
        };
        let (scopes, upserts) = ([Scope::Cluster].into(), vec![Record::Node(node)]);
        Delta { scopes, upserts, ..Delta::default() }
    }

    #[test]
    fn consumers_see_private_addresses_and_the_disk_public_ones() {
        let settings = serde_json::json!({
            "address": "192.0.2.1:2377", "vtep": "192.0.2.1", "data_path_port": 4789,
            "gossip_key": vec![0; 32], "managers": [],
            "nat": {"address": "10.0.0.1", "vtep": "10.0.0.1", "outbound_only": true},
        });
        let settings: Settings = serde_json::from_value(settings).unwrap();
        let identity = Cluster::new(1).node(1, Role::Worker);
        let client = RpcClient::new(ClientTls::member(&identity).unwrap());
        let (own, settings) = ((identity.node, number(1)), watch::channel(Arc::new(settings)).1);
        let records = Records::new(own, Default::default(), settings, client.clone());
        assert!(client.directory().nodes[&identity.node].outbound_only, "before any record");
        let mut sent = RecordSet::default();
        let mut apply = |delta: Delta| {
            // Keep a reference to the current records, as a reader would. `apply` then cannot edit
            // them in place, so this tests the code that brings an older copy up to date instead.
            let _reader = records.current();
            sent.apply(delta.clone());
            records.apply(delta);
            assert_eq!(*records.as_sent(), sent);
        };
        let at = |n| records.current().nodes[&number(n)].address.to_string();
        let is_neighbour = || client.directory().nodes[&NodeId::from_bits(2)].neighbour;
        apply(moved(1, 1));
        apply(moved(2, 2));
        assert_eq!([at(1), at(2)], ["10.0.0.1", "192.0.2.2"]);
        records.set_neighbours([(number(2), IpAddr::from([10, 0, 0, 2]))].into());
        apply(moved(3, 3));
        assert_eq!([at(2), at(3)], ["10.0.0.2", "192.0.2.3"]);
        assert!(is_neighbour());
        // Node 2 moves to a private address that has not been tested, so its public address must be
        // used again.
        apply(moved(2, 7));
        assert_eq!(at(2), "192.0.2.2");
        assert!(!is_neighbour());
    }
}
