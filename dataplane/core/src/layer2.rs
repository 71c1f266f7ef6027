//! The inputs that only networks with multicast, a parent or routing containers need. On other
//! nodes they are empty.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use mesh_ebpf_abi::list;
use mesh_net_types::{
    EndpointId, Mac, NodeNumber, Vni,
    multicast::Groups,
    record::{EndpointState, NetworkRecord, RecordSet},
};

/// The most entries in the lists of one network's groups. Beyond that, every node gets every group.
const ENTRIES_MAX: usize = 4096;
const BROADCAST: Mac = Mac([0xff; 6]);

/// What the desired state depends on, besides records, attachments and the underlay.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Layer2 {
    /// The addresses that routing containers have added in their subnets, each with its interface.
    pub added: BTreeMap<IpAddr, EndpointId>,
    /// The parents of `macvlan` and `ipvlan` interfaces that exist or can be created.
    pub parents: BTreeSet<String>,
    /// For each [list](mesh_ebpf_abi::list) of other nodes, one endpoint of each of those nodes.
    pub receivers: BTreeMap<(Vni, u64), BTreeSet<EndpointId>>,
}

/// The overlays with multicast that `node` is on. Each has one endpoint of every other node there.
pub fn multicast_peers(
    records: &RecordSet,
    node: NodeNumber,
) -> impl Iterator<Item = (&NetworkRecord, BTreeMap<NodeNumber, EndpointId>)> {
    let networks = records.networks.values().filter(|network| network.multicast.is_some());
    networks.filter_map(move |network| {
        let mut best = BTreeMap::new();
        for endpoint in records.endpoints_on(network.id) {
            // The packet process may forget a draining endpoint before the lists do.
            let rank = (endpoint.state != EndpointState::Ready, endpoint.id);
            let known = best.entry(endpoint.node).or_insert(rank);
            *known = rank.min(*known);
        }
        best.remove(&node)?;
        Some((network, best.into_iter().map(|(node, (_, id))| (node, id)).collect()))
    })
}

/// Computes [`Layer2::receivers`] from the groups that other nodes have reported. A report of
/// release 0.5 also has a unicast MAC, which is no group.
#[must_use]
pub fn receivers(
    records: &RecordSet,
    node: NodeNumber,
    reports: &BTreeMap<NodeNumber, Groups>,
) -> BTreeMap<(Vni, u64), BTreeSet<EndpointId>> {
    let mut all = BTreeMap::new();
    for (network, peers) in multicast_peers(records, node) {
        let mut lists: BTreeMap<Mac, BTreeSet<EndpointId>> = BTreeMap::new();
        let mut unknown = BTreeSet::new();
        for (peer, id) in &peers {
            let Some(groups) = reports.get(peer).and_then(|it| it.get(&network.id)) else {
                unknown.insert(*id);
                continue;
            };
            for group in groups.iter().filter(|it| it.0[0] & 1 != 0).chain([&BROADCAST]) {
                lists.entry(*group).or_default().insert(*id);
            }
        }
        if lists.values().map(|it| it.len() + unknown.len()).sum::<usize>() > ENTRIES_MAX {
            (lists, unknown) = (BTreeMap::new(), peers.into_values().collect());
        }
        for (Mac([a, b, c, d, e, f]), listeners) in lists {
            let name = u64::from_be_bytes([0, 0, a, b, c, d, e, f]);
            all.insert((network.vni, name), &listeners | &unknown);
        }
        all.insert((network.vni, list::OTHER_GROUPS), unknown);
    }
    all
}
