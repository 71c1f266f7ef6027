//! Extracts the encrypted endpoints, and the peers that need keys, from a node's records.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use mesh_net_types::{
    NetworkId, NodeId, NodeNumber, Revision, Vni,
    record::{NodeRecord, RecordKey, RecordSet},
};

use crate::{Endpoint, Peer, Routes, Tables, keys::BackendKind, routes::RELAYS_MAX};

/// A peer with which this node needs keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Wanted {
    /// The peer's id, which its certificate must contain.
    pub id: NodeId,
    /// The RPC address of the peer's daemon.
    pub rpc: SocketAddr,
    /// The address at which the peer receives encrypted packets.
    pub esp: SocketAddr,
    /// The revision of the latest key rotation request, among the networks that the peer shares
    /// with this node. Keys from before that revision must be replaced.
    pub rotated: Option<Revision>,
}

impl Wanted {
    fn new(node: &NodeRecord, rotated: Option<Revision>) -> Self {
        let esp = SocketAddr::new(node.vtep, node.esp_port);
        Self { id: node.id, rpc: node.gossip_address(), esp, rotated }
    }
}

/// The state of the encrypted networks at one revision.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct View {
    /// The revision of the records.
    pub revision: Revision,
    /// The ingress network, if it is encrypted.
    pub ingress: Option<Vni>,
    /// The endpoints on encrypted networks, sorted by id.
    pub endpoints: Vec<Endpoint>,
    /// The nodes that need keys with this one.
    pub wanted: BTreeMap<NodeNumber, Wanted>,
    /// How the nodes in `wanted` are reached. The relays listed in it are only candidates:
    /// [`Self::tables`] removes the unusable ones, such as nodes with which this node has no keys.
    pub routes: Routes,
}

impl View {
    /// Builds the view of node `own`. `records` must have passed through `RecordSet::localize`.
    ///
    /// Two nodes need keys if they share an encrypted network. All nodes share the ingress network.
    /// Any other network is shared by the nodes that have endpoints on it; a node receives those
    /// endpoints' records only if it has an endpoint there itself. A node that accepts no inbound
    /// connections also has keys with every manager, so that any two such nodes have a relay in
    /// common.
    pub fn new(own: NodeNumber, records: &RecordSet) -> Self {
        let ingress = records.ingress().filter(|network| network.encrypted);
        let mut endpoints = Vec::new();
        let mut shared: BTreeMap<NodeNumber, BTreeSet<NetworkId>> = BTreeMap::new();
        for record in records.endpoints.values() {
            let network = records.networks.get(&record.network);
            let Some(network) = network.filter(|network| network.encrypted) else { continue };
            endpoints.push(Endpoint { id: record.id, vni: network.vni, node: record.node });
            shared.entry(record.node).or_default().insert(network.id);
        }
        endpoints.sort_unstable_by_key(|endpoint| endpoint.id);
        if let Some(ingress) = ingress {
            for number in records.nodes.keys() {
                shared.entry(*number).or_default().insert(ingress.id);
            }
        }
        if let Some(this) = records.nodes.get(&own) {
            let relays_for = |relay: &NodeRecord, node: &NodeRecord| {
                relay.manager && is_outbound_only(records, node)
            };
            for node in records.nodes.values() {
                if relays_for(this, node) || relays_for(node, this) {
                    shared.entry(node.number).or_default();
                }
            }
        }
        let rotated = |networks: &BTreeSet<NetworkId>| {
            networks.iter().filter_map(|id| records.networks.get(id)?.rotated).max()
        };
        let wanted =
            shared.iter().filter(|(number, _)| **number != own).filter_map(|(number, n)| {
                Some((*number, Wanted::new(records.nodes.get(number)?, rotated(n))))
            });
        let wanted = wanted.collect();
        let routes = routes(own, records, &wanted);
        let ingress = ingress.map(|network| network.vni);
        Self { revision: records.revision, ingress, endpoints, wanted, routes }
    }

    /// Like [`Self::new`], for `records` that differ from this view's only at the keys `changed`.
    /// Returns `None` if the peers may differ too, and the view must be built anew.
    pub fn updated(&self, records: &RecordSet, changed: &BTreeSet<RecordKey>) -> Option<Self> {
        let mut endpoints = BTreeMap::new();
        for key in changed {
            match *key {
                RecordKey::Node(_) | RecordKey::Network(_) => return None,
                RecordKey::Service(..) | RecordKey::Policy(_) => {}
                RecordKey::Endpoint(network, id) => {
                    let record = records.endpoints.get(&(network, id));
                    let network = records.networks.get(&network).filter(|it| it.encrypted);
                    let both = record.zip(network);
                    let new = both.map(|(it, on)| Endpoint { id, vni: on.vni, node: it.node });
                    let at = self.endpoints.binary_search_by_key(&id, |it| it.id).ok();
                    if at.and_then(|at| self.endpoints.get(at)) == new.as_ref() {
                        continue;
                    }
                    // Without an encrypted ingress network, endpoints decide who the peers are. On
                    // a network whose keys were rotated, they decide who needs new ones.
                    let is_rotated = network.is_some_and(|it| it.rotated.is_some() && !it.ingress);
                    self.ingress.filter(|_| !is_rotated)?;
                    endpoints.insert(id, new);
                }
            }
        }
        let mut view = Self { revision: records.revision, ..self.clone() };
        Endpoint::apply(&mut view.endpoints, endpoints);
        Some(view)
    }

    /// Like [`Self::updated`], but also follows changed peers of node `own`, without reading the
    /// records of all nodes and endpoints again.
    pub fn updated_for(
        &self,
        own: NodeNumber,
        records: &RecordSet,
        changed: &BTreeSet<RecordKey>,
    ) -> Option<Self> {
        let others = changed.iter().filter(|key| !matches!(key, RecordKey::Node(_)));
        let mut view = self.updated(records, &others.copied().collect())?;

        let mut has_routes = false;
        for key in changed {
            let RecordKey::Node(number) = *key else { continue };
            if number == own || self.ingress.is_none() || self.wanted.is_empty() {
                return None;
            }

            has_routes |= self.routes != Routes::default();
            let known = view.wanted.remove(&number);
            let Some(node) = records.nodes.get(&number) else { continue };
            has_routes |=
                node.nat.is_some() || node.is_metered() || records.neighbours.contains_key(&number);

            let rotated = match known {
                Some(known) => known.rotated,
                // The networks of a new node's endpoints decide about its keys too.
                None if view.endpoints.iter().any(|endpoint| endpoint.node == number) => {
                    return None;
                }
                None => records.ingress()?.rotated,
            };
            view.wanted.insert(number, Wanted::new(node, rotated));
        }

        if has_routes {
            view.routes = routes(own, records, &view.wanted);
        }
        Some(view)
    }

    /// Builds the encryption backend's configuration from this view and the keyring's `peers`. A
    /// peer stays listed as a relay only if it runs a packet process and this node has keys for it.
    pub fn tables(&self, node: NodeNumber, peers: Vec<Peer>) -> Tables {
        let can_relay = |peer: &&Peer| {
            !peer.tx.is_empty() && peer.made.peer.is_some_and(|it| it.backend == BackendKind::User)
        };
        let capable: BTreeSet<_> = peers.iter().filter(can_relay).map(|peer| peer.node).collect();
        let mut routes = self.routes.clone();
        routes.relays.retain(|relay| capable.contains(relay));
        routes.relays.truncate(RELAYS_MAX);
        Tables { node, ingress: self.ingress, peers, endpoints: self.endpoints.clone(), routes }
    }

    /// Whether [`Self::tables`] returns the same for both views, given the same `peers`.
    pub fn has_same_tables(&self, other: &Self) -> bool {
        self.ingress == other.ingress
            && self.endpoints == other.endpoints
            && self.routes == other.routes
    }
}

/// Whether `node` accepts no connections at its public address. This stays true even if the local
/// node can reach it at its private address.
fn is_outbound_only(records: &RecordSet, node: &NodeRecord) -> bool {
    let as_neighbour = records.neighbours.get(&node.number);
    node.is_outbound_only() || as_neighbour.is_some_and(|nat| nat.outbound_only)
}

fn routes(own: NodeNumber, records: &RecordSet, wanted: &BTreeMap<NodeNumber, Wanted>) -> Routes {
    let peers = || wanted.keys().filter_map(|number| records.nodes.get(number));
    let outbound_only = records.nodes.get(&own).is_some_and(NodeRecord::is_outbound_only);
    let has_outbound_peers = peers().any(NodeRecord::is_outbound_only);
    let may_relay = |node: &&NodeRecord| {
        let is_needed = outbound_only || has_outbound_peers && node.manager;
        is_needed && !node.lost && !is_outbound_only(records, node)
    };
    let mut relays: Vec<_> = peers().filter(may_relay).collect();
    // The list is later cut to `RELAYS_MAX` relays. Managers come first, because they have keys
    // with every node that needs a relay. The other relays come in an order that differs from node
    // to node, which spreads the load.
    let spread = |node: &NodeRecord| {
        (node.number.get() ^ own.get().rotate_left(20)).wrapping_mul(0x9e37_79b9_7f4a_7c15)
    };
    relays.sort_by_key(|node| (!node.manager, node.is_metered(), spread(node)));
    let outbound = peers().filter(|node| node.is_outbound_only());
    let is_metered = records.nodes.get(&own).is_some_and(NodeRecord::is_metered);
    let metered = peers().filter(|node| is_metered || node.is_metered());
    Routes {
        metered: metered.map(|node| node.number).collect(),
        outbound_only,
        outbound_peers: outbound.map(|node| node.number).collect(),
        neighbours: records.neighbours.keys().copied().filter(|n| wanted.contains_key(n)).collect(),
        relays: relays.iter().map(|node| node.number).collect(),
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use mesh_net_types::{
        EndpointId, ServiceId, TaskId,
        nat::Nat,
        record::{EndpointRecord, EndpointState, NetworkRecord},
    };

    use super::*;
    use crate::Route;

    fn number(n: u64) -> NodeNumber {
        NodeNumber::new(n).unwrap()
    }

    fn network(n: u128, encrypted: bool, ingress: bool) -> NetworkRecord {
        NetworkRecord {
            id: NetworkId::from_bits(n),
            name: format!("net{n}"),
            vni: Vni::new(4096 + n as u64).unwrap(),
            subnet: "10.0.0.0/24".parse().unwrap(),
            gateway: IpAddr::from([10, 0, 0, 1]),
            more_subnets: Vec::new(),
            publish_ipv6: false,
            floating: Default::default(),
            routed: Default::default(),
            dns_names: Default::default(),
            egress: Default::default(),
            routes: Default::default(),
            multicast: None,
            mtu: None,
            internal: false,
            ingress,
            encrypted,
            rotated: Revision::new(n as u64).ok(),
            local: None,
        }
    }

    fn node(n: u8) -> NodeRecord {
        NodeRecord {
            id: NodeId::from_bits(n.into()),
            number: number(n.into()),
            name: format!("n{n}"),
            vtep: IpAddr::from([192, 0, 2, n]),
            address: IpAddr::from([198, 51, 100, n]),
            manager: false,
            esp_port: 4500 + u16::from(n),
            gossip_port: Default::default(),
            lost: false,
            drained: false,
            shares_watching: true,
            in_zone: None,
            nat: None,
            ipv6: true,
            labels: Default::default(),
        }
    }

    fn endpoint(id: u64, network: u128, node: u64) -> EndpointRecord {
        EndpointRecord {
            id: EndpointId::new(id).unwrap(),
            network: NetworkId::from_bits(network),
            node: number(node),
            address: IpAddr::from([10, 0, 0, id as u8]),
            address6: None,
            bindings: Default::default(),
            task: TaskId::from_bits(id.into()),
            task_name: String::new(),
            service: ServiceId::from_bits(1),
            state: EndpointState::Ready,
            host_ports: Vec::new(),
            aliases: Vec::new(),
            hostname: None,
            dotted_hostname: None,
            last_resort: false,
        }
    }

    fn records(networks: &[NetworkRecord], endpoints: &[EndpointRecord]) -> RecordSet {
        let mut set = RecordSet { revision: Revision::new(7).unwrap(), ..RecordSet::default() };
        set.nodes = (1..=4).map(node).map(|node| (node.number, node)).collect();
        set.networks = networks.iter().map(|network| (network.id, network.clone())).collect();
        let key = |e: &EndpointRecord| ((e.network, e.id), e.clone());
        set.endpoints = endpoints.iter().map(key).collect();
        set
    }

    #[test]
    fn clear_networks_give_an_empty_view() {
        let networks = [network(1, false, true), network(2, false, false)];
        let view = View::new(number(1), &records(&networks, &[endpoint(9, 2, 2)]));
        let revision = Revision::new(7).unwrap();
        assert_eq!(view, View { revision, ..View::default() });
    }

    #[test]
    fn keys_are_needed_with_nodes_that_share_a_network() {
        let networks = [network(1, false, true), network(2, true, false), network(3, true, false)];
        let endpoints =
            [endpoint(12, 2, 1), endpoint(9, 2, 2), endpoint(10, 3, 2), endpoint(11, 1, 3)];
        let view = View::new(number(1), &records(&networks, &endpoints));
        assert_eq!(view.ingress, None);
        let ids: Vec<_> = view.endpoints.iter().map(|e| (e.id.get(), e.vni.get())).collect();
        // The list includes local endpoints, omits the endpoints of unencrypted networks, and is
        // sorted by id.
        assert_eq!(ids, [(9, 4098), (10, 4099), (12, 4098)]);
        let (rpc, esp) = ("198.51.100.2:7946".parse().unwrap(), "192.0.2.2:4502".parse().unwrap());
        let wanted = Wanted { id: NodeId::from_bits(2), rpc, esp, rotated: Revision::new(3).ok() };
        assert_eq!(view.wanted, BTreeMap::from([(number(2), wanted)]));
    }

    #[test]
    fn addresses_make_no_difference() {
        let mut networks = [network(1, true, true), network(2, true, false)];
        let mut endpoints = [endpoint(9, 2, 2), endpoint(10, 1, 2)];
        let with_ipv4 = View::new(number(1), &records(&networks, &endpoints));
        // The view must not depend on addresses, even if two endpoints share one. Give both
        // endpoints the same IPv6 address, as happens to a task whose network is IPv6-only and
        // routed from outside the cluster.
        networks[1].subnet = "2001:db8::/64".parse().unwrap();
        networks[1].gateway = "2001:db8::1".parse().unwrap();
        endpoints[0].address = "2001:db8::9".parse().unwrap();
        endpoints[1].address6 = "2001:db8::9".parse().ok();
        assert_eq!(View::new(number(1), &records(&networks, &endpoints)), with_ipv4);
        assert_eq!(with_ipv4.endpoints.len(), 2);
    }

    #[test]
    fn an_encrypted_ingress_is_shared_by_all() {
        let view = View::new(number(2), &records(&[network(5, true, true)], &[]));
        assert_eq!(view.ingress.map(Vni::get), Some(4101));
        assert_eq!(view.wanted.keys().map(|n| n.get()).collect::<Vec<_>>(), [1, 3, 4]);
        assert!(view.wanted.values().all(|wanted| wanted.rotated == Revision::new(5).ok()));
    }

    /// The view of node `own`, where node 1 is a manager, node 2 a reachable worker, and nodes 3 to
    /// 5 accept no inbound connections.
    fn behind_nat(own: u64, neighbours: &[u64], networks: &[NetworkRecord]) -> View {
        let mut set = records(networks, &[]);
        set.nodes.insert(number(5), node(5));
        for (n, node) in &mut set.nodes {
            let private = IpAddr::from([192, 168, 1, n.get() as u8]);
            let nat = Nat { address: private, vtep: private, outbound_only: n.get() > 2 };
            (node.manager, node.nat) = (n.get() == 1, Some(nat));
        }
        set.localize(number(own), &neighbours.iter().copied().map(number).collect());
        View::new(number(own), &set)
    }

    #[test]
    fn only_two_outbound_only_nodes_that_are_not_neighbours_need_a_relay() {
        use Route::{Announced, Learned, Neighbour, Relayed};
        let ingress = [network(5, true, true)];
        let home = behind_nat(3, &[4], &ingress);
        let to = |view: &View, peers: [u64; 4]| peers.map(|peer| view.routes.to(number(peer)));
        assert_eq!(to(&home, [1, 2, 4, 5]), [Announced, Announced, Neighbour, Relayed]);
        assert_eq!(home.routes.relays, [1, 2].map(number), "the neighbour cannot relay");
        let cloud = behind_nat(1, &[2], &ingress);
        assert_eq!(to(&cloud, [2, 3, 4, 5]), [Neighbour, Learned, Learned, Learned]);
        assert!(cloud.routes.relays.is_empty());
        assert_eq!(behind_nat(2, &[], &ingress).routes.relays, [number(1)], "to reopen mappings");
    }

    #[test]
    fn outbound_only_nodes_have_keys_with_the_managers_without_a_shared_network() {
        let wanted = |own, neighbours: &[u64]| -> Vec<u64> {
            behind_nat(own, neighbours, &[]).wanted.keys().map(|n| n.get()).collect()
        };
        assert_eq!((wanted(1, &[3]), wanted(3, &[1])), (vec![3, 4, 5], vec![1]));
        assert!(wanted(2, &[]).is_empty());
    }

    #[test]
    fn an_endpoint_of_an_unknown_node_is_listed_but_needs_no_keys_yet() {
        let view = View::new(number(1), &records(&[network(2, true, false)], &[endpoint(9, 2, 8)]));
        assert_eq!((view.endpoints.len(), view.wanted.len()), (1, 0));
    }

    proptest::proptest! {
        #[test]
        fn a_view_follows_changed_nodes(
            steps in proptest::collection::vec((1..7u8, 0..5u8), 1..30),
        ) {
            let networks = [network(1, true, true), network(3, true, false)];
            let mut set = records(&networks, &[endpoint(9, 3, 2)]);
            for (n, change) in steps {
                let old = View::new(number(1), &set);
                let mut record = NodeRecord { esp_port: change.into(), ..node(n) };
                let NodeRecord { number: changed, address, vtep, .. } = record;
                if change == 1 {
                    record.nat = Some(Nat { address, vtep, outbound_only: true });
                } else if change == 2 {
                    record.labels.insert(NodeRecord::METERED_LABEL.into(), "true".into());
                }
                set.nodes.insert(changed, record);
                if change == 0 {
                    set.nodes.remove(&changed);
                }

                match old.updated_for(number(1), &set, &[RecordKey::Node(changed)].into()) {
                    Some(updated) => assert_eq!(updated, View::new(number(1), &set)),
                    None => assert!(n <= 2 || old.wanted.is_empty()),
                }
            }
        }

        /// A step puts an endpoint on a node, or removes it if the node is 0.
        #[test]
        fn an_updated_view_equals_a_new_one(
            is_ingress_encrypted: bool,
            steps in proptest::collection::vec((1..9u64, 0..5u64), 1..30),
        ) {
            let unrotated = NetworkRecord { rotated: None, ..network(2, true, false) };
            let ingress = network(1, is_ingress_encrypted, true);
            let networks = [ingress, unrotated, network(3, true, false), network(4, false, false)];
            let mut set = records(&networks, &[]);
            for (id, node) in steps {
                let old = View::new(number(1), &set);
                let record = endpoint(id, u128::from(id % 4 + 1), node.max(1));
                let key = (record.network, record.id);
                set.endpoints.remove(&key);
                set.endpoints.extend((node > 0).then_some((key, record)));
                let new = View::new(number(1), &set);
                match old.updated(&set, &[RecordKey::Endpoint(key.0, key.1)].into()) {
                    Some(updated) => assert_eq!(updated, new),
                    None => assert!(!is_ingress_encrypted || key.0 == networks[2].id),
                }
                let changes = Endpoint::changes(&old.endpoints, &new.endpoints);
                assert_eq!(changes.len(), usize::from(old.endpoints != new.endpoints));
                let mut endpoints = old.endpoints;
                Endpoint::apply(&mut endpoints, changes);
                assert_eq!(endpoints, new.endpoints);
            }
        }
    }
}
