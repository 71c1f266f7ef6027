//! Finds why this node would serve a floating address badly.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use mesh_dataplane::floating::election::{Election, Handicaps, Sites};
use mesh_types::{
    NodeNumber, Revision, ServiceId,
    egress::{Holders, OUTGOING_ONLY, OUTGOING_ONLY_NAME},
    record::{EndpointState, RecordSet},
};

use crate::node::network::data_paths::DataPaths;

const NO_BACKEND: &str = "it reaches no task behind it; `meshctl doctor` checks each path";
const NO_ROUTER: &str = "the router of its default route does not answer on that link; check the \
                         router, and this node's port on the switch";
const DRAINED: &str =
    "it is drained; another node needs a link in that subnet before this one stops";

/// For each service, the most nodes with backends that are probed closely for the election's sake.
/// The failure of one has others probed.
const BACKEND_NODES_MAX: usize = 8;
/// All nodes notice a sender's crash or return within this time.
const NOTICE: Duration = Duration::from_secs(3);

/// For each outgoing address, the nodes with tasks that use it.
pub(super) type Senders = BTreeMap<IpAddr, BTreeSet<NodeNumber>>;

#[derive(Default)]
pub(super) struct Fitness {
    addresses: BTreeMap<IpAddr, Address>,
    /// The nodes with ready backends, for each service with a floating address.
    backends: BTreeMap<ServiceId, BTreeSet<NodeNumber>>,
    /// For an outgoing address without backends, the nodes that send by it stand in for those.
    senders: Senders,
    /// The holders of the outgoing addresses, as the managers know them.
    recorded: Holders,
    gaps: BTreeMap<IpAddr, Gap>,
    /// The revision of the records from which `backends` is.
    revision: Option<Revision>,
}

struct Address {
    service: ServiceId,
    /// Empty if the service has just left the records.
    service_name: String,
    handicaps: Handicaps,
    /// Whether only tasks on lost nodes use the address, so that no holder could serve it better.
    is_unused: bool,
}

/// A time in which this node has missed a node that sends by an outgoing address.
struct Gap {
    since: Duration,
    ended: Option<Duration>,
}

impl Fitness {
    /// Follows the addresses that this node can hold, and their backends.
    pub(super) fn follow(&mut self, records: &RecordSet, leases: &BTreeMap<IpAddr, ServiceId>) {
        let ingress = records.ingress();

        self.addresses.clear();
        for (address, &service) in leases {
            let record = ingress.and_then(|ingress| records.services.get(&(ingress.id, service)));
            let service_name = match record {
                Some(record) => record.name.clone(),
                None if service == OUTGOING_ONLY => OUTGOING_ONLY_NAME.to_owned(),
                None => String::new(),
            };
            let handicaps = Handicaps::default();
            let known = Address { service, service_name, handicaps, is_unused: false };
            self.addresses.insert(*address, known);
        }

        if leases.is_empty() || self.revision == Some(records.revision) {
            return;
        }
        let Some(ingress) = ingress else { return };

        self.revision = Some(records.revision);
        self.senders = senders(records);
        self.recorded = ingress.egress.values().flat_map(|egress| egress.holders.clone()).collect();
        self.backends = ingress.floating.values().map(|id| (*id, BTreeSet::new())).collect();
        for endpoint in records.endpoints_on(ingress.id) {
            if endpoint.state == EndpointState::Ready
                && let Some(nodes) = self.backends.get_mut(&endpoint.service)
            {
                nodes.insert(endpoint.node);
            }
        }
    }

    /// Finds the handicaps of the node `own`, whose host programs have `held_ports`.
    pub(super) fn evaluate(
        &mut self,
        own: NodeNumber,
        records: &RecordSet,
        paths: &DataPaths,
        held_ports: &BTreeMap<String, String>,
    ) {
        let Some(ingress) = records.ingress() else { return };
        let cut_off = !paths.missed.is_empty() && paths.reached.is_subset(&paths.missed);
        let drained = records.nodes.get(&own).is_some_and(|node| node.drained);

        for (address, Address { service, handicaps, is_unused, .. }) in &mut self.addresses {
            let backends = self.backends.get(service).filter(|nodes| !nodes.is_empty());
            let no_backend = match backends.or(self.senders.get(address)) {
                Some(nodes) => nodes.iter().all(|node| is_missed(paths, ingress.encrypted, node)),
                // Whichever backends the others know by now, this node would not reach them.
                None => cut_off,
            };

            let are_lost = |nodes: &BTreeSet<_>| nodes.iter().all(|node| is_lost(records, node));
            *is_unused = backends.is_none() && self.senders.get(address).is_some_and(are_lost);

            let record = records.services.get(&(ingress.id, *service));
            let ports = record.into_iter().flat_map(|record| &record.ports);
            let mut ports = ports.map(|port| format!("{}/{}", port.published, port.protocol));
            let port_held =
                !held_ports.is_empty() && ports.any(|port| held_ports.contains_key(&port));

            *handicaps = Handicaps { no_backend, port_held, cut_off, drained, ..*handicaps };
        }
    }

    pub(super) fn has_senders(&self, address: IpAddr) -> bool {
        self.senders.contains_key(&address)
    }

    pub(super) fn recorded_holder(&self, address: IpAddr) -> Option<NodeNumber> {
        self.recorded.get(&address).copied()
    }

    /// Notes for which outgoing addresses this node misses a sender. A lost node does not count:
    /// its tasks have been replaced, yet they stay in the records for a day.
    pub(super) fn note_gaps(&mut self, now: Duration, records: &RecordSet, paths: &DataPaths) {
        let is_encrypted = records.ingress().is_some_and(|ingress| ingress.encrypted);
        let mut before = std::mem::take(&mut self.gaps);

        for (address, nodes) in &self.senders {
            let mut alive = nodes.iter().filter(|node| !is_lost(records, node));
            let is_open = alive.any(|node| is_missed(paths, is_encrypted, node));
            let gap = match before.remove(address) {
                Some(gap) if is_open && gap.ended.is_none() => gap,
                _ if is_open => Gap { since: now, ended: None },
                Some(gap) => Gap { ended: gap.ended.or(Some(now)), ..gap },
                None => continue,
            };
            self.gaps.insert(*address, gap);
        }
    }

    /// Lets an outgoing address prefer a node that reaches all its senders. A gap counts later for
    /// the holder and longer for a standby, so that a sender's crash and return move nothing.
    pub(super) fn obstruct(&self, now: Duration, sites: &mut Sites, held: &BTreeSet<IpAddr>) {
        for (address, candidacy) in sites {
            let Some(gap) = self.gaps.get(address) else { continue };
            candidacy.is_obstructed |= if held.contains(address) {
                gap.ended.is_none() && now >= gap.since + NOTICE
            } else {
                gap.ended.is_none_or(|ended| now < ended + NOTICE)
            };
        }
    }

    /// Peers with backends. A standby sends them nothing, yet must know whether it reaches any.
    pub(super) fn backend_nodes(&self, own: NodeNumber) -> impl Iterator<Item = NodeNumber> {
        let backends =
            self.addresses.values().filter_map(|known| self.backends.get(&known.service));
        let senders = self.addresses.keys().filter_map(|address| self.senders.get(address));
        backends.chain(senders).flat_map(move |nodes| {
            let following = nodes.range(own..).chain(nodes.range(..own)).copied();
            following.filter(move |node| *node != own).take(BACKEND_NODES_MAX)
        })
    }

    /// The addresses that this node can hold, each with its service's name.
    pub(super) fn services(&self) -> impl Iterator<Item = (IpAddr, String)> {
        self.addresses.iter().map(|(address, known)| (*address, known.service_name.clone()))
    }

    pub(super) fn handicaps(&self, address: IpAddr) -> Handicaps {
        self.addresses.get(&address).map(|known| known.handicaps).unwrap_or_default()
    }

    /// The held addresses that should have moved, by the reason and its remedy.
    pub(super) fn stuck(&self, election: &Election) -> BTreeMap<&'static str, Vec<IpAddr>> {
        let mut stuck: BTreeMap<_, Vec<IpAddr>> = BTreeMap::new();
        for (address, ..) in election.held() {
            let Some(known) = self.addresses.get(&address) else { continue };
            let reason = match known.handicaps {
                _ if election.lacks_router(address) => NO_ROUTER,
                Handicaps { no_backend: true, .. } if !known.is_unused => NO_BACKEND,
                Handicaps { drained: true, .. } => DRAINED,
                _ => continue,
            };
            stuck.entry(reason).or_default().push(address);
        }
        stuck
    }
}

pub(super) fn senders(records: &RecordSet) -> Senders {
    let mut senders = Senders::new();
    let Some(ingress) = records.ingress().filter(|ingress| !ingress.egress.is_empty()) else {
        return senders;
    };

    for endpoint in records.endpoints_on(ingress.id) {
        let Some(egress) = ingress.egress.get(&endpoint.service) else { continue };
        for address in &egress.addresses {
            senders.entry(*address).or_default().insert(endpoint.node);
        }
    }
    senders
}

fn is_lost(records: &RecordSet, node: &NodeNumber) -> bool {
    records.nodes.get(node).is_some_and(|node| node.lost)
}

/// Whether the probes miss a peer on the encrypted or on the clear path.
pub(super) fn is_missed(paths: &DataPaths, is_encrypted: bool, peer: &NodeNumber) -> bool {
    let is_missed = paths.missed.contains(peer);
    if is_encrypted {
        return is_missed;
    }
    paths.encrypted_only.contains(peer) || (is_missed && !paths.clear_only.contains(peer))
}
