//! An index of the endpoint records. It lets an incremental update of the desired state (a
//! [`Change`](crate::Change)) find the affected endpoints without scanning all records.

use std::collections::BTreeSet;

use mesh_net_types::ids::{EndpointId, NetworkId, ServiceId};

use crate::{input::Input, object::Key, service::SlotKey};

/// Identifies a service's endpoints on one network. Incremental updates recompute them as a unit.
pub(crate) type Group = (NetworkId, ServiceId);
/// The key of an endpoint's record.
pub(crate) type EndpointKey = (NetworkId, EndpointId);

/// An index of the endpoint records from which a desired state was computed. It holds only their
/// keys.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct EndpointIndex {
    /// All endpoints, ordered by network and service.
    members: BTreeSet<(Group, EndpointId)>,
    /// The endpoints on this node.
    pub(crate) local: BTreeSet<EndpointKey>,
    /// The endpoints on other nodes whose IPv6 address is routed from outside the cluster.
    pub(crate) routed: BTreeSet<EndpointKey>,
    /// The VIPs and published ports of the services.
    destinations: BTreeSet<SlotKey>,
}

impl EndpointIndex {
    pub(crate) fn new(input: &Input) -> Self {
        let ingress = input.records.ingress().map(|network| network.id);
        let (mut local, mut routed) = (BTreeSet::new(), BTreeSet::new());
        let mut members = Vec::with_capacity(input.records.endpoints.len());
        for (&(network, id), endpoint) in &input.records.endpoints {
            members.push(((network, endpoint.service), id));
            if endpoint.node == input.node {
                local.insert((network, id));
            } else if Some(network) == ingress && endpoint.address6.is_some() {
                routed.insert((network, id));
            }
        }
        let mut destinations = BTreeSet::new();
        for service in input.records.services.values() {
            let Some(network) = input.records.networks.get(&service.network) else { continue };
            if network.ingress {
                let ports = service.ports.iter();
                destinations.extend(ports.map(|it| SlotKey::Published(it.protocol, it.published)));
            } else {
                destinations.extend(service.vips().map(|vip| SlotKey::Vip(network.vni.get(), vip)));
            }
        }
        Self { members: members.into_iter().collect(), local, routed, destinations }
    }

    /// Whether `key` names the BPF map entry of a service's VIP or published port. Ports published
    /// with `mode=host` do not count.
    pub(crate) fn is_destination(&self, key: &Key) -> bool {
        self.destinations.contains(&match *key {
            Key::MapAddress(vni, address) => SlotKey::Vip(vni, address),
            Key::Published(protocol, port) => SlotKey::Published(protocol, port),
            _ => return false,
        })
    }

    /// The endpoints of one service on one network.
    pub(crate) fn members(&self, group: Group) -> impl Iterator<Item = EndpointKey> {
        let all = (group, EndpointId::MIN)..=(group, EndpointId::MAX);
        self.members.range(all).map(|&((network, _), id)| (network, id))
    }

    /// Updates the index after some records have changed. `before` indexes the old versions of just
    /// those records, and `after` the new ones.
    pub(crate) fn replace(&mut self, before: &Self, after: &Self) {
        replace_part(&mut self.members, &before.members, &after.members);
        replace_part(&mut self.local, &before.local, &after.local);
        replace_part(&mut self.routed, &before.routed, &after.routed);
        replace_part(&mut self.destinations, &before.destinations, &after.destinations);
    }
}

fn replace_part<T: Ord + Copy>(set: &mut BTreeSet<T>, before: &BTreeSet<T>, after: &BTreeSet<T>) {
    for removed in before.difference(after) {
        set.remove(removed);
    }
    set.extend(after.difference(before).copied());
}
